//! `tidegate operators add`, `remove` and `list`.

use std::fs;
use std::time::Duration;

use super::Site;
use crate::support::binary;
use crate::support::broker::Broker;
use crate::support::cloud::ABSENT_DATABASE;
use crate::support::process::run_as;
use crate::support::site::{self, CloudOptions, operator_request};

#[test]
fn administrator_manages_operators_from_another_machine() {
    let site = Site::start(0, "");
    let file = fs::read(site.server.path("operators.toml")).unwrap();
    let run = |who: &str, line: &str, code: i32| {
        let (found, out, err) = run_as(binary(), &site.server.path(who), &line.split(' ').collect::<Vec<_>>());
        assert_eq!(found, code, "{who}: tidegate {line}\n{out}{err}");
        if code == 0 { out.trim().to_owned() } else { err }
    };
    run("first", &format!("operators login {}", site.server.token()), 0);
    assert!(run("first", "operators remove admin", 64).contains("last administrator"));
    assert!(run("first", "operators add admin", 64).contains("already exists"));
    for (name, role) in [("anna", "admin"), ("ben", "operator")] {
        let token = run("first", &format!("operators add {name} --role {role}"), 0);
        assert!(run(name, &format!("operators login {token}"), 0).contains(&format!("as {name} ({role})")));
    }
    for line in ["operators add eve", "operators remove anna", "operators list"] {
        assert!(run("ben", line, 64).contains("403"));
    }

    run("anna", "operators remove admin", 0);
    run("anna", "operators remove ben", 0);
    assert!(run("first", "gateways list", 64).contains("401") && run("ben", "gateways list", 64).contains("401"));
    let listed = run("anna", "operators list", 0);
    let rows: Vec<_> = listed.lines().skip(1).collect();
    assert!(rows.len() == 1 && rows[0].starts_with("anna ") && rows[0].contains("by admin"), "{listed}");
    assert!(run("anna", "operators log", 0).contains("added the operator ben with the role operator"));
    assert_eq!(fs::read(site.server.path("operators.toml")).unwrap(), file);
}

#[test]
fn operators_hold_in_every_cloud_process_and_while_the_broker_is_down() {
    let mut site = site::Site::with_cloud(Broker::start(), "operators", CloudOptions::default());
    site.add_worker(ABSENT_DATABASE);
    site.clouds[1].kill9();
    site.clouds[1].env.push(("TIDEGATE_HTTP_ANONYMOUS_VIEW", "false"));
    site.clouds[1].restart();
    site.wait_ready(0);
    let [anna, ben] =
        ["anna", "ben"].map(|name| format!("Bearer {}", site.cli(0, &["operators", "add", name]).1.trim()));
    let wait_status = |site: &mut site::Site, n: usize, bearer: &str, status: u16| {
        let path = ["/v1/operator", "/v1/status"][n];
        site.clouds[n].wait_for("to judge the token", Duration::from_secs(90), |cloud| {
            operator_request("GET", &(cloud.url() + path), bearer, "", b"").0 == status
        });
    };
    wait_status(&mut site, 1, &ben, 200);
    assert_eq!(site.cli(0, &["operators", "remove", "ben"]).0, 0);
    wait_status(&mut site, 1, &ben, 401);

    site.broker.kill9();
    site.clouds[0].kill9();
    site.clouds[0].restart();
    wait_status(&mut site, 0, &anna, 200);
    wait_status(&mut site, 0, &ben, 401);
}
