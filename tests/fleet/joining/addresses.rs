//! Tests trust bundles with a wrong address or CA: `tidegate keys bundle` asks first, and gateways find their way back.

use std::fs;
use std::time::Duration;

use crate::support::gateway::{Gateway, post_event};
use crate::support::ports::free_port;
use crate::support::running_time::RunningTime;
use crate::support::server::Server;
use tidegate_fleet::artifact::BundleChain;

/// Returns the exit code and the standard error of `tidegate keys bundle`.
fn sign(server: &Server, options: &str) -> (i32, String) {
    let (code, _, err) = server.cli(&format!("keys bundle {options}").split(' ').collect::<Vec<_>>());
    (code, err)
}

#[test]
fn keys_bundle_checks_new_addresses_and_asks() {
    let server = Server::init();
    let other = Server::init();
    let before = fs::read(server.path("bundle.json")).unwrap();
    for (options, finding) in [
        ("--address locahost:6651".to_owned(), "+ locahost:6651 MAY BE WRONG"),
        (format!("--address localhost:{}", other.port), "no server with this fleet's trust bundle"),
        (format!("--pulsar pulsar+ssl://localhost:{}", free_port()), "cannot connect"),
        (format!("--ca-file {}", other.ca_file().display()), "has no CA that issued"),
        (format!("--address 127.0.0.1:{}", server.port), " answers\n  + pulsar+ssl://"),
    ] {
        let (code, said) = sign(&server, &options);
        assert!(
            code == 64 && said.contains(finding) && said.contains("nothing was signed"),
            "{options}: {code} {said}"
        );
        assert_eq!(fs::read(server.path("bundle.json")).unwrap(), before);
    }
}

#[test]
fn confirmed_wrong_address_needs_no_visit() {
    let mut server = Server::init();
    let token = server.join_token(&[]);
    let mut gateway = Gateway::builder().name("press-7").sections("[uplink]\nretry_max = '1s'").join(&token).start();
    let mut time = RunningTime::build();
    time.synchronize();
    gateway.env.extend(time.env());
    gateway.kill_and_restart();

    // The spare root key also replaces the addresses that gateways always ask.
    let spare = server.path("spare.key");
    fs::write(&spare, server.spare_root_key()).unwrap();
    let move_to = |port: u16| {
        let (code, said) = sign(&server, &format!("--yes --key {} --address localhost:{port}", spare.display()));
        assert_eq!(code, 0, "{said}");
    };
    let wrong_port = free_port();
    move_to(wrong_port);
    gateway.wait_status("to try the wrong address", |status| {
        status["lanes"][0]["link"]["last_error"].as_str().is_some_and(|error| error.contains(&format!(":{wrong_port}")))
    });
    assert_eq!(post_event(&gateway.url(), "sensor-1", None, "{}"), Some(202));

    move_to(server.port);
    let newest = BundleChain::decode(&fs::read_to_string(server.path("bundle.json")).unwrap()).unwrap().newest();
    let version = newest.unwrap().0.full_version();
    server.wait_until("/v1/status", |status| status["control"]["bundle"] == version);
    time.skip(Duration::from_secs(11 * 60));
    server.wait_delivered(1);
}
