//! Tests the events that MQTT payloads become. The Sparkplug payloads are built from field numbers of the
//! specification.

use std::assert_matches;
use std::io::Write;

use proptest::prelude::*;
use prost::encoding::encode_varint;
use serde_json::{Value, json};

use super::*;
use tidegate_common::event::testing::sample;
use tidegate_mqtt::packet::QoS;

const NOW_MS: i64 = 1_800_000_000_000;

fn number(field: u64, value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    encode_varint(field << 3, &mut out);
    encode_varint(value, &mut out);
    out
}

fn nested(field: u64, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    encode_varint((field << 3) | 2, &mut out);
    encode_varint(content.as_ref().len() as u64, &mut out);
    out.extend_from_slice(content.as_ref());
    out
}

fn metric(fields: &[Vec<u8>]) -> Vec<u8> {
    nested(2, fields.concat())
}

fn defined(name: &str, alias: u64, datatype: u64) -> Vec<u8> {
    metric(&[nested(1, name), number(2, alias), number(4, datatype)])
}

fn reading(alias: u64, value: u64) -> Vec<u8> {
    metric(&[number(2, alias), number(10, value)])
}

fn session(number_of_session: u64) -> Vec<u8> {
    metric(&[nested(1, "bdSeq"), number(4, 8), number(11, number_of_session)])
}

fn decode(decoders: &Decoders, format: Payload, sender: &str, topic: &str, payload: &[u8]) -> Vec<Event> {
    decode_with(Precision::NANOSECONDS, decoders, format, sender, topic, payload)
}

fn decode_with(
    precision: Precision,
    decoders: &Decoders,
    format: Payload,
    sender: &str,
    topic: &str,
    payload: &[u8],
) -> Vec<Event> {
    let message = AppMessage::new(topic.into(), QoS::AtMostOnce, false, Bytes::copy_from_slice(payload));
    let now = Timestamp::from_unix_ms(NOW_MS);
    let raw =
        Event { data: message.payload.clone(), datacontenttype: None, time: now, time_is_ours: true, ..sample("m") };
    let context = MessageContext {
        message: &message,
        sender,
        is_bridged: sender == "site",
        is_will: sender == "gone",
        confine: &|_| {},
        names: None,
        now,
        precision,
        time_fields: &["/ts".to_owned()],
        event_bytes_max: 64 << 10,
    };
    let events = decoders.decode(format, raw, &context);
    events.iter().for_each(|event| event.check().unwrap());
    events
}

fn send(decoders: &Decoders, topic: &str, payload: &[u8]) -> Event {
    decode(decoders, Payload::SparkplugB, "site", &format!("spBv1.0/g/{topic}"), payload).remove(0)
}

fn data(event: &Event) -> Value {
    serde_json::from_slice(&event.data).unwrap()
}

fn error(event: &Event) -> Option<&str> {
    event.extensions.iter().find(|(name, _)| name == DECODE_ERROR).map(|(_, reason)| reason.as_str())
}

/// Returns the JSON of a single metric with a name and these fields.
fn shown(fields: &[Vec<u8>]) -> Value {
    let event = send(&Decoders::default(), "NDATA/n", &metric(&[nested(1, "m"), fields.concat()]));
    data(&event)["metrics"][0].clone()
}

#[test]
fn sparkplug_birth_resolves_aliases_to_names_and_data_types() {
    let decoders = Decoders::default();
    send(&decoders, "DBIRTH/n/oven", &[defined("Heat", 1, 2), defined("Count", 2, 7)].concat());
    let by_name = metric(&[nested(1, "Heat"), number(10, 0xFFFB)]);
    let payload =
        [number(1, 1_700_000_000_500), reading(1, 0xFFFF_FFFB), reading(2, 0xFFFF_FFFB), by_name, number(3, 9)];
    let event = send(&decoders, "DDATA/n/oven", &payload.concat());
    let metrics = json!([
        {"name": "Heat", "alias": 1, "type": "Int16", "value": -5},
        {"name": "Count", "alias": 2, "type": "UInt32", "value": 4_294_967_291_u32},
        {"name": "Heat", "type": "Int16", "value": -5},
    ]);
    let expected = json!({
        "message": "DDATA", "group": "g", "node": "n", "device": "oven", "timestamp": 1_700_000_000_500_u64, "seq": 9,
        "metrics": metrics
    });
    assert_eq!((data(&event), error(&event)), (expected, None));
    assert_eq!((event.time.unix_ms(), event.datacontenttype.as_deref()), (1_700_000_000_500, Some("application/json")));
}

