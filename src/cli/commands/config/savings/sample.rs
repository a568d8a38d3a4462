//! Reads the recent stored events of one gateway through an export.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::ops::Range;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::client::cloud::CloudClient;
use crate::terminal::error::CliError;
use tidegate_api::routes::Operation;
use tidegate_common::event::time::RECEIVED_TIME;
use tidegate_common::event::{Event, Timestamp, record};
use tidegate_common::sys::clock::Clock;

/// Maximum size of a sample as NDJSON, which is about 80,000 events.
const BYTES_MAX: u64 = 32 << 20;
/// The lengths of time that are tried, until one has too many events. An export has no order, so a part is no sample.
const LENGTHS_MS: [i64; 5] = [20_000, 120_000, 3_600_000, 12 * 3_600_000, 7 * 86_400_000];
/// A shorter sample says nothing about a month.
const SPAN_MS_MIN: i64 = 10_000;
/// The events of this last time may still wait on the gateway. A longer silence is part of the sample.
const IN_FLIGHT_MS: i64 = 300_000;

pub struct Sample {
    /// Sorted by time.
    pub events: Vec<SampledEvent>,
    /// The time for which the events stand.
    pub range_ms: Range<i64>,
}

pub struct SampledEvent {
    pub time_ms: i64,
    pub run: String,
    pub lane: String,
    pub seq: u64,
    /// The event in the outbox's format.
    pub record: Vec<u8>,
}

#[derive(Debug, thiserror::Error)]
pub enum SampleError {
    #[error("its stored events of the last week cover less than {} s", SPAN_MS_MIN / 1000)]
    TooFew,
    #[error("it sends too many events for a sample of {} MiB", BYTES_MAX >> 20)]
    TooMany,
    #[error("the cloud exports no events: {0}")]
    Request(#[from] CliError),
    #[error("the export broke off: {0}")]
    Reading(#[from] io::Error),
}

#[derive(Deserialize)]
struct Line {
    run: String,
    lane: String,
    seq: u64,
    id: String,
    source: String,
    #[serde(rename = "type")]
    ty: String,
    subject: Option<String>,
    time: String,
    datacontenttype: Option<String>,
    dataschema: Option<String>,
    #[serde(default)]
    extensions: BTreeMap<String, String>,
    data: Option<Box<RawValue>>,
    data_base64: Option<String>,
}

impl Sample {
    pub fn read(cloud: &CloudClient, gateway: &str) -> Result<Self, SampleError> {
        let now_ms = Clock::system().unix_ms();
        let mut events = Vec::new();
        let mut is_limited = false;
        for length_ms in LENGTHS_MS {
            let Some(more) = read_range(cloud, gateway, &(now_ms - length_ms..now_ms))? else {
                is_limited = true;
                break;
            };
            events = more;
        }
        events.sort_by_key(|event| (event.time_ms, event.seq));
        let range_ms = events.first().zip(events.last()).map(|(first, last)| {
            let gap_ms = (last.time_ms - first.time_ms) / (events.len() as i64 - 1).max(1);
            first.time_ms..if now_ms - last.time_ms < IN_FLIGHT_MS { last.time_ms + gap_ms } else { now_ms }
        });
        match range_ms.filter(|range_ms| range_ms.end - range_ms.start >= SPAN_MS_MIN) {
            Some(range_ms) => Ok(Self { events, range_ms }),
            None if is_limited => Err(SampleError::TooMany),
            None => Err(SampleError::TooFew),
        }
    }

    pub fn span_ms(&self) -> i64 {
        self.range_ms.end - self.range_ms.start
    }
}

impl SampledEvent {
    pub fn new(event: &Event, time_ms: i64, run: String, lane: String, seq: u64) -> Self {
        let mut record = Vec::new();
        record::encode(event, &mut record);
        Self { time_ms, run, lane, seq, record }
    }

    /// Returns `None` unless a gateway has delivered the event of `line`.
    fn parse(line: &[u8], range_ms: &Range<i64>) -> Option<Self> {
        let line: Line = serde_json::from_slice(line).ok()?;
        let data = match (line.data, line.data_base64) {
            (Some(json), _) => serde_json::from_str(json.get()).unwrap_or_else(|_| json.get().to_owned()).into_bytes(),
            (None, base64) => STANDARD.decode(base64.unwrap_or_default()).ok()?,
        };
        let event = Event {
            id: line.id,
            id_is_ours: false,
            source: line.source,
            ty: line.ty,
            subject: line.subject,
            time: Timestamp::parse(&line.time).ok()?,
            time_is_ours: false,
            datacontenttype: line.datacontenttype,
            dataschema: line.dataschema,
            extensions: line.extensions.into_iter().collect(),
            data: data.into(),
        };
        event.check().ok()?;
        // The export has selected the event of a wrong clock by its arrival.
        let arrival = event.extensions.iter().find(|(name, _)| name == RECEIVED_TIME);
        let arrival = arrival.and_then(|(_, time)| Timestamp::parse(time).ok());
        let mut times_ms = [Some(event.time), arrival].into_iter().flatten().map(Timestamp::unix_ms);
        let time_ms = times_ms.find(|time_ms| range_ms.contains(time_ms))?;
        Some(Self::new(&event, time_ms, line.run, line.lane, line.seq))
    }
}

/// Returns `None` if the events exceed [`BYTES_MAX`].
fn read_range(
    cloud: &CloudClient,
    gateway: &str,
    range_ms: &Range<i64>,
) -> Result<Option<Vec<SampledEvent>>, SampleError> {
    let [from, to] = [range_ms.start, range_ms.end].map(Timestamp::from_unix_ms);
    let call = Operation::ExportEvents
        .with("format", "ndjson")
        .with("gateway", gateway)
        .with("from", &from.to_string())
        .with("to", &to.to_string());
    let (_, body) = cloud.download(call, "")?;
    let mut body = body.take(BYTES_MAX);
    let mut events = Vec::new();
    for line in BufReader::new(&mut body).split(b'\n') {
        events.extend(SampledEvent::parse(&line?, range_ms));
    }
    Ok((body.limit() > 0).then_some(events))
}
