//! Checks our hand-written encoding by decoding it with the crate that other Pulsar users use.

use proptest::prelude::*;
use pulsar::message::proto::{KeyValue, SingleMessageMetadata};
use pulsar::message::{Codec, Message};
use tokio_util::codec::Decoder as _;

use super::*;
use tidegate_common::event::{Event, Timestamp, record};
use tidegate_common::formats::Sample;

fn event() -> impl Strategy<Value = Event> {
    let text = "[a-zA-Z0-9/:.äö€-]{1,200}";
    let optional = prop::option::of(text);
    let extensions = prop::collection::btree_map("[a-z0-9]{1,20}", "[ -~]{0,150}", 0..5);
    (text, text, text, optional.clone(), optional, any::<i64>(), extensions, prop::collection::vec(any::<u8>(), 0..600))
        .prop_map(|(id, source, ty, subject, content, ns, extensions, data)| Event {
            id,
            id_is_ours: false,
            source,
            ty,
            subject,
            time: Timestamp::from_unix_ns(ns),
            time_is_ours: false,
            datacontenttype: content.clone(),
            dataschema: content,
            extensions: extensions.into_iter().collect(),
            data: data.into(),
        })
}

fn expected(event: &Event, seq: u64, late: bool) -> Vec<(String, String)> {
    let mut all = vec![("tg_stream".to_owned(), "n.i.l".to_owned()), ("tg_seq".to_owned(), seq.to_string())];
    if late {
        all.push(("tg_late".into(), "1".into()));
    }
    all.push(("ce_specversion".into(), "1.0".into()));
    all.push(("ce_id".into(), event.id.clone()));
    all.push(("ce_source".into(), event.source.clone()));
    all.push(("ce_type".into(), event.ty.clone()));
    all.push(("ce_time".into(), event.time.to_string()));
    let optional = [
        ("ce_subject", &event.subject),
        ("content-type", &event.datacontenttype),
        ("ce_dataschema", &event.dataschema),
    ];
    all.extend(optional.into_iter().filter_map(|(k, v)| v.clone().map(|v| (k.to_owned(), v))));
    all.extend(event.extensions.iter().map(|(k, v)| (format!("ce_{k}"), v.clone())));
    all
}

fn pairs(properties: &[KeyValue]) -> Vec<(String, String)> {
    properties.iter().map(|p| (p.key.clone(), p.value.clone())).collect()
}

fn event_time(event: &Event) -> Option<u64> {
    u64::try_from(event.time.unix_ms()).ok().filter(|ms| *ms > 0)
}

fn read(mut frame: BytesMut) -> Message {
    let message = Codec.decode(&mut frame).unwrap().unwrap();
    assert!(frame.is_empty(), "the frame's size counts all of it");
    message
}

const SENDER: Sender<'static> = Sender { producer_id: 3, name: "n.i.l@c", publish_time_ms: 5 };

fn write_batch(events: &[(Event, bool)], compression: Compression) -> Message {
    let mut entries = Vec::new();
    for (i, (event, late)) in events.iter().enumerate() {
        let mut stored = Vec::new();
        record::encode(event, &mut stored);
        let (event, _) = record::decode(&stored).unwrap();
        batch_entry(
            &mut entries,
            &OutgoingEvent { seq: 7 + 2 * i as u64, late: *late, stream: "n.i.l", run_start: None, event },
        );
    }
    let mut out = BytesMut::new();
    batch(&mut out, &SENDER, "n/3/0", (7, 5 + 2 * events.len() as u64, events.len()), &entries, compression, None);
    read(out)
}

#[test]
fn batch_tag_adds_32_bytes_and_covers_the_compressed_payload() {
    let (secret, entries) = (SharedSecret::new([7; 32]), [b'x'; 1000]);
    let [plain, tagged] = [None, Some(&secret)].map(|secret| {
        let mut out = BytesMut::new();
        batch(&mut out, &SENDER, "n", (1, 3, 3), &entries, Compression::Lz4, secret);
        out
    });
    assert_eq!(tagged.len(), plain.len() + 32);
    let sent = Codec.decode(&mut tagged.clone()).unwrap().unwrap().payload.unwrap();
    let compression = CompressionType::Lz4 as i32;
    let content = BatchContent { payload: &sent.data, compression, uncompressed_size: 1000, num_messages_in_batch: 3 };
    assert_eq!(pairs(&sent.metadata.properties), [(TAG_PROPERTY.to_owned(), secret.tag(&content))]);
}

