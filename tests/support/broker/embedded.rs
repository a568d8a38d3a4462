//! Runs `tidegate broker run`, with the tests' settings for Pulsar translated to its keys.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::{Mutex, MutexGuard};
use toml::{Table, Value};

use super::super::process::Tidegate;
use super::super::{binary, web};
use super::{Options, Ports, Server};

/// The limit for a start and for a stop. Both take milliseconds on an idle machine.
const WITHIN: Duration = Duration::from_secs(60);

/// The roles of the tests that run Pulsar without authorization, where every role may do everything.
const UNRESTRICTED_ROLES: [&str; 2] = ["anonymous", "gateway"];

pub struct Embedded(Mutex<Tidegate>);

impl Embedded {
    pub(super) fn start(name: &str, dir: &Path, ports: Ports, options: &Options) -> Self {
        let (file, keys) = (dir.join("cloud.toml"), keys(dir, ports, options));
        std::fs::write(&file, format!("[pulsar]\nclusters = [{name:?}]\n\n[broker]\n{keys}")).unwrap();
        let address = SocketAddr::from(([127, 0, 0, 1], ports.service));
        let mut process = Tidegate::start_with_file(binary(), "broker", file, address);
        wait_ready(&mut process);
        Self(Mutex::new(process))
    }

    fn process(&self) -> MutexGuard<'_, Tidegate> {
        self.0.lock()
    }
}

impl Server for Embedded {
    fn pid(&self) -> u32 {
        self.process().pid().expect("the broker is not running")
    }

    fn kill9(&self) {
        self.process().kill9();
    }

    fn stop(&self) {
        let mut process = self.process();
        assert_eq!(process.terminate(WITHIN), Some(0), "{}", process.log_tail());
    }

    fn restart(&self) {
        let mut process = self.process();
        // Like pulsar.sh, leave a running broker alone.
        if process.exited().is_some() || process.pid().is_none() {
            process.restart();
        }
        wait_ready(&mut process);
    }
}

impl Drop for Embedded {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("the end of the broker's log:\n{}", self.process().log_tail());
        }
    }
}

/// Waits for any answer of the admin API; a broker that wants a token answers with 401.
fn wait_ready(process: &mut Tidegate) {
    let url = format!("{}/admin/v2/clusters", process.url());
    let ask = || web::get(&url).config().http_status_as_error(false).timeout_global(Some(WITHIN)).build().call();
    process.wait_for("to answer", WITHIN, |_| ask().is_ok());
}

/// Returns the table `[broker]`.
fn keys(dir: &Path, ports: Ports, options: &Options) -> Table {
    let path = |path: &Path| Value::from(path.to_str().unwrap());
    let mut keys = Table::new();
    let mut set = |key: &str, value: Value| drop(keys.insert(key.to_owned(), value));
    set("listen", format!("127.0.0.1:{}", ports.service).into());
    set("dir", path(&dir.join("data")));
    // As in deploy/pulsar/broker.conf.
    set("auto_topics", false.into());
    if !options.conf.iter().any(|line| line == "authorizationEnabled=true") {
        set("superusers", UNRESTRICTED_ROLES.to_vec().into());
    }
    if let Some(port) = ports.advertised {
        set("advertise", format!("pulsar://127.0.0.1:{port}").into());
    }
    if let Some([certificate, key, _]) = &options.tls {
        set("tls_listen", format!("127.0.0.1:{}", ports.tls_service).into());
        set("certificate_file", path(certificate));
        set("key_file", path(key));
    }
    for line in &options.conf {
        match line.split_once('=').unwrap_or((line, "")) {
            ("tokenSecretKey", value) => {
                let (file, secret) = (dir.join("secret.key"), value.strip_prefix("data:;base64,").unwrap());
                std::fs::write(&file, STANDARD.decode(secret).unwrap()).unwrap();
                set("secret_file", path(&file));
            }
            ("superUserRoles", roles) => set("superusers", roles.split(',').collect::<Vec<_>>().into()),
            ("anonymousUserRole", role) => set("anonymous_role", role.into()),
            ("authenticationProviders", classes) => {
                for class in classes.split(',') {
                    match class.trim_start_matches("org.apache.pulsar.broker.authentication.") {
                        "AuthenticationProviderToken" => {}
                        "AuthenticationProviderTls" => set("client_ca_file", path(&options.tls.as_ref().unwrap()[2])),
                        other => panic!("the embedded broker has no {other}: use Broker::pulsar_with"),
                    }
                }
            }
            ("keepAliveIntervalSeconds", seconds) => set("keep_alive", format!("{seconds}s").into()),
            // `secret_file` implies these.
            ("authenticationEnabled" | "authorizationEnabled", "true") | ("authenticationRefreshCheckSeconds", "1") => {
            }
            // The embedded broker does not connect to itself.
            ("brokerClientAuthenticationPlugin" | "brokerClientAuthenticationParameters", _) => {}
            _ => panic!("the embedded broker has no key for {line}: translate it here, or use Broker::pulsar_with"),
        }
    }
    keys
}
