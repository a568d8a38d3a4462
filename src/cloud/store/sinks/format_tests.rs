//! Tests the stored form of events: the lines of a log, the Parquet file made from them, and the names of both.

use std::fs::{self, File};
use std::path::Path;
use std::time::UNIX_EPOCH;

use parquet::file::reader::{FileReader as _, SerializedFileReader};
use pulsar::message::proto::{KeyValue, MessageMetadata};

use super::*;
use crate::compaction::convert::convert_now;
use crate::stored::listing;
use crate::stored::scan::{Scan, Selection, StoredEvents};
use tidegate_common::formats::Sample;
use tidegate_topics::EntryId;

const LOG: &str = "2026-12-23T05-00-00Z-000017.ndjson.zst";
const PARQUET: &str = "date=2026-12-23/2026-12-23T05-00-00Z-000017-000017-0123456789abcdef.parquet";
/// The time in these names.
const STORED_MS: i64 = 1_798_002_000_000;

/// A line with a field of a later release.
const LATER_LINE: &str = "{\"gateway\":\"press-7\",\"run\":\"00ff\",\"lane\":\"telemetry\",\"seq\":44,\"id\":\"e3\",\
    \"source\":\"/s\",\"type\":\"reading\",\"subject\":\"pump-3\",\"time\":\"2026-12-23T05:00:02Z\",\"late\":false,\
    \"later\":1,\"data\":1}\n";

fn line_of(properties: &[(&str, &str)], data: &'static [u8]) -> Vec<u8> {
    let properties = properties.iter().map(|&(key, value)| KeyValue { key: key.into(), value: value.into() }).collect();
    let metadata = MessageMetadata { properties, publish_time: STORED_MS.cast_unsigned(), ..Default::default() };
    let payload = Payload { metadata, data: data.into() };
    let attributes = Attributes::of(&payload);
    let (stream, seq) = attributes.position().unzip();
    let place = EventOrigin { lane: "telemetry", stream, seq: seq.unwrap_or(0) };
    let mut line = Vec::new();
    ndjson::write(&mut line, place, &attributes, &payload);
    let at = (1, Position::new(EntryId { ledger: 2, entry: 3 }, 4, 5));
    let mut out = Vec::new();
    Event { at, place, attributes: &attributes, payload: &payload, line: &line }.write_to_file(&mut out);
    out
}

fn all_lines() -> String {
    Sample::named("stored-events.ndjson").text() + LATER_LINE
}

fn put(path: &Path, bytes: &[u8]) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, bytes).unwrap();
    File::open(path).unwrap().set_modified(UNIX_EPOCH + Duration::from_millis(STORED_MS.cast_unsigned())).unwrap();
}

/// Returns what another tool sees: the schema, the keys of the footer, and the rows.
fn content_of(path: &Path) -> (parquet::schema::types::Type, Vec<String>, Vec<parquet::record::Row>) {
    let reader = SerializedFileReader::new(File::open(path).unwrap()).unwrap();
    let footer = reader.metadata().file_metadata();
    let keys = footer.key_value_metadata().unwrap().iter().map(|entry| entry.key.clone()).collect();
    (footer.schema().clone(), keys, reader.get_row_iter(None).unwrap().map(Result::unwrap).collect())
}

#[test]
fn lines_are_written_like_their_sample() {
    let of_gateway = [
        ("tg_stream", "press-7.00ff.telemetry"),
        ("tg_seq", "42"),
        ("tg_late", "1"),
        ("ce_id", "e1"),
        ("ce_source", "/s"),
        ("ce_type", "reading"),
        ("ce_subject", "pump-3"),
        ("ce_time", "2026-12-23T05:00:01.000000007Z"),
        ("ce_dataschema", "urn:schema"),
        ("ce_site", "plant-7"),
        ("content-type", "application/senml+json"),
    ];
    let readings = br#"[{"n":"bar","t":1798001900,"v":1},{"n":"bar","t":1798001960,"v":2}]"#;
    let lines = [line_of(&of_gateway, readings), line_of(&[("color", "red")], b"\xff\x00\x01")];
    Sample::named("stored-events.ndjson").check_bytes(lines.concat());
}

#[test]
fn sample_log_and_parquet_file_give_the_same_lines() {
    let lines = all_lines();
    let mut expected: Vec<&str> = lines.split_inclusive('\n').collect();
    expected.sort_unstable();
    let log = zstd::encode_all(lines.as_bytes(), 1).unwrap();
    for (name, bytes) in [(LOG, log), (PARQUET, Sample::named("stored-events.parquet").bytes())] {
        let sink = tempfile::tempdir().unwrap();
        put(&sink.path().join("telemetry").join(name), &bytes);
        let mut found = Vec::new();
        let scanned = StoredEvents::new(sink.path().to_owned()).scan(Scan::new(Selection::default()), |event| {
            found.push(String::from_utf8(event.event.line().into_owned()).unwrap());
            Ok(())
        });
        scanned.unwrap();
        found.sort_unstable();
        assert_eq!(found, expected, "{name}");
    }
}

/// The bytes are not compared, because they depend on the versions of the `parquet` crate and of zstd.
#[test]
fn parquet_file_is_written_like_its_sample() {
    let lane = tempfile::tempdir().unwrap();
    put(&lane.path().join(LOG), &zstd::encode_all(all_lines().as_bytes(), 1).unwrap());
    convert_now(listing::closed_logs(lane.path()).unwrap().remove(0)).unwrap();
    let written = listing::all_parquet_files(lane.path()).unwrap().remove(0).path();
    let without_random_part = |path: &Path| path.to_str().unwrap().rsplit_once('-').unwrap().0.to_owned();
    let sample = lane.path().join(PARQUET);
    assert_eq!(without_random_part(&written), without_random_part(&sample));

    put(&sample, &Sample::named("stored-events.parquet").bytes());
    let (schema, keys, rows) = content_of(&sample);
    for (index, column) in schema.get_fields().iter().enumerate() {
        let has_value = |row: &parquet::record::Row| {
            row.get_column_iter().nth(index).is_some_and(|(_, cell)| *cell != parquet::record::Field::Null)
        };
        assert!(rows.iter().any(has_value), "the sample has no value for {}", column.name());
    }
    assert_eq!(content_of(&written), (schema, keys, rows));
}
