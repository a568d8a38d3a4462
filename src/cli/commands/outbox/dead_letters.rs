//! `tidegate outbox dead-letters`: lists, shows, retries and drops events that Pulsar permanently rejected.
//!
//! The commands work directly on the dead letter files, so the gateway may be running or stopped. A running gateway
//! detects the changes.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};

use super::peek::attributes;
use crate::installation::data_dir::DataDirArgs;
use crate::installation::service::act_as_service;
use crate::terminal::error::CliError;
use crate::terminal::output::{data_output, print};
use crate::terminal::table::table;
use tidegate_common::event::data::{Data, Readable};
use tidegate_common::event::{EventRef, Timestamp};
use tidegate_common::sys::files::LockHolder;
use tidegate_storage::outbox::dead_letters::{DeadLetter, DeadLetterContent, DeadLetterDir, RetryMark};
use tidegate_storage::outbox::{Codec, SCAN_INTERVAL};
use tidegate_storage::service_user::UserGuard;

/// Time to wait for a running gateway to requeue a dead letter.
///
/// This is enough unless the disk is slow.
const REQUEUE_TIMEOUT: Duration = SCAN_INTERVAL.saturating_add(Duration::from_secs(4));

const AFTER: &str = "\
An event becomes a dead letter when the broker will never accept it, for example because it exceeds maxMessageSize. The
other events of its lane are still delivered.

Examples:
  tidegate outbox dead-letters list
  tidegate outbox dead-letters list telemetry/4711
  tidegate outbox dead-letters retry --all          after raising the broker's limit
  tidegate outbox dead-letters drop telemetry/4711

These commands work on the gateway's data directory, whether or not it is running. Run them as root or as the gateway's
user.";

#[derive(Subcommand, Clone, Debug)]
#[command(after_long_help = AFTER)]
pub enum DeadLettersCommand {
    /// List dead letters with their reasons, oldest first, or print one with its event
    List(ListArgs),
    /// Append dead letters to their lanes again, as new events
    Retry(SelectionArgs),
    /// Delete dead letters permanently
    Drop(SelectionArgs),
}

#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// Print this dead letter as JSON, with its event
    #[arg(value_name = "LANE/SEQ")]
    letter: Option<String>,
    /// Print only that event's data, exactly as the device sent it
    #[arg(long, requires = "letter", conflicts_with = "json")]
    data: bool,
    /// Print the list as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    place: DataDirArgs,
}

#[derive(Args, Clone, Debug)]
pub struct SelectionArgs {
    /// Dead letters to select, each identified by its lane and sequence number as printed by `list`
    #[arg(value_name = "LANE/SEQ", required_unless_present = "all", conflicts_with = "all")]
    letters: Vec<String>,
    /// Select all dead letters
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    place: DataDirArgs,
}

pub fn run(command: &DeadLettersCommand) -> Result<(), CliError> {
    match command {
        DeadLettersCommand::List(args) => {
            let store = GatewayDeadLetters::open(&args.place)?;
            match &args.letter {
                Some(id) => show(&store, id, args)?,
                None if args.json => print(&store.json()?),
                None => print(&store.table()?),
            }
        }
        DeadLettersCommand::Retry(args) => retry(args)?,
        DeadLettersCommand::Drop(args) => {
            let store = GatewayDeadLetters::open(&args.place)?;
            for letter in store.select(args)? {
                store.letters.remove(&letter).map_err(|e| store.io_error("remove", &e))?;
                print(&format!("deleted {}\n", letter.id()));
            }
        }
    }
    Ok(())
}

struct GatewayDeadLetters {
    data_dir: PathBuf,
    letters: DeadLetterDir,
    _service: UserGuard,
}

impl GatewayDeadLetters {
    fn open(args: &DataDirArgs) -> Result<Self, CliError> {
        let config = args.config()?;
        let data_dir = config.gateway.data_dir.clone();
        if !data_dir.is_dir() {
            let dir = data_dir.display();
            let text = format!("the data directory {dir} does not exist; pass the gateway's --data-dir or --config");
            return Err(CliError::usage(text));
        }
        let codec = Codec::new(&config.outbox).map_err(CliError::usage)?;
        let letters = DeadLetterDir::of(&data_dir, codec);
        Ok(Self { _service: act_as_service(&data_dir)?, data_dir, letters })
    }

    fn io_error(&self, what: &str, error: &io::Error) -> CliError {
        let dir = self.letters.dir().display();
        CliError::temporary(format!(
            "cannot {what} dead letters in {dir}: {error}; run this as root or as the gateway's user"
        ))
    }

    fn list(&self) -> Result<Vec<DeadLetter>, CliError> {
        self.letters.list().map_err(|e| self.io_error("list", &e))
    }

    fn find(&self, id: &str) -> Result<DeadLetter, CliError> {
        let none =
            || CliError::usage(format!("no dead letter {id}; `tidegate outbox dead-letters list` shows all of them"));
        self.list()?.into_iter().find(|letter| letter.id() == id).ok_or_else(none)
    }

    fn select(&self, args: &SelectionArgs) -> Result<Vec<DeadLetter>, CliError> {
        if args.all { self.list() } else { args.letters.iter().map(|id| self.find(id)).collect() }
    }

