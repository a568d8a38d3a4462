//! `tidegate outbox import`: appends events from another gateway's `export`, or from any file with one event per line.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;

use super::LANE_ATTRIBUTE;
use crate::installation::data_dir::DataDirArgs;
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use tidegate_common::event::{Event, Timestamp, record};
use tidegate_common::sys::clock::Clock;
use tidegate_config::EdgeConfig;
use tidegate_decode::request::{Context, Format, Input, decode};
use tidegate_ingest::Router;
use tidegate_storage::outbox::{AppendError, Import};
use tidegate_storage::service_user;

/// Number of bytes that an import buffers before writing them to the outbox. [`GROUP_EVENTS`] also limits the buffered
/// events per lane.
const GROUP_BYTES: usize = 1 << 20;
const GROUP_EVENTS: usize = 1000;

pub(super) const AFTER: &str = "\
  tidegate outbox import press-7.ndjson
  zstdcat press-7.ndjson.zst | tidegate outbox import -

The gateway must be stopped. The events are appended to their lanes, and the gateway delivers them as its own after the
next start. Each line is one event in the format of POST /v1/events.

An event is skipped if it is still on disk or among the last million imported events, so an interrupted import can be
repeated. After a power cut or a kill, repeat it before starting the gateway: up to 1,000 events may be on disk without
being recorded as imported, and would be imported again once delivered.

The gateway's user must own the new files, so run the command as that user: sudo -u tidegate tidegate outbox import …";

#[derive(Args, Clone, Debug)]
pub struct ImportArgs {
    /// File with one event per line, or `-` for standard input
    file: PathBuf,
    /// Import all events into this lane, regardless of their original lane
    #[arg(long)]
    lane: Option<String>,
    #[command(flatten)]
    place: DataDirArgs,
}

pub(super) fn run(args: &ImportArgs) -> Result<(), CliError> {
    let config = args.place.config()?;
    check_owner(&config.gateway.data_dir)?;
    let name = args.file.display().to_string();
    let failed = |e: io::Error| CliError::usage(format!("cannot read {name}: {e}"));
    let input: Box<dyn BufRead> = match name.as_str() {
        "-" => Box::new(io::stdin().lock()),
        _ => Box::new(BufReader::new(File::open(&args.file).map_err(failed)?)),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::temporary)?;
    let _service = service_user::act_as_link_owner(&config.gateway.data_dir).map_err(CliError::usage)?;
    runtime.block_on(async {
        let mut importer = Importer::start(&config, args.lane.clone())?;
        let mut done = Ok(());
        for (number, line) in (1_u64..).zip(input.split(b'\n')) {
            let line = line.map_err(failed).map(Bytes::from);
            done = match line {
                Ok(line) if line.trim_ascii().is_empty() => Ok(()),
                Ok(line) => importer.import_line(&line, &format!("{name}, line {number}")).await,
                Err(e) => Err(e),
            };
            if done.is_err() {
                break;
            }
        }
        // Keep the events before an invalid line. The next run recognizes and skips them.
        let kept = importer.flush().await;
        let Importer { import, imported, duplicates, .. } = importer;
        import.close().await;
        print(&format!("{imported} events imported, {duplicates} skipped as duplicates\n"));
        done.and(kept)
    })
}

/// Fails unless the current user owns the data directory, because the gateway could not write files that another user
/// creates.
fn check_owner(data: &Path) -> Result<(), CliError> {
    let Ok(meta) = std::fs::metadata(data) else { return Ok(()) };
    if meta.uid() == rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    Err(CliError::usage(format!(
        "{} belongs to another user (uid {}), who could not write the imported files; run this command as that user: \
         sudo -u '#{1}' …",
        data.display(),
        meta.uid()
    )))
}

/// Decodes, deduplicates and batches the events of one import, and counts them.
struct Importer {
    import: Import,
    router: Router,
    lane: Option<String>,
    context: Context,
    waiting: BTreeMap<String, Vec<Event>>,
    bytes: usize,
    imported: u64,
    duplicates: u64,
}

impl Importer {
    fn start(config: &EdgeConfig, lane: Option<String>) -> Result<Self, CliError> {
        let import = Import::start(config).map_err(CliError::temporary)?;
        let router = Router::new(&config.lanes, &import.outbox).map_err(CliError::internal)?;
        if let Some(lane) = lane.as_deref().filter(|lane| router.table().lane_named(lane).is_none()) {
            return Err(CliError::usage(format!("the configuration has no lane {lane}")));
        }
        let context = Context {
            gateway: config.gateway.id.clone(),
            device: None,
            subject: None,
            source: None,
            ty: None,
            now: Timestamp::from_unix_ms(Clock::system().unix_ms()),
            max_events: 1,
            input: Input::Export,
        };
        Ok(Self { import, router, lane, context, waiting: BTreeMap::new(), bytes: 0, imported: 0, duplicates: 0 })
    }

    async fn import_line(&mut self, line: &Bytes, location: &str) -> Result<(), CliError> {
        let read = decode(Format::Lines, &self.context, line)
            .map_err(|e| CliError::usage(format!("{location}: {}; the preceding lines were imported", e.detail)))?;
        for mut event in read.events {
            let from = event.extensions.iter().position(|(name, _)| name == LANE_ATTRIBUTE);
            let from = from.map(|at| event.extensions.remove(at).1);
            if !self.import.is_new(&event) {
                self.duplicates += 1;
                continue;
            }
            self.bytes += record::encoded_len(&event);
            let lane =
                self.router.table().choose(self.lane.as_deref().or(from.as_deref()), &event.ty).lane().to_owned();
            let waiting = self.waiting.entry(lane).or_default();
            waiting.push(event);
            if self.bytes >= GROUP_BYTES || waiting.len() >= GROUP_EVENTS {
                self.flush().await?;
            }
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), CliError> {
        self.bytes = 0;
        for (lane, events) in std::mem::take(&mut self.waiting) {
            let count = events.len() as u64;
            self.import.append(&lane, events).await.map_err(|e| append_error(&e))?;
            self.imported += count;
        }
        Ok(())
    }
}

fn append_error(error: &AppendError) -> CliError {
    let remedy = match error {
        AppendError::TooLarge { .. } => "raise outbox.max_event, and run this command again",
        _ => "start the gateway to deliver some of the backlog, stop it, and run this command again to resume",
    };
    CliError::temporary(format!("{error}; {remedy}"))
}