#[test]
fn unknown_sparkplug_alias_keeps_raw_value_without_name() {
    let decoders = Decoders::default();
    send(&decoders, "DBIRTH/n/oven", &defined("Heat", 1, 2));
    for (bridge, topic) in [("site", "g/DDATA/n/press"), ("site", "g/DDATA/other/oven"), ("other", "g/DDATA/n/oven")] {
        let events = decode(&decoders, Payload::SparkplugB, bridge, &format!("spBv1.0/{topic}"), &reading(1, 0xFFFB));
        assert_eq!(data(&events[0])["metrics"], json!([{"alias": 1, "raw": 0xFFFB}]));
        assert!(error(&events[0]).unwrap().contains("no known birth"));
    }
}

#[test]
fn sparkplug_birth_from_another_sender_does_not_overwrite_metric_aliases() {
    let decoders = Decoders::default();
    let name = |sender: &str, kind: &str, payload: &[u8]| {
        let events = decode(&decoders, Payload::SparkplugB, sender, &format!("spBv1.0/g/{kind}/n"), payload);
        data(&events[0])["metrics"][0]["name"].clone()
    };
    name("press", "NBIRTH", &defined("Heat", 1, 2));
    name("other", "NBIRTH", &defined("Wrong", 1, 2));
    assert_eq!(name("press", "NDATA", &reading(1, 1)), "Heat");
    assert_eq!(name("scada", "NCMD", &reading(1, 1)), "Heat");
    name("other", "NDEATH", &session(0));
    assert_eq!(name("press", "NDATA", &reading(1, 1)), "Heat");
}

#[test]
fn sparkplug_aliases_expire_with_session_or_next_birth() {
    let is_named_after = |topic: &str, payload: &[u8]| {
        let decoders = Decoders::default();
        send(&decoders, "NBIRTH/n", &session(4));
        send(&decoders, "DBIRTH/n/oven", &defined("Heat", 1, 2));
        send(&decoders, topic, payload);
        data(&send(&decoders, "DDATA/n/oven", &reading(1, 1)))["metrics"][0]["name"] == "Heat"
    };
    assert!(is_named_after("NDEATH/n", &session(3)), "the late will of an earlier session");
    assert!(is_named_after("DDEATH/n/press", &number(3, 2)));
    assert!(!is_named_after("NDEATH/n", &session(4)));
    assert!(!is_named_after("DDEATH/n/oven", &number(3, 2)));
    assert!(!is_named_after("NBIRTH/n", &session(5)));
    assert!(!is_named_after("DBIRTH/n/oven", &defined("Heat", 2, 2)));
    assert!(!is_named_after("DBIRTH/n/oven", b"\x12\x7fcut off"));
}

#[test]
fn sparkplug_will_follows_the_clock_and_session_of_its_node() {
    let decoders = Decoders::default();
    let born_ms = NOW_MS - 20_000;
    send(&decoders, "NBIRTH/n", &[number(1, born_ms as u64), session(4)].concat());
    assert_eq!(data(&send(&decoders, "NDEATH/n", &session(3)))["is_outdated"], true);
    let will = send(&decoders, "NDEATH/n", &session(4));
    assert_eq!(data(&will).get("is_outdated"), None);
    assert_eq!(will.time.unix_ms(), born_ms + 1);
}

