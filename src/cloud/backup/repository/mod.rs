//! A restic repository that survives any single fault. Only this module uses rustic_core. Every method blocks.
//!
//! ```text
//! PLACE/NAME/config, keys/, snapshots/, index/, data/    as restic defines them
//! PLACE/NAME/copies/…                                    all of that again, but of the files' data only the vital
//! ```
//! Each blob of data has a pack of its own. So a fault costs one blob, data is never written again to free space, and
//! a reader beside the server never finds it moved.
//!
//! Architecture invariants:
//! - A snapshot is written last, and only if it has every file whole and all second copies exist.
//! - No date decides the order of snapshots, or what is deleted.
//! - One handle writes, and it takes no lock. A read-only handle writes nothing.

mod backend;
mod password;
mod place;
mod read;
#[cfg(test)]
mod tests;
mod upkeep;
mod write;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, io};

use parking_lot::Mutex;
use rustic_core::repofile::{Chunker, ConfigFile};
use rustic_core::{
    Credentials, Id, KeyOptions, OpenStatus, ReadBackend as _, RepositoryBackends, RepositoryOptions, RusticResult,
};

use self::backend::Backend;
pub use self::backend::Object;
pub use self::password::{PASSWORD_FILE, Password};
pub use self::place::Place;
use self::read::Index;
pub use self::read::{FileCopy, Snapshot, Snapshots};
pub use self::write::{Entry, Opener, Source};
use tidegate_common::sys::files;
use tidegate_store::sinks::bucket::BucketError;
use tidegate_store::stored::{self, FileError};

/// Files are cut at fixed offsets, because no file of a server moves its content.
const BLOB_BYTES: usize = 4 << 20;
const TREE_PACK_BYTES: u32 = 1 << 20;

/// The version of restic's format that compresses. restic reads it from 0.14 on.
const FORMAT_VERSION: u32 = 2;

/// restic refuses a repository without an irreducible polynomial, though fixed cuts do not use it.
const POLYNOMIAL: u64 = 0x003d_a335_8b4d_c173;

/// The start of the tag that has a snapshot's number.
const NUMBER_TAG: &str = "number=";

/// The name of the group of each vital file. restic shows it, and restores only numeric owners.
const VITAL_GROUP: &str = "vital";

type Result<T, E = RepositoryError> = std::result::Result<T, E>;

/// An open repository. Call one method at a time. The handle stays usable after an error.
pub struct Repository {
    backend: Arc<Backend>,
    library: rustic_core::Repository<OpenStatus>,
    /// `None` for a read-only handle.
    password: Option<Password>,
    index: Mutex<Option<Arc<Index>>>,
    /// Whether the index is known to list exactly the packs that exist.
    is_consistent: AtomicBool,
    /// The repairs that [`Self::repair`] has yet to return.
    repairs: Mutex<VecDeque<Damage>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The path of the damaged or missing file within the repository.
    pub object: String,
    pub has_good_copy: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum RepositoryError {
    #[error("cannot use {0}; {remedy}", remedy = stored::remedy(&.0.source))]
    File(#[from] FileError),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error("{repository} holds no backup; check its name, and that it is mounted")]
    Missing { repository: String },
    #[error(
        "the passphrase does not open the backup {repository}; use the one that \"tidegate init\" printed, unless \
         \"backup key\" or \"keys recover\" has printed another since"
    )]
    Passphrase { repository: String },
    #[error("{} holds no password of a backup; run \"tidegate backup key\"", path.display())]
    PasswordFile { path: PathBuf },
    #[error("{what} is damaged or missing in the backup; if its server exists, run \"tidegate backup repair\" there")]
    Damaged { what: String },
    #[error("the backup names the file {name:?}, which is no plain relative path; do not trust this backup")]
    UnsafeName { name: String },
    #[error("the backup is open only for reading; report this as a bug")]
    ReadOnly,
    #[error("cannot write a file from the backup: {0}; check the disk")]
    Output(io::Error),
    #[error("cannot use the backup ({reason}); run \"tidegate backup repair\"")]
    Library { reason: String },
    /// The path of each entry that could not be read, with the reason.
    #[error("cannot copy {}; check the server's disk", describe_first(.0))]
    Sources(Vec<(String, io::Error)>),
}

