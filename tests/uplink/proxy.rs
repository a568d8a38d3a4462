//! Tests a gateway in a factory's network, whose only way out is a real HTTP proxy.
//!
//! The gateway's network namespace has no route and no DNS. The servers listen on the test's loopback addresses, and
//! only the proxy knows their names.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use tidegate_fleet::report::Outcome;

use crate::support::broker::{Broker, Options};
use crate::support::certificates::certificates;
use crate::support::fake_cloud::FakeCloud;
use crate::support::joining::{fake_token, join};
use crate::support::mosquitto::Mosquitto;
use crate::support::ports::free_port;
use crate::support::process::{Running, output_file, program};
use crate::support::{binary, eventually};

const WITHIN: Duration = Duration::from_secs(60);
const PASSWORD: &str = "s3cret-of-the-proxy";
const PULSAR: &str = "pulsar = [\"pulsar+ssl://pulsar.example:443\"]";

struct Factory {
    /// Keeps the namespace and its network interface alive.
    namespace: Running,
    proxy_address: Ipv4Addr,
    proxy_port: u16,
    broker: Broker,
    dir: TempDir,
}

impl Factory {
    /// Starts a broker at `pulsar.example:443`, with its CA in `ca.pem`, and creates the gateway's network.
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let tls = Some(certificates(dir.path(), &["pulsar.example"]));
        let broker = Broker::embedded_with(Options { tls, ..Options::default() });
        // The port is unique among the running tests, and so are the addresses derived from it.
        let proxy_port = free_port();
        let [high, low] = proxy_port.to_be_bytes();
        let public = Ipv4Addr::new(127, 44, high, low);
        fs::write(dir.path().join("hosts"), format!("{public} pulsar.example\n127.0.0.1 mqtt.example\n")).unwrap();
        forward(public, broker.tls_url().rsplit_once(':').unwrap().1.parse().unwrap()).await;

