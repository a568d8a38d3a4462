//! Tests the stored form of the catalog and of the segment files.

use std::fs;

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::*;
use crate::catalog::{Change, VERSION};
use crate::cursor::Cursor;
use crate::dedup::Dedup;
use crate::log::Segment;
use crate::topic::{Action, TopicRow};
use tidegate_common::formats::{Sample, Unknown};
use tidegate_common::observe::metrics::Metrics;
use tidegate_storage::journal::{Journal, JournalMetricsFamily, Settings};

const SEGMENT: &str = "0000000000000007-3-0.log";

/// Returns a stopped broker whose catalog has got `record`.
async fn stopped_with(record: &[u8]) -> Site {
    let site = Site::start().await;
    assert!(site.broker.stop().await);
    let metrics = JournalMetricsFamily::new(&Metrics::default()).of("test");
    let journal = Journal::open(&site.config.broker.dir.join("catalog"), Settings::default(), metrics, |_| {}).unwrap();
    let position = journal.append(&[record]).unwrap();
    journal.durable(position).await.unwrap();
    journal.close().await;
    site
}

fn saved<T: DeserializeOwned>(site: &Site, kind: &str, owner: &str) -> Option<T> {
    site.broker.broker.store.catalog.get(&serde_json::from_value(serde_json::json!([kind, owner, ""])).unwrap())
}

#[test]
fn catalog_matches_its_samples() {
    Sample::named("broker-catalog.json").check_json::<Vec<Change>>(Unknown::FieldsIgnored);
    Sample::named("broker-rows.json").check_json::<(TopicRow, Cursor, Vec<Action>)>(Unknown::FieldsIgnored);
}

#[test]
fn segment_is_written_like_its_sample() {
    let dir = tempfile::tempdir().unwrap();
    let mut dedup = Dedup::default();
    dedup.store("earlier", 5, 0, Some(9));
    let entry = |sequence_id| entry_bytes(&MessageMetadata { sequence_id, ..Default::default() }, b"data");
    let bytes = [1, 2, 3].map(entry);
    let entries = [(None, &bytes[0][..]), (Some(("p", 2)), &bytes[1][..]), (Some(("p", 3)), &bytes[2][..])];
    Segment::new(dir.path().into(), 7, 3, 0).append(Some(&dedup.snapshot()), 0, &entries, 0).unwrap();
    Sample::named("broker-segment.bin").check_bytes(fs::read(dir.path().join(SEGMENT)).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_serves_the_samples() {
    let mut site = stopped_with(&Sample::named("broker-catalog.json").bytes()).await;
    let segment = site.config.broker.dir.join("segments").join(SEGMENT);
    fs::write(segment, Sample::named("broker-segment.bin").bytes()).unwrap();
    site.broker = crate::start(&site.config, &site.clock).await.unwrap();

    let (_, last_sequence_id) = site.producer().await.unwrap();
    let mut consumer = site.consumer().await;
    assert_eq!((last_sequence_id, consumer.receive().await.0, consumer.receive().await.0), (3, 1, 3));
    assert!(saved::<Value>(&site, "Tenant", "plant").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn new_catalog_has_its_version() {
    assert_eq!(saved(&Site::start().await, "Version", ""), Some(VERSION));
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_does_not_start_with_a_catalog_of_another_version() {
    for (record, reason) in [
        (r#"[[["LaterKind","",""],1]]"#, "LaterKind"),
        (r#"[[["Version","",""],1]]"#, "format version 1"),
        (r#"[[["Version","",""],3]]"#, "format version 3"),
        (r#"[[["Grant","public/default","role"],["later"]]]"#, "later"),
        (r#"[[["Cursor","7","s"],{"later":1}]]"#, "floor"),
    ] {
        let site = stopped_with(record.as_bytes()).await;
        let error = crate::start(&site.config, &site.clock).await.err().unwrap().to_string();
        assert!(error.contains(reason) && error.contains("run the Tidegate that wrote"), "{error}");
    }
}
