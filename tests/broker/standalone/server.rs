//! A server with the embedded broker, TLS and tokens, and gateways on their own that deliver to it. Follows "Set it up
//! by hand" in docs/how-to/cloud.md.

use std::fs;

use serde_json::json;

use super::{PATIENCE, binary, get, post, temporary_dir};
use crate::support::ports::free_ports;
use crate::support::process::{Tidegate, run};

/// Runs a command that must succeed, and returns its standard output.
fn tidegate(line: &str) -> String {
    let (code, out, err) = run(binary(), &line.split(' ').collect::<Vec<_>>());
    assert_eq!(code, 0, "tidegate {line}:\n{out}{err}");
    out.trim().to_owned()
}

#[test]
fn embedded_broker_over_tls_admits_only_gateways_with_authorized_tokens() {
    let temporary = temporary_dir();
    let (dir, [plain, tls]) = (temporary.path().display(), free_ports());
    tidegate(&format!("keys server --name localhost --dir {dir}/tls"));
    fs::write(format!("{dir}/secret"), [7; 32]).unwrap();
    let cloud = format!(
        "[pulsar]\nservice = \"embedded\"\n[[sink]]\nkind = \"files\"\ndir = \"{dir}/events\"\n\
         [broker]\nlisten = \"127.0.0.1:{plain}\"\ntls_listen = \"0.0.0.0:{tls}\"\ndir = \"{dir}/broker\"\n\
         certificate_file = \"{dir}/tls/server.pem\"\nkey_file = \"{dir}/tls/server.key\"\nsecret_file = \"{dir}/secret\"\n"
    );
    let mut cloud = Tidegate::start(binary(), "cloud", temporary.path(), &cloud);
    cloud.wait_ready(PATIENCE);
    let config = format!("--config {}", cloud.config());
    let start_gateway = |name: &str, token: &str| {
        let edge = format!(
            "[gateway]\nid = \"{name}\"\ndata_dir = \"{dir}/{name}/data\"\n\
             [uplink]\npulsar = [\"pulsar+ssl://localhost:{tls}\"]\nca_file = \"{dir}/tls/ca.pem\"\ntoken = \"{token}\"\n"
        );
        let mut edge = Tidegate::start(binary(), "edge", &temporary.path().join(name), &edge);
        edge.wait_ready(PATIENCE);
        edge
    };
    let send = |edge: &Tidegate| post(&format!("{}/v1/devices/sensor-1/events", edge.url()), json!({ "level": 3 }));

    tidegate(&format!("broker access grant press-7 {config}"));
    let edge = start_gateway("press-7", &tidegate(&format!("broker access token press-7 --expires 1h {config}")));
    let last = send(&edge)["last"].as_u64().unwrap();
    let is_stored = |cloud: &Tidegate| cloud.get("/v1/audit").is_some_and(|a| a["streams"][0]["delivered"] == last);
    cloud.wait_for("to store the event", PATIENCE, is_stored);
    let downlink = get(&format!("{}/v1/status", edge.url()))["downlink"].take();
    assert!(downlink["open"] == false && downlink["link"]["state"] == "off", "it takes instructions: {downlink}");
    assert_eq!(cloud.get("/v1/gateways/press-7"), None);

    // One token has a role without permissions, and the other is signed with another secret.
    let ungranted = tidegate(&format!("broker access token press-8 {config}"));
    tidegate(&format!("broker access grant press-9 {config}"));
    fs::write(format!("{dir}/secret"), [8; 32]).unwrap();
    let forged = tidegate(&format!("broker access token press-9 {config}"));
    for (name, token, reason) in [("press-8", ungranted, "not authorized"), ("press-9", forged, "another key")] {
        let mut edge = start_gateway(name, &token);
        send(&edge);
        edge.wait_for("to be refused", PATIENCE, |edge| edge.log().contains(reason));
        assert_eq!(edge.backlog(), Some(1));
    }
    assert_eq!(cloud.terminate(PATIENCE), Some(0));
}
