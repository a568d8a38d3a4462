//! Tests two cloud processes with a file sink: only one owns a lane at a time, but subscribers of both receive its
//! events.

use std::time::Duration;

use super::client::Listener;
use super::subscribers::{send, site};
use crate::support::broker::Broker;
use crate::support::cloud::{Cloud, files_in};
use crate::support::eventually;

#[tokio::test(flavor = "multi_thread")]
async fn standby_cloud_streams_live_events_and_takes_over_storing() {
    let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
    let (first, second) = (dir.path().join("first"), dir.path().join("second"));
    let (mut cloud, mut gateway) = site(&broker, "pair", &first, "").await;
    let service = format!("service = \"{}\"", broker.service_url());
    let mut other = Cloud::start_at(&service, "pair", &["telemetry"], &second, &files_in(&cloud.events));
    other.wait_for("/v1/status", |status| status["ready"] == true && status["lanes"][0]["standby"] == true);
    let mut listener = Listener::connect(other.address(), "/v1/stream?gateway=oven", 0).await;
    // The standby only starts reading once it has a subscriber, and skips earlier events.
    let mut sent = 0;
    for seq in 1.. {
        send(&mut gateway, seq..seq + 1).await;
        sent = seq; // the received event may be an earlier one
        if tokio::time::timeout(Duration::from_millis(300), listener.event()).await.is_ok() {
            break;
        }
        assert!(seq < 100, "nothing is heard");
    }
    drop(listener);
    send(&mut gateway, sent + 1..300).await;
    cloud.wait_delivered(2 * 299);
    other.wait_delivered(2 * 299);
    // Stored but unacknowledged events would legitimately be redelivered.
    let waiting = || broker.backlog("pair/telemetry/telemetry", "tidegate-cloud");
    eventually("all is acknowledged", Duration::from_secs(20), waiting, |entries| *entries == 0).await;

    cloud.kill9();
    send(&mut gateway, 300..500).await;
    let audit = other.wait_delivered(2 * 499);
    assert_eq!(
        (&audit["totals"]["missing"], &audit["totals"]["duplicates_removed"]),
        (&0.into(), &0.into()),
        "{audit:#}"
    );
    other.stop();
    assert_eq!(cloud.stored("telemetry").len(), 2 * 499);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_cloud_processes_with_separate_directories_stores_a_lane() {
    let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
    let (cloud, mut gateway) = site(&broker, "apart", &dir.path().join("first"), "").await;
    let mut other = Cloud::start(&broker, "apart", &["telemetry"], &dir.path().join("second"));
    other.wait_for("/v1/status", |status| status["ready"] == true);
    send(&mut gateway, 1..500).await;
    let delivered = |cloud: &Cloud| cloud.get("/v1/audit").unwrap()["totals"]["delivered"].as_u64().unwrap();
    while delivered(&cloud) + delivered(&other) < 2 * 499 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let both = [&cloud, &other].map(delivered);
    assert!(both == [2 * 499, 0] || both == [0, 2 * 499], "{both:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_process_shows_all_devices_and_takes_the_history_over() {
    let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
    broker.create_namespace("standby-values/cloud");
    broker.admin("PUT", "persistent/standby-values/cloud/history", "");
    let (mut cloud, mut gateway) = site(&broker, "standby-values", &dir.path().join("first"), "").await;
    let (service, second) = (format!("service = \"{}\"", broker.service_url()), dir.path().join("second"));
    let mut other = Cloud::start_at(&service, "standby-values", &["telemetry"], &second, &files_in(&cloud.events));
    other.wait_for("/v1/status", |status| status["ready"] == true && status["lanes"][0]["standby"] == true);
    send(&mut gateway, 1..2).await;
    other.wait_for("/v1/devices", |page| page["items"][0]["gateway"] == "oven");
    other.wait_for("/v1/alerts", |alerts| alerts["firing"] == 0);
    cloud.kill9();
    send(&mut gateway, 2..3).await;
    other.wait_for("/v1/status", |status| status["lanes"][0]["standby"] == false);
    other.wait_for("/v1/devices", |page| page["items"][0]["gateway"] == "oven");
}
