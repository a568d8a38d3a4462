//! Parses W3C Trace Context and stores it in the attributes of the CloudEvents "Distributed Tracing" extension.
//! `[pure]`
//!
//! The attributes record where the event originated and are never changed in transit. An invalid trace context is
//! ignored (Trace Context §3.2.2.3) and never causes an event to be rejected.

use std::fmt;

use super::{ATTRIBUTE_BYTES_MAX, EXTENSIONS_MAX, Event, record};
use crate::sys::hex::parse_hex;

/// Name of the attribute, HTTP header, MQTT user property and Pulsar property that carries the trace ID, span ID and
/// flags.
pub const TRACEPARENT: &str = "traceparent";

/// Name of the attribute, header or property that carries vendor-specific W3C Trace Context data.
pub const TRACESTATE: &str = "tracestate";

/// Maximum number of list members in a `tracestate` (Trace Context §3.3.1.1).
const MEMBERS_MAX: usize = 32;

/// When a `tracestate` must be truncated, members longer than this many bytes are removed first (Trace Context
/// §3.3.1.5).
const LONG_MEMBER_BYTES: usize = 128;

/// Maximum length of the key and of the value of a `tracestate` member (Trace Context §3.3.1.3).
const WORD_BYTES_MAX: usize = 256;

/// The defined trace flags: `sampled` and `random-trace-id` (Trace Context Level 2, §2.2.2.5.2). All other bits must be
/// sent as 0.
const KNOWN_FLAGS: u8 = 0b11;

/// A parsed W3C `traceparent` value: `00-<trace>-<span>-<flags>`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    /// Trace ID, never all zeros.
    trace: [u8; 16],
    /// ID of the span that becomes the parent of the next span, never all zeros.
    span: [u8; 8],
    flags: u8,
}

impl TraceParent {
    /// Parses a `traceparent`, or returns `None` if it is invalid. For a future version, only the version 00 fields are
    /// read (§3.2.2.1, §3.2.4).
    pub fn parse(text: &str) -> Option<Self> {
        let bytes = text.as_bytes();
        let (known, rest) = bytes.split_at_checked(55)?;
        let [version] = parse_hex(text.get(..2)?)?;
        let ends = if version == 0 { rest.is_empty() } else { rest.first().is_none_or(|b| *b == b'-') };
        if version == 0xff || !ends || [2, 35, 52].iter().any(|at| known.get(*at) != Some(&b'-')) {
            return None;
        }
        let trace = parse_hex(text.get(3..35)?)?;
        let span = parse_hex(text.get(36..52)?)?;
        let [flags] = parse_hex(text.get(53..55)?)?;
        let is_valid = trace != [0; 16] && span != [0; 8];
        is_valid.then_some(Self { trace, span, flags: flags & KNOWN_FLAGS })
    }
}

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let trace = u128::from_be_bytes(self.trace);
        let span = u64::from_be_bytes(self.span);
        write!(f, "00-{trace:032x}-{span:016x}-{:02x}", self.flags)
    }
}

/// The validated `traceparent` and `tracestate` of an HTTP request or MQTT message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceContext {
    traceparent: String,
    tracestate: Option<String>,
}

impl TraceContext {
    /// Builds the context from all `traceparent` and `tracestate` headers or properties, in order. Returns `None`
    /// unless there is exactly one valid `traceparent`.
    pub fn new<'a>(
        mut traceparents: impl Iterator<Item = &'a str>,
        tracestates: impl Iterator<Item = &'a str>,
    ) -> Option<Self> {
        let parent = TraceParent::parse(traceparents.next()?.trim())?;
        // More than one `traceparent` is ambiguous.
        let alone = traceparents.next().is_none();
        alone.then(|| Self { traceparent: parent.to_string(), tracestate: state(tracestates) })
    }

    /// Adds the trace attributes to an event that has none of its own. Attributes are omitted if they would exceed the
    /// extension limit or grow the record beyond `bytes_max`.
    pub fn apply_to(&self, event: &mut Event, bytes_max: u64) {
        if has_trace_attributes(event) {
            return;
        }
        let before = event.extensions.len();
        event.extensions.push((TRACEPARENT.to_owned(), self.traceparent.clone()));
        event.extensions.extend(self.tracestate.iter().map(|state| (TRACESTATE.to_owned(), state.clone())));
        let fits =
            |event: &Event| event.extensions.len() <= EXTENSIONS_MAX && record::encoded_len(event) as u64 <= bytes_max;
        while event.extensions.len() > before && !fits(event) {
            event.extensions.pop();
        }
    }
}

