//! `tidegate backup`: checks the backup that the running server makes, and creates its key.

#![allow(rustdoc::broken_intra_doc_links)] // the help texts name TOML tables in brackets

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};

use crate::shared::args::Bound;
use crate::shared::embedded;
use crate::shared::error::CliError;
use crate::shared::passphrase::{self, Passphrase};
use crate::shared::terminal::print;
use crate::shared::text::{ago, escape_control};
use tidegate_backup::keys::PrivateKey;
use tidegate_backup::restore::OpenBackup;
use tidegate_backup::store::Store;
use tidegate_cloud_config::Backup;
use tidegate_common::event::Timestamp;
use tidegate_config::PASSPHRASE_VARIABLE;

const VERIFY_AFTER: &str = "\
Reads and decrypts the whole backup, as a restore would, and writes nothing. It asks for the passphrase, or takes it
from TIDEGATE_PASSPHRASE.

  sudo tidegate backup verify                       the backup in this server's [backup]
  tidegate backup verify /mnt/backup/tidegate       on any machine

Exit codes: 0 it can be restored; 1 it is damaged or incomplete; 64 wrong place or passphrase; 75 temporary failure.";

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Subcommand, Clone, Debug)]
pub enum BackupCommand {
    /// Check that the backup can be restored
    #[command(after_long_help = VERIFY_AFTER)]
    Verify(VerifyArgs),
    /// Print a new public key for [backup], and its passphrase; "tidegate init" makes the first
    Key,
}

#[derive(Args, Clone, Debug)]
pub struct VerifyArgs {
    /// Directory or bucket URL of the backup [default: the one in cloud.toml]
    place: Option<String>,
    #[command(flatten)]
    source: SourceArgs,
    /// Cloud configuration file [default: the installed one]
    #[arg(short, long, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    config: Option<PathBuf>,
}

/// How to read a backup without its `cloud.toml`.
#[derive(Args, Clone, Debug)]
pub struct SourceArgs {
    /// Use the newest daily snapshot from before this time, such as 24h or 2026-12-22 [default: the latest state]
    #[arg(long, value_name = "TIME", value_parser = Bound::start)]
    before: Option<Bound>,
    /// AWS region of the bucket; its keys come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[arg(long, default_value_t = Backup::default().region)]
    region: String,
    /// PEM file with the CA certificates of the bucket's server [default: the system's]
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

/// Prints how much of a backup has been read, every few seconds.
pub struct ReadProgress {
    total: u64,
    read: Cell<u64>,
    shown_at: Cell<Instant>,
}

pub fn run(command: &BackupCommand) -> Result<(), CliError> {
    match command {
        BackupCommand::Verify(args) => verify(args),
        BackupCommand::Key => {
            print(&describe_new_key(&Passphrase::generate()));
            Ok(())
        }
    }
}

impl SourceArgs {
    pub fn settings(&self, place: &str) -> Backup {
        let settings = Backup { region: self.region.clone(), ca_file: self.ca_file.clone(), ..Backup::default() };
        if place.contains("://") {
            Backup { bucket: Some(place.trim_end_matches('/').to_owned()), ..settings }
        } else {
            Backup { dir: Some(place.into()), ..settings }
        }
    }

    pub fn open(&self, settings: &Backup) -> Result<OpenBackup, CliError> {
        let before = self.before.map(Bound::in_local_zone);
        let store = Store::open(settings).map_err(CliError::usage)?;
        let key = PrivateKey::of_passphrase(passphrase::ask(Path::new(&store.place))?.trim());
        Ok(OpenBackup::open(store, key, before.map(Timestamp::unix_ms))?)
    }
}

impl ReadProgress {
    pub fn of(backup: &OpenBackup) -> Self {
        Self { total: backup.snapshot.content.bytes(), read: Cell::new(0), shown_at: Cell::new(Instant::now()) }
    }

    pub fn add(&self, bytes: u64) {
        self.read.set(self.read.get() + bytes);
        if self.shown_at.get().elapsed() >= PROGRESS_INTERVAL {
            self.shown_at.set(Instant::now());
            eprintln!("{} of {} MiB …", self.read.get() >> 20, self.total >> 20);
        }
    }
}

/// Returns a time with its age.
pub fn describe_time(unix_ms: i64) -> String {
    let time = Timestamp::from_unix_ms(unix_ms - unix_ms.rem_euclid(1000)).to_string();
    format!("{time} ({})", ago(Some(&time)))
}

/// Returns a line for each file that the backup should have, and lacks.
pub fn describe_left_out(backup: &OpenBackup) -> String {
    let line = |file: &String| format!("  - {}, which cloud.toml names; keep a copy yourself\n", escape_control(file));
    backup.snapshot.content.left_out.iter().map(line).collect()
}

fn verify(args: &VerifyArgs) -> Result<(), CliError> {
    let settings = match &args.place {
        Some(place) => args.source.settings(place),
        None => embedded::load_cloud_config(args.config.as_deref())?.backup,
    };
    if settings.place().is_none() {
        return Err(CliError::usage("this server makes no backup; set dir or bucket in [backup] of its cloud.toml"));
    }
    let backup = args.source.open(&settings)?;
    let progress = ReadProgress::of(&backup);
    backup.verify(&|bytes| progress.add(bytes))?;

    let content = &backup.snapshot.content;
    let files: usize = content.sections.values().map(|files| files.len()).sum();
    let mut out = format!(
        "The backup is intact: {files} files and {} topics, {} KiB.\nIts last change is from {}.\n",
        content.topics.len(),
        content.bytes().div_ceil(1024),
        describe_time(backup.snapshot.at_ms),
    );
    for earlier in backup.latest.earlier.iter().rev() {
        out += &format!("  daily snapshot: {}\n", describe_time(earlier.at_ms));
    }
    out += "It does not have:\n  - databases, buckets and history, which is made again from the stored events\n";
    print(&(out + &describe_left_out(&backup)));
    match content.unfinished.keys().next() {
        Some(section) => Err(CliError::failed(format!(
            "the events of {} are not all copied yet; let the server run, and check again",
            escape_control(section)
        ))),
        None => Ok(()),
    }
}

fn describe_new_key(passphrase: &Passphrase) -> String {
    format!(
        "Put this line below [backup] in cloud.toml, and restart the server:\n  public_key = \"{}\"\n\n\
         Save this passphrase now, and not on the server. Nothing else opens the backup:\n  {PASSPHRASE_VARIABLE}={}\n",
        PrivateKey::of_passphrase(passphrase.reveal()).public_key(),
        passphrase.reveal(),
    )
}
