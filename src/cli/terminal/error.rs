//! The error of a failed command, and the exit codes.

use std::path::Path;
use std::process::ExitCode;

#[cfg(feature = "cloud")]
use tidegate_backup::{BackupError, repository::RepositoryError};
#[cfg(feature = "cloud")]
use tidegate_cloud::record::RecordError;
use tidegate_common::sys::run::AppError;
use tidegate_config::ConfigErrors;
#[cfg(feature = "cloud")]
use tidegate_provision::ProvisionError;
#[cfg(feature = "cloud")]
use tidegate_pulsar::admin_error::ErrorClass;

/// Exit code for an invalid command line or configuration (`EX_USAGE` in sysexits.h).
pub const EXIT_USAGE: u8 = 64;

/// Exit code for a bug in Tidegate or corrupt stored data (`EX_SOFTWARE`).
pub const EXIT_INTERNAL: u8 = 70;

/// Exit code for an external failure; the same command may succeed later (`EX_TEMPFAIL`).
pub const EXIT_TEMPORARY: u8 = 75;

/// Exit code for an operation that failed or was reverted.
pub const EXIT_FAILED: u8 = 1;

/// A failed command: a message for the operator and the exit code.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct CliError {
    /// One of the `EXIT_…` constants.
    pub code: u8,
    /// Text for stderr, with the cause of the failure and its remedy.
    pub message: String,
}

/// Prints the error of a command that has failed, and returns its exit code.
pub fn exit_code(result: Result<(), CliError>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("tidegate: {}", error.message);
            ExitCode::from(error.code)
        }
    }
}

impl CliError {
    pub fn usage(message: impl ToString) -> Self {
        Self { code: EXIT_USAGE, message: message.to_string() }
    }

    pub fn internal(message: impl ToString) -> Self {
        Self { code: EXIT_INTERNAL, message: message.to_string() }
    }

    /// Creates an error for an external failure that a retry may resolve.
    pub fn temporary(message: impl ToString) -> Self {
        Self { code: EXIT_TEMPORARY, message: message.to_string() }
    }

    /// Creates an error for an operation that ran, and failed or was reverted.
    pub fn failed(message: impl ToString) -> Self {
        Self { code: EXIT_FAILED, message: message.to_string() }
    }

    pub fn cannot_read(path: &Path, error: &std::io::Error) -> Self {
        Self::usage(format!("cannot read {}: {error}", path.display()))
    }

    pub fn cannot_write(path: &Path, error: &std::io::Error) -> Self {
        Self::temporary(format!("cannot write {}: {error}", path.display()))
    }
}

#[cfg(feature = "cloud")]
impl From<BackupError> for CliError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Repository(
                RepositoryError::Damaged { .. } | RepositoryError::UnsafeName { .. } | RepositoryError::Library { .. },
            )
            | BackupError::UnsafeName { .. } => Self::failed(error),
            BackupError::Repository(
                RepositoryError::File(_) | RepositoryError::Bucket(_) | RepositoryError::Output(_),
            )
            | BackupError::File(_)
            | BackupError::Topic(_)
            | BackupError::Admin(_)
            | BackupError::Overtaken => Self::temporary(error),
            _ => Self::usage(error),
        }
    }
}

impl From<AppError> for CliError {
    fn from(e: AppError) -> Self {
        match e {
            AppError::Setup(_) => Self::usage(e),
            AppError::Unavailable(_) => Self::temporary(e),
            AppError::Failed(_) => Self::internal(e),
        }
    }
}

/// Maps configuration errors to an exit code. After exit code 64 the service manager does not restart the process, so
/// transient errors use 75.
pub fn config_error(errors: ConfigErrors) -> CliError {
    if errors.is_transient() { CliError::temporary(errors) } else { CliError::usage(errors) }
}

#[cfg(feature = "cloud")]
pub fn provision_exit_code(error: &ProvisionError) -> u8 {
    match error.class() {
        ErrorClass::Refuse => EXIT_USAGE,
        ErrorClass::Fatal => EXIT_INTERNAL,
        ErrorClass::Retry => EXIT_TEMPORARY,
    }
}

#[cfg(feature = "cloud")]
impl From<RecordError> for CliError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Sorting(_) | RecordError::TemporaryFile(_) => Self::usage(format!("{error}, or set TMPDIR")),
            other => Self::usage(other),
        }
    }
}
