//! The server has one list of problems, and everything that tells of its health shows that list.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};
use tidegate_support::binary;
use tidegate_support::process::run;
use tidegate_support::receiver::Receiver;
use tidegate_support::running_time::RunningTime;
use tidegate_support::server::Server;

use crate::plant::{wait, words};

#[test]
fn stopped_backup_shows_alike_in_api_doctor_gauge_and_critical_alert() {
    let mut time = RunningTime::build();
    let disk = tempfile::tempdir().unwrap();
    let [backup, unmounted] = ["backup", "unmounted"].map(|name| disk.path().join(name));
    fs::create_dir(&backup).unwrap();
    let mut server = Server::init_with(&[("backup.dir", &format!("{backup:?}")), ("backup.interval", "\"1s\"")]);
    let phone = Receiver::answering(|_| "200 OK");
    server
        .succeed(&words(&format!("alerts receivers set phone --url {} --format text --severity critical", phone.url)));
    server.stop();
    server.process.env.extend(time.env());
    server.restart();
    server.wait_until("/v1/status", |status| status["backup"]["complete_ms"].is_number());

    fs::rename(&backup, &unmounted).unwrap();
    server.wait_until("/v1/status", |status| backup_problem(status).is_some());
    // The rule's `for` is five minutes, which a critical problem does not wait for.
    time.skip(Duration::from_secs(60));
    let is_pending = |alert: &Value| alert["series"] == "backup-stopped" && alert["severity"] == "critical";
    server.wait_until("/v1/alerts", |alerts| alerts["items"].as_array().is_some_and(|all| all.iter().any(is_pending)));
    time.skip(Duration::from_secs(30));
    phone.wait_line("CRITICAL unhealthy: the backup has stopped");
    let status = server.wait_until("/v1/status", |status| backup_problem(status).is_some());
    let problem = backup_problem(&status).unwrap();
    assert!(problem["severity"] == "critical" && problem["lasted_s"].as_u64() >= Some(90), "{problem}");
    let gauge = r#"tidegate_cloud_problem{problem="backup-stopped",subject="",severity="critical"} 1"#;
    wait(|| server.metrics(), |metrics| metrics.contains(gauge));
    let (code, findings, _) = server.cli(&["doctor"]);
    let lines: Vec<&str> = findings.lines().filter(|line| line.contains("the backup has stopped")).collect();
    assert!(code == 1 && lines.len() == 1 && lines[0].starts_with("ERROR   backup-stopped"), "{findings}");

    fs::rename(&unmounted, &backup).unwrap();
    phone.wait_line("RESOLVED unhealthy: this problem is over: \"the backup has stopped");
    assert!(!server.metrics().contains("backup-stopped"));
}

#[test]
fn certificate_that_ends_tomorrow_is_notified_until_it_is_replaced() {
    let mut server = Server::init();
    let phone = Receiver::answering(|_| "200 OK");
    server.succeed(&words(&format!("alerts receivers set phone --url {} --format text", phone.url)));
    server.succeed(&words("alerts set unhealthy --for 0s"));
    // Without the CA's key beside it, the server cannot renew its certificate.
    let elsewhere = tempfile::tempdir().unwrap();
    let [own, other] = [server.path("cloud"), elsewhere.path().to_owned()];
    for name in ["ca.pem", "ca.key", "server.pem", "server.key"] {
        fs::copy(own.join(name), other.join(name)).unwrap();
    }
    fs::remove_file(own.join("ca.key")).unwrap();
    let install = |days: u32| {
        let names = "--name localhost --name 127.0.0.1";
        let (code, _, error) =
            run(binary(), &words(&format!("keys server {names} --dir {} --days {days}", other.display())));
        assert_eq!(code, 0, "{error}");
        for name in ["server.key", "server.pem"] {
            fs::copy(other.join(name), own.join(name)).unwrap();
        }
    };

    install(1);
    assert!(phone.wait_line("server.pem expires within two days").contains("unhealthy"));
    server.wait_until("/v1/status", |status| list(status, "problems").any(|it| it["code"] == "certificate-expiry"));
    install(90);
    phone.wait_line("RESOLVED unhealthy: this problem is over: \"the certificate");
}

#[test]
fn doctor_advises_a_heartbeat_until_there_is_one_and_no_alert_does() {
    const ADVICE: &str = "a dead server tells nobody";
    let mut server = Server::init();
    server.succeed(&words("alerts set unhealthy --for 0s"));
    wait(|| server.cli(&["doctor"]).1, |findings| findings.contains(ADVICE));
    let alerts = server.get("/v1/alerts").unwrap().to_string();
    assert!(!alerts.contains(ADVICE), "{alerts}");

    let watchdog = Receiver::answering(|_| "200 OK");
    server.succeed(&words(&format!("alerts receivers set watchdog --url {} --format heartbeat", watchdog.url)));
    let codes = |status: &Value| Value::from_iter(list(status, "advice").map(|advice| advice["code"].clone()));
    server.wait_until("/v1/status", |status| codes(status) == json!(["no-backup", "no-receiver"]));
    let findings = server.cli(&["doctor"]).1;
    assert!(!findings.contains(ADVICE) && findings.matches("makes no backup").count() == 1, "{findings}");
}

fn list<'s>(status: &'s Value, field: &str) -> impl Iterator<Item = &'s Value> + use<'s> {
    status[field].as_array().into_iter().flatten()
}

fn backup_problem(status: &Value) -> Option<&Value> {
    list(status, "problems").find(|problem| problem["code"] == "backup-stopped")
}
