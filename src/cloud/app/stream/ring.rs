//! Buffers the latest events for subscribers that lag or reconnect, and encodes them for SSE and WebSocket. `[pure]`

use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::LiveEvent;
use tidegate_common::websocket::FrameBuf;

/// Memory limit for all buffered events, in bytes.
pub const CAPACITY_BYTES: usize = 64 << 20;

/// Memory overhead of a buffered event besides its JSON, in bytes.
const EVENT_BYTES: usize = 512;

/// Number of copies of each event that count toward the memory limit: the JSON, the SSE frame and the WebSocket frame.
const COPIES: usize = 3;

/// A subscriber's position in the live event stream: the ID of the last event that was sent to it or filtered out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamPosition {
    /// Random ID that changes whenever event numbering restarts: when the process starts, and after a period without
    /// subscribers.
    pub run: u32,
    /// Sequence number of the event. It starts at 1 again whenever `run` changes.
    pub number: u64,
}

impl fmt::Display for StreamPosition {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:08x}-{}", self.run, self.number)
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a valid stream event ID (expected a form such as 5f3a0c21-1042)")]
pub struct ParsePositionError;

impl FromStr for StreamPosition {
    type Err = ParsePositionError;

    fn from_str(text: &str) -> Result<Self, ParsePositionError> {
        let (run, number) = text.split_once('-').ok_or(ParsePositionError)?;
        let run = u32::from_str_radix(run, 16).map_err(|_| ParsePositionError)?;
        Ok(Self { run, number: number.parse().map_err(|_| ParsePositionError)? })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Sse,
    /// One JSON object per message, with the same fields as a Server-Sent Event.
    WebSocket,
}

impl Transport {
    /// Encodes an event as an SSE or WebSocket message, using its stream position as the message ID.
    fn event(self, position: StreamPosition, line: &[u8]) -> Bytes {
        let position = position.to_string();
        match self {
            Self::Sse => [&b"data: "[..], line, b"\nid: ", position.as_bytes(), b"\n\n"].concat().into(),
            Self::WebSocket => message(&[b"{\"id\":\"", position.as_bytes(), b"\",\"data\":", line, b"}"]),
        }
    }

    /// Encodes a status message about the stream, such as `lagged`. `data` must be JSON.
    pub fn notice(self, name: &str, position: StreamPosition, data: &str) -> Bytes {
        match self {
            Self::Sse => format!("event: {name}\ndata: {data}\nid: {position}\n\n").into(),
            Self::WebSocket => {
                message(&[format!("{{\"event\":\"{name}\",\"id\":\"{position}\",\"data\":{data}}}").as_bytes()])
            }
        }
    }

    /// Encodes a keep-alive message that carries the current stream position. With SSE, browsers remember the position
    /// for reconnects but fire no event.
    pub fn keep_alive(self, name: &str, position: StreamPosition) -> Bytes {
        match self {
            Self::Sse => format!(": {name}\nid: {position}\n\n").into(),
            Self::WebSocket => message(&[format!("{{\"event\":\"{name}\",\"id\":\"{position}\"}}").as_bytes()]),
        }
    }
}

fn message(parts: &[&[u8]]) -> Bytes {
    let payload = parts.concat();
    [FrameBuf::text_header(payload.len()).remaining(), &payload].concat().into()
}

/// A buffered event with its cached encodings.
#[derive(Debug)]
pub struct EncodedEvent {
    position: StreamPosition,
    pub event: LiveEvent,
    sse: OnceLock<Bytes>,
    websocket: OnceLock<Bytes>,
}

impl EncodedEvent {
    /// Returns the event encoded for `transport`. All subscribers share the same bytes.
    pub fn text(&self, transport: Transport) -> Bytes {
        let text = match transport {
            Transport::Sse => &self.sse,
            Transport::WebSocket => &self.websocket,
        };
        text.get_or_init(|| transport.event(self.position, &self.event.line)).clone()
    }
}

/// Ring buffer of the latest events, bounded by memory.
#[derive(Debug)]
pub struct EventRing {
    run: u32,
    next: u64,
    events: VecDeque<Arc<EncodedEvent>>,
    bytes: usize,
}

impl EventRing {
    pub fn new(run: u32) -> Self {
        Self { run, next: 1, events: VecDeque::new(), bytes: 0 }
    }

    /// Appends `event`, evicting the oldest events to stay within the memory limit.
    pub fn push(&mut self, event: LiveEvent) {
        self.bytes += size(&event);
        let position = StreamPosition { run: self.run, number: self.next };
        self.next += 1;
        self.events.push_back(Arc::new(EncodedEvent {
            position,
            event,
            sse: OnceLock::new(),
            websocket: OnceLock::new(),
        }));
        while self.bytes > CAPACITY_BYTES
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= size(&oldest.event);
        }
    }

