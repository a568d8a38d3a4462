//! Tests `tidegate broker access` on a broker with authentication and authorization. A gateway's role has only the
//! permissions it needs, and revocation takes effect immediately, also on a client that has locked a lane.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use pulsar::message::proto::{BaseCommand, ProducerAccessMode};
use tidegate_config::secret::Secret;
use tidegate_pulsar::credentials::Credentials;
use tidegate_pulsar::names;
use tidegate_pulsar::wire::{Address, Connector, requests};
use tokio::sync::mpsc;

use crate::security::access_table;
use crate::support::broker::{Broker, Options};
use crate::support::certificates::certificates;
use crate::support::joining::{fake_token, start_gateway};
use crate::support::process::{Tidegate, run};
use crate::support::python::python;
use crate::support::server::SecuredPulsar;
use crate::support::setup;
use crate::support::tokens::{authentication, token};
use crate::support::{binary, web};

const WITHIN: Duration = Duration::from_secs(60);

/// A broker with TLS, authentication and authorization.
struct Secured {
    broker: Broker,
    ca: PathBuf,
    _dir: tempfile::TempDir,
}

impl Secured {
    /// Returns the broker that the tests of this file share while they run together.
    fn shared() -> Arc<Self> {
        static SHARED: Mutex<Weak<Secured>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock();
        shared.upgrade().unwrap_or_else(|| {
            let (dir, admin) = (tempfile::tempdir().unwrap(), token("admin", 3600));
            let tls = certificates(dir.path(), &["localhost", "127.0.0.1"]);
            let (ca, conf) = (tls[2].clone(), authentication(&admin));
            let options = Options { conf, tls: Some(tls), admin_token: Some(admin), ..Options::default() };
            let secured = Arc::new(Self { broker: Broker::start_with(options), ca, _dir: dir });
            *shared = Arc::downgrade(&secured);
            secured
        })
    }
}

/// Returns whether Pulsar's own client is allowed each operation in `wishes`.
fn may(broker: &Broker, role: &str, wishes: &[(&str, &str)]) -> Vec<bool> {
    let mut command = Command::new(python());
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/security/pulsar_permissions.py"));
    command.args([&broker.service_url(), &token(role, 3600)]);
    for (action, topic) in wishes {
        command.args([action, &format!("persistent://tidegate/{topic}")[..]]);
    }
    let out = command.output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    // The client writes its log there as well.
    let said = String::from_utf8(out.stdout).unwrap();
    said.lines().filter(|line| ["yes", "no"].contains(line)).map(|line| line == "yes").collect()
}

fn start(dir: &Path, gateway: &str, broker: &Broker) -> Tidegate {
    let dir = dir.join(gateway);
    std::fs::create_dir_all(&dir).unwrap();
    let file = dir.join("token");
    std::fs::write(&file, token(gateway, 3600)).unwrap();
    let config = format!("{}token_file = {file:?}\n", setup::edge_toml_in(&dir.join("data"), gateway, broker));
    let mut edge = start_gateway(&dir, &config, &fake_token());
    edge.wait_ready(WITHIN);
    edge
}

fn post(edge: &Tidegate) {
    let post = web::post(format!("{}/v1/devices/d/events", edge.url())).header("content-type", "application/json");
    post.send("{}").unwrap();
}

/// Checks the link state too, because `last_error` remains after recovery.
fn is_refused(edge: &Tidegate) -> bool {
    let status = edge.get("/v1/status").unwrap_or_default();
    let link = &status["lanes"][0]["link"];
    let remedy = "grant the missing permission to the token's role (docs/reference/security.md)";
    link["state"] != "up" && link["last_error"].as_str().is_some_and(|e| e.contains(remedy))
}

