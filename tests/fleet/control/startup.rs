//! Measures how long a cloud process takes to read a long log at startup.

use std::time::Instant;

use serde_json::json;
use tidegate_cloud::topics::{OutgoingMessage, Writer};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_pulsar::names;

use super::site::start_site;
use crate::support::setting;

/// Number of concurrent writers, each of which waits for its receipt.
const WRITERS: usize = 64;

/// To measure, run `TIDEGATE_TEST_LOG=150000 cargo test --test end_to_end fleet::control::startup -- --nocapture`.
#[tokio::test(flavor = "multi_thread")]
async fn restarted_cloud_reports_caught_up_only_after_reading_whole_rollout_history() {
    let entries = usize::try_from(setting("TIDEGATE_TEST_LOG", 2_000)).unwrap();
    let mut site = start_site("startup", 1, "");
    site.wait_ready(0);
    site.leader();
    site.clouds[0].kill9();
    let cluster = site.cluster();
    let (tasks, topic) = (Tasks::new(), names::rollouts_topic("startup"));
    let reports: Vec<_> =
        (0..5).map(|n| json!({ "node": format!("press-{n}"), "number": 4, "verdict": "success" })).collect();
    let author = json!({ "controller": { "epoch": 1, "name": "x" } });
    let event = json!({ "at_ms": 1, "by": author, "what": { "reported": { "reports": reports } } }).to_string();
    let begun = Instant::now();
    let mut writing = Vec::new();
    for writer_of in 0..WRITERS {
        let (writer, work) = Writer::new(cluster.clone(), topic.clone(), Clock::system(), tasks.stopping().clone());
        tasks.spawn_contained("writer", work);
        let event = event.clone();
        writing.push(async move {
            for _ in (writer_of..entries).step_by(WRITERS) {
                let message =
                    OutgoingMessage { key: "event".into(), properties: Vec::new(), payload: event.clone().into() };
                writer.write(message).await.unwrap();
            }
        });
    }
    futures_util::future::join_all(writing).await;
    println!("{entries} entries of {} bytes written in {:?}", event.len(), begun.elapsed());
    let begun = Instant::now();
    site.clouds[0].restart();
    let log = site.wait(0, "/v1/status", |status| status["control"]["reading"] == false)["control"]["log"].clone();
    let took = begun.elapsed();
    assert!(log.as_u64().unwrap() >= entries as u64, "it says that it has read all: {log} of {entries}");
    println!("started and read {log} entries in {took:?}; {} MB resident", site.clouds[0].resident_bytes() >> 20);
    tasks.stop(std::time::Duration::from_secs(5)).await;
}
