//! Tests which entries pass the check of their sender.

use pulsar::message::proto::{KeyValue, MessageMetadata};
use serde_json::json;

use super::ForgeryReason::{NotJoined, Revoked, Untagged, WrongTag};
use super::*;

const PARTITION: &str = "lane-partition-0";

fn secret(n: u8) -> SharedSecret {
    SharedSecret::new([n; 32])
}

/// Returns a cut after entry 10 and time 1000.
fn cut(cluster: &str) -> Option<Cut> {
    serde_json::from_value(json!({"cluster": cluster, "at_ms": 1000, "ends": {PARTITION: [1, 10]}})).unwrap()
}

/// `a` has secret 1. `b` had secret 2 until the cut, and now has 3. `c` joined at the cut with secret 4.
fn senders(is_required: bool, cluster_of_cut: &str) -> Senders {
    senders_at(2000, is_required, cluster_of_cut)
}

fn senders_at(now_ms: i64, is_required: bool, cluster_of_cut: &str) -> Senders {
    let mut config = CloudConfig::default();
    config.join.required = is_required;
    let senders = Senders::new(&config, Clock::set_to(now_ms).0).unwrap();
    let key = |n, until: Option<Cut>| SenderKey { secret: secret(n), until: until.map(Arc::new) };
    senders.set("a", Sender { keys: vec![key(1, None)], untagged_until: None });
    senders.set("b", Sender { keys: vec![key(2, cut(cluster_of_cut)), key(3, None)], untagged_until: None });
    senders.set("c", Sender { keys: vec![key(4, None)], untagged_until: cut(cluster_of_cut) });
    senders
}

/// Checks a batch at `entry`, published at time 500 × `entry`. Each message has the given stream properties.
fn check(
    senders: &Senders,
    entry: u64,
    tagged_by: Option<u8>,
    messages: &[&[&str]],
) -> Option<(String, ForgeryReason)> {
    let property = |key: &str, value: String| KeyValue { key: key.to_owned(), value };
    let content = BatchContent { payload: b"batch", compression: 0, uncompressed_size: 0, num_messages_in_batch: 2 };
    let metadata = MessageMetadata {
        properties: tagged_by.iter().map(|n| property(TAG_PROPERTY, secret(*n).tag(&content))).collect(),
        num_messages_in_batch: Some(2),
        publish_time: 500 * entry,
        ..MessageMetadata::default()
    };
    let proof = Proof::of(EntryId { ledger: 1, entry }, &Payload { metadata, data: Bytes::from_static(b"batch") });
    let message = |gateways: &&[&str]| {
        let streams = gateways.iter().map(|gateway| property(names::STREAM, format!("{gateway}.run.lane")));
        let properties = streams.chain([property(names::SEQ, "1".to_owned())]).collect();
        Payload { metadata: MessageMetadata { properties, ..MessageMetadata::default() }, data: Bytes::new() }
    };
    let messages: Vec<Payload> = messages.iter().map(message).collect();
    senders.check(PARTITION, &proof, messages.iter()).err().map(|forgery| (forgery.gateway, forgery.reason))
}

#[test]
fn batch_passes_only_with_the_tag_of_every_joined_gateway_that_it_names() {
    let senders = senders(false, "127.0.0.1:6650");
    assert_eq!(check(&senders, 20, Some(1), &[&["a"], &["a"]]), None);
    assert_eq!(check(&senders, 20, None, &[&["a"]]), Some(("a".into(), Untagged)));
    assert_eq!(check(&senders, 20, None, &[&["by-hand"], &[], &[".a"]]), Some(("a".into(), Untagged)));
    for messages in [&[&["b"][..]][..], &[&["a"], &["b"]], &[&["a", "b"]]] {
        assert_eq!(check(&senders, 20, Some(1), messages), Some(("b".into(), WrongTag)), "{messages:?}");
    }
}

#[test]
fn events_of_other_senders_pass_unless_joining_is_required() {
    for (tagged_by, messages, gateway) in [
        (None, &[&["by-hand"][..]][..], "by-hand"),
        (None, &[&[]], ""),
        (Some(1), &[&["a"], &[]], ""),
        (Some(1), &[&["a"], &[".a"]], ""),
    ] {
        assert_eq!(check(&senders(false, "127.0.0.1:6650"), 20, tagged_by, messages), None);
        assert_eq!(check(&senders(true, "127.0.0.1:6650"), 20, tagged_by, messages), Some((gateway.into(), NotJoined)));
    }
}

#[test]
fn revoked_key_and_untagged_batches_pass_only_before_their_cut() {
    // In another cluster, the cut lies at entry 2 by its time.
    for (cluster, last) in [("127.0.0.1:6650", 10), ("other:6650", 2)] {
        let senders = senders(true, cluster);
        assert_eq!(check(&senders, last, Some(2), &[&["b"]]), None);
        assert_eq!(check(&senders, last + 1, Some(2), &[&["b"]]), Some(("b".into(), Revoked)));
        assert_eq!(check(&senders, last + 1, Some(3), &[&["b"]]), None);
        assert_eq!(check(&senders, last, None, &[&["c"]]), None);
        assert_eq!(check(&senders, last + 1, None, &[&["c"]]), Some(("c".into(), Untagged)));
    }
}

#[test]
fn publish_times_stop_counting_once_the_entries_before_a_cut_have_expired() {
    const EIGHT_DAYS_MS: i64 = 8 * 86_400_000;
    assert_eq!(check(&senders_at(EIGHT_DAYS_MS, true, "127.0.0.1:6650"), 1, None, &[&["c"]]), None);
    assert_eq!(check(&senders_at(EIGHT_DAYS_MS, true, "other:6650"), 1, None, &[&["c"]]), Some(("c".into(), Untagged)));
}
