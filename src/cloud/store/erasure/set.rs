//! Decides which events the fleet's erasures cover. `[pure]`
//!
//! An erasure *covers* an event of its gateway and device if both of these hold:
//! - The event or one of its readings lies in the range, at the time by which charts and exports select it.
//! - The gateway received the event before the erasure was ordered. A device whose clock stands in the past would
//!   otherwise lose its new events for ever.
//!
//! A summary cannot be split, so it is covered if its window overlaps the range, whenever it was made.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use crate::ndjson::{self, Attributes, EventOrigin};
use crate::stored::StoredEvent;
use tidegate_api::erasures::Erasure;
use tidegate_common::event::Timestamp;
use tidegate_common::event::time::RECEIVED_TIME;
use tidegate_pulsar::names;
use tidegate_pulsar::wire::Payload;
use tidegate_readings::series;

/// Maximum number of erasures. They never expire, and every process keeps all of them in memory.
pub const ERASURES_MAX: usize = 10_000;
/// History keeps no more of a name.
const NAME_BYTES_MAX: usize = 1024;
const REASON_BYTES_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidErasureError {
    #[error("the erasure names neither a gateway nor a device; name at least one")]
    NoName,
    #[error("a name is empty, has a zero byte, or has more than {NAME_BYTES_MAX} bytes; correct it")]
    Name,
    #[error("the reason is empty, or has more than {REASON_BYTES_MAX} bytes; say briefly why the data is erased")]
    Reason,
    #[error("the time range is empty; let it start before its end")]
    EmptyRange,
    #[error(
        "the range ends at {to}, but the server's clock shows {now}; end it in the past, or correct the clock that is \
         wrong"
    )]
    Future { to: Timestamp, now: Timestamp },
    #[error("the fleet has {ERASURES_MAX} erasures, which is the limit; let the sinks' keep_for delete further data")]
    TooMany,
}

/// Erasures in the order in which this process has learned them.
#[derive(Clone, Debug, Default)]
pub struct ErasureSet {
    /// Rises with each change.
    pub version: u64,
    all: Vec<Erasure>,
    /// Indexes into `all`.
    by_id: BTreeMap<String, usize>,
    by_device: HashMap<String, Vec<usize>>,
    /// The erasures that name no device.
    by_gateway: HashMap<String, Vec<usize>>,
}

pub fn check(erasure: &Erasure) -> Result<(), InvalidErasureError> {
    let Erasure { gateway, device, reason, to_ms, at_ms, .. } = erasure;
    let is_invalid = |name: &String| name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains('\0');
    if gateway.is_none() && device.is_none() {
        return Err(InvalidErasureError::NoName);
    }
    if gateway.iter().chain(device).any(is_invalid) {
        return Err(InvalidErasureError::Name);
    }
    if reason.trim().is_empty() || reason.len() > REASON_BYTES_MAX {
        return Err(InvalidErasureError::Reason);
    }
    if to_ms > at_ms {
        let [to, now] = [*to_ms, *at_ms].map(Timestamp::from_unix_ms);
        return Err(InvalidErasureError::Future { to, now });
    }
    Ok(())
}

pub fn range_ms(erasure: &Erasure) -> Range<i64> {
    erasure.from_ms.unwrap_or(i64::MIN)..erasure.to_ms
}

pub fn covers(erasure: &Erasure, event: &StoredEvent<'_>, time: Timestamp) -> bool {
    let is_named = erasure.gateway.as_ref().is_none_or(|gateway| gateway == event.gateway())
        && erasure.device.as_ref().is_none_or(|device| device == event.device());
    if !is_named || event.arrival(time).unix_ms() >= erasure.at_ms {
        return false;
    }
    let range_ms = range_ms(erasure);
    let view = event.view(time);
    // A summary has no time of arrival, so the check above has compared the start of its window.
    if let Some(window) = view.summary_window() {
        return window.start_ms < range_ms.end && range_ms.start < window.end_ms();
    }
    let mut is_covered = range_ms.contains(&view.placed_time().unix_ms());
    if !is_covered {
        series::for_each_reading(&view, &mut |reading| is_covered |= range_ms.contains(&reading.time.unix_ms()));
    }
    is_covered
}

