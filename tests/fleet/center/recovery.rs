//! `tidegate keys recover`.

use std::fs;

use super::Site;
use crate::support::gateway::Gateway;

#[test]
fn recovery_replaces_every_secret_of_the_server_and_keeps_its_gateways() {
    let mut site = Site::start(1, "");
    let join_token = site.server.join_token(&[]);
    let operator_tokens = [site.server.token(), site.ok("operators add anna").trim().to_owned()];
    let files = ["ca.key", "server.key", "controller.key", "join.secret", "broker.secret"];
    let secrets = |site: &Site| files.map(|name| fs::read(site.server.path("cloud").join(name)).unwrap());
    let stolen = secrets(&site);
    site.fails("keys recover --yes", 64, "stop it first");
    site.gateways[0].stop();
    site.server.stop();
    let shown = site.fails("keys recover", 64, "nothing was signed");
    assert!(shown.contains("artifact keys") && secrets(&site) == stolen, "{shown}");

    let said = site.ok("keys recover --yes");
    assert!(said.contains("admin.token") && said.contains("\"tidegate operators add\": anna."), "{said}");
    assert!(secrets(&site).iter().all(|secret| !stolen.contains(secret)));
    site.server.restart();
    for token in operator_tokens {
        let request = site.server.agent().get(format!("{}/v1/gateways", site.server.url()));
        assert_eq!(request.header("authorization", format!("Bearer {token}")).call().unwrap().status(), 401);
    }
    assert!(site.ok("operators list").contains("the token has ended"));
    site.ok("operators add anna");
    assert!(!site.ok("operators list").contains("the token has ended"));
    let late = Gateway::builder().name("late").start();
    let (code, out, err) = late.cli(&["join", &join_token]);
    assert!(code != 0 && err.contains("was revoked"), "{out}{err}");

    site.gateways[0].start_again();
    site.ok(&site.push_line("[log]\nlevel = \"info\"\n", "--gateway gw-0"));
    site.add(Gateway::builder(), "", "");
}
