//! Tells a server whose data disk is missing from a new one, and refuses data that this release cannot read.
//!
//! The evidence of an earlier run must not be on that disk. It is the second copy of the configuration, which only a
//! running server creates, and which no backup has.

use std::fs;
use std::path::Path;

use crate::terminal::error::CliError;
use tidegate_cloud::scrub::config_files;
use tidegate_cloud_config::CloudConfig;
use tidegate_cloud_migrations::data_format;
use tidegate_common::sys::{files, retention_clock};

/// A server leaves all of these in `cloud.data_dir`, so one may be lost. Commands also write there, but other files.
const TRACES: [&str; 3] = [LOCK_FILE, tidegate_cloud::scrub::FILE, retention_clock::FILE];

/// The control process locks this file. A gateway or the broker may have the same directory, and theirs is `lock`.
pub const LOCK_FILE: &str = "control.lock";

/// Call it before anything writes to the server's directories, because that would hide the fault.
pub fn ensure_present(config: &CloudConfig) -> Result<(), CliError> {
    data_format::ensure_readable(&config.cloud.data_dir, config.history_dir().as_deref()).map_err(CliError::usage)?;
    let evidence = config.file.as_deref().and_then(config_files::existing_copy);
    let Some(evidence) = evidence.filter(|_| !config.cloud.is_worker()) else { return Ok(()) };
    let data_dir = &config.cloud.data_dir;
    if TRACES.iter().all(|name| fs::metadata(data_dir.join(name)).is_err_and(|error| files::is_missing(&error))) {
        return Err(missing_state(data_dir, &evidence));
    }
    if config.is_embedded && is_blank(&config.broker.dir) {
        return Err(missing_state(&config.broker.dir, &evidence));
    }
    Ok(())
}

/// The service manager retries after this exit code, so the server starts once its disk is there.
fn missing_state(dir: &Path, evidence: &Path) -> CliError {
    CliError::temporary(format!(
        "this server has run before, but {} has none of its data; mount or restore it, as docs/how-to/disasters.md \
         shows. To start without that data, delete {}",
        dir.display(),
        evidence.display()
    ))
}

/// A directory that cannot be read is not blank. Its reader reports the reason.
fn is_blank(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(mut entries) => entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")),
        Err(error) => files::is_missing(&error),
    }
}