impl ErasureSet {
    pub fn all(&self) -> &[Erasure] {
        &self.all
    }

    /// Returns whether [`Self::add`] would change the set. Of two erasures with one ID, the earlier one counts, because
    /// it corrects a clock that was ahead.
    pub fn lacks(&self, erasure: &Erasure) -> bool {
        self.by_id.get(&erasure.id).is_none_or(|index| self.all[*index].at_ms > erasure.at_ms)
    }

    pub fn add(&mut self, erasure: Erasure) {
        if !self.lacks(&erasure) {
            return;
        }
        self.version += 1;
        if let Some(index) = self.by_id.get(&erasure.id) {
            let known = &mut self.all[*index];
            known.at_ms = erasure.at_ms;
            known.to_ms = known.to_ms.min(erasure.to_ms);
            return;
        }
        let indexes = match (&erasure.device, &erasure.gateway) {
            (Some(device), _) => self.by_device.entry(device.clone()).or_default(),
            (None, Some(gateway)) => self.by_gateway.entry(gateway.clone()).or_default(),
            (None, None) => return,
        };
        indexes.push(self.all.len());
        self.by_id.insert(erasure.id.clone(), self.all.len());
        self.all.push(erasure);
    }

    /// Returns the erasures that name this device, or all devices of its gateway.
    pub fn of_device<'s>(&'s self, gateway: &'s str, device: &str) -> impl Iterator<Item = &'s Erasure> + use<'s> {
        let indexes = self.by_device.get(device).into_iter().chain(self.by_gateway.get(gateway)).flatten();
        let erasures = indexes.map(|index| &self.all[*index]);
        erasures.filter(move |erasure| erasure.gateway.as_ref().is_none_or(|named| named == gateway))
    }

    pub fn covers(&self, event: &StoredEvent<'_>, time: Timestamp) -> bool {
        !self.all.is_empty()
            && self.of_device(event.gateway(), event.device()).any(|erasure| covers(erasure, event, time))
    }

    pub fn covers_line(&self, line: &[u8]) -> bool {
        !self.all.is_empty() && StoredEvent::parse(line).is_some_and(|(event, time)| self.covers(&event, time))
    }

    /// Like [`Self::covers`], for a message of a lane. It does not look at the data of a new event.
    pub fn covers_message(&self, attributes: &Attributes<'_>, payload: &Payload) -> bool {
        if self.all.is_empty() {
            return false;
        }
        let stream = attributes.position().map(|(stream, _)| stream);
        let gateway = stream.and_then(|stream| stream.split('.').next()).unwrap_or_default();
        let mut device = attributes.device(payload).unwrap_or(attributes.source.unwrap_or_default().into());
        if device.contains('\0') {
            // The sinks store the name like this.
            device = device.replace('\0', "\u{fffd}").into();
        }
        let Some(latest_ms) = self.of_device(gateway, &device).map(|erasure| erasure.at_ms).max() else { return false };
        if arrival(attributes, payload).unix_ms() >= latest_ms {
            return false;
        }
        let mut line = Vec::new();
        ndjson::write(&mut line, EventOrigin { lane: "", stream, seq: 0 }, attributes, payload);
        self.covers_line(&line)
    }
}

/// Returns what [`StoredEvent::arrival`] returns for the message's line.
fn arrival(attributes: &Attributes<'_>, payload: &Payload) -> Timestamp {
    let mut properties = payload.metadata.properties.iter();
    let received = properties.find(|property| property.key.strip_prefix(names::CE_PREFIX) == Some(RECEIVED_TIME));
    received.and_then(|property| Timestamp::parse(&property.value).ok()).unwrap_or_else(|| attributes.time(payload))
}

#[cfg(test)]
mod tests {
    use pulsar::message::proto::{KeyValue, MessageMetadata};

    use super::*;

    fn ms(time: &str) -> i64 {
        Timestamp::parse(&format!("{time}T00:00:00Z")).unwrap().unix_ms()
    }