#[test]
#[ignore = "needs Python"]
fn access_grant_and_revoke_commands_give_and_remove_gateway_pulsar_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let secured = Secured::shared();
    let broker = &secured.broker;
    let cloud = dir.path().join("cloud.toml").display().to_string();
    std::fs::write(&cloud, setup::cloud_toml(broker, &["telemetry", "alarms"], 2)).unwrap();
    let tidegate = |words: &[&str]| {
        let (code, out, err) = run(binary(), &[words, &["--config", &cloud]].concat());
        assert_eq!(code, 0, "{words:?}: {out}{err}");
        out
    };
    tidegate(&["broker", "provision"]);

    let mut press = start(dir.path(), "press-7", broker);
    post(&press);
    press.wait_for("to be refused", WITHIN, is_refused);
    assert!(
        tidegate(&["broker", "access", "grant", "press-7", "--dry-run"])
            .contains("press-7 does not yet have permission to\n  produce telemetry/telemetry\n")
    );
    assert_eq!(press.backlog(), Some(1));
    assert!(
        tidegate(&["broker", "access", "grant", "press-7"])
            .contains("press-7 now has permission to\n  produce telemetry/telemetry\n")
    );
    let is_whole = |edge: &Tidegate| {
        let status = edge.get("/v1/status").unwrap_or_default();
        status["downlink"]["link"]["state"] == "up" && edge.backlog() == Some(0)
    };
    press.wait_for("to deliver, and to hear", WITHIN, is_whole);
    assert!(
        tidegate(&["broker", "access", "grant", "press-7"])
            .contains("press-7 already had permission to\n  produce telemetry/telemetry\n")
    );

    let wishes = [
        ("produce", "telemetry/alarms"),
        ("consume", "control/inbox-press-7"),
        ("consume", "models/pack-a-1"),
        ("consume", "telemetry/telemetry"),
        ("produce", "control/inbox-press-7"),
        ("consume", "control/inbox-press-8"),
        ("consume", "reports/gateways"),
        ("produce", "rollouts/config"),
        ("produce", "models/updates"),
    ];
    assert_eq!(may(broker, "press-7", &wishes), [true, true, true, false, false, false, false, false, false]);

    tidegate(&["broker", "access", "grant", "press-8"]);
    let mut other = start(dir.path(), "press-8", broker);
    other.wait_for("to be connected", WITHIN, is_whole);
    let out = tidegate(&["broker", "access", "revoke", "press-7"]);
    assert!(
        out.contains("press-7 no longer has permission to\n  produce telemetry/telemetry\n")
            && !out.contains("still has"),
        "{out}"
    );
    post(&press);
    press.wait_for("to be refused at once", WITHIN, is_refused);
    assert_eq!(press.backlog(), Some(1), "what nobody may send waits");
    post(&other);
    other.wait_for("to deliver, whatever the first may", WITHIN, is_whole);
    assert!(may(broker, "press-7", &wishes).iter().all(|may| !may));
    assert!(tidegate(&["broker", "access", "revoke", "press-7"]).contains("press-7 had no permissions"));

    tidegate(&["broker", "access", "grant", "press-7"]);
    press.wait_for("to go on", WITHIN, is_whole);

    // A topic's permissions are deleted with it.
    broker.admin("DELETE", "persistent/tidegate/telemetry/telemetry/partitions?force=true", "");
    press.wait_for("to name the way back from a deleted topic", WITHIN, |edge| {
        let status = edge.get("/v1/status").unwrap_or_default();
        let error = status["lanes"][0]["link"]["last_error"].as_str().unwrap_or_default();
        error.contains("the partitions of") && error.contains("`tidegate broker provision`")
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a network interface and Python"]
async fn production_configuration_grants_exactly_the_documented_access_rights() {
    let secured = Secured::shared();
    access_table::check_production(&secured.broker, &secured.ca).await;
}

/// Connects as `role`, and returns a queue for requests. The connection answers pings meanwhile.
async fn connect_as(broker: &Broker, role: &str) -> mpsc::UnboundedSender<BaseCommand> {
    let credentials = Credentials::Token(Secret::new(token(role, 3600)));
    let connector = Connector { credentials, connect_timeout: WITHIN, ..Connector::default() };
    let mut connection = connector.connect(&Address::parse(&broker.service_url()).unwrap(), None).await.unwrap();
    let (requests, mut queue) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        loop {
            tokio::select! {
                Some(request) = queue.recv() => connection.queue(&request),
                frame = connection.next() => if frame.is_err() { return },
            }
        }
    });
    requests
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Pulsar and Python"]
async fn cloud_reports_who_locks_a_lane_and_gateway_resumes_after_the_revocation() {
    const LANE: &str = "persistent://tidegate/telemetry/telemetry-partition-0";
    let (dir, pulsar) = (tempfile::tempdir().unwrap(), SecuredPulsar::start());
    let (broker, binary) = (&pulsar.broker, binary());
    let sink = format!("[[sink]]\nkind = \"files\"\ndir = {:?}\n", dir.path().join("events"));
    let (file, config) = (dir.path().join("admin.toml"), setup::cloud_toml(broker, &["telemetry"], 1) + &sink);
    std::fs::write(&file, &config).unwrap();
    let tidegate =
        |line: &str| run(binary, &line.split(' ').chain(["--config", file.to_str().unwrap()]).collect::<Vec<_>>());
    for line in ["broker provision", "broker access grant press-7", "broker access grant thief --role gw.thief.1"] {
        assert_eq!(tidegate(line).0, 0, "{line}");
    }
    let keys = format!("token = \"{}\"\nbusy_timeout = \"1s\"\nretry_max = \"1s\"\n", token("press-7", 3600));
    let edge = setup::edge_toml_in(&dir.path().join("data"), "press-7", broker) + &keys;
    let mut edge = start_gateway(dir.path(), &edge, &fake_token());
    edge.wait_ready(WITHIN);
    edge.wait_for("to connect", WITHIN, |edge| {
        edge.get("/v1/status").unwrap_or_default()["lanes"][0]["link"]["state"] == "up"
    });

    let thief = connect_as(broker, "gw.thief.1").await;
    thief.send(requests::producer(LANE, 1, 1, "waiter", ProducerAccessMode::WaitForExclusive)).unwrap();
    edge.wait_for("to be followed by the thief", WITHIN, |_| {
        tidegate("doctor").1.contains("waits for exclusive access")
    });

    // The thief poses as its victim, which reads that inbox on another connection.
    thief.send(requests::producer(LANE, 2, 2, "press-7.x", ProducerAccessMode::ExclusiveWithFencing)).unwrap();
    let mut cloud = Tidegate::start(binary, "cloud", dir.path(), &config);
    let problems = |cloud: &Tidegate| cloud.get("/v1/status").unwrap_or_default()["problems"].to_string();
    cloud.wait_for("to name the address", WITHIN, |cloud| problems(cloud).contains("the client at /127.0.0.1:"));
    assert!(!problems(&cloud).contains("press-7") && cloud.metrics().contains("problem=\"topic-locked\""));
    post(&edge);
    edge.wait_for("to report the lock", WITHIN, |edge| edge.log().contains("another client has locked this topic"));

    let inbox = names::Shard::FIRST.inbox_topic("tidegate", "thief");
    thief.send(requests::reader(&inbox, "reader".to_owned(), 3, 3, requests::Start::Latest)).unwrap();
    thief.send(requests::producer(LANE, 4, 4, "thief.x", ProducerAccessMode::ExclusiveWithFencing)).unwrap();
    let named = format!("the role gw.thief.1 has locked {LANE}");
    cloud
        .wait_for("to name the role", WITHIN, |cloud| problems(cloud).contains(&named) && cloud.log().contains(&named));
    assert!(tidegate("doctor").1.contains("tidegate gateways revoke thief"));
    cloud.wait_ready(WITHIN);
    assert_eq!(edge.backlog(), Some(1));

    assert_eq!(tidegate("broker access revoke thief --role gw.thief.1").0, 0);
    edge.wait_drained(WITHIN);
    assert!(!edge.log().contains("duplicate identity"), "{}", edge.log());
    cloud.wait_for("to see the end", WITHIN, |cloud| problems(cloud) == "[]");
    let delivered = |cloud: &Tidegate| cloud.get("/v1/audit").unwrap_or_default()["totals"]["delivered"].clone();
    cloud.wait_for("to store the event", WITHIN, |cloud| delivered(cloud) == 1);
}
