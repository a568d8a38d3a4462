//! Compares the outage that `tidegate config check` and the sizing page predict with the disk space that events take.
//!
//! Filling an outbox takes minutes, so this measures one segment. benches/costs/outage.py fills a whole outbox.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::support::gateway::{Gateway, post_event};
use crate::support::random::Random;
use crate::support::repository;

const DEFAULT_OUTBOX_BYTES: u64 = 2 << 30;

/// The part of the budget that a segment takes for its directory and its small files.
const SEGMENT_OVERHEAD_BYTES: u64 = 20 << 10;

/// Far more lone events than one segment holds.
const EVENTS_MAX: u64 = 20_000;

const FIELDS: [&str; 8] =
    ["vibration_1", "vibration_2", "current", "pressure", "temperature", "water_temperature", "voltage", "flow"];

#[test]
fn predicted_outage_is_within_a_fifth_of_a_measurement() {
    let mut gateway = Gateway::builder().start();
    let (code, out, err) = gateway.cli(&["config", "check"]);
    assert_eq!(code, 0, "{err}");
    let page = fs::read_to_string(repository().join("docs/explanation/sizing.md")).unwrap();
    let predictions = [
        ("doctor", number_after(&out, "room for about ")),
        ("sizing.md", DEFAULT_OUTBOX_BYTES / number_after(&page, "seconds of outage × ")),
    ];

    let lane = gateway.data_dir().join("outbox/telemetry");
    let mut random = Random::seeded(1);
    let mut sent = 0;
    while segments(&lane).len() < 2 {
        assert!(sent < EVENTS_MAX, "the first segment stays open");
        let device = format!("pump-{:05}", sent % 20);
        assert_eq!(post_event(&gateway.url(), &device, None, &reading(&mut random)), Some(202));
        sent += 1;
    }
    let file = segments(&lane).into_iter().min().unwrap().join("db");
    let is_packed = || fs::read(&file).unwrap().starts_with(b"TGB");
    gateway.wait_for("to pack its first segment", Duration::from_secs(120), |_| is_packed());

    let measured = DEFAULT_OUTBOX_BYTES * sent / (fs::metadata(&file).unwrap().len() + SEGMENT_OVERHEAD_BYTES);
    for (source, predicted) in predictions {
        println!("{source} predicts {predicted} events, and {measured} fit");
        assert!(predicted.abs_diff(measured) <= measured / 5, "{source} is wrong by more than a fifth");
    }
}

/// Returns about 150 bytes of JSON that compress like the recordings in benches/costs/sensors.py.
fn reading(random: &mut Random) -> String {
    let fields = FIELDS.map(|name| format!("\"{name}\":{}.{:02}", random.below(100), random.below(100)));
    format!("{{{}}}", fields.join(","))
}

fn segments(lane: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(lane).unwrap().map(Result::unwrap);
    entries.filter(|entry| entry.file_name().to_string_lossy().starts_with('0')).map(|entry| entry.path()).collect()
}

fn number_after(text: &str, words: &str) -> u64 {
    let (_, rest) = text.split_once(words).unwrap_or_else(|| panic!("no {words:?} in {text}"));
    rest.split_whitespace().next().unwrap().parse().unwrap()
}
