//! Tests that the replacement and the removal of a gateway outlast a cloud restart, which reads the old reports again.

use std::time::Duration;

use serde_json::{Value, json};

use super::fake_gateways::key_of;
use super::forged_reports::decided;
use super::site::{document, plan, start_site};
use crate::support::site::Site;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_fleet::report::{Outcome, ReportBody};
use tidegate_pulsar::names;
use tidegate_topics::{OutgoingMessage, Writer};

/// Sends one heartbeat, signed with the key from before or after a disk replacement.
async fn report(site: &Site, gateway: &str, is_replaced: bool) {
    let (tasks, cluster) = (Tasks::new(), site.cluster());
    let topic = names::Shard::FIRST.reports_topic(&site.tenant);
    let (writer, work) = Writer::new(cluster, topic, Clock::system(), tasks.stopping().clone());
    tasks.spawn_contained("reports", work);
    let mut report = decided(gateway, 0, Outcome::Committed);
    report.what =
        ReportBody::Present { uptime_s: 1, next_s: 3600, lanes: Vec::new(), models: Vec::new(), health: None };
    let payload = report.message(Some(&key_of(gateway, is_replaced))).into();
    writer.write(OutgoingMessage { key: gateway.to_owned(), properties: Vec::new(), payload }).await.unwrap();
    tasks.stop(Duration::from_secs(5)).await;
}

fn id(is_replaced: bool) -> Value {
    json!(key_of("press-7", is_replaced).public().id().to_string())
}

/// Restarts the cloud, and returns what it knows of press-7 once it has read all reports.
fn restart(site: &mut Site) -> Value {
    site.clouds[0].kill9();
    site.clouds[0].restart();
    site.wait(0, "/v1/gateways", |gateways| gateways["items"].is_array());
    site.get(0, "/v1/gateways/press-7")
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_key_stays_out_after_a_cloud_restart() {
    let mut site = start_site("key-reset", "");
    site.register(&["press-7"]);
    report(&site, "press-7", false).await;
    site.wait(0, "/v1/gateways/press-7", |gateway| gateway["key"] == id(false) && gateway["present"] == true);
    site.replace_key(0, "press-7");

    let gateway = restart(&mut site);
    assert!(
        gateway["key"] == id(true) && gateway["last_seen_at"].is_null() && gateway["key_conflict"].is_null(),
        "{gateway:#}"
    );
    report(&site, "press-7", true).await;
    site.wait(0, "/v1/gateways/press-7", |gateway| gateway["present"] == true);
    let gateway = restart(&mut site);
    assert!(
        gateway["key"] == id(true) && gateway["present"] == true && gateway["key_conflict"].is_null(),
        "{gateway:#}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_that_was_removed_or_never_joined_is_not_listed() {
    let mut site = start_site("removal", "");
    site.register(&["press-7", "press-8", "press-9"]);
    for gateway in ["press-7", "press-8"] {
        report(&site, gateway, false).await;
    }
    site.wait(0, "/v1/gateways/press-8", |gateway| gateway["present"] == true);
    let stored = site.store(0, &document(1, "max_batch = 7"));
    site.push(0, "all", Some(&stored), &json!({ "all": true }), &plan(&[100], 0));
    assert_eq!(site.request(0, "DELETE", "/v1/gateways/press-7", "").0, 200);

    restart(&mut site);
    // Once the leader has enrolled a later gateway, it has handled all earlier reports.
    for (gateway, is_replaced) in [("press-7", false), ("press-7", true), ("stranger", false), ("press-9", false)] {
        report(&site, gateway, is_replaced).await;
    }
    site.wait(0, "/v1/gateways/press-9", |gateway| gateway["assignment"].is_object());
    for gateway in ["press-7", "stranger"] {
        assert_eq!(site.request(0, "GET", &format!("/v1/gateways/{gateway}"), "").0, 404, "{gateway}");
    }
}