fn check_entries(mut payload: &[u8], events: &[(Event, bool)]) -> Result<(), TestCaseError> {
    for (i, (event, late)) in events.iter().enumerate() {
        let seq = 7 + 2 * i as u64;
        let (size, rest) = payload.split_at(4);
        let (metadata, rest) = rest.split_at(u32::from_be_bytes(size.try_into().unwrap()) as usize);
        let metadata = SingleMessageMetadata::decode(metadata).unwrap();
        prop_assert_eq!(pairs(&metadata.properties), expected(event, seq, *late));
        prop_assert_eq!(metadata.partition_key.as_deref(), Some(event.key()));
        prop_assert_eq!(metadata.sequence_id, Some(seq));
        prop_assert_eq!(metadata.event_time, event_time(event));
        let (data, rest) = rest.split_at(metadata.payload_size as usize);
        prop_assert_eq!(data, &event.data[..]);
        payload = rest;
    }
    prop_assert!(payload.is_empty());
    Ok(())
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    #[test]
    fn uplink_batch_is_decodable_by_the_pulsar_crate(events in prop::collection::vec((event(), any::<bool>()), 1..6)) {
        let message = write_batch(&events, Compression::None);
        let send = message.command.send.unwrap();
        let highest = 5 + 2 * events.len() as u64;
        prop_assert_eq!((send.producer_id, send.sequence_id, send.highest_sequence_id), (3, 7, Some(highest)));
        prop_assert_eq!(send.num_messages, Some(events.len() as i32));
        let payload = message.payload.unwrap();
        prop_assert_eq!(payload.metadata.sequence_id, 7);
        prop_assert_eq!(payload.metadata.highest_sequence_id, Some(highest));
        prop_assert_eq!(payload.metadata.num_messages_in_batch, Some(events.len() as i32));
        prop_assert_eq!(payload.metadata.producer_name, "n.i.l@c");
        prop_assert_eq!(payload.metadata.ordering_key, Some(b"n/3/0".to_vec()));
        check_entries(&payload.data, &events)?;
    }
}

#[test]
fn uplink_message_carries_trace_context_with_and_without_prefix() {
    let mut event = tidegate_common::event::testing::sample("1");
    event.extensions = [("traceparent", "began"), ("tracestate", "a=1")].map(|(n, v)| (n.into(), v.into())).to_vec();
    let mut stored = Vec::new();
    record::encode(&event, &mut stored);
    let (event, _) = record::decode(&stored).unwrap();
    let mut out = Vec::new();
    batch_entry(&mut out, &OutgoingEvent { seq: 1, late: false, stream: "n.i.l", run_start: None, event });
    let size = u32::from_be_bytes(out[..4].try_into().unwrap()) as usize;
    let properties = pairs(&SingleMessageMetadata::decode(&out[4..4 + size]).unwrap().properties);
    let traced: Vec<_> = properties.iter().filter(|(key, _)| key.contains("trace")).cloned().collect();
    let expected =
        [("ce_traceparent", "began"), ("traceparent", "began"), ("ce_tracestate", "a=1"), ("tracestate", "a=1")];
    assert_eq!(traced, expected.map(|(k, v)| (k.to_owned(), v.to_owned())));
}

#[test]
fn compressed_batches_declare_their_codec_and_shrink() {
    let event = Event { data: vec![b'x'; 4000].into(), ..tidegate_common::event::testing::sample("1") };
    let events = [(event.clone(), false), (event, true)];
    for (how, kind) in [(Compression::Lz4, CompressionType::Lz4), (Compression::Zstd, CompressionType::Zstd)] {
        let payload = write_batch(&events, how).payload.unwrap();
        assert_eq!(payload.metadata.compression, Some(kind as i32));
        let size = payload.metadata.uncompressed_size.unwrap() as usize;
        assert!(payload.data.len() < size / 4);
        let plain = match how {
            Compression::Lz4 => lz4_flex::block::decompress(&payload.data, size).unwrap(),
            _ => zstd::bulk::decompress(&payload.data, size).unwrap(),
        };
        check_entries(&plain, &events).unwrap();
    }
}

#[test]
fn batch_with_every_property_keeps_its_format() {
    let mut event = Event { dataschema: Some("urn:schema".to_owned()), ..tidegate_common::event::testing::sample("1") };
    event.extensions.push(("traceparent".to_owned(), "00-1".to_owned()));
    let mut stored = Vec::new();
    record::encode(&event, &mut stored);
    let run_start = names::RunStart { first: 7, after: Some("00fe") }.to_string();
    let stream = names::Stream { gateway: "press-7".into(), run: "00ff".into(), lane: "alarms".into() }.to_string();
    let (event, _) = record::decode(&stored).unwrap();
    let outgoing = OutgoingEvent { seq: 7, late: true, stream: &stream, run_start: Some(&run_start), event };
    let mut entries = Vec::new();
    batch_entry(&mut entries, &outgoing);
    let mut frame = BytesMut::new();
    batch(&mut frame, &SENDER, "press-7", (7, 7, 1), &entries, Compression::None, Some(&SharedSecret::new([7; 32])));
    Sample::named("batch.hex").check_records([&frame]);
    assert_eq!(read(frame).payload.unwrap().data, entries);
}
