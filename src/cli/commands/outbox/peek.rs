//! `tidegate outbox peek` and `export`: print a few or all events of a stopped gateway.

use std::io::{self, BufWriter, Write};
use std::ops::ControlFlow;

use clap::Args;
use serde_json::Value;

use super::LANE_ATTRIBUTE;
use crate::installation::data_dir::DataDirArgs;
use crate::terminal::args::{ArgumentError, Bound};
use crate::terminal::error::CliError;
use crate::terminal::output::{data_output, print};
use crate::terminal::table::table;
use tidegate_analytics::summaries::SummaryProgress;
use tidegate_common::event::data::{DECODE_ERROR, Data, Readable, classify, is_json};
use tidegate_common::event::repair::repair;
use tidegate_common::event::time::WINDOW;
use tidegate_common::event::{EXTENSIONS_MAX, EventRef, Timestamp, pattern, record};
use tidegate_config::RAW_LANE;
use tidegate_storage::outbox::{Codec, Damage, EventSelection, OfflineOutbox, Seq, StoredEvent};

/// Maximum number of characters of event data shown in the table.
const DATA_CHARS_MAX: usize = 60;

pub(super) const AFTER_PEEK: &str = "\
  tidegate outbox peek                 the 20 oldest undelivered events of each lane
  tidegate outbox peek _raw            the raw events behind summaries
  tidegate outbox peek alarms --device press-7 --limit 5
  tidegate outbox peek --type '*.alarm' --from 2026-12-01T08:00:00Z --json

The gateway must be stopped. To see the events that a running gateway delivers, use \"tidegate tail\".";

pub(super) const AFTER_EXPORT: &str = "\
Writes the undelivered events as one JSON CloudEvent per line, lane by lane and in order, without changing the outbox.
Unreadable events are skipped and reported on standard error. To move the events of a broken gateway to another one:

  tidegate outbox export --data-dir /mnt/card/var/lib/tidegate >press-7.ndjson
  tidegate outbox import press-7.ndjson          on the other gateway, while it is stopped

Raw events without a summary yet are written as ordinary events. --all, or the lane _raw, adds the other raw events.

A running gateway also accepts the file, if it fits in one request and has no summaries:
  curl -H 'content-type: application/x-ndjson' --data-binary @press-7.ndjson \\
       http://127.0.0.1:8800/v1/events

Do not start the old gateway again, or it will deliver the same events. The file is neither compressed nor encrypted.";

/// Event filters shared by `outbox peek` and `outbox export`.
#[derive(Args, Clone, Debug)]
pub struct FilterArgs {
    /// Read only this lane; can be repeated
    #[arg(value_name = "LANE")]
    lanes: Vec<String>,
    /// Only events accepted from this time on (24h, 2026-12-01T08:00:00Z), or from this sequence number in each lane
    #[arg(long, value_name = "TIME|SEQ", value_parser = Start::parse)]
    from: Option<Start>,
    /// Only events accepted before this time; a date includes that day
    #[arg(long, value_name = "TIME", value_parser = |text: &str| Bound::end(text).map(Bound::in_local_zone))]
    to: Option<Timestamp>,
    /// Only events from this device (the event's subject)
    #[arg(long)]
    device: Option<String>,
    /// Only events of this type; `*` matches any characters
    #[arg(long = "type", value_name = "TYPE")]
    ty: Option<String>,
    /// Include delivered events that are still on disk
    #[arg(long)]
    all: bool,
}

#[derive(Args, Clone, Debug)]
pub struct PeekArgs {
    #[command(flatten)]
    filter: FilterArgs,
    /// Maximum number of events per lane
    #[arg(short = 'n', long, default_value_t = 20)]
    limit: usize,
    /// Print events in full, as one JSON CloudEvent per line
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    place: DataDirArgs,
}

#[derive(Args, Clone, Debug)]
pub struct ExportArgs {
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    place: DataDirArgs,
}

#[derive(Clone, Copy, Debug)]
enum Start {
    Seq(Seq),
    Time(Timestamp),
}

impl Start {
    fn parse(text: &str) -> Result<Self, ArgumentError> {
        match text.parse() {
            Ok(seq) => Ok(Self::Seq(seq)),
            Err(_) => Ok(Self::Time(Bound::start(text)?.in_local_zone())),
        }
    }
}

