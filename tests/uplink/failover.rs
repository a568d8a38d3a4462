//! Tests failover and failback between two independent clusters. Each event reaches at least one cluster, no cluster
//! has duplicates, and each device's events are in order in both.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::support::broker::{Broker, Options};
use crate::support::joining::{fake_token, start_gateway};
use crate::support::process::{Tidegate, run};
use crate::support::uplink::{InProcessUplink, config};
use crate::support::{binary, web};
use crate::support::{eventually, setup, topic};
use tidegate_common::observe::status::{LinkState, LinkStatus};
use tidegate_config::edge::{Compression, Lane, Standby};

const TOPIC: &str = "persistent://two/telemetry/telemetry";
const WITHIN: Duration = Duration::from_secs(60);

/// Returns a cluster's event numbers by device, in arrival order.
fn stored(broker: &Broker) -> BTreeMap<String, Vec<u64>> {
    let mut by_device: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for message in topic::read(&broker.service_url(), TOPIC, 0) {
        let data: serde_json::Value = serde_json::from_str(&message.data).unwrap();
        by_device.entry(message.key).or_default().push(data["n"].as_u64().unwrap());
    }
    by_device
}

async fn settled(edge: &InProcessUplink, cluster: &str) {
    let seen = || (edge.confirmed(), edge.link());
    eventually(&format!("all is at {cluster}"), WITHIN, seen, |(confirmed, link)| {
        *confirmed == edge.appended && link.cluster.as_deref() == Some(cluster)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn events_fail_over_to_standby_cluster_while_primary_is_down() {
    let (east, west) = (Broker::start(), Broker::start());
    for broker in [&east, &west] {
        broker.create_namespace("two/telemetry");
        broker.admin("PUT", &TOPIC.replace("://", "/"), "");
    }
    let mut config = config(&east.service_url(), "two");
    config.uplink.cluster = "east".to_owned();
    config.uplink.standby = vec![Standby { cluster: "west".to_owned(), url: west.service_url() }];
    (config.uplink.fail_over_after, config.uplink.fail_back_after) = (Duration::from_secs(3), Duration::from_secs(3));
    // Resending is tested in tests/uplink/cluster_loss.rs; without it, almost nothing is sent twice.
    config.uplink.failover_resend = Duration::ZERO;
    let mut edge = InProcessUplink::start(config);
    edge.append(1000, 10, 100).await;
    settled(&edge, "east").await;

    // In the middle of a stream.
    edge.append(2000, 10, 100).await;
    east.kill9();
    edge.append(1000, 10, 100).await;
    settled(&edge, "west").await;
    let at_west = edge.appended;

    east.restart();
    eventually("back at the first", WITHIN, || edge.link().cluster, |c| c.as_deref() == Some("east")).await;
    edge.append(1000, 10, 100).await;
    settled(&edge, "east").await;
    edge.disconnect().await;

    let mut seen = vec![0; edge.appended as usize + 1];
    for broker in [&east, &west] {
        for (device, numbers) in stored(broker) {
            assert!(numbers.is_sorted_by(|a, b| a < b), "{device} at {}: {numbers:?}", broker.cluster());
            numbers.into_iter().for_each(|n| seen[n as usize] += 1);
        }
    }
    assert!(seen[1..].iter().all(|times| *times > 0), "each has arrived");
    // Only events in flight when the first cluster died can be in both.
    assert!(seen[1..=1000].iter().chain(&seen[at_west as usize + 1..]).all(|times| *times == 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_lane_prevents_no_failover_after_return_to_cluster_that_stores_nothing() {
    let east = Broker::start_with(Options { proxied: true, ..Options::default() });
    let west = Broker::start();
    for broker in [&east, &west] {
        broker.create_namespace("two/telemetry");
        broker.admin("PUT", &TOPIC.replace("://", "/"), "");
        broker.admin("PUT", "persistent/two/telemetry/urgent", "");
    }
    // Producers open, so the cluster looks healthy. No event gets through.
    east.proxy().lose_writes_above(Some(2000));
    let mut config = config(&east.service_url(), "two");
    config.lanes.push(Lane::unconfigured("urgent"));
    config.uplink.compression = Compression::None;
    config.uplink.cluster = "east".to_owned();
    config.uplink.standby = vec![Standby { cluster: "west".to_owned(), url: west.service_url() }];
    config.uplink.fail_over_after = Duration::from_secs(3);
    config.uplink.fail_back_after = Duration::from_secs(10);
    config.uplink.failover_resend = Duration::ZERO;
    let mut edge = InProcessUplink::start(config);

    for _ in 0..2 {
        let is_at_east = |link: &LinkStatus| link.cluster.as_deref() == Some("east") && link.state == LinkState::Up;
        eventually("the first cluster", WITHIN, || edge.link(), is_at_east).await;
        edge.append(1, 1, 10_000).await;
        eventually("a failover", WITHIN, || edge.confirmed(), |confirmed| *confirmed == edge.appended).await;
    }
}

#[test]
#[ignore = "needs Python"]
fn control_link_follows_uplink_failover() {
    let binary = binary();
    let (east, west, dir) = (Broker::start(), Broker::start(), tempfile::tempdir().unwrap());
    setup::provision(binary, dir.path(), &east, 1);
    setup::provision(binary, dir.path(), &west, 1);
    let config = format!(
        "{}cluster = \"east\"\nstandby = [\"west {}\"]\nfail_over_after = \"2s\"\nfail_back_after = \"1h\"\n",
        setup::edge_toml(dir.path(), &east),
        west.service_url()
    );
    let mut edge = start_gateway(dir.path(), &config, &fake_token());
    let is_at = |edge: &Tidegate, cluster: &str| {
        let status = edge.get("/v1/status").unwrap_or_default();
        status["lanes"][0]["link"]["cluster"] == cluster && status["downlink"]["link"]["state"] == "up"
    };
    edge.wait_for("to use the first", WITHIN, |edge| is_at(edge, "east"));
    let file = dir.path().join("edge.toml");
    let (_, found, _) = run(binary, &["doctor", "--config", &file.to_string_lossy()]);
    assert!([&east, &west].iter().all(|broker| found.contains(&format!("{} (", broker.service_url()))), "{found}");

    east.kill9();
    let post = web::post(format!("{}/v1/devices/d/events", edge.url())).header("content-type", "application/json");
    post.send("{\"n\":1}").unwrap();
    edge.wait_for("to use the second", WITHIN, |edge| is_at(edge, "west") && edge.backlog() == Some(0));
    assert_eq!(topic::read(&west.service_url(), "persistent://tidegate/telemetry/telemetry", 1)[0].data, "{\"n\":1}");
}