#[test]
fn sparkplug_event_uses_payload_timestamp_unless_implausible() {
    let time = |topic: &str, fields: &[Vec<u8>]| send(&Decoders::default(), topic, &fields.concat()).time.unix_ms();
    assert_eq!(time("NDATA/n", &[metric(&[number(3, 7)]), metric(&[number(3, 5)])]), 7);
    assert_eq!(time("NDATA/n", &[number(1, 0)]), NOW_MS);
    assert_eq!(time("NDATA/n", &[number(1, 1_700_000_000_000_000)]), NOW_MS);
    assert_eq!(time("NDEATH/n", &[number(1, 1_700_000_000_000), session(0)]), NOW_MS);
}

#[test]
fn sparkplug_scalars_and_arrays_are_decoded_by_data_type() {
    let float = |value: f32| [&[(12 << 3) | 5][..], &value.to_le_bytes()].concat();
    for (datatype, field, expected) in [
        (1, number(10, 233), json!(-23)),
        (1, number(10, 0xFFFF_FFE9), json!(-23)),
        (3, number(10, u64::MAX), json!(-1)),
        (4, number(11, 0xFFFF_FFFF), json!(4_294_967_295_u32)),
        (4, number(11, 1 << 63), json!(i64::MIN)),
        (8, number(11, u64::MAX), json!(u64::MAX)),
        (9, float(21.3), json!(21.3)),
        (9, float(f32::NAN), json!("NaN")),
        (9, float(f32::NEG_INFINITY), json!("-Infinity")),
        (12, nested(15, "007"), json!("007")),
        (17, nested(16, [0, 255]), json!("AP8=")),
        (22, nested(16, [0xE9, 0x7B]), json!([-23, 123])),
        (23, nested(16, [0xD0, 0x8A, 0x30, 0x75]), json!([-30_000, 30_000])),
        (25, nested(16, (-2_i64).to_le_bytes()), json!([-2])),
        (26, nested(16, [0xE9]), json!([233])),
        (30, nested(16, 1.23_f32.to_le_bytes()), json!([1.23])),
        (31, nested(16, 1.23_f64.to_le_bytes()), json!([1.23])),
        (32, nested(16, [3, 0, 0, 0, 0b0110_0000]), json!([false, true, true])),
        (33, nested(16, "ABC\0\0hello\0"), json!(["ABC", "", "hello"])),
        (34, nested(16, 1_256_102_875_335_u64.to_le_bytes()), json!([1_256_102_875_335_u64])),
    ] {
        assert_eq!(shown(&[number(4, datatype), field])["value"], expected, "data type {datatype}");
    }
    assert_eq!(
        shown(&[number(4, 3), number(7, 1), number(10, 0)]),
        json!({"name": "m", "type": "Int32", "value": null})
    );
    assert_eq!(shown(&[number(4, 23), nested(16, [1, 2, 3])])["raw"], "AQID");
    assert_eq!(shown(&[number(4, 32), nested(16, [255, 255, 255, 255])])["raw"], "/////w==");
}

#[test]
fn sparkplug_datasets_and_properties_use_their_own_data_types() {
    let row = nested(4, [nested(1, number(1, 0xFFFF_FFFF)), nested(1, nested(6, "a"))].concat());
    let dataset = [nested(2, "n"), nested(2, "s"), number(3, 3), number(3, 12), row].concat();
    let properties = [nested(1, "low"), nested(2, [number(1, 3), number(3, 0xFFFF_FFD8)].concat())].concat();
    let found = shown(&[number(4, 16), nested(17, dataset), nested(9, properties), number(5, 1)]);
    assert_eq!(found["value"], json!({"columns": ["n", "s"], "types": ["Int32", "String"], "rows": [[-1, "a"]]}));
    assert_eq!((&found["properties"], &found["is_historical"]), (&json!({"low": -40}), &json!(true)));
}

