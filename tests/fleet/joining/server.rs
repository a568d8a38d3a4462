//! Setting up a server, logging in, and replacing its certificates.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use rcgen::{CertificateParams, Issuer, KeyPair, date_time_ymd};
use serde_json::json;
use tempfile::TempDir;
use tidegate_fleet::artifact::{BundleChain, SecretKey};

use super::post;
use crate::support::binary;
use crate::support::cloud::stored_in;
use crate::support::gateway::Gateway;
use crate::support::process::{program, run, run_as};
use crate::support::server::{self, HOST, Server};

const PATIENCE: Duration = Duration::from_secs(60);

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Writes a document to push, and returns its path.
fn document(server: &Server) -> String {
    fs::write(server.path("push.toml"), "[log]\nlevel = \"info\"\n").unwrap();
    server.path("push.toml").display().to_string()
}

/// An operator's machine, which has nothing of the server.
struct Laptop(TempDir);

impl Laptop {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn run(&self, line: &str) -> (i32, String) {
        let (code, out, err) = run_as(binary(), self.0.path(), &words(line));
        (code, out + &err)
    }

    fn succeed(&self, line: &str) -> String {
        let (code, output) = self.run(line);
        assert_eq!(code, 0, "tidegate {line}:\n{output}");
        output
    }

    fn fail(&self, line: &str, with: &str) {
        let (code, output) = self.run(line);
        assert!(code != 0 && output.contains(with), "tidegate {line}: {code}\n{output}");
    }
}

#[test]
fn four_commands_give_a_fleet_with_a_pushed_document_and_an_exact_audit() {
    let mut server = Server::init();
    let config = fs::read(server.config()).unwrap();
    let token = server.join_token(&["--group", "plant-7"]);
    let gateways = ["press-1", "press-2", "press-3"].map(|name| Gateway::builder().name(name).join(&token).start());
    let has_reported = |gateway_name: &&serde_json::Value| gateway_name["present"] == true;
    server.wait_until("/v1/gateways", |names| {
        names["items"].as_array().unwrap().iter().filter(has_reported).count() == 3
    });

    let push = format!("config push {} --group plant-7 --waves 100% --soak 0s --wait --timeout 60s", document(&server));
    assert!(server.succeed(&words(&push)).contains("3 of 3 gateways"));
    gateways.iter().for_each(|gateway| post(gateway, 1));
    let accepted: u64 = gateways.iter().map(Gateway::stored).sum();
    let totals = &server.wait_delivered(accepted)["totals"];
    assert_eq!((&totals["acknowledged"], &totals["missing"]), (&json!(accepted), &json!(0)));
    server.succeed(&["audit"]);
    assert_eq!(fs::read(server.config()).unwrap(), config);
    server.stop();
    let stored = stored_in(&server.events("telemetry"));
    assert_eq!(stored.iter().filter(|(_, event)| event["data"]["n"] == 0).count(), 3, "{stored:?}");
    assert!(!server.log().contains(&token) && !server.log().contains(&server.token()));
}

#[test]
fn request_right_after_a_start_waits_for_the_cloud() {
    let mut server = Server::init();
    for path in ["/v1/models", "/v1/join-tokens"] {
        server.stop();
        let (agent, url, bearer) = (server.agent(), format!("{}{path}", server.url()), server.bearer());
        let first_status = move || {
            let ask = || {
                std::thread::sleep(Duration::from_millis(2));
                agent.get(&url).header("authorization", &bearer).call().ok()
            };
            let begun = std::time::Instant::now();
            std::iter::repeat_with(ask).take_while(|_| begun.elapsed() < PATIENCE).flatten().next().unwrap().status()
        };
        std::thread::scope(|scope| {
            let asking = scope.spawn(first_status);
            server.restart();
            assert_eq!(asking.join().unwrap(), 200, "{path}");
        });
    }
}

