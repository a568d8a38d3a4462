//! Tests that Pulsar's `Key_Shared` consumers get each device's events at one worker and in order.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::json;

use crate::support::broker::Broker;
use crate::support::process::Tidegate;
use crate::support::python::python;
use crate::support::{binary, web};

const PATIENCE: Duration = Duration::from_secs(120);
/// All devices of a gateway go to one worker, so it takes several gateways to use several workers.
const GATEWAYS: u64 = 8;
const DEVICES: u64 = 5;
const BACKLOG: u64 = 500;
const AFTER_RESTART: u64 = 50;

fn post(gateway: &Tidegate, name: u64, numbers: std::ops::Range<u64>) {
    let event = |n: u64| {
        let subject = format!("dev-{name}-{}", n % DEVICES);
        json!({"specversion": "1.0", "id": n.to_string(), "source": "urn:test", "type": "reading", "subject": subject})
    };
    for part in numbers.map(event).collect::<Vec<_>>().chunks(200) {
        let request = web::post(format!("{}/v1/events", gateway.url()));
        request.content_type("application/cloudevents-batch+json").send(json!(part).to_string()).unwrap();
    }
}

#[test]
#[ignore = "needs Python"]
fn key_shared_consumers_get_each_device_on_one_worker_in_order() {
    let broker = Broker::shared();
    broker.create_namespace("workers/telemetry");
    broker.create_partitioned_topic("workers/telemetry/telemetry", 4);
    let dir = tempfile::tempdir().unwrap();
    let start = |name: u64, uplink: &str| {
        let data = dir.path().join(format!("data-{name}"));
        let config = format!("[gateway]\nid = \"press-{name}\"\ndata_dir = {data:?}\n{uplink}");
        let mut gateway = Tidegate::start(binary(), "edge", dir.path(), &config);
        gateway.wait_ready(PATIENCE);
        gateway
    };
    (0..GATEWAYS).for_each(|name| post(&start(name, ""), name, 0..BACKLOG));

    let mut workers = Command::new(python())
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/workers.py"))
        .args([&broker.service_url(), "persistent://workers/telemetry/telemetry"])
        .arg((GATEWAYS * (BACKLOG + AFTER_RESTART)).to_string())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(workers.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().as_deref(), Some("ready"));
    let uplink = format!("[uplink]\npulsar = [{:?}]\ntenant = \"workers\"\nbatch_events = 50\n", broker.service_url());
    let deliver = |name| {
        start(name, &uplink).wait_drained(PATIENCE);
        // The first process was killed, so this one may also resend single events.
        let gateway = start(name, &uplink);
        post(&gateway, name, BACKLOG..BACKLOG + AFTER_RESTART);
        gateway
    };
    let _running: Vec<Tidegate> = (0..GATEWAYS).map(deliver).collect();

    let mut devices: BTreeMap<String, (BTreeSet<String>, u64)> = BTreeMap::new();
    let (mut spread, mut overtaken) = (BTreeMap::<String, u64>::new(), 0);
    for line in lines.filter(|line| line.contains('\t')) {
        let [worker, key, subject, seq] = line.split('\t').collect::<Vec<_>>()[..] else { panic!("{line}") };
        assert_eq!(key, subject, "a consumer sees the event's own key");
        let (seen_by, highest) = devices.entry(key.to_owned()).or_default();
        let seq: u64 = seq.parse().unwrap();
        overtaken += u64::from(seq <= *highest);
        *highest = seq.max(*highest);
        seen_by.insert(worker.to_owned());
        *spread.entry(worker.to_owned()).or_default() += 1;
    }
    assert!(workers.wait().unwrap().success());
    println!("events per worker: {spread:?}");
    assert_eq!(
        (spread.values().sum::<u64>(), devices.len() as u64),
        (GATEWAYS * (BACKLOG + AFTER_RESTART), GATEWAYS * DEVICES)
    );
    let scattered = devices.values().filter(|(seen_by, _)| seen_by.len() > 1).count();
    assert_eq!((scattered, overtaken), (0, 0), "devices at several workers, and events behind a later one");
    assert!(spread.len() > 1, "one worker got everything");
}