        let namespace = Running(Command::new("unshare").args(["--net", "sleep", "600"]).spawn().unwrap());
        let pid = namespace.0.id();
        let outer = fs::read_link("/proc/self/ns/net").unwrap();
        eventually("a namespace", WITHIN, || fs::read_link(format!("/proc/{pid}/ns/net")).unwrap(), |n| *n != outer)
            .await;
        // 198.18.0.0/15 is reserved for tests (RFC 2544).
        let [proxy_address, gateway] = [0, 1].map(|n| Ipv4Addr::from_bits(0xc612_0000 + 2 * u32::from(proxy_port) + n));
        let script = format!(
            "ip link add name tg{pid} type veth peer name eth0 netns {pid}
             ip address add {proxy_address}/31 dev tg{pid}
             ip link set tg{pid} up
             nsenter -t {pid} -n sh -ec 'ip address add {gateway}/31 dev eth0; ip link set eth0 up; ip link set lo up'"
        );
        assert!(Command::new("sh").args(["-ec", &script]).status().unwrap().success());
        Self { namespace, proxy_address, proxy_port, broker, dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn proxy(&self) -> String {
        format!("{}:{}", self.proxy_address, self.proxy_port)
    }

    /// Starts tinyproxy for the user `gw`. It allows tunnels to port 443 and to `other_port`.
    async fn tinyproxy(&self, other_port: u16) -> Running {
        let Self { proxy_address, proxy_port, .. } = self;
        let ports = format!("ConnectPort 443\nConnectPort {other_port}");
        let config = format!("Listen {proxy_address}\nPort {proxy_port}\nBasicAuth gw {PASSWORD}\n{ports}\n");
        self.start_proxy("tinyproxy -d -c", &config).await
    }

    /// Starts a Squid that inspects TLS, with its CA in `squid/ca.pem`.
    async fn inspecting_squid(&self) -> Running {
        fs::create_dir(self.path("squid")).unwrap();
        let [certificate, key, _] = certificates(&self.path("squid"), &["pulsar.example"]);
        let config = format!(
            "http_port {} ssl-bump tls-cert={} tls-key={} generate-host-certificates=off\nssl_bump bump all\n\
             http_access allow all\npid_filename none\naccess_log none\ncache_log /dev/null\ncache_mem 0\n\
             pinger_enable off\nvisible_hostname proxy\n",
            self.proxy(),
            certificate.display(),
            key.display()
        );
        self.start_proxy("squid -N -d1 -f", &config).await
    }

    async fn start_proxy(&self, command: &str, config: &str) -> Running {
        fs::write(self.path("proxy.conf"), config).unwrap();
        // A killed Squid leaves its files in /dev/shm.
        let script =
            format!("mount --bind hosts /etc/hosts; mount -t tmpfs none /dev/shm; exec {command} $PWD/proxy.conf");
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "sh", "-ec", &script]).current_dir(self.dir.path());
        let proxy = self.spawn(&mut unshare, "proxy.log");
        let state = || (TcpStream::connect(self.proxy()).is_ok(), self.read("proxy.log"));
        eventually("the proxy listens", WITHIN, state, |(listens, _)| *listens).await;
        proxy
    }

    fn spawn(&self, command: &mut Command, log: &str) -> Running {
        let log = output_file(&self.path(log));
        Running(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Prepares a command in the gateway's network, without this machine's proxy variables.
    fn inside(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["-t", &self.namespace.0.id().to_string(), "-n"]).current_dir(self.dir.path());
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        command
    }

    /// Writes the gateway's configuration, which ends with the keys `uplink`, and prepares a command that uses it.
    fn tidegate(&self, command: &str, uplink: &str) -> Command {
        let gateway = format!("[gateway]\nid = \"press-7\"\ndata_dir = {:?}", self.path("data"));
        fs::write(self.path("edge.toml"), format!("{gateway}\n[uplink]\ntenant = \"plant\"\n{uplink}\n")).unwrap();
        let mut inside = self.inside();
        inside.arg(program(binary())).args([command, "--config"]).arg(self.path("edge.toml"));
        inside
    }

    fn curl(&self, path: &str, args: &[&str]) -> String {
        let url = format!("http://127.0.0.1:8800{path}");
        String::from_utf8(self.inside().args(["curl", "-fs", &url]).args(args).output().unwrap().stdout).unwrap()
    }

    /// Asserts that `tidegate doctor` has a finding whose check, level, text and remedy contain all of `words`.
    fn doctor_finds(&self, uplink: &str, words: &[&str]) {
        let output = self.tidegate("doctor", uplink).arg("--json").output().unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));
        let line = |f: &Value| format!("{} {} {} {}", f["check"], f["level"], f["what"], f["do"]).replace('"', "");
        let mut lines = report["findings"].as_array().unwrap().iter().map(line);
        assert!(lines.any(|line| words.iter().all(|word| line.contains(word))), "no {words:?} in {report:#}");
        assert!(!report.to_string().contains(PASSWORD), "{report:#}");
    }
}

impl Drop for Factory {
    fn drop(&mut self) {
        for log in ["proxy.log", "edge.log"].into_iter().filter(|_| std::thread::panicking()) {
            println!("{log}:\n{}", fs::read_to_string(self.path(log)).unwrap_or_default());
        }
    }
}

