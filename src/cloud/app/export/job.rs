//! Runs one export on a thread of its own: reads the events, filters them, and sends the encoded bytes to the client.

use std::borrow::Cow;
use std::cell::Cell;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::ledger::Ledger;
use super::table::{Csv, Parquet, Row, Table};
use super::{Format, Plan, Source, lock};
use crate::stream::FilterInput;
use tidegate_api::exports::Progress;
use tidegate_cloud_config::FilesSink;
use tidegate_common::event::{Timestamp, pattern};
use tidegate_history::History;
use tidegate_readings::series::{self, Reading, SeriesKey, Wanted};
use tidegate_readings::steps::TimeSpan;
use tidegate_readings::summaries::{DeviceSummary, Window, windows_of};
use tidegate_store::erasure::Erasures;
use tidegate_store::sinks::postgres::{self, RowSelection};
use tidegate_store::stored::scan::{Prefilter, Scan, Selection, StoredEvents};
use tidegate_store::stored::{StoredEvent, StoredFile, inventory, listing, loss};

/// The export fails if the client reads nothing for this long.
const STALL_MAX: Duration = Duration::from_secs(300);
/// Size of the pieces in which the response is sent.
const CHUNK_BYTES: usize = 64 << 10;
const SUMMARIES_NOTE: &str = "some readings are stored only as summaries, which give one row per series at the start \
                              of their window, marked in summary_s; `tidegate gateways fetch` gets the readings";
const UNMATCHED_SUMMARIES_NOTE: &str = "the type or the conditions leave out summaries, whose readings may match; \
                                        `tidegate gateways fetch` gets the readings";

/// All methods block.
pub struct Job {
    pub plan: Plan,
    pub source: Source,
    pub erasures: Erasures,
    pub history: Option<Arc<History>>,
    pub progress: Arc<Mutex<Progress>>,
    pub body: BodyWriter,
}

/// Sends bytes from the export's thread to the response.
#[derive(Clone)]
pub struct BodyWriter {
    pub chunks: mpsc::Sender<io::Result<Bytes>>,
    pub runtime: Handle,
    pub stopping: CancellationToken,
}

impl Job {
    pub fn run(self) {
        let mut out = BufWriter::with_capacity(CHUNK_BYTES, self.body.clone());
        let mut result = self.write(&mut out);
        drop(out);

        let mut progress = lock(&self.progress);
        if let Some(missing) = progress.missing.first().filter(|_| result.is_ok() && !self.plan.allows_losses) {
            result = Err(io::Error::other(format!("cannot read {missing}; ask with partial=true to get the rest")));
        }
        progress.error = result.as_ref().err().map(ToString::to_string);
        progress.is_finished = true;
        drop(progress);

        if let Err(error) = result {
            // This breaks the connection, so that the client does not take the file for complete.
            let _ = self.body.send(Err(error));
        }
    }

    fn write(&self, out: &mut BufWriter<BodyWriter>) -> io::Result<()> {
        match self.plan.format {
            Format::Csv => self.write_readings(Csv::new(out)?),
            Format::Parquet => self.write_readings(Parquet::new(out)?),
            Format::Ndjson => self.write_events(out),
        }
    }

    fn write_events(&self, out: &mut impl Write) -> io::Result<()> {
        self.for_each_matching_event(self.plan.from..self.plan.to, |event, time| {
            if self.is_in_range(event.view(time).placed_time()) {
                out.write_all(&event.line())?;
                lock(&self.progress).rows += 1;
            }
            Ok(())
        })?;
        out.flush()
    }

    /// Summaries and fetched raw events come last, and only an export that meets some reads the sink again for them.
    fn write_readings(&self, mut table: impl Table) -> io::Result<()> {
        let mut windows = TimeSpan::EMPTY;
        let mut has_unmatched_summary = false;
        self.for_each_named_event(self.plan.from..self.plan.to, |event, time| {
            let view = event.view(time);
            let own_windows =
                if view.is_summarized() { windows_of(&view) } else { Vec::from_iter(view.summary_window()) };
            if own_windows.is_empty() {
                return if self.matches(event) {
                    self.write_event(&mut table, event, time, |_| Ok(true))
                } else {
                    Ok(())
                };
            }
            for window in own_windows.into_iter().filter(|window| self.overlaps(*window)) {
                windows.include(TimeSpan { min_ms: window.start_ms, max_ms: window.end_ms() });
                has_unmatched_summary |= !view.is_summarized() && !self.matches(event);
            }
            Ok(())
        })?;
        if has_unmatched_summary {
            self.add_note(UNMATCHED_SUMMARIES_NOTE);
        }
        if windows.min_ms < windows.max_ms {
            let range = Timestamp::from_unix_ms(windows.min_ms)..Timestamp::from_unix_ms(windows.max_ms);
            self.write_windows(&mut table, range.clone(), self.count_windows(range)?)?;
        }
        table.finish()
    }