#[test]
fn sparkplug_template_members_get_data_types_from_the_birth() {
    let decoders = Decoders::default();
    let members = [defined("Speed", 2, 3), defined("Torque", 3, 1), nested(4, "Motor")].concat();
    send(&decoders, "NBIRTH/n", &metric(&[nested(1, "M1"), number(2, 1), number(4, 19), nested(18, members)]));
    let changed = [metric(&[nested(1, "Speed"), number(10, 0xFFFF_FFFF)]), reading(3, 254)].concat();
    let found = data(&send(&decoders, "NDATA/n", &metric(&[number(2, 1), nested(18, changed)])));
    let expected = json!([
        {"name": "Speed", "type": "Int32", "value": -1}, {"name": "Torque", "alias": 3, "type": "Int8", "value": -2}
    ]);
    assert_eq!((&found["metrics"][0]["name"], &found["metrics"][0]["value"]["metrics"]), (&json!("M1"), &expected));
}

#[test]
fn sparkplug_payload_with_vendor_fields_is_also_kept_as_base64() {
    let found = data(&send(&Decoders::default(), "NDATA/n", &[number(3, 1), number(6, 1)].concat()));
    assert_eq!((&found["seq"], &found["payload_base64"]), (&json!(1), &json!("GAEwAQ==")));
}

#[test]
fn undecodable_sparkplug_payload_is_stored_unchanged() {
    let compressed = |inner: &[u8]| {
        let mut encoder = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::best());
        encoder.write_all(inner).unwrap();
        [nested(4, "SPBV1.0_COMPRESSED"), nested(5, encoder.finish().unwrap())].concat()
    };
    let decoders = Decoders::default();
    send(&decoders, "NBIRTH/n", &compressed(&defined(&"long".repeat(200), 1, 3)));
    assert_eq!(data(&send(&decoders, "NDATA/n", &reading(1, 1)))["metrics"][0]["type"], "Int32");
    for (payload, words) in [
        (b"{\"a\":1}".to_vec(), "not Sparkplug B"),
        (b"hi".to_vec(), "no timestamp"),
        ((0..40).fold(Vec::new(), |inner, _| metric(&[nested(18, inner)])), "deeper than 16"),
        (reading(1, 1).repeat(100), "limit of 65536 bytes"),
        (compressed(&vec![0; 1 << 20]), "exceeds the limit"),
    ] {
        let event = send(&decoders, "NDATA/n", &payload);
        assert!(event.data == payload && error(&event).unwrap().contains(words), "{:?}", error(&event));
    }
    let state = decode(&decoders, Payload::SparkplugB, "site", "spBv1.0/STATE/scada", b"{\"online\":true}").remove(0);
    assert_eq!((data(&state), error(&state)), (json!({"online": true}), None));
}

#[test]
fn gap_in_sparkplug_sequence_marks_only_the_message_behind_it() {
    let decoders = Decoders::default();
    let messages =
        [("NBIRTH/n", 254), ("DBIRTH/n/d", 255), ("NDATA/n", 0), ("NDATA/n", 0), ("NCMD/n", 9), ("DDATA/n/d", 1)];
    let send = |topic, seq| send(&decoders, topic, &[defined("a", 1, 3), number(3, seq)].concat());
    for (topic, seq) in messages {
        assert_eq!(error(&send(topic, seq)), None, "{topic} {seq}");
    }
    assert_eq!(error(&send("DDEATH/n/d", 5)), Some("messages are missing: seq is 5 instead of 2"));
    assert_eq!((error(&send("NDATA/n", 6)), error(&send("NBIRTH/n", 0))), (None, None));
}

#[test]
fn boolean_array_with_set_padding_bits_keeps_its_bytes_and_reveals_its_sender() {
    let decoders = Decoders::default();
    let flags = |node: &str, count: u8, bits: u8| {
        let array = metric(&[nested(1, "flags"), number(4, 32), nested(16, [count, 0, 0, 0, bits])]);
        let event = send(&decoders, &format!("NDATA/{node}"), &[array, reading(1, 7)].concat());
        let metrics = &data(&event)["metrics"];
        assert_eq!((&metrics[1]["value"], error(&event).is_some()), (&json!(7), metrics[0]["raw"].is_string()));
        metrics[0].get("value").unwrap_or(&metrics[0]["raw"]).clone()
    };
    for node in ["NBIRTH/python", "NBIRTH/java"] {
        send(&decoders, node, &defined("a", 1, 3));
    }
    assert_eq!(flags("python", 3, 0x01), "AwAAAAE=");
    assert_eq!(flags("python", 5, 0x08), "BQAAAAg=");
    assert_eq!(flags("python", 2, 0), json!([false, false]));
    assert_eq!(flags("java", 5, 0x08), json!([false, false, false, false, true]));
}