/// Returns whether the sender set trace attributes on the event. They are kept even if they are invalid.
fn has_trace_attributes(event: &Event) -> bool {
    event.extensions.iter().any(|(name, _)| is_trace_attribute(name))
}

pub fn is_trace_attribute(name: &str) -> bool {
    name == TRACEPARENT || name == TRACESTATE
}

/// Joins all `tracestate` values into one list, truncated to the attribute size limit. Returns `None` if the list is
/// empty or invalid.
fn state<'a>(lists: impl Iterator<Item = &'a str>) -> Option<String> {
    let members = lists.flat_map(|list| list.split(',')).map(|member| member.trim_matches([' ', '\t']));
    let mut members: Vec<&str> = members.filter(|member| !member.is_empty()).take(MEMBERS_MAX + 1).collect();
    if members.len() > MEMBERS_MAX || !members.iter().all(|member| is_member(member)) {
        return None;
    }
    let is_too_long = |members: &[&str]| members.iter().map(|m| m.len() + 1).sum::<usize>() > ATTRIBUTE_BYTES_MAX + 1;
    if is_too_long(&members) {
        members.retain(|member| member.len() <= LONG_MEMBER_BYTES);
    }
    while is_too_long(&members) {
        members.pop();
    }
    (!members.is_empty()).then(|| members.join(","))
}

