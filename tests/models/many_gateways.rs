//! Measures time, bytes and memory while many gateway processes fetch one model from one broker.
//!
//! To measure, set the long size, name an optimized program in `TIDEGATE_TEST_BINARY`, and use `--nocapture`.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::support::broker::Broker;
use crate::support::fake_cloud::FakeCloud;
use crate::support::gateway::Gateway;
use crate::support::models::{Version, messages_out, noise};
use crate::support::pulsar_client::client;
use crate::support::size;
use tidegate_fleet::artifact::Mode;
use tidegate_fleet::report::ModelOutcome;

const TENANT: &str = "models-fleet";
const MODEL_BYTES: usize = 20 << 20;

/// Maximum memory above the idle level while a gateway fetches, verifies and activates a model.
const OVER_IDLE_MAX_KIB: u64 = 16 << 10;

/// Maximum number of gateways that start concurrently.
const STARTING_MAX: usize = 4;

/// A line of /proc/PID/status in KiB.
fn memory_kib(gateway: &Gateway, line: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", gateway.process.pid().unwrap())).unwrap();
    let value = status.lines().find_map(|l| l.strip_prefix(line)).unwrap_or_else(|| panic!("no {line} in {status}"));
    value.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Resets the peak resident size (proc(5), clear_refs) and returns the current one.
fn begin_peak(gateway: &Gateway) -> u64 {
    fs::write(format!("/proc/{}/clear_refs", gateway.process.pid().unwrap()), "5").unwrap();
    memory_kib(gateway, "VmRSS:")
}

fn start(names: &[String], rest: &str) -> Vec<Gateway> {
    let per_thread = names.len().div_ceil(STARTING_MAX);
    std::thread::scope(|scope| {
        let start = |names: &'_ [String]| -> Vec<Gateway> {
            names.iter().map(|name| Gateway::builder().name(name).mqtt("").managed().sections(rest).start()).collect()
        };
        let threads: Vec<_> = names.chunks(per_thread).map(|names| scope.spawn(move || start(names))).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn many_gateways_fetch_a_model_from_one_broker_with_little_memory() {
    let count: usize = size(4, 200);
    let broker = tokio::task::spawn_blocking(Broker::shared).await.unwrap();
    let names: Vec<String> = (0..count).map(|n| format!("gateway-{n}")).collect();
    let refs: Vec<&str> = names.iter().map(String::as_str).collect();
    let fake_cloud = FakeCloud::start(&broker, TENANT, &refs).await;
    let url = broker.service_url();
    let rest = format!("[downlink]\ntrial_timeout = \"60s\"\n[uplink]\npulsar = [\"{url}\"]\ntenant = \"{TENANT}\"\n");
    let begun = Instant::now();
    let mut gateways = tokio::task::spawn_blocking(move || start(&names, &rest)).await.unwrap();
    println!("{count} gateways started in {:.1} s", begun.elapsed().as_secs_f64());

    let model = Version::new(&fake_cloud.keys.artifact, "anomaly", 1, noise(1, MODEL_BYTES), &[]);
    let client = client(&url).await;
    model.publish(&broker, &client, TENANT).await;
    for gateway in &gateways {
        let linked = || gateway.downlink_status()["link"]["state"].as_str().map(str::to_owned);
        crate::support::eventually("the link", Duration::from_secs(60), linked, |state| state.as_deref() == Some("up"))
            .await;
    }
    let idle: Vec<u64> = gateways.iter().map(begin_peak).collect();

    let begun = Instant::now();
    let mut numbers = Vec::new();
    for gateway in &gateways {
        numbers.push(fake_cloud.push_models(&gateway.name, vec![model.assigned(Mode::Active)]).await);
    }
    let mut first = None;
    let fake_cloud = Arc::new(fake_cloud);
    for (gateway, number) in gateways.iter_mut().zip(numbers) {
        let name = gateway.name.clone();
        let (outcome, reason) = fake_cloud.wait_model(&name, (number, 1), || gateway.process.log_tail()).await;
        assert_eq!((outcome, reason.as_str()), (ModelOutcome::Active, ""), "{name}");
        first.get_or_insert(begun.elapsed());
    }
    let took = begun.elapsed().as_secs_f64();
    for gateway in &gateways {
        assert!(
            fs::read(gateway.models_dir().join("anomaly/current/model")).unwrap() == model.file,
            "{}",
            gateway.name
        );
    }

    let bytes = model.messages.iter().map(Vec::len).sum::<usize>() as u64;
    let each = model.messages.len() as u64;
    let messages = messages_out(&broker, &model.topic(TENANT));
    println!(
        "{count} gateways × {} MiB: the first after {:.1} s, the last after {took:.1} s, {:.0} MB/s in all",
        MODEL_BYTES >> 20,
        first.unwrap_or_default().as_secs_f64(),
        (bytes * count as u64) as f64 / took / 1e6,
    );
    println!(
        "{bytes} bytes in {each} messages each: {} messages are due, and {messages} were sent",
        each * count as u64
    );
    let peaks: Vec<u64> = gateways.iter().map(|gateway| memory_kib(gateway, "VmHWM:")).collect();
    let over: Vec<u64> = idle.iter().zip(&peaks).map(|(idle, peak)| peak.saturating_sub(*idle)).collect();
    let mean = |values: &[u64]| values.iter().sum::<u64>() as f64 / values.len() as f64 / 1024.0;
    let most = over.iter().max().copied().unwrap_or_default();
    println!(
        "resident: idle {:.1} MiB, at most {:.1} MiB; over idle {:.1} MiB in the mean, {:.1} MiB at most",
        mean(&idle),
        mean(&peaks),
        mean(&over),
        most as f64 / 1024.0
    );
    assert!(messages <= each * count as u64, "no gateway reads a message twice");
    assert!(most <= OVER_IDLE_MAX_KIB, "{most} KiB over idle, at most {OVER_IDLE_MAX_KIB}");
}
