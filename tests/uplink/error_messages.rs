//! Tests the uplink's error messages. Each link problem is reported with a remedy and loses no events, and delivery
//! resumes once it is fixed.

use std::time::Duration;

use crate::support::binary;
use crate::support::broker::Broker;
use crate::support::count::count;
use crate::support::eventually;
use crate::support::process::Tidegate;
use crate::support::uplink::{InProcessUplink, config};
use tidegate_common::observe::status::LinkState;
use tidegate_storage::outbox::Codec;
use tidegate_storage::outbox::dead_letters::DeadLetterDir;

const WITHIN: Duration = Duration::from_secs(30);

async fn says(edge: &InProcessUplink, words: &str) {
    let told = |e: &Option<String>| e.as_deref().is_some_and(|e| e.contains(words));
    eventually(words, WITHIN, || edge.link().last_error, told).await;
}

async fn delivers(edge: &InProcessUplink) {
    let all = |s: &(u64, _)| s.0 == edge.appended;
    eventually("all confirmed", WITHIN, || (edge.confirmed(), edge.link()), all).await;
    assert_eq!(edge.link().state, LinkState::Up);
}

#[tokio::test(flavor = "multi_thread")]
async fn uplink_warns_about_namespace_without_deduplication() {
    let broker = Broker::shared();
    broker.create_namespace("nodedup/telemetry");
    broker.set_dedup("nodedup/telemetry", false);
    broker.create_partitioned_topic("nodedup/telemetry/telemetry", 2);
    let config = config(&broker.service_url(), "nodedup");
    let mut edge = InProcessUplink::start(config.clone());
    edge.append(100, 9, 100).await;
    let warned = |w: &Option<String>| w.as_deref().is_some_and(|w| w.contains("deduplication is OFF"));
    let warning = eventually("a warning", WITHIN, || edge.link().warning, warned).await.unwrap();
    assert!(warning.contains("nodedup/telemetry") && warning.contains("tidegate broker provision"), "{warning}");
    edge.append(100, 9, 100).await;
    delivers(&edge).await;
    edge.disconnect().await;
    broker.set_dedup("nodedup/telemetry", true);
    broker.unload("nodedup/telemetry/telemetry");
    edge.connect(&config);
    edge.append(100, 9, 100).await;
    delivers(&edge).await;
    eventually("the warning goes", WITHIN, || edge.link().warning, |w| w.is_none()).await;
    edge.disconnect().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn uplink_suggests_provisioning_for_missing_topic_and_recovers() {
    let broker = Broker::shared();
    broker.create_namespace("notopic/telemetry");
    let mut edge = InProcessUplink::start(config(&broker.service_url(), "notopic"));
    edge.append(10, 3, 100).await;
    says(&edge, "run `tidegate broker provision`").await;
    broker.create_partitioned_topic("notopic/telemetry/telemetry", 3);
    delivers(&edge).await;
    edge.disconnect().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Pulsar"]
async fn uplink_reports_unusable_pulsar_address_and_delivers_through_the_next() {
    // Only Pulsar has an admin port that can be mistaken for the service port.
    let broker = Broker::shared_pulsar();
    broker.create_namespace("address/telemetry");
    broker.create_partitioned_topic("address/telemetry/telemetry", 1);
    let [nobody] = crate::support::ports::free_ports();
    for (url, words) in [
        (format!("pulsar://127.0.0.1:{nobody}"), "cannot connect to 127.0.0.1"),
        ("pulsar://no-such-host.invalid:6650".to_owned(), "cannot find the address of no-such-host.invalid"),
        (broker.admin_url().replace("http", "pulsar"), "this is the broker's binary port"),
        (broker.service_url().replace("pulsar:", "pulsar+ssl:"), "check that this port uses TLS"),
    ] {
        let mut config = config(&url, "address");
        let mut edge = InProcessUplink::start(config.clone());
        edge.append(10, 3, 100).await;
        says(&edge, words).await;
        assert_eq!(edge.confirmed(), 0);
        edge.disconnect().await;
        config.uplink.pulsar.push(broker.service_url());
        edge.connect(&config);
        delivers(&edge).await;
        edge.disconnect().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_gateway_connects_to_pulsar_and_reports_the_identity_conflict() {
    let broker = Broker::shared();
    broker.create_namespace("twin/telemetry");
    broker.create_partitioned_topic("twin/telemetry/telemetry", 2);
    let mut config = config(&broker.service_url(), "twin");
    config.uplink.busy_timeout = std::time::Duration::from_secs(3);
    let mut first = InProcessUplink::start(config.clone());
    first.append(10, 3, 100).await;
    delivers(&first).await;
    // The same outbox a second time: a copied disk.
    let mut second = InProcessUplink { outbox: first.outbox.clone(), ..InProcessUplink::start(config.clone()) };
    second.disconnect().await;
    second.connect(&config);
    says(&second, "another process uses this gateway's identity").await;
    eventually("the second delivers too", WITHIN, || second.link().state, |s| *s == LinkState::Up).await;
    assert!(second.link().duplicate_identity.unwrap().contains("shows how to give one its own ID"));
    assert!(second.metrics.text().unwrap().contains("tidegate_uplink_duplicate_identity{lane=\"telemetry\"} 1\n"));
    assert_eq!((first.link().state, first.counter("uplink_connects")), (LinkState::Up, 1));
    first.disconnect().await;
    second.disconnect().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn event_over_broker_size_limit_is_dead_lettered_without_blocking() {
    let broker = Broker::shared();
    broker.create_namespace("large/telemetry");
    broker.create_partitioned_topic("large/telemetry/telemetry", 1);
    let mut config = config(&broker.service_url(), "large");
    config.outbox.max_event = 8 << 20; // more than the configuration file allows, and more than a broker takes
    let mut edge = InProcessUplink::start(config);
    edge.append(3, 1, 4 << 20).await;
    edge.append(1, 1, 6 << 20).await;
    edge.append(1, 1, 100).await;
    delivers(&edge).await;
    let letters = DeadLetterDir::of(edge.dir.path(), Codec::default());
    let [letter] = &letters.list().unwrap()[..] else { panic!("one letter") };
    assert_eq!(letter.id(), "telemetry/4");
    let why = letters.info(letter).unwrap().reason;
    assert!(why.contains("the broker's limit is 5242880 (maxMessageSize in its broker.conf)"), "{why}");
    edge.disconnect().await;
    let counted = count(&broker.service_url(), "persistent://large/telemetry/telemetry");
    assert_eq!((counted.messages, counted.missing, counted.highest), (4, 1, 5), "{counted:?}");
}

#[test]
fn uplink_logs_each_unreachable_pulsar_address_once_despite_retries() {
    let (dir, [one, other]) = (tempfile::tempdir().unwrap(), crate::support::ports::free_ports());
    let config = format!(
        "[gateway]\nid = \"away\"\ndata_dir = {:?}\n[uplink]\npulsar = [\"pulsar://127.0.0.1:{one}\", \
         \"pulsar://127.0.0.1:{other}\"]\ntenant = \"away\"\nretry_max = \"20ms\"\n",
        dir.path().join("data")
    );
    let mut gateway = Tidegate::start(binary(), "edge", dir.path(), &config);
    gateway.wait_ready(WITHIN);
    gateway.wait_for("to have tried often", WITHIN, |gateway| {
        let metrics = gateway.metrics();
        let errors = metrics.lines().filter(|line| line.starts_with("tidegate_uplink_errors_total"));
        errors.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>() > 20.0
    });
    // The control link logs two lines of its own.
    let log = gateway.log();
    let lines =
        log.lines().filter(|line| line.contains("uplink::lane") && line.contains("cannot connect to 127.0.0.1"));
    assert_eq!(lines.count(), 2, "{}", gateway.log_tail());
}
