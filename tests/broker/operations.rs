//! Tests what gateways, the cloud and provisioning do after an operator has migrated a cluster or terminated a topic.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::broker::{Broker, Options};
use crate::support::cloud::Cloud;
use crate::support::joining::{fake_token, start_gateway};
use crate::support::lane_producer::PARTITIONS;
use crate::support::process::{Tidegate, run};
use crate::support::uplink::{InProcessUplink, config};
use crate::support::{binary, web};
use crate::support::{eventually, setup, topic};
use tidegate_pulsar::wire::Address;
use tidegate_uplink::AddressAllowlist;

const WITHIN: Duration = Duration::from_secs(90);

fn post(edge: &Tidegate, numbers: std::ops::Range<u64>) {
    for n in numbers {
        let request = web::post(format!("{}/v1/devices/d{}/events", edge.url(), n % 5));
        request.content_type("application/json").send(json!({ "n": n }).to_string()).unwrap();
    }
}

/// Returns the numbers of the events in a cluster, after checking that each device's are in order and appear once.
fn stored(broker: &Broker) -> Vec<u64> {
    let mut by_device: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for partition in 0..PARTITIONS {
        let name = format!("persistent://tidegate/telemetry/telemetry-partition-{partition}");
        for message in topic::read(&broker.service_url(), &name, 0) {
            let data: Value = serde_json::from_str(&message.data).unwrap();
            by_device.entry(message.key).or_default().push(data["n"].as_u64().unwrap());
        }
    }
    assert!(by_device.values().all(|numbers| numbers.is_sorted_by(|a, b| a < b)), "{by_device:?}");
    let mut all: Vec<u64> = by_device.into_values().flatten().collect();
    all.sort_unstable();
    all
}