#[test]
fn damaged_sparkplug_metric_costs_only_itself() {
    let decoders = Decoders::default();
    let latin1 = metric(&[nested(1, b"\xb5"), number(4, 12), nested(15, b"\xb0C")]);
    let nameless = metric(&[vec![0x10]]);
    send(&decoders, "NBIRTH/n", &[nameless.clone(), defined("a", 1, 3)].concat());
    let event = send(&decoders, "NDATA/n", &[latin1, nameless, reading(1, 7)].concat());
    let metrics = &data(&event)["metrics"];
    assert_eq!((&metrics[0]["value"], &metrics[1]["raw"]), (&json!("\u{fffd}C"), &json!("EA==")));
    assert_eq!(metrics[0]["name"], "\u{fffd}");
    assert_eq!((&metrics[2]["name"], error(&event).is_some()), (&json!("a"), true));
}

#[test]
fn each_reading_in_json_gets_its_own_event_with_its_bytes_and_time() {
    let (first, second) = (r#"{"ts":1767268800000,"values":{"t":nan}}"#, r#"{"ts":5,"values":{}}"#);
    let array = format!("[{first}, {second}]");
    let of_gateway = format!(r#"{{"\u0007":{first},"oven\u0000":[{second}]}}"#);
    for (format, payload) in [(Payload::JsonArray, array), (Payload::ThingsBoardGateway, of_gateway)] {
        let events = decode(&Decoders::default(), format, "a", "telemetry", format!("{payload}\0").as_bytes());
        let found: Vec<_> = events.iter().map(|event| (&event.data[..], event.time.unix_ms())).collect();
        assert_eq!(found, [(first.as_bytes(), 1_767_268_800_000), (second.as_bytes(), NOW_MS)]);
        assert!(events[1].extensions.contains(&(SENT_TIME.to_owned(), "5".to_owned())));
        assert_eq!(events[1].key() == "oven", format == Payload::ThingsBoardGateway);
        assert_eq!(error(&events[0]).is_some(), format == Payload::ThingsBoardGateway);
    }
    for other in ["[1,2]", "[]", "ON", "{ }", r#"{ "t":1}"#] {
        let events = decode(&Decoders::default(), Payload::JsonArray, "a", "telemetry", other.as_bytes());
        assert_eq!((events.len(), &events[0].data[..], error(&events[0])), (1, other.as_bytes(), None));
    }
}

#[test]
fn each_influx_line_becomes_an_event_with_derived_id() {
    let payload = b"a v=1i 1700000000000000001\nbroken\nb v=2i\nc v=3i -9000000000000000000\n";
    let events = decode(&Decoders::default(), Payload::Influx, "site", "t", payload);
    assert_eq!(events.iter().map(|event| event.id.as_str()).collect::<Vec<_>>(), ["m.1", "m.2", "m.3", "m"]);
    assert_eq!((events[0].time.unix_ns(), events[0].time_is_ours), (1_700_000_000_000_000_001, false));
    assert!(events[1].data == "broken" && error(&events[1]).unwrap().starts_with("line 2: "));
    assert_eq!((events[2].time.unix_ms(), &data(&events[2])["fields"]), (NOW_MS, &json!({"v": 2})));
    assert!(events[3].time_is_ours && events[3].extensions.iter().any(|(name, _)| name == SENT_TIME));
}

#[test]
fn influx_timestamp_uses_the_precision_of_the_mapping() {
    let events =
        decode_with(Precision(1_000_000), &Decoders::default(), Payload::Influx, "site", "t", b"m v=1 1700000000123");
    assert_eq!(events[0].time.unix_ms(), 1_700_000_000_123);
}

#[test]
fn invalid_or_oversized_influx_payload_is_stored_unchanged() {
    for (payload, words) in [
        ("{\n\"a\": 1\n}".to_owned(), "line 1: "),
        ("# only a comment".to_owned(), "no line"),
        ("m v=1\n".repeat(EVENTS_MAX + 1), "more than 10000 lines"),
        (format!("m v=1\nm s=\"{}\"", "\u{1}".repeat(20_000)), "limit of 65536 bytes"),
    ] {
        let events = decode(&Decoders::default(), Payload::Influx, "site", "t", payload.as_bytes());
        assert!(
            events.len() == 1 && events[0].data == payload && error(&events[0]).unwrap().contains(words),
            "{words}"
        );
    }
}

#[test]
fn large_line_protocol_mqtt_will_is_stored_undecoded_as_one_event() {
    let lines = "m v=1\n".repeat(1000);
    let events = |sender| decode(&Decoders::default(), Payload::Influx, sender, "t", lines.as_bytes());
    assert_eq!(events("site").len(), 1000);
    assert_matches!(&events("gone")[..], [will] if will.data == lines && error(will).is_some());
}

fn any_message() -> impl Strategy<Value = Vec<u8>> {
    let leaf = prop_oneof![
        (1..20_u64, prop_oneof![0..36_u64, any::<u64>()]).prop_map(|(field, value)| number(field, value)),
        (1..20_u64, prop::collection::vec(any::<u8>(), 0..9)).prop_map(|(field, bytes)| nested(field, bytes)),
    ];
    leaf.prop_recursive(4, 24, 4, |inner| {
        let field = prop::sample::select(vec![2_u64, 2, 2, 3, 4, 8, 9, 17, 18]);
        (field, prop::collection::vec(inner, 0..4)).prop_map(|(field, fields)| nested(field, fields.concat()))
    })
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    #[test]
    fn any_sparkplug_payload_becomes_valid_json_or_stays_unchanged(
        fields in prop::collection::vec(any_message(), 0..4)
    ) {
        let (decoders, payload) = (Decoders::default(), metric(&fields));
        for topic in ["NBIRTH/n", "NDATA/n", "NDEATH/n"] {
            let event = send(&decoders, topic, &payload);
            match event.datacontenttype {
                Some(_) => prop_assert!(data(&event).is_object()),
                None => prop_assert!(event.data == payload && error(&event).is_some()),
            }
        }
    }
}

/// Returns the data of the events that `payload` becomes.
fn parts(format: Payload, payload: &str) -> Vec<Bytes> {
    let events = decode(&Decoders::default(), format, "hub", "t", payload.as_bytes());
    events.into_iter().map(|event| event.data).collect()
}

#[test]
fn teltonika_records_keep_the_name_of_their_input() {
    let message = r#"{"Modbus":[{"data":"[1]"}, {"data":nan}],"GPS":{"speed":3},"serial":"7"}"#;
    let expected =
        [r#"{"Modbus":{"data":"[1]"}}"#, r#"{"Modbus":{"data":nan}}"#, r#"{"GPS":{"speed":3}}"#, r#"{"serial":"7"}"#];
    assert_eq!(parts(Payload::Teltonika, message), expected);
    assert_eq!(parts(Payload::Teltonika, r#"[{"data":1},{"data":2}]"#), [r#"{"data":1}"#, r#"{"data":2}"#]);
    for whole in [r#"{"name":"t","data":[1]}"#, "{}", "not JSON"] {
        assert_eq!(parts(Payload::Teltonika, whole), [whole]);
    }
}

#[test]
fn json_array_splits_senml_only_if_it_has_no_base_fields() {
    for pack in [r#"[{"bn":"a/"},{"n":"t","v":1}]"#, r#"[{"n":"a","v":1},{"bt":-5,"n":"b","v":1}]"#] {
        assert_eq!(parts(Payload::JsonArray, pack), [pack]);
    }
    for array in [r#"[{"n":"a","v":1},{"n":"b","v":1}]"#, r#"[{"bt":3.3},{"bt":3.2}]"#] {
        assert_eq!(parts(Payload::JsonArray, array).len(), 2, "{array}");
    }
}