    fn count_windows(&self, range: Range<Timestamp>) -> io::Result<Ledger> {
        let ledger = Ledger::new()?;
        self.for_each_matching_event(range, |event, time| {
            let view = event.view(time);
            if let Some(summary) = DeviceSummary::parse(&view) {
                ledger.add_summary(event, &summary)?;
            } else if view.is_summarized() {
                windows_of(&view).into_iter().try_for_each(|window| ledger.add_raw_event(event, window))?;
            }
            Ok(())
        })?;
        ledger.remove_corrected()?;
        Ok(ledger)
    }

    fn write_windows(&self, table: &mut impl Table, range: Range<Timestamp>, mut ledger: Ledger) -> io::Result<()> {
        let mut has_summary = false;
        self.for_each_matching_event(range, |event, time| {
            let view = event.view(time);
            if let Some(length_ms) = view.window_ms().filter(|_| view.is_summarized()) {
                let is_wanted =
                    |time: Timestamp| Ok(ledger.has_all_raw_events(event, Window::at(time.unix_ms(), length_ms))?);
                self.write_event(table, event, time, is_wanted)?;
            } else if let Some(summary) = DeviceSummary::parse(&view)
                && self.overlaps(summary.window)
                && ledger.includes_summary(event, summary.window)?
            {
                has_summary |= self.write_summary(table, event, &summary)?;
            }
            Ok(())
        })?;
        if has_summary {
            self.add_note(SUMMARIES_NOTE);
        }
        Ok(())
    }

