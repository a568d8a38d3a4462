//! Tests that the replacement and the removal of a gateway that was set up by hand
//! outlast a cloud restart, which reads the old reports again.

use std::time::Duration;

use serde_json::{Value, json};

use super::forged_reports::decided;
use super::site::{document, plan, start_site};
use crate::support::keys::key;
use crate::support::site::Site;
use tidegate_cloud::topics::{OutgoingMessage, Writer};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_fleet::report::{Outcome, ReportBody};
use tidegate_pulsar::names;

/// Seeds of the gateways' keys.
const OLD: u8 = 11;
const NEW: u8 = 12;
const IMPOSTOR: u8 = 13;

/// Sends one heartbeat that is signed with the key of `seed`.
async fn report(site: &Site, node: &str, seed: u8) {
    let (tasks, cluster) = (Tasks::new(), site.cluster());
    let topic = names::Shard::FIRST.reports_topic(&site.tenant);
    let (writer, work) = Writer::new(cluster, topic, Clock::system(), tasks.stopping().clone());
    tasks.spawn_contained("reports", work);
    let mut report = decided(node, 0, Outcome::Committed);
    report.what =
        ReportBody::Present { uptime_s: 1, next_s: 3600, lanes: Vec::new(), models: Vec::new(), health: None };
    let payload = report.message(Some(&key(seed))).into();
    writer.write(OutgoingMessage { key: node.to_owned(), properties: Vec::new(), payload }).await.unwrap();
    tasks.stop(Duration::from_secs(5)).await;
}

fn id(seed: u8) -> Value {
    json!(key(seed).public().id().to_string())
}

/// Restarts the cloud, and returns what it knows of press-7 once it has read all reports.
fn restart(site: &mut Site) -> Value {
    site.clouds[0].kill9();
    site.clouds[0].restart();
    site.wait(0, "/v1/nodes", |nodes| nodes["items"].is_array());
    site.get(0, "/v1/nodes/press-7")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn gateway_key_reset_survives_cloud_restart() {
    let mut site = start_site("key-reset", 1, "");
    site.wait_ready(0);
    report(&site, "press-7", OLD).await;
    report(&site, "press-7", IMPOSTOR).await;
    site.wait(0, "/v1/nodes/press-7", |node| node["key"] == id(OLD) && node["key_conflict"]["reports"] == 1);
    // A pin that is written later could cross the reset.
    let (url, keys) = (site.broker.service_url(), names::keys_topic(&site.tenant));
    crate::support::topic::read(&url, &keys, 1);
    assert_eq!(site.cli(0, &["nodes", "replace", "press-7"]).0, 0);

    let node = restart(&mut site);
    assert!(node["key"].is_null() && node["key_conflict"].is_null(), "{node:#}");
    report(&site, "press-7", NEW).await;
    site.wait(0, "/v1/nodes/press-7", |node| node["key"] == id(NEW));
    let node = restart(&mut site);
    assert!(node["key"] == id(NEW) && node["key_conflict"].is_null(), "{node:#}");
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_gateway_stays_removed_until_it_reports_again() {
    let mut site = start_site("removal", 1, "");
    site.wait_ready(0);
    for node in ["press-7", "press-8"] {
        report(&site, node, OLD).await;
    }
    site.wait(0, "/v1/nodes/press-8", |node| node["key"] == id(OLD));
    let stored = site.store(0, &document(1, "max_batch = 7"));
    site.push(0, "all", Some(&stored), &json!({ "all": true }), &plan(&[100], 0));
    assert_eq!(site.request(0, "DELETE", "/v1/nodes/press-7", "").0, 200);

    restart(&mut site);
    // Once the leader has enrolled a later gateway, it has handled all earlier reports.
    report(&site, "press-9", OLD).await;
    site.wait(0, "/v1/nodes/press-9", |node| node["assignment"].is_object());
    assert_eq!(site.request(0, "GET", "/v1/nodes/press-7", "").0, 404);

    report(&site, "press-7", OLD).await;
    site.wait(0, "/v1/nodes/press-7", |node| node["present"] == true);
    assert_eq!(restart(&mut site)["present"], true);
}