/// Runs `tidegate broker provision --dry-run` for the lane "telemetry", and returns its exit code and output.
fn dry_run(dir: &Path, broker: &Broker, tenant: &str) -> (i32, String) {
    let (file, toml) = (dir.join("dry-run.toml"), setup::cloud_toml(broker, &["telemetry"], PARTITIONS));
    std::fs::write(&file, toml.replace("[pulsar]\n", &format!("[pulsar]\ntenant = {tenant:?}\n"))).unwrap();
    let (code, out, err) = run(binary(), &["broker", "provision", "--dry-run", "--config", &file.to_string_lossy()]);
    (code, out + &err)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts two brokers; on a busy machine it is slow and has timed out once"]
async fn uplink_and_control_link_follow_a_cluster_migration() {
    // A migrated broker blocks a thread for each client that it redirects (4.0.7, `getMigratedClusterUrl`).
    let conf = ["clusterMigrationCheckDurationSeconds=1", "numExecutorThreadPoolSize=32"].map(str::to_owned).to_vec();
    let green = std::thread::spawn(Broker::pulsar);
    let (blue, green) = (Broker::pulsar_with(Options { conf, ..Options::default() }), green.join().unwrap());
    let dir = tempfile::tempdir().unwrap();
    for broker in [&blue, &green] {
        setup::provision(binary(), dir.path(), broker, PARTITIONS);
        broker.create_namespace("restricted/telemetry");
        broker.create_partitioned_topic("restricted/telemetry/telemetry", 2);
    }
    let mut edge = start_gateway(dir.path(), &setup::edge_toml(dir.path(), &blue), &fake_token());
    let start_cloud = |broker| Cloud::start(broker, "tidegate", &["telemetry"], &dir.path().join("cloud"));
    let mut cloud = start_cloud(&blue);
    edge.wait_ready(WITHIN);
    post(&edge, 0..50);
    edge.wait_drained(WITHIN);
    cloud.wait_delivered(50);

    let successor = json!({ "serviceUrl": green.admin_url(), "brokerServiceUrl": green.service_url() });
    blue.admin("POST", &format!("clusters/{}/migrate?migrated=true", blue.cluster()), &successor.to_string());
    let (begun, mut sent) = (Instant::now(), 50);
    let status = |edge: &Tidegate| edge.get("/v1/status").unwrap_or_default();
    let warning = format!("has migrated to {}", green.service_url());
    while !status(&edge)["lanes"][0]["link"]["warning"].as_str().is_some_and(|text| text.contains(&warning)) {
        assert!(begun.elapsed() < WITHIN, "the lane has not followed:\n{}", edge.log_tail());
        post(&edge, sent..sent + 5);
        sent += 5;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    edge.wait_drained(WITHIN);
    let (_, said) = dry_run(dir.path(), &blue, "tidegate");
    assert!(said.contains("the cluster has migrated"), "{said}");
    only_an_allowed_successor_gets_events(&blue, &green).await;

    // A restarted gateway learns the successor again, and then no longer needs the old cluster.
    post(&edge, sent..sent + 50);
    edge.kill9();
    edge.restart();
    edge.wait_drained(WITHIN);
    edge.wait_for("both links to follow", WITHIN, |edge| {
        let status = status(edge);
        let link = &status["downlink"]["link"];
        status["lanes"][0]["link"]["state"] == "up" && link["state"] == "up" && link["last_error"].is_string()
    });
    let at_green = stored(&green).len() as u64;
    cloud.wait_for("/v1/audit", |audit| audit["totals"]["delivered"].as_u64() >= Some(sent + 50 - at_green));
    let remedy = format!("{warning}; set pulsar.service to the new cluster");
    eventually("the server names the successor", WITHIN, || cloud.log().contains(&remedy), |said| *said).await;
    cloud.stop();
    blue.kill9();
    post(&edge, sent + 50..sent + 100);
    edge.wait_for("to deliver without the old cluster", WITHIN, |edge| {
        edge.backlog() == Some(0) && status(edge)["downlink"]["link"]["state"] == "up"
    });
    let at_green = stored(&green);
    assert!(at_green.ends_with(&(sent..sent + 100).collect::<Vec<_>>()) && at_green[0] >= 50, "{at_green:?}");
    let audit = start_cloud(&green).wait_delivered(sent as usize + 100);
    assert_eq!(audit["totals"]["missing"], 0, "{audit:#}");
}

async fn only_an_allowed_successor_gets_events(blue: &Broker, green: &Broker) {
    let only = |brokers: &[&Broker]| {
        AddressAllowlist::Only(brokers.iter().map(|broker| Address::parse(&broker.service_url()).unwrap()).collect())
    };
    let mut config = config(&blue.service_url(), "restricted");
    let mut edge = InProcessUplink::start(config.clone());
    config.gateway.data_dir = edge.dir.path().to_owned();
    edge.uplink.configure(&edge.tasks, &config, only(&[blue]), &edge.outbox).await.unwrap();
    let is_refused = |error: &Option<String>| error.as_ref().is_some_and(|e| e.contains("not found its configuration"));
    eventually("the successor is refused", WITHIN, || edge.link().last_error, is_refused).await;
    edge.append(100, 5, 100).await;
    let since = edge.link().last_error_ms;
    eventually("it is refused again", WITHIN, || edge.link().last_error_ms, |at| *at > since).await;
    assert_eq!(edge.confirmed(), 0);
    edge.uplink.configure(&edge.tasks, &config, only(&[blue, green]), &edge.outbox).await.unwrap();
    eventually("delivery to the successor", WITHIN, || edge.confirmed(), |confirmed| *confirmed == 100).await;
    edge.disconnect().await;
}

#[test]
fn provisioning_fails_and_names_topic_with_a_terminated_partition() {
    let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
    broker.create_namespace("terminated/telemetry");
    broker.create_partitioned_topic("terminated/telemetry/telemetry", PARTITIONS);
    broker.admin("POST", "persistent/terminated/telemetry/telemetry-partition-1/terminate", "");
    let (code, said) = dry_run(dir.path(), &broker, "terminated");
    assert!(code != 0 && said.contains("terminated/telemetry/telemetry at shared is terminated"), "{code}: {said}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "only meaningful with TIDEGATE_TEST_PULSAR_VERSION=2.10.5"]
async fn shorter_keep_alive_interval_frees_producer_name_sooner() {
    let conf = vec!["keepAliveIntervalSeconds=10".to_owned()];
    let broker = Broker::pulsar_with(Options { conf, proxied: true, ..Options::default() });
    broker.create_namespace("silent/telemetry");
    broker.create_partitioned_topic("silent/telemetry/telemetry", 1);
    let mut edge = InProcessUplink::start(config(&broker.service_url(), "silent"));
    edge.append(100, 5, 100).await;
    eventually("first events", WITHIN, || edge.confirmed(), |confirmed| *confirmed == 100).await;
    let (begun, before) = (Instant::now(), edge.link().last_error_ms);
    broker.proxy().silence(true);
    edge.append(100, 5, 100).await;
    eventually("the silence is noticed", WITHIN, || edge.link().last_error_ms, |at| *at != before).await;
    broker.proxy().silence(false);
    eventually("delivery again", WITHIN, || edge.confirmed(), |confirmed| *confirmed == 200).await;
    println!("events flow again {:?} after the connection went silent", begun.elapsed());
    assert!(begun.elapsed() < Duration::from_secs(30), "the default interval takes 30 to 60 s");
    edge.disconnect().await;
}