impl Repository {
    /// Opens the repository, and first creates it if it does not exist.
    pub fn create(place: &Place, name: &str, password: &Password) -> Result<Self> {
        match Self::open(place, name, password) {
            Err(RepositoryError::Missing { .. }) => {}
            opened => return opened,
        }
        let config = ConfigFile {
            chunker: Some(Chunker::FixedSize),
            chunk_size: Some(BLOB_BYTES),
            // A pack is closed once it has this size, which is after its first blob.
            datapack_size: Some(1),
            datapack_growfactor: Some(0),
            treepack_size: Some(TREE_PACK_BYTES),
            treepack_growfactor: Some(0),
            ..ConfigFile::new(FORMAT_VERSION, Id::random().into(), POLYNOMIAL)
        };
        let backend = Arc::new(Backend::new(place, name));
        let key = Credentials::Masterkey(password.master_key());
        // The key file follows before the first snapshot, as it does when it is lost.
        backend.run(|| connect(&backend)?.init_with_config(&key, &KeyOptions::default(), config))?;
        Self::open(place, name, password)
    }

    pub fn open(place: &Place, name: &str, password: &Password) -> Result<Self> {
        Ok(Self { password: Some(password.clone()), ..Self::open_read_only(place, name, password)? })
    }

    pub fn open_read_only(place: &Place, name: &str, password: &Password) -> Result<Self> {
        ensure_plain(name)?;
        let backend = Arc::new(Backend::new(place, name));
        let key = Credentials::Masterkey(password.master_key());
        let configs = backend.read_configs()?;
        for config in &configs {
            backend.set_config(config.clone().into());
            let Some(library) = backend.try_read(|| connect(&backend)?.open(&key))? else { continue };
            backend.examine(&Object::config())?;
            return Ok(Self {
                backend,
                library,
                password: None,
                index: Mutex::default(),
                is_consistent: AtomicBool::new(false),
                repairs: Mutex::default(),
            });
        }
        let repository = backend.location();
        Err(match &configs[..] {
            [] => RepositoryError::Missing { repository },
            [first, second] if first == second && !first.is_empty() => RepositoryError::Passphrase { repository },
            _ => RepositoryError::Damaged {
                what: format!("the passphrase is wrong, or else each copy of {repository}/config"),
            },
        })
    }

    pub fn name(&self) -> &str {
        &self.backend.name
    }

    /// Writes a snapshot with all `entries`, or none. Another attempt does not store the same data again.
    pub fn write(&self, at_ms: i64, note: &str, entries: &[Entry]) -> Result<Snapshot> {
        self.ensure_writable()?;
        self.ensure_consistent()?;
        let archived = write::archive(self, at_ms, note, entries);
        let written = archived.and_then(|snapshot| write::commit(self, snapshot, entries));
        self.is_consistent.store(matches!(written, Ok(_) | Err(RepositoryError::Sources(_))), Ordering::Relaxed);
        written
    }

    /// Fails if the repository was deleted, or its disk is no longer mounted.
    pub fn ensure_present(&self) -> Result<()> {
        if !self.backend.has_config()? {
            return Err(RepositoryError::Missing { repository: self.backend.location() });
        }
        Ok(())
    }

    /// Returns another handle of rustic_core, which uses one up to read the index.
    fn reopen(&self) -> RusticResult<rustic_core::Repository<OpenStatus>> {
        connect(&self.backend)?.open(&Credentials::Masterkey(self.library.key()))
    }

    fn ensure_writable(&self) -> Result<&Password> {
        let password = self.password.as_ref().ok_or(RepositoryError::ReadOnly)?;
        self.ensure_present()?;
        Ok(password)
    }
}

impl RepositoryError {
    /// Returns whether the place has no space left.
    pub fn is_full(&self) -> bool {
        match self {
            Self::File(error) => files::is_full(&error.source),
            other => matches!(other, Self::Bucket(BucketError::Full { .. })),
        }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = if self.has_good_copy { "its other copy was used" } else { "it has no good copy" };
        write!(f, "{} is damaged or missing, and {outcome}", self.object)
    }
}

fn connect(backend: &Arc<Backend>) -> RusticResult<rustic_core::Repository<()>> {
    let options = RepositoryOptions::default().no_cache(true);
    rustic_core::Repository::new(&options, &RepositoryBackends::new(backend.clone(), None))
}

/// Fails unless `name` is one ordinary part of a path.
fn ensure_plain(name: &str) -> Result<()> {
    if matches!(name, "" | "." | "..") || name.contains(['/', '\0']) {
        return Err(RepositoryError::UnsafeName { name: name.chars().take(64).collect() });
    }
    Ok(())
}

fn describe_first(failures: &[(String, io::Error)]) -> String {
    failures.first().map(|(path, error)| format!("{path}: {error}")).unwrap_or_default()
}