impl FilterArgs {
    /// Calls `seen` for each matching event. `ControlFlow::Break` skips the rest of the current lane.
    fn for_each_match(
        &self,
        stopped: &OfflineOutbox,
        mut seen: impl FnMut(&str, &StoredEvent, &EventRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), CliError> {
        let known = stopped.lanes();
        if let Some(lane) = self.lanes.iter().find(|lane| !known.contains(lane)) {
            return Err(CliError::usage(format!(
                "unknown lane {lane}; the outbox has these lanes: {}",
                known.join(", ")
            )));
        }
        let first_seq = if let Some(Start::Seq(seq)) = self.from { seq } else { 1 };
        for lane in if self.lanes.is_empty() { &known } else { &self.lanes } {
            let is_whole = if lane == RAW_LANE { self.includes_raw() } else { self.all };
            let which = if is_whole { EventSelection::All } else { EventSelection::Waiting };
            let look = |stored: &StoredEvent| match record::decode(&stored.record) {
                Ok((event, _)) if self.matches(stored, &event) => seen(lane, stored, &event),
                Ok(_) => ControlFlow::Continue(()),
                Err(e) => {
                    eprintln!("tidegate: skipped the unreadable event {lane}/{}: {e}", stored.seq);
                    ControlFlow::Continue(())
                }
            };
            let damaged = stopped.read(lane, first_seq, which, look).map_err(CliError::temporary)?;
            for Damage { gap, events, why } in damaged {
                eprintln!("tidegate: {lane}: skipped {events} damaged events from {} to {}: {why}", gap.0, gap.1);
            }
        }
        Ok(())
    }

    /// Returns whether the operator has asked for raw events. They are no backlog.
    fn includes_raw(&self) -> bool {
        self.all || self.lanes.iter().any(|lane| lane == RAW_LANE)
    }

    fn matches(&self, stored: &StoredEvent, event: &EventRef<'_>) -> bool {
        let is_early = matches!(self.from, Some(Start::Time(from)) if stored.accepted_ms < from.unix_ms());
        self.device.as_deref().is_none_or(|device| event.subject == Some(device))
            && self.ty.as_deref().is_none_or(|ty| pattern::matches(ty, event.ty))
            && !is_early
            && self.to.is_none_or(|to| stored.accepted_ms < to.unix_ms())
    }
}

pub(super) fn peek(args: &PeekArgs) -> Result<(), CliError> {
    let (_, stopped, _service) = args.place.open_offline()?;
    let mut rows = Vec::new();
    let mut lines = Vec::new();
    let mut current_lane = String::new();
    let mut shown_of_lane = 0;
    args.filter.for_each_match(&stopped, |lane, stored, event| {
        if current_lane != lane {
            lane.clone_into(&mut current_lane);
            shown_of_lane = 0;
        }
        if shown_of_lane == args.limit || (lane == RAW_LANE && !args.filter.includes_raw()) {
            return ControlFlow::Break(());
        }
        shown_of_lane += 1;
        if args.json {
            lines.extend(readable_line(lane, event))
        } else {
            rows.push(row(lane, stored, event))
        }
        ControlFlow::Continue(())
    })?;
    if args.json {
        print(&String::from_utf8_lossy(&lines));
    } else if rows.is_empty() {
        print("no matching events\n");
    } else {
        print(&table(&["EVENT", "ACCEPTED", "DEVICE", "TYPE", "DATA"], &rows));
    }
    Ok(())
}

fn row(lane: &str, stored: &StoredEvent, event: &EventRef<'_>) -> Vec<String> {
    let text = match classify(event.datacontenttype, event.data) {
        // Control characters in device data must not reach the terminal.
        Data::Json(text) | Data::Text(text) => {
            text.chars().take(DATA_CHARS_MAX + 1).map(|c| if c.is_control() { ' ' } else { c }).collect()
        }
        Data::Binary(bytes) => format!("{} bytes", bytes.len()),
        Data::Empty => String::new(),
    };
    let cut = text.chars().count() > DATA_CHARS_MAX;
    let data = if cut { text.chars().take(DATA_CHARS_MAX).chain(['…']).collect() } else { text };
    let accepted = Timestamp::from_unix_ms(stored.accepted_ms).to_string();
    let device = event.subject.unwrap_or("-").to_owned();
    let ty = event.ty.to_owned();
    vec![format!("{lane}/{}", stored.seq), accepted, device, ty, data]
}

pub(super) fn export(args: &ExportArgs) -> Result<(), CliError> {
    let (config, stopped, _service) = args.place.open_offline()?;
    let mut progress = None;
    if stopped.lanes().iter().any(|lane| lane == RAW_LANE) {
        let codec = Codec::new(&config.outbox).map_err(CliError::usage)?;
        progress = Some(SummaryProgress::read(&config.gateway.data_dir, codec, &stopped).map_err(CliError::temporary)?);
    }
    let mut out = BufWriter::new(data_output());
    let mut events = 0_u64;
    let mut written = Ok(());
    args.filter.for_each_match(&stopped, |lane, stored, event| {
        let line = match progress.as_ref().filter(|_| lane == RAW_LANE) {
            Some(progress) if progress.lacks_summary(stored.seq, event) => ordinary_line(event),
            Some(_) if !args.filter.includes_raw() => return ControlFlow::Continue(()),
            _ => exact_line(lane, event),
        };
        events += 1;
        written = out.write_all(&line);
        if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    match written.and_then(|()| out.flush()) {
        // Ignore a closed pipe (`| head`).
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
        written => {
            written.map_err(|e| CliError::temporary(format!("cannot write the events to standard output: {e}")))?
        }
    }
    eprintln!("{events} events");
    Ok(())
}

/// Encodes a raw event without the attribute that tells history to skip it, because its summary will never be made.
fn ordinary_line(raw: &EventRef<'_>) -> Vec<u8> {
    let mut event = raw.to_event();
    event.extensions.retain(|(name, _)| name != WINDOW);
    let mut bytes = Vec::new();
    record::encode(&event, &mut bytes);
    match record::decode(&bytes) {
        Ok((event, _)) => exact_line(RAW_LANE, &event),
        Err(_) => exact_line(RAW_LANE, raw),
    }
}

/// Returns an event's CloudEvents attributes, followed by its extensions. `time` is the event's time as text.
pub(super) fn attributes<'e>(event: &'e EventRef<'e>, time: &'e str) -> impl Iterator<Item = (&'e str, &'e str)> {
    let standard = [
        ("specversion", Some("1.0")),
        ("id", Some(event.id)),
        ("source", Some(event.source)),
        ("type", Some(event.ty)),
        ("subject", event.subject),
        ("time", Some(time)),
        ("datacontenttype", event.datacontenttype),
        ("dataschema", event.dataschema),
    ];
    standard.into_iter().filter_map(|(name, value)| Some((name, value?))).chain(event.extensions())
}

/// Encodes an event as one line, with its data as a sink would store it.
fn readable_line(lane: &str, event: &EventRef<'_>) -> Vec<u8> {
    let readable = Readable::new(event.datacontenttype, event.data);
    let earlier = event.extensions().find(|(name, _)| *name == DECODE_ERROR).map(|(_, reason)| reason);
    let mut out = open_object(lane, event, readable.decode_error(earlier).as_deref()).into_bytes();
    readable.data().write_field(&mut out);
    out.extend_from_slice(b"}\n");
    out
}

/// Encodes an event as one line in the CloudEvents JSON format, with `data` as its data.
fn line(lane: &str, event: &EventRef<'_>, data: Data<'_>) -> Vec<u8> {
    let mut out = open_object(lane, event, None).into_bytes();
    data.write_field(&mut out);
    out.extend_from_slice(b"}\n");
    out
}

/// Encodes an event as one line for `import` or `POST /v1/events`, preserving its data byte for byte.
///
/// Data without a content type needs Base64, because a reader takes `data` without one as `application/json`.
fn exact_line(lane: &str, event: &EventRef<'_>) -> Vec<u8> {
    let is_whole = |text: &str| text.len() == event.data.len();
    let exact = event.datacontenttype.and_then(|name| match classify(Some(name), event.data) {
        Data::Json(json) if is_json(name) && is_whole(json.trim_ascii()) && !json.contains(['\n', '\r']) => {
            let line = format!("{},\"data\":{json}}}\n", open_object(lane, event, None)).into_bytes();
            repair(json.as_bytes()).is_none().then_some(line)
        }
        Data::Text(text) if !is_json(name) && is_whole(text) => Some(line(lane, event, Data::Text(text))),
        _ => None,
    });
    exact.unwrap_or_else(|| line(lane, event, Data::Binary(event.data)))
}

/// Returns an event's attributes as a JSON object without its closing brace. `decode_error` replaces the event's own.
fn open_object(lane: &str, event: &EventRef<'_>, decode_error: Option<&str>) -> String {
    let time = event.time.to_string();
    // Omit the lane attribute if it would be a duplicate or exceed the extension limit, because the event would then be
    // rejected.
    let has_capacity =
        event.extensions().count() < EXTENSIONS_MAX && event.extensions().all(|(name, _)| name != LANE_ATTRIBUTE);
    let lane = has_capacity.then_some((LANE_ATTRIBUTE, lane));
    let field = |(name, value): (&str, &str)| format!("{}:{}", Value::from(name), Value::from(value));
    let kept = attributes(event, &time).filter(|(name, _)| *name != DECODE_ERROR || decode_error.is_none());
    let fields: Vec<String> =
        kept.chain(decode_error.map(|text| (DECODE_ERROR, text))).chain(lane).map(field).collect();
    format!("{{{}", fields.join(","))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use tidegate_common::event::Event;
    use tidegate_common::event::testing::sample;
    use tidegate_decode::request::{Context, Format, Input, decode};

    /// Prints `event` as a line and decodes it again.
    fn back(event: &Event) -> Event {
        let context = Context {
            gateway: "n".into(),
            device: None,
            subject: None,
            source: None,
            ty: None,
            now: Timestamp::from_unix_ms(0),
            max_events: 1,
            input: Input::Export,
        };
        let mut bytes = Vec::new();
        record::encode(event, &mut bytes);
        let line = exact_line("alarms", &record::decode(&bytes).unwrap().0);
        decode(Format::Lines, &context, &line.into()).unwrap().events.remove(0)
    }

    #[test]
    fn outbox_export_round_trips_event_with_maximum_extensions_or_own_lane_attribute() {
        let extension = |name: String| (name, "v".to_owned());
        let full = (0..EXTENSIONS_MAX).map(|i| extension(format!("e{i}"))).collect();
        let marked = [Vec::clone(&full), ["tgclock", "tgoriginaltime"].map(|name| extension(name.to_owned())).into()];
        for extensions in [full, marked.concat(), vec![extension(LANE_ATTRIBUTE.to_owned())]] {
            let event = Event { extensions, ..sample("1") };
            assert_eq!(back(&event), event);
        }
    }

    #[test]
    fn exported_outbox_event_round_trips_byte_for_byte() {
        let deep = format!("{}{}", "[".repeat(128), "]".repeat(128));
        let json = Some("application/json");
        for (data, content_type) in [
            (r#"{"b":1.50,"a":[ 1e3 ]}"#, json),
            (" 12 ", json),
            ("{\n}", json),
            ("\"text\"", Some("text/plain")),
            ("\"text\"", json),
            ("{}", None),
            ("ON", None),
            ("ON", json),
            ("ON", Some("My sensor")),
            ("21", Some("My sensor")),
            ("{}\0", json),
            ("\u{feff}{}", json),
            ("21 °C\n", Some("text/plain")),
            ("ON\0", Some("text/plain")),
            ("", None),
            ("\u{0}\n", Some("application/octet-stream")),
            (&deep, json),
        ] {
            let event = Event {
                data: Bytes::copy_from_slice(data.as_bytes()),
                datacontenttype: content_type.map(str::to_owned),
                dataschema: Some("urn:\"schema\"".into()),
                ..sample("1")
            };
            let mut back = back(&event);
            assert_eq!(back.extensions.pop(), Some((LANE_ATTRIBUTE.to_owned(), "alarms".to_owned())));
            assert_eq!(back, event, "{data:?}");
        }
    }
}
