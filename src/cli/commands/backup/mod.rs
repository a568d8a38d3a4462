//! `tidegate backup`: checks the backup that the running server makes, and creates its key.

#![allow(rustdoc::broken_intra_doc_links)] // the help texts name TOML tables in brackets

pub mod fleet;
mod key;
mod rehearse;
mod repair;
pub mod report;
mod sandbox;
mod verify;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use zeroize::Zeroizing;

use crate::credentials::passphrase;
use crate::terminal::args::Bound;
use crate::terminal::error::CliError;
use tidegate_backup::BackupError;
use tidegate_backup::repository::{Password, Place};
use tidegate_backup::restore::{Choice, OpenBackup};
use tidegate_cloud_config::Backup;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;

#[derive(Subcommand, Clone, Debug)]
pub enum BackupCommand {
    /// Check that the backup is whole, and has not stopped
    #[command(after_long_help = verify::AFTER)]
    Verify(verify::VerifyArgs),
    /// Try a restore in a temporary directory, also beside the running server
    #[command(after_long_help = rehearse::AFTER)]
    Rehearse(rehearse::RehearseArgs),
    /// Check all files of the server and its backup now, and heal them
    #[command(after_long_help = repair::AFTER)]
    Repair(repair::RepairArgs),
    /// Create the password for [backup], and its passphrase; "tidegate init" makes the first
    Key(key::KeyArgs),
}

/// How to read a backup without its `cloud.toml`.
#[derive(Args, Clone, Debug)]
pub struct SourceArgs {
    /// Use the newest snapshot from before this time, such as 24h or 2026-12-22 [default: the latest state]
    #[arg(long, value_name = "TIME", value_parser = Bound::start)]
    before: Option<Bound>,
    /// Use this repository, which is a folder of the backup [default: that of the last server]
    #[arg(long, value_name = "NAME")]
    repository: Option<String>,
    /// AWS region of the bucket; its keys come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from
    /// AWS_SHARED_CREDENTIALS_FILE
    #[arg(long, default_value_t = Backup::default().region)]
    region: String,
    /// PEM file with the CA certificates of the bucket's server [default: the system's]
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

/// The place of a backup, with the passphrase that the operator has given.
pub struct UnlockedPlace {
    place: Place,
    passphrase: Zeroizing<String>,
    choice: Choice,
}

pub fn run(command: &BackupCommand) -> Result<(), CliError> {
    match command {
        BackupCommand::Verify(args) => verify::run(args),
        BackupCommand::Rehearse(args) => rehearse::run(args),
        BackupCommand::Repair(args) => repair::run(args),
        BackupCommand::Key(args) => key::run(args),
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

    /// Asks for the passphrase.
    pub fn unlock(&self, settings: &Backup) -> Result<UnlockedPlace, CliError> {
        let before_ms = self.before.map(Bound::in_local_zone).map(Timestamp::unix_ms);
        if let Some(url) = settings.bucket.as_ref().filter(|url| url.starts_with("s3:")) {
            return Err(CliError::usage(format!("{url} is no HTTP URL; name the bucket as https://HOST/BUCKET")));
        }
        let place = Place::open(settings).map_err(CliError::usage)?;
        let passphrase = passphrase::ask(Path::new(&place.to_string()))?;
        Ok(UnlockedPlace { place, passphrase, choice: Choice { repository: self.repository.clone(), before_ms } })
    }
}

impl UnlockedPlace {
    pub fn open(&self) -> Result<OpenBackup, CliError> {
        Ok(OpenBackup::open(&self.place, self.passphrase.trim(), &self.choice)?)
    }

    /// Returns the password of a repository that comes after all others.
    pub fn next_password(&self) -> Result<Password, BackupError> {
        Ok(self.place.next_password(self.passphrase.trim(), Clock::system().unix_ms())?)
    }
}
