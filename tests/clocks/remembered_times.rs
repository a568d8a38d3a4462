//! Tests that the times which a server remembers from a wrong clock do no harm after the correction.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::broker::Broker;
use crate::support::pulsar_client::{client, send};
use crate::support::running_time::RunningTime;
use crate::support::site::{CloudOptions, Site};
use tidegate_pulsar::names;

const DAY_MS: i64 = 86_400_000;

fn alerts_of(alerts: &Value, rule: &str) -> Vec<Value> {
    let items = alerts["items"].as_array().into_iter().flatten();
    items.filter(|alert| alert["rule"] == rule).cloned().collect()
}

/// Starts a cloud whose clock is 400 days ahead.
fn start_ahead(tenant: &str) -> (Site, RunningTime) {
    let mut site = Site::with_cloud(Broker::shared(), tenant, CloudOptions::default());
    let mut time = RunningTime::build();
    site.clouds[0].kill9();
    site.clouds[0].env.extend(time.env());
    time.set_clock(time.true_ms() + 400 * DAY_MS);
    site.clouds[0].restart();
    (site, time)
}

/// Waits until the cloud has read the reports that the broker has. An unreadable report marks their end.
async fn wait_reports_read(site: &Site) {
    let pulsar = client(&site.broker.service_url()).await;
    let topic = names::Shard::FIRST.reports_topic(&site.tenant);
    send(&pulsar, &topic, "marker", &[("marker".to_owned(), "end".to_owned())]).await;
    site.clouds[0].wait_metric("tidegate_cloud_reports_dropped_total{reason=\"unreadable\"}", 1.0);
}

#[tokio::test]
async fn gateway_that_was_last_heard_in_the_future_goes_offline_and_its_silence_ends() {
    let (mut site, mut time) = start_ahead("heard-ahead");
    site.add_gateway("press-7", "20s", "");
    site.wait(0, "/v1/gateways/press-7", |gateway| gateway["present"] == true);
    site.gateways[0].kill9();
    // A heartbeat that arrives after the jump would make the gateway present again.
    wait_reports_read(&site).await;
    site.wait(0, "/v1/alerts", |alerts| alerts["silences"].is_array());
    let silence = json!({ "rule": "*", "for": "1h", "reason": "repair" });
    let (status, answer) = site.request(0, "POST", "/v1/alerts/silences", &silence.to_string());
    assert!((200..300).contains(&status), "{status} {answer}");

    time.synchronize();
    time.skip(Duration::from_secs(2 * 3600));
    site.wait(0, "/v1/gateways/press-7", |gateway| gateway["present"] == false);
    site.wait(0, "/v1/alerts", |alerts| {
        alerts["silences"] == json!([]) && !alerts_of(alerts, "gateway-offline").is_empty()
    });
}

/// A leader dates its assignments and drafts from the start of its term.
#[test]
fn leader_starts_a_new_term_when_its_clock_is_corrected() {
    let (site, mut time) = start_ahead("leader-ahead");
    let before = site.wait(0, "/v1/status", |status| status["control"]["is_leader"] == true);
    time.synchronize();
    site.wait(0, "/v1/status", |status| {
        let control = &status["control"];
        control["is_leader"] == true && control["leader_term"] != before["control"]["leader_term"]
    });
}
