//! Tests that forged gateway reports have no effect, but are counted and shown.

use std::time::Duration;

use serde_json::json;

use super::fake_gateways::{BAD, FakeGateways, key_of};
use super::site::{document, plan, start_site};
use crate::broker::provision::config_for;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_control::state::membership::record::{Change, Join, Permit, Record};
use tidegate_fleet::join::SharedSecret;
use tidegate_fleet::report::{GatewayReport, LaneBacklog, Outcome, ReportBody, RunningConfig};
use tidegate_pulsar::names;
use tidegate_topics::{Cluster, OutgoingMessage, Writer};

const TENANT: &str = "forged";

pub fn decided(gateway: &str, number: u64, outcome: Outcome) -> GatewayReport {
    GatewayReport {
        gateway: gateway.to_owned(),
        incarnation: "00ff".into(),
        process: String::new(),
        at_ms: None,
        software: "evil".into(),
        committed: RunningConfig { epoch: 0, number, sha256: None },
        trial: None,
        accepted: None,
        progress: Vec::new(),
        what: ReportBody::Decided { seq: 1, epoch: 0, number, outcome, reason: "evil".into(), detail: String::new() },
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_ignores_gateway_reports_not_signed_with_that_gateways_known_key() {
    let mut site = start_site(TENANT, "");
    let fleet = FakeGateways::start(&site);
    site.wait_ready(0);
    fleet.install(["press-7".to_owned()], "plant-7");
    let heard = site.wait(0, "/v1/gateways/press-7", |gateway| gateway["present"] == true);
    assert_eq!(heard["key"], json!(key_of("press-7", false).public().id().to_string()));
    let config = config_for(&site.broker, TENANT);
    let (tasks, cluster) = (Tasks::new(), Cluster::of(&config.pulsar).unwrap());
    let (writer, work) =
        Writer::new(cluster, names::Shard::FIRST.reports_topic(TENANT), Clock::system(), tasks.stopping().clone());
    tasks.spawn_contained("evil", work);
    let send = async |payload: Vec<u8>| {
        let message = OutgoingMessage { key: "press-7".into(), properties: Vec::new(), payload: payload.into() };
        writer.write(message).await.unwrap();
    };

    // With the gateway offline, only the forger sends reports.
    fleet.online(&["press-7"], false);
    let bad = site.store(0, &document(1, BAD));
    site.push(0, "one", Some(&bad), &json!({ "gateways": ["press-7"] }), &plan(&[100], 0));
    let gateway = site.wait(0, "/v1/gateways/press-7", |gateway| gateway["assignment"]["outstanding"] == true);
    let number = gateway["assignment"]["number"].as_u64().unwrap();
    for (number, outcome) in
        [(u64::MAX, Outcome::Superseded), (number, Outcome::Committed), (number, Outcome::Reverted)]
    {
        let report = decided("press-7", number, outcome);
        send(report.message(None)).await;
        send(report.message(Some(&key_of("press-7", true)))).await;
        // A forged report with the gateway's valid signature of another report.
        let (genuine, lie) = (heard_message(), report.message(None));
        let proof = genuine.splitn(2, |byte| *byte == b'\n').nth(1).unwrap();
        send([&lie[..], b"\n", proof].concat()).await;
    }
    let cloud = &site.clouds[0];
    let dropped = |reason: &str| cloud.metric(&format!("tidegate_cloud_reports_dropped_total{{reason=\"{reason}\"}}"));
    let begun = std::time::Instant::now();
    while [dropped("unsigned"), dropped("stranger"), dropped("forged")] != [3.0; 3] {
        assert!(begun.elapsed() < crate::support::site::PATIENCE, "not all of them were counted");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // Give the controller time to act, in case it accepted the forgery.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let rollout = site.get(0, "/v1/rollouts/one");
    assert_eq!(
        (&rollout["stage"], &rollout["succeeded"], &rollout["failed"]),
        (&json!("running"), &json!(0), &json!(0)),
        "{rollout:#}"
    );
    let gateway = site.get(0, "/v1/gateways/press-7");
    assert_eq!((&gateway["decided"], &gateway["software"]), (&json!(null), &json!("test")), "{gateway:#}");
    assert_eq!(gateway["key_conflict"]["reports"], 3, "{gateway:#}");
    let (code, out, err) = site.cli(0, &["gateways", "show", "press-7"]);
    assert!(code == 0 && out.contains("tidegate gateways replace press-7"), "{out}{err}");

    // A validly signed number that was never assigned: the gateway belonged to another cloud or is compromised.
    send(decided("press-7", u64::MAX, Outcome::Superseded).message(Some(&key_of("press-7", false)))).await;
    fleet.online(&["press-7"], true);
    let done = site.wait(0, "/v1/rollouts/one", |r| r["stage"].get("aborted").is_some());
    assert_eq!(done["failed"], 1, "what the gateway itself says counts: {done:#}");
    assert_eq!(dropped("ahead"), 1.0);

    // After a disk replacement the old key stays registered, also across cloud restarts.
    site.wait(0, "/v1/gateways/press-7", |gateway| gateway["assignment"]["outstanding"] == false);
    fleet.replace_disk("press-7");
    site.clouds[0].kill9();
    site.clouds[0].restart();
    site.wait_ready(0);
    let gateway = site.wait(0, "/v1/gateways/press-7", |gateway| gateway["key_conflict"]["reports"].as_u64() > Some(0));
    assert_eq!(gateway["key"], heard["key"], "{gateway:#}");
    site.replace_key(0, "press-7");
    let new = json!(key_of("press-7", true).public().id().to_string());
    site.wait(0, "/v1/gateways/press-7", |gateway| {
        gateway["key"] == new && gateway["present"] == true && gateway["key_conflict"].is_null()
    });
    tasks.stop(Duration::from_secs(5)).await;
}

/// More gateways than fit on one page.
const TALKERS: usize = 800;

#[tokio::test(flavor = "multi_thread")]
async fn cloud_api_splits_gateway_list_into_pages_when_status_reports_are_large() {
    let tenant = "talkers";
    let site = start_site(tenant, "");
    site.wait_ready(0);
    let config = config_for(&site.broker, tenant);
    let (tasks, cluster) = (Tasks::new(), Cluster::of(&config.pulsar).unwrap());
    // The cloud admits only 20 gateways per second from one address.
    let (keys, work) =
        Writer::new(cluster.clone(), names::keys_topic(tenant), Clock::system(), tasks.stopping().clone());
    tasks.spawn_contained("keys", work);
    for gateway in (0..TALKERS).map(|n| format!("talker-{n}")) {
        let join = Join {
            gateway: gateway.as_str().into(),
            key: key_of(&gateway, false).public().clone(),
            hardware: String::new(),
            tag_secret: SharedSecret::new([0; 32]),
            permit: Permit::Receipt { profile: Default::default(), joined_ms: 1, token: None, has_moved: false },
            cut: None,
            is_assigned: false,
            shard: names::Shard::FIRST,
        };
        let payload = Record::new(1, "", Change::Joined(join)).encode().into();
        keys.write(OutgoingMessage { key: gateway, properties: Vec::new(), payload }).await.unwrap();
    }
    site.admission().catch_up();
    let (writer, work) =
        Writer::new(cluster, names::Shard::FIRST.reports_topic(tenant), Clock::system(), tasks.stopping().clone());
    tasks.spawn_contained("talkers", work);
    let name = |n: usize| format!("{n:03}{}", "\"".repeat(80));
    let lanes: Vec<LaneBacklog> =
        (0..40).map(|n| LaneBacklog { name: name(n), events: u64::MAX, bytes: u64::MAX, lingering: 0 }).collect();
    for n in 0..TALKERS {
        let gateway = format!("talker-{n}");
        let what =
            ReportBody::Present { uptime_s: 1, next_s: 60, lanes: lanes.clone(), models: Vec::new(), health: None };
        let report = GatewayReport { what, ..decided(&gateway, 0, Outcome::Committed) };
        let payload = report.message(Some(&key_of(&gateway, false))).into();
        writer.write(OutgoingMessage { key: gateway, properties: Vec::new(), payload }).await.unwrap();
    }
    site.wait(0, "/v1/status", |status| status["control"]["gateways"] == json!(TALKERS));
    site.wait(0, &format!("/v1/gateways/talker-{}", TALKERS - 1), |last| last["present"] == true);
    let page = site.get(0, "/v1/gateways?limit=1000");
    let shown = page["items"].as_array().unwrap().len();
    assert!(shown < TALKERS && page["next"].is_string(), "{shown}");
    assert!(page.to_string().len() < 9 << 20, "{}", page.to_string().len());
    let (code, out, err) = site.cli(0, &["gateways", "list", "--json"]);
    assert_eq!((code, out.lines().count()), (0, TALKERS), "{err}");
    tasks.stop(Duration::from_secs(5)).await;
}

/// Returns a report with the gateway's valid signature.
fn heard_message() -> Vec<u8> {
    decided("press-7", 1, Outcome::Refused).message(Some(&key_of("press-7", false)))
}
