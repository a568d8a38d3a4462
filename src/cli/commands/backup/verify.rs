//! `tidegate backup verify`: checks that the backup is whole, and that it goes on.

use std::path::PathBuf;

use clap::Args;

use super::SourceArgs;
use super::report::{ReadProgress, describe_faults, describe_source, describe_time};
use crate::client::local_process::{LocalCloud, is_cloud_running};
use crate::installation::{embedded, fleet_state};
use crate::terminal::error::CliError;
use crate::terminal::output::{print, print_error};
use crate::terminal::text::pluralize;
use tidegate_api::routes::Operation;
use tidegate_api::status::{BackupStatus, Status};
use tidegate_backup::restore::{OpenBackup, short_id};
use tidegate_backup::snapshot::Description;
use tidegate_cloud_config::{Backup, CloudConfig};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files;

pub const AFTER: &str = "\
Reads the whole backup, checks that it has not stopped, and writes nothing. It asks for the passphrase, or takes it
from TIDEGATE_PASSPHRASE.

  sudo tidegate backup verify                       the backup in this server's [backup]
  tidegate backup verify /mnt/backup/tidegate       on any machine, which judges it by its age

Exit codes: 0 it is intact; 1 it is damaged, incomplete or has stopped; 64 wrong place or passphrase; 75 temporary
failure.";

/// With less free space than this, not even a small snapshot fits.
const FREE_BYTES_MIN: u64 = 64 << 10;

/// Time by which the clocks of two machines may differ.
const CLOCK_TOLERANCE_MS: i64 = 600_000;

#[derive(Args, Clone, Debug)]
pub struct VerifyArgs {
    /// Directory or bucket URL of the backup [default: the one in cloud.toml]
    place: Option<String>,
    #[command(flatten)]
    source: SourceArgs,
    /// Server configuration file [default: the installed one]
    #[arg(short, long, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    config: Option<PathBuf>,
}

pub struct CheckedBackup {
    pub backup: OpenBackup,
    /// The reason why the backup does not go on.
    stop: Option<String>,
}

/// The state of the server that writes the backup.
enum Writer {
    /// It is on another machine, or does not tell.
    Unknown,
    Stopped(String),
    Running(BackupStatus),
}

pub fn run(args: &VerifyArgs) -> Result<(), CliError> {
    let checked = args.open()?;
    let backup = &checked.backup;
    let progress = ReadProgress::of(backup);
    backup.verify(&|read, total| progress.show_bytes(read, total))?;

    let verdict = checked.verdict();
    let view = backup.snapshot();
    let mut out = format!(
        "The backup {} {}, {} KiB, from {}.\n",
        if verdict.is_ok() { "is intact:" } else { "has" },
        pluralize(view.file_count(), "file"),
        view.bytes().div_ceil(1024),
        describe_time(view.snapshot.at_ms),
    );
    let damaged = backup.report().damaged_snapshots;
    for snapshot in backup.snapshots().iter().rev() {
        let fault = if damaged.contains(&snapshot.id) { ", damaged: it cannot be restored whole" } else { "" };
        out += &format!("  snapshot {}: {}{fault}\n", short_id(&snapshot.id), describe_time(snapshot.at_ms));
    }
    out += &describe_source(backup);
    out += &match view.description.history_ms {
        Some(history_ms) => format!("Its history is from {}.", describe_time(history_ms)),
        None => "It has no history.".to_owned(),
    };
    out += " The databases and buckets of sinks are not in it.\n";
    print(&(out + &describe_faults(backup)));
    verdict
}

impl VerifyArgs {
    pub fn open(&self) -> Result<CheckedBackup, CliError> {
        let (settings, writer) = self.settings_and_writer()?;
        let mut source = self.source.clone();
        let is_latest = source.before.is_none() && source.repository.is_none();
        if is_latest && let Writer::Running(status) = &writer {
            source.repository.clone_from(&status.repository);
        }
        let is_confirmed = matches!(writer, Writer::Running(BackupStatus { complete_ms: Some(_), .. }));
        let is_starting = matches!(writer, Writer::Running(BackupStatus { complete_ms: None, .. }));
        let problem = match writer {
            Writer::Unknown => None,
            Writer::Stopped(reason) => Some(reason),
            Writer::Running(status) => status.problem,
        };
        let stop = problem.or_else(|| lack_of_space(&settings));
        let opened = source.unlock(&settings).and_then(|unlocked| unlocked.open());
        let backup = opened.map_err(|error| match &stop {
            Some(reason) => CliError { message: format!("{error}\nThe backup has stopped: {reason}"), ..error },
            None if is_starting => {
                let message = format!("{error}\nThe server is still making its first copy since it started.");
                CliError { message, ..error }
            }
            None => error,
        })?;
        let is_judged_by_age = source.before.is_none() && !is_confirmed;
        let overdue = overdue(&backup.snapshot().description, Clock::system().unix_ms()).filter(|_| is_judged_by_age);
        Ok(CheckedBackup { backup, stop: stop.or(overdue) })
    }