    /// Writes the readings of `event` in the range, if `is_wanted` accepts their time.
    fn write_event(
        &self,
        table: &mut impl Table,
        event: &StoredEvent<'_>,
        time: Timestamp,
        mut is_wanted: impl FnMut(Timestamp) -> io::Result<bool>,
    ) -> io::Result<()> {
        let mut result = Ok(());
        let mut rows = 0;
        let mut write = |reading: Reading<'_>| {
            if !self.is_in_range(reading.time) || !is_wanted(reading.time)? {
                return Ok(());
            }
            let key = SeriesKey { gateway: event.gateway(), device: event.device(), series: reading.series };
            rows += 1;
            table.add(Row::new(key, &self.plan.tables.definition(key).apply(reading)))
        };
        let wanted = Wanted::of(self.plan.series.as_deref());
        let omission = series::for_each_reading_of(&event.view(time), wanted, &mut |reading| {
            if result.is_ok() {
                result = write(reading);
            }
        });
        result?;
        let mut progress = lock(&self.progress);
        progress.rows += rows;
        if let Some(omission) = omission
            && progress.note.is_none()
            && self.is_in_range(time)
        {
            let device = event.device();
            progress.note =
                Some(format!("some data of {device:?} gives no rows, because {omission}; NDJSON has all of it"));
        }
        Ok(())
    }

    /// Returns whether `summary` has a wanted series. Only a window that starts in the range gives rows, so that the
    /// exports of adjacent ranges add up.
    fn write_summary(
        &self,
        table: &mut impl Table,
        event: &StoredEvent<'_>,
        summary: &DeviceSummary,
    ) -> io::Result<bool> {
        let is_wanted = |name: &str| self.plan.series.as_ref().is_none_or(|wanted| pattern::matches(wanted, name));
        let mut has_wanted = false;
        for (name, series) in summary.series.iter().filter(|(name, _)| is_wanted(name)) {
            has_wanted = true;
            if self.is_in_range(Timestamp::from_unix_ms(summary.window.start_ms)) {
                let key = SeriesKey { gateway: event.gateway(), device: event.device(), series: name };
                table.add(Row::of_summary(key, &self.plan.tables.definition(key), summary.window, series))?;
                lock(&self.progress).rows += 1;
            }
        }
        Ok(has_wanted)
    }

    fn add_note(&self, note: &str) {
        let mut progress = lock(&self.progress);
        progress.note =
            Some(progress.note.take().map_or_else(|| note.to_owned(), |old| format!("{old}. Also, {note}")));
    }

    fn overlaps(&self, window: Window) -> bool {
        Timestamp::from_unix_ms(window.start_ms) < self.plan.to && self.plan.from.unix_ms() < window.end_ms()
    }

    fn is_in_range(&self, time: Timestamp) -> bool {
        (self.plan.from..self.plan.to).contains(&time)
    }

    fn for_each_matching_event(
        &self,
        range: Range<Timestamp>,
        mut visit: impl FnMut(&StoredEvent<'_>, Timestamp) -> io::Result<()>,
    ) -> io::Result<()> {
        self.for_each_named_event(range, |event, time| if self.matches(event) { visit(event, time) } else { Ok(()) })
    }

    /// Passes each event of the selected gateways and devices to `visit`, with its time.
    ///
    /// The event's time can be outside the range, because its readings may have times of their own.
    fn for_each_named_event(
        &self,
        Range { start: from, end: to }: Range<Timestamp>,
        mut visit: impl FnMut(&StoredEvent<'_>, Timestamp) -> io::Result<()>,
    ) -> io::Result<()> {
        let filter = &self.plan.filter;
        let gateway = filter.gateway.as_deref();
        let device = filter.device.as_deref();
        let range_ms = from.unix_ms()..to.unix_ms() + 1;
        let selection = Selection {
            gateways: gateway.as_ref().map(std::slice::from_ref),
            devices: device.as_ref().map(std::slice::from_ref),
            ranges_ms: Some(std::slice::from_ref(&range_ms)),
        };
        let erased = self.erasures.current();
        let mut visit_if_named = |event: &StoredEvent<'_>, time| {
            self.body.ensure_not_interrupted()?;
            let is_named = gateway.is_none_or(|name| name == event.gateway())
                && self.plan.devices.as_ref().is_none_or(|devices| pattern::matches(devices, event.device()));
            if is_named && !erased.covers(event, time) { visit(event, time) } else { Ok(()) }
        };
        match &self.source {
            Source::Files(sink) => self.read_files(sink, selection, visit_if_named),
            Source::Postgres(sink) => {
                let prefilter = Prefilter::new(&selection);
                let visit_line = |line: &[u8]| match prefilter.may_match(line).then(|| StoredEvent::parse(line)) {
                    Some(Some((event, time))) => visit_if_named(&event, time),
                    _ => self.body.ensure_not_interrupted(),
                };
                let rows = RowSelection { from, to, device };
                postgres::scan(sink, rows, &self.body.runtime, &self.body.stopping, visit_line)
            }
        }
    }

    fn read_files(
        &self,
        sink: &FilesSink,
        selection: Selection<'_>,
        mut visit: impl FnMut(&StoredEvent<'_>, Timestamp) -> io::Result<()>,
    ) -> io::Result<()> {
        // History follows the same sink, and remembers the times of its files.
        let shared = self.history.as_ref().map(|history| history.stored().clone());
        let stored = shared.unwrap_or_else(|| Arc::new(StoredEvents::new(sink.dir.clone())));
        let stored_bytes = stored.bytes_for(&selection)?;
        let mut progress = lock(&self.progress);
        let begun_bytes = Cell::new(progress.total_bytes);
        progress.total_bytes += stored_bytes;
        let total_bytes = progress.total_bytes;
        drop(progress);
        let on_file = |file: &StoredFile| {
            lock(&self.progress).read_bytes = begun_bytes.replace(begun_bytes.get() + file.bytes).min(total_bytes);
        };
        let wants = |_: &StoredFile| !self.body.is_interrupted();
        let scan = Scan { on_file: &on_file, wants: &wants, ..Scan::new(selection) };
        let lanes = listing::lanes(stored.dir())?;
        let mut losses: Vec<_> = lanes.iter().filter_map(|lane| inventory::awaited_events(lane)).collect();
        losses.extend(stored.scan(scan, |found| visit(found.event, found.time))?);
        // An export with summaries reads the files three times.
        for text in loss::summarize(losses) {
            let missing = &mut lock(&self.progress).missing;
            if !missing.contains(&text) {
                missing.push(text);
            }
        }
        lock(&self.progress).read_bytes = total_bytes;
        self.body.ensure_not_interrupted()
    }

    fn matches(&self, event: &StoredEvent<'_>) -> bool {
        let filter = &self.plan.filter;
        // Only a condition on the data needs the line, which takes time to write.
        let line = if filter.data.is_empty() { Cow::default() } else { event.line() };
        filter.matches(FilterInput {
            lane: event.lane(),
            gateway: Some(event.gateway()),
            device: Some(event.device()),
            ty: Some(event.ty()),
            line: &line,
        })
    }
}

impl BodyWriter {
    fn is_interrupted(&self) -> bool {
        self.chunks.is_closed() || self.stopping.is_cancelled()
    }

    fn ensure_not_interrupted(&self) -> io::Result<()> {
        if self.is_interrupted() { Err(io::Error::other("the export was interrupted")) } else { Ok(()) }
    }

    fn send(&self, chunk: io::Result<Bytes>) -> io::Result<()> {
        let sending = self.stopping.run_until_cancelled(self.chunks.send_timeout(chunk, STALL_MAX));
        match self.runtime.block_on(sending) {
            Some(Ok(())) => Ok(()),
            Some(Err(_)) | None => Err(io::Error::other("the client has stopped reading, or the server is stopping")),
        }
    }
}

impl Write for BodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.send(Ok(Bytes::copy_from_slice(bytes)))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