#[test]
fn every_command_works_on_the_server_with_only_its_configuration() {
    let mut server = Server::init();
    let gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).start();
    post(&gateway, 1);
    server.wait_delivered(1);
    server.wait_until("/v1/gateways/press-7", |name| name["present"] == true);
    let (file, archive) = (document(&server), server.path("support.tar.gz").display().to_string());
    for (line, shows) in [
        ("config check", "join.required = true"),
        ("gateways list", "press-7"),
        ("audit", "press-7"),
        ("broker replay read --count", "1 of 1 events"),
        ("gateways token list", "admin"),
        ("broker provision", "nothing to do"),
        ("broker access grant press-8", "now has permission"),
        ("broker access token press-8", "."),
        ("devices command send sensor-1 reboot --gateway press-7", "-"),
        (&format!("model publish anomaly {file}"), "is published"),
        ("model list", "anomaly"),
        ("keys bundle", "Signed trust bundle"),
        ("rollout list", ""),
        ("config history", ""),
        ("operators log", "POST /v1/join-tokens"),
        (&format!("doctor support-bundle --out {archive}"), "metrics.txt"),
    ] {
        let out = server.succeed(&words(line));
        assert!(out.contains(shows), "{line}: {out}");
    }
    let packed = std::io::read_to_string(flate2::read::GzDecoder::new(fs::File::open(archive).unwrap())).unwrap();
    assert!(packed.contains("tidegate_cloud_") && !packed.contains(&server.token()));

    let mut tail = Command::new(program(binary()));
    let mut tail = tail.args(["tail", "--config", server.config()]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(tail.stdout.take().unwrap()).lines();
    let first = std::thread::scope(|scope| {
        let reader = scope.spawn(|| lines.next());
        let begun = std::time::Instant::now();
        while !reader.is_finished() && begun.elapsed() < PATIENCE {
            post(&gateway, 1);
            std::thread::sleep(Duration::from_millis(100));
        }
        tail.kill().unwrap();
        reader.join().unwrap()
    });
    tail.wait().unwrap();
    assert!(first.unwrap().unwrap().contains("sensor-1"));

    // Other findings depend on the machine.
    let (_, doctor, _) = server.cli(&["doctor"]);
    assert!(doctor.contains("not compared with another clock"), "{doctor}");
    for finding in ["{\"status\":\"ready\"}", "the trust bundle matches", "still has artifact.key"] {
        assert!(doctor.contains(finding), "{doctor}");
    }
    fs::rename(server.path("offline-keys"), server.path("elsewhere")).unwrap();
    server.set("pulsar.tenant", "\"other\"");
    let (_, doctor, _) = server.cli(&["doctor"]);
    assert!(!doctor.contains("still has") && doctor.contains("does not match pulsar.tenant"), "{doctor}");
    let (code, _, err) = server.cli(&["config", "push", &file, "--all"]);
    assert!(code == 64 && err.contains("--sign"), "{err}");
}

#[test]
fn login_token_is_all_that_an_operator_needs_on_another_machine() {
    let (server, other, laptop) = (Server::init(), Server::init(), Laptop::new());
    let saved = laptop.0.path().join("tidegate/login.json");
    laptop.fail(&format!("operators login {}", server.join_token(&[])), "this is a join token");
    laptop.fail(&format!("operators login {} --cloud {}", server.token(), other.url()), "does not have the root key");
    assert!(!saved.exists());

    let printed = server.said.lines().find_map(|line| line.strip_prefix("  tidegate operators login ")).unwrap();
    assert!(laptop.succeed(&format!("operators login {printed}")).contains("as admin (admin)"));
    assert_eq!(fs::metadata(&saved).unwrap().mode() & 0o077, 0);
    assert!(laptop.succeed("operators log").contains("POST /v1/join-tokens"));
    assert!(!laptop.succeed(&format!("operators log --config {}", other.config())).contains("POST"));
    laptop.fail(&format!("operators log --cloud {}", server.url()), "certificate");

    let token = server.succeed(&words("operators add wall --role viewer"));
    assert!(laptop.succeed(&format!("operators login {}", token.trim())).contains("as wall (viewer)"));
    laptop.fail("gateways token create", "403");
    server.succeed(&words("operators remove wall"));
    laptop.fail("gateways list", "401");
    laptop.fail(&format!("operators login {}", token.trim()), "401");

    // As on a server that was set up by hand.
    let (operators, file) = (server.path("operators.toml"), laptop.0.path().join("anna.token"));
    let (_, token, _) = run(binary(), &words(&format!("operators add anna --file {}", operators.display())));
    fs::write(&file, token).unwrap();
    let login = format!("operators login --cloud {} --token-file {} --ca-file", server.url(), file.display());
    laptop.fail(&format!("{login} {}", other.ca_file().display()), "certificate");
    assert!(laptop.succeed(&format!("{login} {}", server.ca_file().display())).contains("as anna (operator)"));
    laptop.succeed("gateways list");
}

