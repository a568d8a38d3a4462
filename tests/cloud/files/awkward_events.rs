//! Sends events that are valid, but that a conversion to columns could easily change.

use pulsar::producer::Message;
use tokio::runtime::Handle;

use super::{DAY_MS, Store, noon_ms};
use crate::support::lane_producer::LaneProducer;
use tidegate_common::event::Timestamp;

/// The events' usual times are spread over this many days, so that each log becomes several files.
const DAYS: i64 = 4;
/// The devices that send one number in each round. The readings of `senml-old` lie weeks before their event.
pub const COUNTED_DEVICES: [&str; 5] = ["007", "nanos", "senml", "senml-old", "other"];

pub struct AwkwardEvents {
    producer: LaneProducer,
    runtime: Handle,
    pub start_ms: i64,
    pub rounds: u64,
    pub sent: u64,
    seq: u64,
}

/// An event before it gets its identity. `properties` replace the usual ones.
struct Draft {
    device: &'static str,
    data: Vec<u8>,
    properties: Vec<(&'static str, String)>,
}

impl Draft {
    fn new(device: &'static str, data: impl Into<Vec<u8>>) -> Self {
        Self { device, data: data.into(), properties: Vec::new() }
    }

    fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.properties.push((name, value.into()));
        self
    }
}

impl AwkwardEvents {
    /// The thread must have entered a runtime, and stay in it until the result is dropped.
    pub fn connect(store: &Store) -> Self {
        let runtime = Handle::current();
        let producer = runtime.block_on(LaneProducer::connect(&store.broker, &store.tenant, "telemetry"));
        Self { producer, runtime, start_ms: noon_ms(DAYS + 1), rounds: 0, sent: 0, seq: 0 }
    }

    /// Sends one event of each kind, as a gateway and as another producer.
    pub fn send_round(&mut self) {
        self.rounds += 1;
        let round = self.rounds.cast_signed();
        let at_ms = self.start_ms + round % DAYS * DAY_MS + round * 1000;
        let mut messages = Vec::new();
        for draft in of_gateway(round, at_ms) {
            self.seq += 1;
            let usual = [
                ("tg_stream", "press-7.00ff00ff00ff00ff.telemetry".to_owned()),
                ("tg_seq", self.seq.to_string()),
                ("ce_id", self.seq.to_string()),
                ("ce_source", "/test".to_owned()),
                ("ce_type", "reading".to_owned()),
                ("ce_time", Timestamp::from_unix_ms(at_ms).to_string()),
            ];
            messages.push((0, to_message(draft, usual.into())));
        }
        messages.extend(of_other_producer(round, at_ms).map(|draft| (1, to_message(draft, Vec::new()))));
        self.sent += messages.len() as u64;
        self.runtime.block_on(async {
            for (partition, message) in messages {
                self.producer.message(partition, message).await;
            }
            self.producer.flush().await;
        });
    }
}

fn to_message(draft: Draft, mut properties: Vec<(&str, String)>) -> Message {
    if !draft.device.is_empty() {
        properties.push(("ce_subject", draft.device.to_owned()));
    }
    let properties = properties.into_iter().chain(draft.properties).map(|(name, value)| (name.to_owned(), value));
    Message { payload: draft.data, properties: properties.collect(), ..Message::default() }
}

fn of_gateway(round: i64, at_ms: i64) -> [Draft; 15] {
    let with_fraction = |digits: &str| Timestamp::from_unix_ms(at_ms).to_string().replace('Z', &format!(".{digits}Z"));
    let senml = |device, days: i64| {
        let pack = format!(r#"[{{"bn":"oven/","bt":{},"n":"t","v":{round}}}]"#, (at_ms - days * DAY_MS) / 1000);
        Draft::new(device, pack).with("content-type", "application/senml+json")
    };
    [
        Draft::new("007", format!(r#"{{"n":{round}.50}}"#)).with("content-type", "application/json"),
        Draft::new("nanos", format!("{round}")).with("ce_time", with_fraction("123456789")),
        Draft::new("zeros", "21.5").with("ce_time", with_fraction("5000")),
        Draft::new("broken", "1").with("ce_time", Timestamp::from_unix_ms(round * 1000).to_string()),
        Draft::new("broken", "2").with("ce_time", "1969-12-31T23:59:59.999999999Z"),
        Draft::new("broken", "3").with("ce_time", "2200-01-01T00:00:00Z"),
        senml("senml", 2),
        senml("senml-old", 20),
        Draft::new("text", "21 °C\t\"warm\"\\\n\u{2028}😀").with("content-type", "text/plain; charset=utf-8"),
        Draft::new("binary", [0x08, 0xff, 0x00, round as u8]).with("ce_dataschema", "urn:schema:1"),
        Draft::new("empty", "").with("tg_late", "1"),
        Draft::new("null", "null").with("content-type", "application/json").with("ce_id", ""),
        Draft::new("pump \"left\" \\ ü/=", r#"{"a":"\u00fc\/","sim":89014103211118510720,"a":1E2}"#),
        Draft::new("repaired", r#"{"t":nan}"#).with("ce_place", "hall \"7\"\n").with("plain", "ü"),
        Draft::new("", "[]"),
    ]
}

fn of_other_producer(round: i64, at_ms: i64) -> [Draft; 3] {
    let time = Timestamp::from_unix_ms(at_ms).to_string();
    [
        Draft::new("other", format!(r#"{{"n":{round}}}"#)).with("ce_time", time.replace('Z', "+00:00")),
        // Only their positions tell these two apart.
        Draft::new("", "ON").with("ce_time", &time),
        Draft::new("", "ON").with("ce_time", &time),
    ]
}