/// Forwards port 443 of `public` to the local `port`, as a router in front of the broker does.
async fn forward(public: Ipv4Addr, port: u16) {
    let listener = tokio::net::TcpListener::bind((public, 443)).await.unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut server = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, mounts, namespaces, tinyproxy and mosquitto"]
async fn gateway_delivers_bridges_and_takes_a_push_through_a_proxy_once_its_password_is_right() {
    let (factory, mosquitto) = (Factory::new().await, Mosquitto::start());
    let _proxy = factory.tinyproxy(mosquitto.port()).await;
    let cloud = FakeCloud::start(&factory.broker, "plant", &["press-7"]).await;
    let password = factory.path("password");
    fs::write(&password, format!("{PASSWORD}-outdated\n")).unwrap();
    let keys = format!(
        "{PULSAR}\nproxy_password_file = {password:?}\n\
         [[bridge]]\nname = \"far\"\nurl = \"mqtt://mqtt.example:{}\"\n[log]\nlevel = \"debug\"",
        mosquitto.port()
    );
    let mut command = factory.tidegate("edge", &keys);
    join(&factory.path("edge.toml"), &fake_token());
    // There is no ca_file, so the broker's CA must come from the system's store.
    command.env("HTTPS_PROXY", format!("gw@{}", factory.proxy())).env("SSL_CERT_FILE", factory.path("ca.pem"));
    let _gateway = factory.spawn(&mut command, "edge.log");
    let state = || (factory.curl("/v1/status", &[]), factory.read("edge.log"));
    eventually("a status", WITHIN, state, |(status, _)| !status.is_empty()).await;
    factory.curl("/v1/devices/d/events", &["-H", "content-type: application/json", "-d", "\"over-http\""]);
    let (status, _) = eventually("a refusal", WITHIN, state, |(status, _)| status.contains("rejected the login")).await;

    fs::write(&password, format!("{PASSWORD}\n")).unwrap();
    cloud.event("telemetry", "over-http").await;
    eventually("a subscription", WITHIN, || mosquitto.log(), |log| log.contains("Sending SUBACK")).await;
    mosquitto.publish(&["-q", "1", "-t", "plant/d", "-m", "\"over-the-bridge\""]);
    cloud.event("telemetry", "over-the-bridge").await;
    let number = cloud.push("press-7", "[uplink]\nbatch_events = 7\n").await;
    // The trial waits for an event of the devices that were active before it.
    let post_and_read_log = || {
        factory.curl("/v1/devices/d/events", &["-H", "content-type: application/json", "-d", "1"]);
        factory.read("edge.log")
    };
    let decided = cloud.wait_report("press-7", number, post_and_read_log).await;
    assert_eq!(decided.outcome, Outcome::Committed, "{}", decided.detail);
    assert!(!(status + &factory.read("edge.log")).contains(PASSWORD));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, mounts, namespaces and tinyproxy"]
async fn doctor_names_the_hop_that_fails_on_the_way_through_a_proxy() {
    let factory = Factory::new().await;
    let (proxy, closed_port) = (factory.proxy(), free_port());
    let _proxy = factory.tinyproxy(closed_port).await;
    let trusting = format!("{PULSAR}\nca_file = {:?}", factory.path("ca.pem"));
    factory.doctor_finds(&trusting, &["broker error cannot find the address of pulsar.example", "set uplink.proxy"]);
    for (proxy, words) in [
        ("proxy.invalid:3128".to_owned(), "proxy error cannot find the address of the proxy"),
        (format!("{}:{closed_port}", factory.proxy_address), "proxy error cannot connect to the proxy"),
        (proxy.clone(), "requires a login (HTTP 407"),
    ] {
        factory.doctor_finds(&format!("{trusting}\nproxy = \"http://{proxy}\""), &[words]);
    }

    // The doctor reads the variables of the service.
    let log_in = |password: &str| fs::write(factory.path("edge.env"), format!("https_proxy=gw:{password}@{proxy}\n"));
    log_in(&format!("{PASSWORD}-outdated")).unwrap();
    factory.doctor_finds(&trusting, &["proxy error", "rejected the login", "password in https_proxy"]);
    log_in(PASSWORD).unwrap();
    factory.doctor_finds("pulsar = [\"pulsar+ssl://pulsar.example\"]", &["proxy error", "allow only port 443"]);
    let stopped = format!("pulsar = [\"pulsar+ssl://pulsar.example:{closed_port}\"]");
    factory.doctor_finds(&stopped, &["proxy error", "cannot reach pulsar.example"]);
    factory.doctor_finds(PULSAR, &["broker error TLS handshake", "CA is not trusted"]);
    factory.doctor_finds(&trusting, &["broker ok connected", &format!("through the proxy {proxy}")]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, mounts, namespaces and Squid"]
async fn doctor_recognizes_a_proxy_that_inspects_tls_whether_or_not_its_ca_is_trusted() {
    let factory = Factory::new().await;
    let _proxy = factory.inspecting_squid().await;
    for ca_file in ["ca.pem", "squid/ca.pem"] {
        let keys = format!("{PULSAR}\nproxy = \"http://{}\"\nca_file = {:?}", factory.proxy(), factory.path(ca_file));
        let words = ["inspection error", "inspects TLS", "CN=test authority", "exempt pulsar.example:443"];
        factory.doctor_finds(&keys, &words);
    }
}