    /// Evicts the newest event that `is_unwanted`, and all before it, because positions have no gaps.
    pub fn evict_through_last(&mut self, is_unwanted: impl Fn(&LiveEvent) -> bool) {
        let Some(last) = self.events.iter().rposition(|buffered| is_unwanted(&buffered.event)) else { return };
        for evicted in self.events.drain(..=last) {
            self.bytes -= size(&evicted.event);
        }
    }

    /// Returns the position of the newest event.
    pub fn end(&self) -> StreamPosition {
        StreamPosition { run: self.run, number: self.next - 1 }
    }

    /// Returns whether a subscriber can resume the stream from `position`.
    ///
    /// It cannot if the event numbering has restarted, or if the position is past the newest event.
    pub fn is_valid_position(&self, position: StreamPosition) -> bool {
        position.run == self.run && position.number < self.next
    }

    /// Returns up to `max` of the events that follow the one with the sequence number `after`.
    pub fn after(&self, after: u64, max: usize) -> NextEvents {
        let wanted = after + 1;
        let oldest = self.next - self.events.len() as u64;
        let index = usize::try_from(wanted.saturating_sub(oldest)).unwrap_or(usize::MAX).min(self.events.len());
        let events = self.events.range(index..).take(max).cloned().collect();
        NextEvents { skipped: oldest.saturating_sub(wanted), events }
    }
}

pub struct NextEvents {
    /// Number of events before these that were evicted.
    pub skipped: u64,
    pub events: Vec<Arc<EncodedEvent>>,
}

fn size(event: &LiveEvent) -> usize {
    COPIES * event.line.len() + EVENT_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(line: &str) -> LiveEvent {
        LiveEvent { lane: "a".into(), gateway: None, device: None, ty: None, line: line.to_owned().into() }
    }

    #[test]
    fn live_event_is_encoded_once_per_transport() {
        let mut ring = EventRing::new(0xab);
        ring.push(event("{\"n\":1}"));
        let events = ring.after(0, 9).events;
        assert_eq!(events[0].text(Transport::Sse), "data: {\"n\":1}\nid: 000000ab-1\n\n");
        let text = "{\"id\":\"000000ab-1\",\"data\":{\"n\":1}}";
        let message = events[0].text(Transport::WebSocket);
        assert_eq!(message, [&[0x81, text.len() as u8], text.as_bytes()].concat());
        assert_eq!(message.as_ptr(), events[0].text(Transport::WebSocket).as_ptr());
        let position = ring.end();
        assert_eq!(Transport::Sse.notice("lagged", position, "{}"), "event: lagged\ndata: {}\nid: 000000ab-1\n\n");
        assert_eq!(Transport::Sse.keep_alive("alive", position), ": alive\nid: 000000ab-1\n\n");
        assert!(
            Transport::WebSocket
                .keep_alive("alive", position)
                .ends_with(b"{\"event\":\"alive\",\"id\":\"000000ab-1\"}")
        );
    }

    #[test]
    fn full_live_stream_buffer_drops_oldest_events_and_reports_how_many() {
        let mut ring = EventRing::new(1);
        let large = "x".repeat(64 << 10);
        for _ in 0..1000 {
            ring.push(event(&large));
        }
        let kept = CAPACITY_BYTES / size(&event(&large));
        let NextEvents { skipped, events: next } = ring.after(10, 5);
        assert_eq!((skipped, next.len()), (1000 - kept as u64 - 10, 5));
        assert_eq!(next[0].position.number, 1000 - kept as u64 + 1);
        assert_eq!(ring.after(998, 5).events.len(), 2);
        let at_end = ring.after(1000, 5);
        assert_eq!((at_end.skipped, at_end.events.len()), (0, 0));
    }

    #[test]
    fn live_stream_resume_position_is_valid_only_in_process_that_issued_it() {
        let mut ring = EventRing::new(7);
        ring.push(event("1"));
        let position: StreamPosition = ring.end().to_string().parse().unwrap();
        assert!(ring.is_valid_position(position));
        assert!(
            !ring.is_valid_position(StreamPosition { number: 2, ..position })
                && !EventRing::new(8).is_valid_position(position)
        );
        for text in ["", "1", "x-1", "1-", "1-x", "100000000-1"] {
            assert_eq!(text.parse::<StreamPosition>(), Err(ParsePositionError), "{text}");
        }
    }
}
