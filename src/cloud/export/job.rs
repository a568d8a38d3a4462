//! Runs one export on a thread of its own: reads the events, filters them, and sends the encoded bytes to the client.

use std::borrow::Cow;
use std::cell::Cell;
use std::io::{self, BufWriter, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::table::{Csv, Parquet, Row, Table};
use super::{Format, Plan, Source, lock};
use crate::keeper::Keeper;
use crate::store::sinks::postgres::{self, RowSelection};
use crate::store::stored::scan::{Prefilter, Scan, Selection, StoredEvents};
use crate::store::stored::{StoredEvent, StoredFile};
use crate::stream::FilterInput;
use tidegate_api::exports::Progress;
use tidegate_common::event::{Timestamp, pattern};
use tidegate_config::cloud::FilesSink;
use tidegate_readings::series::{self, SeriesKey, Wanted};

/// The export fails if the client reads nothing for this long.
const STALL_MAX: Duration = Duration::from_secs(300);
/// Size of the pieces in which the response is sent.
const CHUNK_BYTES: usize = 64 << 10;

/// All methods block.
pub struct Job {
    pub plan: Plan,
    pub source: Source,
    pub keeper: Keeper,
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
        let result = self.write(&mut out);
        drop(out);

        let mut progress = lock(&self.progress);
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
        self.for_each_matching_event(|event, time| {
            if self.is_in_range(event.view(time).placed_time()) {
                out.write_all(&event.line())?;
                lock(&self.progress).rows += 1;
            }
            Ok(())
        })?;
        out.flush()
    }

    fn write_readings(&self, mut table: impl Table) -> io::Result<()> {
        let wanted = Wanted::of(self.plan.series.as_deref());
        self.for_each_matching_event(|event, time| {
            let mut result = Ok(());
            let mut rows = 0;
            let omission = series::for_each_reading_of(&event.view(time), wanted, &mut |reading| {
                if result.is_ok() && self.is_in_range(reading.time) {
                    let key = SeriesKey { gateway: event.gateway(), device: event.device(), series: reading.series };
                    result = table.add(Row::new(key, &self.plan.tables.definition(key).apply(reading)));
                    rows += 1;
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
        })?;
        table.finish()
    }

    fn is_in_range(&self, time: Timestamp) -> bool {
        (self.plan.from..self.plan.to).contains(&time)
    }

    /// Passes each event that matches the filter to `visit`, with its time.
    ///
    /// The event's time can be outside the range, because its readings may have times of their own.
    fn for_each_matching_event(
        &self,
        mut visit: impl FnMut(&StoredEvent<'_>, Timestamp) -> io::Result<()>,
    ) -> io::Result<()> {
        let Plan { from, to, filter, .. } = &self.plan;
        let gateway = filter.gateway.as_deref();
        let device = filter.device.as_deref();
        let range_ms = from.unix_ms()..to.unix_ms() + 1;
        let selection = Selection {
            gateways: gateway.as_ref().map(std::slice::from_ref),
            devices: device.as_ref().map(std::slice::from_ref),
            ranges_ms: Some(std::slice::from_ref(&range_ms)),
        };
        let erased = self.keeper.erasures().current();
        let mut visit_if_matching = |event: &StoredEvent<'_>, time| {
            self.body.ensure_not_interrupted()?;
            if self.matches(event) && !erased.covers(event, time) { visit(event, time) } else { Ok(()) }
        };
        match &self.source {
            Source::Files(sink) => self.read_files(sink, selection, visit_if_matching),
            Source::Postgres(sink) => {
                let prefilter = Prefilter::new(&selection);
                let visit_line = |line: &[u8]| match prefilter.may_match(line).then(|| StoredEvent::parse(line)) {
                    Some(Some((event, time))) => visit_if_matching(&event, time),
                    _ => self.body.ensure_not_interrupted(),
                };
                let rows = RowSelection { from: *from, to: *to, device };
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
        let shared = self.keeper.history().map(|history| history.stored().clone());
        let stored = shared.unwrap_or_else(|| Arc::new(StoredEvents::new(sink.dir.clone())));
        let total_bytes = stored.bytes_for(&selection)?;
        lock(&self.progress).total_bytes = total_bytes;
        let begun_bytes = Cell::new(0);
        let on_file = |file: &StoredFile| {
            lock(&self.progress).read_bytes = begun_bytes.replace(begun_bytes.get() + file.bytes).min(total_bytes);
        };
        let wants = |_: &StoredFile| !self.body.is_interrupted();
        let scan = Scan { on_file: &on_file, wants: &wants, ..Scan::new(selection) };
        stored.scan(scan, |found| visit(found.event, found.time))?;
        lock(&self.progress).read_bytes = total_bytes;
        self.body.ensure_not_interrupted()
    }

    fn matches(&self, event: &StoredEvent<'_>) -> bool {
        if self.plan.devices.as_ref().is_some_and(|devices| !pattern::matches(devices, event.device())) {
            return false;
        }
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
            Some(Err(_)) | None => Err(io::Error::other("the client has stopped reading, or the cloud is stopping")),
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