/// Returns whether `member` is a valid `key=value` pair (Trace Context §3.3.1.3). As in Level 2, a key may start with a
/// digit.
fn is_member(member: &str) -> bool {
    let Some((key, value)) = member.split_once('=') else { return false };
    let of_key = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"_-*/@".contains(&b);
    (1..=WORD_BYTES_MAX).contains(&key.len())
        && (1..=WORD_BYTES_MAX).contains(&value.len())
        && key.starts_with(|c: char| c.is_ascii_alphanumeric())
        && key.bytes().all(of_key)
        && value.bytes().all(|b| (0x20..0x7f).contains(&b) && b != b'=')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::event::testing::sample;

    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn context(parents: &[&str], states: &[&str]) -> Option<TraceContext> {
        TraceContext::new(parents.iter().copied(), states.iter().copied())
    }

    #[test]
    fn traceparent_is_parsed_according_to_w3c_specification() {
        let parent = TraceParent::parse(PARENT).unwrap();
        assert_eq!(parent.to_string(), PARENT);
        let unsampled = PARENT.replace("-01", "-00");
        assert_eq!(TraceParent::parse(&unsampled).unwrap().to_string(), unsampled);
        // Later versions may append fields after another dash.
        for later in ["cc", "01"].map(|version| PARENT.replacen("00", version, 1)) {
            for more in ["", "-", "-what-else"] {
                assert_eq!(TraceParent::parse(&format!("{later}{more}")), Some(parent), "{later}{more}");
            }
            assert_eq!(TraceParent::parse(&format!("{later}.x")), None);
        }
        assert_eq!(
            TraceParent::parse(&PARENT.replace("-01", "-ff")).unwrap().to_string(),
            PARENT.replace("-01", "-03")
        );
        for bad in [
            String::new(),
            PARENT[..54].to_owned(),
            format!("{PARENT}-"),
            format!("{PARENT} "),
            PARENT.to_uppercase(),
            PARENT.replacen("00", "ff", 1),
            PARENT.replace('-', "_"),
            PARENT.replace("0af7651916cd43dd8448eb211c80319c", &"0".repeat(32)),
            PARENT.replace("b7ad6b7169203331", &"0".repeat(16)),
            PARENT.replace("0af", "0äf"),
        ] {
            assert_eq!(TraceParent::parse(&bad), None, "{bad}");
        }
    }

    #[test]
    fn tracestate_headers_are_normalized_to_one_valid_bounded_value_or_dropped() {
        let read = |states: &[&str]| context(&[PARENT], states).unwrap().tracestate;
        assert_eq!(read(&["a=1 2 , b@c=x", "", " ,e=5"]).as_deref(), Some("a=1 2,b@c=x,e=5"));
        let many = (0..33).map(|i| format!("k{i}=v")).collect::<Vec<_>>();
        assert_eq!(read(&[&many[..32].join(",")]).unwrap().matches('=').count(), 32);
        for bad in [
            &many.join(","),
            "a",
            "=1",
            "a=",
            "A=1",
            "a=1=2",
            "a=é",
            "a=\u{7}",
            "_a=1",
            &format!("a={}", "x".repeat(257)),
        ] {
            assert_eq!(read(&[bad]), None, "{bad}");
        }
        // An oversized value is truncated: long members are dropped first, then members from the end.
        let members = (0..8).map(|i| format!("k{i}={}", "x".repeat(124))).collect::<Vec<_>>().join(",");
        let long = format!("{members},l={},last=1", "y".repeat(200));
        let kept = read(&[&long]).unwrap();
        assert!(kept.len() <= ATTRIBUTE_BYTES_MAX && kept.starts_with("k0=") && !kept.contains("l=y"), "{kept}");
        assert_eq!((kept.matches('=').count(), kept.contains("last")), (8, false));
    }

    #[test]
    fn trace_context_never_overrides_event_attributes_or_invalidates_event() {
        let given = context(&[PARENT], &["a=1"]).unwrap();
        let mut event = sample("1");
        given.apply_to(&mut event, 1 << 20);
        let site = sample("1").extensions;
        assert_eq!(event.extensions[..1], site[..]);
        assert_eq!(
            event.extensions[1..],
            [(TRACEPARENT.to_owned(), PARENT.to_owned()), (TRACESTATE.to_owned(), "a=1".to_owned())]
        );
        assert_eq!(event.check(), Ok(()));
        let before = event.clone();
        context(&[&PARENT.replace("b7", "c7")], &[]).unwrap().apply_to(&mut event, 1 << 20);
        assert_eq!(event, before);

        let full =
            |n: usize| Event { extensions: (0..n).map(|i| (format!("e{i}"), String::new())).collect(), ..sample("1") };
        for (has, gets) in [(30, 32), (31, 32), (32, 32)] {
            let mut event = full(has);
            given.apply_to(&mut event, 1 << 20);
            assert_eq!((event.extensions.len(), event.check()), (gets, Ok(())));
        }
        let mut event = sample("1");
        given.apply_to(&mut event, record::encoded_len(&sample("1")) as u64 + 69);
        assert_eq!(event, sample("1"));
        assert_eq!(context(&[PARENT, PARENT], &[]), None, "which one holds?");
        assert_eq!(context(&["x"], &["a=1"]), None);
    }

    proptest! {
        #![proptest_config(crate::cases!(256))]

        #[test]
        fn traceparent_round_trips_through_text(trace in any::<[u8; 16]>(), span in any::<[u8; 8]>()) {
            let parent = TraceParent { trace, span, flags: KNOWN_FLAGS };
            let expected = (trace != [0; 16] && span != [0; 8]).then_some(parent);
            prop_assert_eq!(TraceParent::parse(&parent.to_string()), expected);
        }

        #[test]
        fn trace_context_parser_never_panics_on_random_text(
            noise in "\\PC{0,80}|[0-9a-f-]{50,60}",
            state in "\\PC{0,80}"
        ) {
            let _ = context(&[&noise], &[&state]);
        }
    }
}