    fn table(&self) -> Result<String, CliError> {
        let letters = self.list()?;
        if letters.is_empty() {
            return Ok("there are no dead letters\n".to_owned());
        }
        let row = |letter: &DeadLetter| {
            let (when, why) = match self.letters.info(letter) {
                Ok(about) => (time(about.at_ms), about.reason),
                Err(e) => ("-".to_owned(), e.to_string()),
            };
            let why = match letter.mark {
                RetryMark::None => why,
                RetryMark::Requested => format!("(retry requested) {why}"),
                RetryMark::Started => format!("(may already be requeued: the gateway stopped during the retry) {why}"),
            };
            vec![letter.id(), when, letter.bytes.to_string(), why]
        };
        Ok(table(&["EVENT", "REJECTED", "BYTES", "REASON"], &letters.iter().map(row).collect::<Vec<_>>()))
    }

    fn json(&self) -> Result<String, CliError> {
        let row = |letter: &DeadLetter| {
            let about = self.letters.info(letter).ok();
            json!({
                "letter": letter.id(),
                "lane": letter.lane,
                "seq": letter.seq,
                "bytes": letter.bytes,
                "retry": letter.mark == RetryMark::Requested,
                "reason": about.as_ref().map(|about| &about.reason),
                "set_aside": about.as_ref().map(|about| time(about.at_ms)),
                "accepted": about.as_ref().map(|about| time(about.accepted_ms)),
            })
        };
        Ok(format!("{:#}\n", self.list()?.iter().map(row).collect::<Value>()))
    }
}

fn show(store: &GatewayDeadLetters, id: &str, args: &ListArgs) -> Result<(), CliError> {
    let letter = store.find(id)?;
    let opened = store.letters.open(&letter).map_err(|e| store.io_error("read", &e))?;
    let event = opened.event();
    if args.data {
        let event = event.map_err(|e| CliError::internal(format!("cannot decode the event: {e}")))?;
        // Ignore a closed pipe (`| head`).
        let _ = io::Write::write_all(&mut data_output(), event.data);
        return Ok(());
    }
    let DeadLetterContent { info, record } = &opened;
    let mut shown = json!({
        "letter": letter.id(), "reason": info.reason, "set_aside": time(info.at_ms), "accepted": time(info.accepted_ms),
    });
    match event {
        Ok(event) => shown["event"] = cloud_event(&event),
        Err(e) => {
            shown["unreadable"] = json!(e.to_string());
            shown["record_base64"] = json!(STANDARD.encode(record));
        }
    }
    print(&format!("{shown:#}\n"));
    Ok(())
}

fn retry(args: &SelectionArgs) -> Result<(), CliError> {
    let store = GatewayDeadLetters::open(&args.place)?;
    let mut marked = Vec::new();
    for letter in store.select(args)? {
        marked.push(store.letters.mark(&letter, RetryMark::Requested).map_err(|e| store.io_error("mark", &e))?);
    }
    if matches!(LockHolder::of(&store.data_dir), Ok(LockHolder::Nobody)) {
        for letter in &marked {
            print(&format!("{} will be requeued when the gateway starts\n", letter.id()));
        }
        return Ok(());
    }
    let started = Instant::now();
    while !marked.is_empty() {
        std::thread::sleep(SCAN_INTERVAL / 10);
        let now = store.list()?;
        let mark_of = |letter: &DeadLetter| now.iter().find(|l| l.id() == letter.id()).map(|l| l.mark);
        if let Some(letter) = marked.iter().find(|l| mark_of(l) == Some(RetryMark::None)) {
            let text = format!("the gateway cannot requeue {}; see its log for the reason", letter.id());
            return Err(CliError::internal(text));
        }
        marked.retain(|letter| {
            let waits = mark_of(letter).is_some();
            if !waits {
                print(&format!("requeued {}\n", letter.id()));
            }
            waits
        });
        if started.elapsed() > REQUEUE_TIMEOUT && !marked.is_empty() {
            let text = format!(
                "the gateway has not requeued {} dead letters yet; it will do so as soon as it can",
                marked.len()
            );
            return Err(CliError::temporary(text));
        }
    }
    Ok(())
}

fn time(unix_ms: i64) -> String {
    Timestamp::from_unix_ms(unix_ms).to_string()
}

fn cloud_event(event: &EventRef<'_>) -> Value {
    let time = event.time.to_string();
    let mut out: Map<String, Value> =
        attributes(event, &time).map(|(name, value)| (name.to_owned(), json!(value))).collect();
    out.extend(match Readable::new(event.datacontenttype, event.data).data() {
        Data::Empty => None,
        // JSON that `Value` cannot hold, such as 1e400, is shown as text.
        Data::Json(json) => Some(("data".to_owned(), serde_json::from_str(json).unwrap_or_else(|_| json.into()))),
        Data::Text(text) => Some(("data".to_owned(), text.into())),
        Data::Binary(bytes) => Some(("data_base64".to_owned(), STANDARD.encode(bytes).into())),
    });
    Value::Object(out)
}