#[test]
fn gateways_logins_and_old_tokens_follow_a_replaced_ca() {
    let (mut server, laptop) = (Server::init(), Laptop::new());
    let token = server.join_token(&[]);
    laptop.succeed(&format!("operators login {}", server.token()));
    let [online, mut off] = ["online", "off"].map(|name| Gateway::builder().name(name).join(&token).start());
    off.stop();
    let (old_ca, old_key) = (server.path("old-ca.pem"), fs::read(server.path("cloud/server.key")).unwrap());
    fs::copy(server.ca_file(), &old_ca).unwrap();

    let (code, _, err) =
        server.cli(&words(&format!("keys rotate ca --yes --key {}", server.path("cloud/controller.key").display())));
    assert!(code == 64 && err.contains("not a root key"), "{err}");
    assert_eq!(fs::read(server.ca_file()).unwrap(), fs::read(&old_ca).unwrap());
    // The gateway that is off misses the CA in between altogether.
    for _ in 0..2 {
        server.succeed(&words("keys rotate ca --yes"));
    }
    assert!(server::agent(&old_ca).get(format!("{}/healthz", server.url())).call().is_err());
    assert_ne!(fs::read(server.path("cloud/server.key")).unwrap(), old_key);
    assert_eq!(server.cli(&["config", "check"]).2, "");
    post(&online, 1);
    server.wait_delivered(1);

    // The open connection has outlasted the change so far.
    server.kill9();
    server.restart();
    off.start_again();
    let late = Gateway::builder().name("late").join(&token).start();
    [&online, &off, &late].into_iter().for_each(|gateway| post(gateway, 1));
    server.wait_delivered(4);
    // The gateway that was online may first have got a bundle with two CAs.
    let newest = server.get("/v1/status").unwrap()["control"]["bundle"].take();
    for gateway in [&online, &off, &late] {
        server.wait_until(&format!("/v1/gateways/{}", gateway.name), |gateway_name| {
            gateway_name["health"]["bundle"] == newest
        });
        let trusted = fs::read_to_string(gateway.data_dir().join("broker-ca.pem")).unwrap();
        assert_eq!(trusted, fs::read_to_string(server.ca_file()).unwrap(), "{}", gateway.name);
    }
    assert!(laptop.succeed("gateways list").contains("late"));
    Laptop::new().succeed(&format!("operators login {}", server.token()));
}

#[test]
fn keys_bundle_asks_before_it_signs_what_a_thief_of_the_server_planted() {
    let (server, thief) = (Server::init(), Server::init());
    let asks = |line: &str, about: &str| {
        let before = fs::read(server.path("bundle.json")).unwrap();
        let (code, _, err) = server.cli(&words(line));
        assert!(code == 64 && err.contains(about) && err.contains("nothing was signed"), "{err}");
        assert_eq!(fs::read(server.path("bundle.json")).unwrap(), before);
    };
    server.succeed(&words("keys bundle --yes --address new.example:6651"));
    fs::copy(thief.path("cloud/controller.key"), server.path("cloud/controller.key")).unwrap();
    asks("keys bundle", "controller keys");

    // The thief also signs a bundle that agrees with the files.
    let chain = BundleChain::decode(&fs::read_to_string(server.path("bundle.json")).unwrap()).unwrap();
    let owners_root = chain.newest().unwrap().0.root_keys[0].clone();
    let key = thief.path("root-2.key");
    fs::write(&key, thief.spare_root_key()).unwrap();
    fs::write(server.path("bundle.json"), "").unwrap();
    let artifact = crate::support::keys::key(7).public().clone();
    let planted = "keys bundle --yes --address new.example:6651 --pulsar pulsar://thief.example:6650";
    server.succeed(&words(&format!("{planted} --artifact-key {artifact} --key {}", key.display())));
    let (file, signer) = (server.path("bundle.json"), SecretKey::from_pem(thief.spare_root_key().as_bytes()).unwrap());
    let mut forged = BundleChain::decode(&fs::read_to_string(&file).unwrap()).unwrap().newest().unwrap().0;
    forged.root_keys.insert(0, owners_root);
    fs::write(&file, forged.to_envelope().signed_by(&signer).encode()).unwrap();
    asks("keys rotate ca", "thief.example");
    asks(&format!("keys bundle --artifact-key {}", crate::support::keys::key(8).public()), &artifact.id().to_string());
    let (code, _, err) = server.cli(&words("keys rotate artifact --yes"));
    assert!(code == 64 && err.contains("no bundle that the given root key has signed"), "{err}");
}

