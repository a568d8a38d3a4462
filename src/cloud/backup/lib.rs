//! Copies the server to a directory or a bucket while it runs, and makes a new server from that copy.
//!
//! ```text
//! cloud.toml, keys, state ─► capture ──────┐
//! the fleet's topics ──────► topic_copy ───┤
//! history ─────────────────► history_copy ─┼─► draft ─► writer ─► repository ─► restore
//! the files sinks ─────────► lane_copy ────┘
//! ```
//! A *snapshot* is one state of the whole server, in a restic *repository*. A *round* looks for changes, and writes the
//! next snapshot if the state has changed or the events are due.
//!
//! The lanes' topics are not copied. The gateways have those events, and the restored audit asks for them.
//!
//! Architecture invariants:
//! - The server holds the password of its repository, but never the passphrase.
//! - A file is verified before it is copied. One that is damaged or missing keeps its earlier copy.
//! - A repository has one writer. A clone, or a server that went back in time, writes nothing until the operator decides.

mod capture;
mod draft;
pub mod history_copy;
mod lane_copy;
mod monitor;
mod purge;
pub mod repository;
pub mod restore;
mod round;
pub mod snapshot;
mod topic_copy;
mod topics;
mod writer;

use std::path::PathBuf;

pub use self::monitor::{BackupMonitor, RepositoryGuard};
use self::repository::RepositoryError;
pub use self::writer::{ensure_own_snapshots, own_repository, start_next_repository};
use tidegate_pulsar::admin_error::AdminError;
use tidegate_store::sinks::bucket::BucketError;
use tidegate_store::stored::{self, FileError};
use tidegate_topics::TopicError;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot use {0}; {remedy}", remedy = stored::remedy(&.0.source))]
    File(#[from] FileError),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Topic(#[from] TopicError),
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    #[error("{place} holds no backup; check its name, and that it is mounted")]
    Empty { place: String },
    #[error("{place} is a single repository; name the folder above it, and choose this one with --repository")]
    SingleRepository { place: String },
    #[error("{place} no longer holds this server's backup; mount it, or delete {} to start a new one", state.display())]
    Emptied { place: String, state: PathBuf },
    #[error("{place} is full, so its oldest daily snapshots are being deleted; make room there")]
    Full { place: String },
    #[error(
        "this server is behind its backup, which has a later state of {what}; restore the server, or run \"tidegate \
         backup repair --accept-loss\" to go on in a new repository"
    )]
    WentBack { what: String },
    #[error("the backup is from another version of Tidegate; use the version that wrote it")]
    Version,
    #[error("the backup has no snapshot from before that time; \"tidegate backup verify\" lists them")]
    NoSnapshot,
    #[error(
        "two servers have written to this backup: {earlier}, and {later}, which was set up later; name the right one \
         with --repository. After a theft that is the later one, and after a trial of a restore the earlier one"
    )]
    TwoServers { earlier: String, later: String },
    #[error("the server has replaced parts of its backup meanwhile; run this command again")]
    Overtaken,
    #[error(
        "{} belongs to an existing server, and nothing is overwritten; restore on a new machine or to an empty \
         directory. To set that server back, or to undo a \"tidegate init\", see docs/how-to/disasters.md",
        path.display()
    )]
    InUse { path: PathBuf },
    #[error("the backup names the file {name:?}, which is no plain relative path; do not trust this backup")]
    UnsafeName { name: String },
}