    fn settings_and_writer(&self) -> Result<(Backup, Writer), CliError> {
        let loaded = embedded::load_cloud_config(self.config.as_deref());
        if let Some(place) = &self.place {
            let settings = self.source.settings(place);
            let local =
                loaded.ok().filter(|local| local.backup.dir == settings.dir && local.backup.bucket == settings.bucket);
            return Ok((settings, local.as_ref().map_or(Writer::Unknown, Writer::of)));
        }
        let config = loaded?;
        if config.backup.place().is_none() {
            return Err(CliError::usage(
                "no backup is configured here; name its place, pass the server's cloud.toml as --config, or set dir or \
                 bucket in its [backup]",
            ));
        }
        let writer = Writer::of(&config);
        Ok((config.backup, writer))
    }
}

impl CheckedBackup {
    /// Fails unless all that was read is whole, and the backup goes on.
    pub fn verdict(&self) -> Result<(), CliError> {
        let report = self.backup.report();
        let mut faults = Vec::new();
        if !report.lost.is_empty() || !report.damage.is_empty() || !report.damaged_snapshots.is_empty() {
            faults.push("the backup is damaged; run \"tidegate backup repair\" on its server".to_owned());
        }
        if let Some(reason) = &self.stop {
            faults.push(format!("the backup has stopped: {reason}"));
        } else if !self.backup.snapshot().description.unfinished.is_empty() {
            faults.push("the backup is not complete yet; let the server run, and check again".to_owned());
        }
        if faults.is_empty() { Ok(()) } else { Err(CliError::failed(faults.join("\n"))) }
    }
}

impl Writer {
    fn of(config: &CloudConfig) -> Self {
        if !is_cloud_running(config) {
            if let Err(error) = fleet_state::ensure_present(config) {
                return Self::Stopped(error.to_string());
            }
            return Self::Stopped("its server does not run; start it".to_owned());
        }
        let page = LocalCloud::of(config).get(Operation::GetStatus).unwrap_or_default();
        let Ok(status) = serde_json::from_str::<Status>(&page) else {
            eprintln!("tidegate: warning: the server's status cannot be read, so the backup is judged by its age");
            return Self::Unknown;
        };
        match status.backup {
            Some(backup) if config.backup.place().as_ref() != Some(&backup.place) => {
                let place = backup.place;
                print_error(&format!(
                    "tidegate: warning: the running server writes to {place}; restart it, so that it reads [backup]\n"
                ));
                Self::Unknown
            }
            Some(backup) => Self::Running(backup),
            None => Self::Stopped("the running server makes none; restart it, so that it reads [backup]".to_owned()),
        }
    }
}

fn lack_of_space(settings: &Backup) -> Option<String> {
    let dir = settings.dir.as_ref()?;
    let is_full = files::free_bytes(dir).ok()? < FREE_BYTES_MIN;
    is_full.then(|| format!("{} is full; make room there", dir.display()))
}

/// Returns why the age of the newest snapshot does not show that the backup goes on.
fn overdue(newest: &Description, now_ms: i64) -> Option<String> {
    if newest.at_ms.saturating_sub(now_ms) > CLOCK_TOLERANCE_MS {
        return Some("its newest snapshot is dated in the future; check the clocks of both machines".to_owned());
    }
    let time = describe_time(newest.at_ms);
    let reason = format!("its newest snapshot is from {time}; run \"tidegate doctor\" on the server");
    newest.is_overdue(now_ms).then_some(reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_or_future_snapshot_is_no_sign_of_life() {
        let newest = Description { at_ms: 1_798_000_000_000, next_within_ms: 600_000, ..Description::default() };
        let is_overdue = |minutes: i64| overdue(&newest, newest.at_ms + minutes * 60_000).is_some();
        assert_eq!([-60, -1, 0, 15, 60].map(is_overdue), [true, false, false, false, true]);
    }
}