    /// Returns whether an erasure of the pump, ordered in June and ending in May, covers an event.
    fn is_covered(from: Option<&str>, device: &str, time: &str, received: Option<&str>, data: &str) -> bool {
        let mut set = ErasureSet::default();
        set.add(Erasure {
            gateway: Some("press-7".into()),
            device: Some("pump".into()),
            from_ms: from.map(ms),
            to_ms: ms("2026-05-01"),
            at_ms: ms("2026-06-01"),
            ..Erasure::default()
        });
        let (gateway, device) = device.split_once('/').unwrap();
        let mut properties = vec![
            ("tg_stream", format!("{gateway}.run.lane")),
            ("tg_seq", "1".to_owned()),
            ("ce_source", device.to_owned()),
            ("ce_time", format!("{time}T00:00:00Z")),
            ("content-type", "application/json".to_owned()),
        ];
        properties.extend(received.map(|day| ("ce_tgreceived", format!("{day}T00:00:00Z"))));
        let properties = properties.into_iter().map(|(key, value)| KeyValue { key: key.into(), value }).collect();
        let metadata = MessageMetadata { properties, ..MessageMetadata::default() };
        let payload = Payload { metadata, data: data.to_owned().into() };
        set.covers_message(&Attributes::of(&payload), &payload)
    }

    #[test]
    fn erasure_covers_its_device_from_the_start_until_before_the_end() {
        let covers = |device, time| is_covered(Some("2026-04-01"), device, time, None, "1");
        assert!(covers("press-7/pump", "2026-04-01") && covers("press-7/pump", "2026-04-30"));
        assert!(!covers("press-7/pump", "2026-03-31") && !covers("press-7/pump", "2026-05-01"));
        assert!(!covers("press-8/pump", "2026-04-02") && !covers("press-7/pump-2", "2026-04-02"));
    }

    #[test]
    fn event_of_a_wrong_clock_counts_where_charts_show_it() {
        for time in ["1970-01-02", "2090-01-01"] {
            assert!(is_covered(Some("2026-04-01"), "press-7/pump", time, Some("2026-04-02"), "1"));
            assert!(!is_covered(None, "press-7/pump", time, Some("2026-05-02"), "1"));
        }
    }

    #[test]
    fn event_that_is_received_after_the_erasure_is_kept() {
        assert!(is_covered(None, "press-7/pump", "2010-01-01", Some("2026-05-31"), "1"));
        assert!(!is_covered(None, "press-7/pump", "2010-01-01", Some("2026-06-01"), "1"));
    }

    #[test]
    fn event_with_one_reading_in_the_range_is_covered() {
        let pack = |day| format!(r#"[{{"n":"level","t":{},"v":1}}]"#, ms(day) / 1000);
        assert!(is_covered(Some("2026-04-01"), "press-7/pump", "2026-05-02", None, &pack("2026-04-30")));
        assert!(!is_covered(Some("2026-04-01"), "press-7/pump", "2026-05-02", None, &pack("2026-05-01")));
    }

    #[test]
    fn summary_is_covered_if_its_window_overlaps_the_range() {
        let start_ms = ms("2026-04-01");
        let covers = |from_ms: i64, to_ms: i64| {
            let line = br#"{"subject":"pump","type":"tidegate.summary","time":"2026-04-01T00:00:00Z",
                "extensions":{"tgwindow":"60"}}"#;
            let (from_ms, to_ms) = (Some(start_ms + from_ms), start_ms + to_ms);
            let mut set = ErasureSet::default();
            set.add(Erasure { device: Some("pump".into()), from_ms, to_ms, at_ms: to_ms, ..Erasure::default() });
            set.covers_line(line)
        };
        assert!(covers(-5, 1) && covers(10, 20) && covers(59_999, 70_000));
        assert!(!covers(-5, 0) && !covers(60_000, 70_000));
    }

    #[test]
    fn correction_can_only_shorten_an_erasure() {
        let erasure = |at_ms| Erasure { device: Some("pump".into()), to_ms: at_ms, at_ms, ..Erasure::default() };
        let mut set = ErasureSet::default();
        for at_ms in [90, 30, 90] {
            set.add(erasure(at_ms));
        }
        assert_eq!((set.all(), set.version), (&[erasure(30)][..], 2));
    }
}
