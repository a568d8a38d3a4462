//! The recipe with Caddy in front. Caddy's own CA stands in for a public one.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use serde_json::Value;
use tidegate_common::security::tls;

use super::{PATIENCE, Visitor, new_link};
use crate::support::ports::free_port;
use crate::support::process::{Running, pause_since};
use crate::support::server::{HOST, Server, agent};

const RECIPE: &str = include_str!("../../../deploy/caddy/Caddyfile");

/// Keeps Caddy from other ports, from the network and from the machine's list of CA certificates.
const OPTIONS: &str = "{\nadmin off\nlocal_certs\nskip_install_trust\nauto_https disable_redirects\n\
                       servers {\nprotocols h1 h2\n}\n}\n";

/// The paths that need no operator. They tell nothing about the fleet.
const PUBLIC_PATHS: [&str; 5] = ["/healthz", "/readyz", "/openapi.json", "/v1/join", "/v1/session"];

fn start_caddy(server: &Server, port: u16, dir: &Path) -> (Running, Visitor) {
    let site = RECIPE
        .replace(":8900", &format!(":{}", server.api_port))
        .replace("cloud.example", &format!("{HOST}:{port}"))
        .replace("/etc/caddy/tidegate-ca.pem", server.ca_file().to_str().unwrap());
    fs::write(dir.join("Caddyfile"), format!("{OPTIONS}{site}")).unwrap();
    let mut command = Command::new("caddy");
    command.arg("run").current_dir(dir).env("XDG_DATA_HOME", dir).env("XDG_CONFIG_HOME", dir);
    command.stderr(File::create(dir.join("log")).unwrap());
    let caddy = Running(command.spawn().expect("the Debian package caddy"));
    let visitor = Visitor { port, ca_file: dir.join("caddy/pki/authorities/local/root.crt"), ..Visitor::of(server) };
    let begun = Instant::now();
    while tls::web(Some(&visitor.ca_file)).is_err() || agent(&visitor.ca_file).get(visitor.origin()).call().is_err() {
        assert!(begun.elapsed() < PATIENCE, "Caddy does not answer\n{}", fs::read_to_string(dir.join("log")).unwrap());
        std::thread::sleep(pause_since(begun));
    }
    (caddy, visitor)
}

#[test]
#[ignore = "needs Caddy"]
fn strangers_behind_caddy_see_nothing_and_lock_nobody_out() {
    let port = free_port();
    let server = Server::init_with(&[("http.public_url", &format!("'https://{HOST}:{port}'"))]);
    let dir = tempfile::tempdir().unwrap();
    let (_caddy, stranger) = start_caddy(&server, port, dir.path());

    let description: Value = stranger.send("GET /openapi.json", &[], "").body_mut().read_json().unwrap();
    let paths = description["paths"].as_object().unwrap();
    assert!(paths.contains_key("/metrics"));
    for (path, operations) in paths.iter().filter(|(path, _)| !PUBLIC_PATHS.contains(&path.as_str())) {
        let path = path.replace("{action}", "pause").replace(['{', '}'], "");
        for method in operations.as_object().unwrap().keys() {
            let line = format!("{} {path}", method.to_uppercase());
            let mut response = stranger.send(&line, &[("x-forwarded-for", "127.0.0.1")], "");
            assert_eq!(response.status(), 401, "{line}");
            assert!(!response.body_mut().read_to_string().unwrap().contains(server.dir().to_str().unwrap()));
        }
    }
    assert_eq!(stranger.websocket(&stranger.origin()), 401);
    assert!(!Visitor::of(&server).is_signed_in(), "another proxy may add no header");

    let link = new_link(&server);
    assert!(link.starts_with(&format!("{}/#/", stranger.origin())), "{link}");
    assert!((0..40).any(|_| {
        stranger.assert_refused("guess");
        stranger.send("GET /v1/status", &[("authorization", "Bearer guess")], "").status() == 429
    }));
    let admin = stranger.sign_in(&link);
    admin.assert_other_sites_are_refused();
    assert_eq!(admin.send("GET /v1/stream", &[], "").status(), 200);
    assert_eq!(admin.status("DELETE /v1/session"), 200);
    assert!(!admin.is_signed_in());
}