#[test]
fn new_bundle_repairs_a_configuration_restored_from_before_the_ca_was_replaced() {
    let mut server = Server::init();
    let files = ["bundle.json", "cloud/ca.pem", "cloud/ca.key", "cloud/server.pem", "cloud/server.key"];
    let backup = files.map(|name| (server.path(name), fs::read(server.path(name)).unwrap()));
    server.succeed(&words("keys rotate ca --yes"));
    let mut gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).start();
    gateway.stop();
    server.stop();
    backup.iter().for_each(|(file, content)| fs::write(file, content).unwrap());
    server.succeed(&words("keys bundle"));
    server.restart();
    gateway.start_again();
    post(&gateway, 1);
    server.wait_delivered(1);
}

/// Gives the server a certificate for its key that is valid from 2020 until the start of `year`, and returns it.
fn issue_until(server: &Server, year: i32) -> String {
    let read = |name: &str| fs::read_to_string(server.path("cloud").join(name)).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&read("ca.pem"), KeyPair::from_pem(&read("ca.key")).unwrap()).unwrap();
    let mut params = CertificateParams::new([HOST, "127.0.0.1"].map(String::from)).unwrap();
    (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(year, 1, 1));
    let pem = params.signed_by(&KeyPair::from_pem(&read("server.key")).unwrap(), &issuer).unwrap().pem();
    tidegate_common::sys::files::replace(&server.path("cloud/server.pem"), pem.as_bytes()).unwrap();
    pem
}

#[test]
fn server_renews_its_certificate_at_its_start_and_while_it_runs() {
    let mut server = Server::init();
    let token = server.join_token(&[]);
    server.stop();
    issue_until(&server, 2022);
    // Both verify the certificate: the first on the API's port, the second on the broker's.
    server.restart();
    post(&Gateway::builder().name("press-7").join(&token).start(), 1);

    let counts = |log: String| ["renewed the server's", "loaded the TLS"].map(|line| log.matches(line).count());
    let ([renewed, loaded], expired) = (counts(server.log()), issue_until(&server, 2023));
    assert_eq!(renewed, 1);
    // The two listeners never load an expired certificate in place of a valid one.
    server.wait_for(
        "to renew and load it",
        PATIENCE,
        |process| matches!(counts(process.log()), [2, now] if now >= loaded + 2),
    );
    assert_ne!(fs::read_to_string(server.path("cloud/server.pem")).unwrap(), expired);
    Gateway::builder().name("press-8").join(&token).start().wait_joined();
    server.succeed(&["gateways", "list"]);
}

/// Another server's embedded broker stands in for the cluster.
#[test]
fn init_rejects_a_token_key_that_the_cluster_does_not_use() {
    let (cluster, laptop) = (Server::init(), Laptop::new());
    fs::write(cluster.path("superuser.token"), cluster.succeed(&words("broker access token admin"))).unwrap();
    let (dir, of_cluster, address) = (laptop.0.path(), cluster.dir().display(), format!("{HOST}:{}", cluster.port));
    let init = format!(
        "init --name {HOST} --dir {} --tenant second --pulsar pulsar+ssl://{address} --admin https://{address} \
         --ca-file {of_cluster}/cloud/ca.pem --token-file {of_cluster}/superuser.token --token-key-file {of_cluster}",
        dir.display()
    );
    laptop.fail(&format!("{init}/cloud/join.secret"), "rejects a token signed with --token-key-file");
    assert_eq!(fs::read_dir(dir).unwrap().count(), 0);
    assert!(laptop.succeed(&format!("{init}/cloud/broker.secret")).contains("can also make superuser tokens"));
    assert!(
        laptop.succeed(&format!("broker provision --config {}/cloud.toml", dir.display())).contains("nothing to do")
    );
}
