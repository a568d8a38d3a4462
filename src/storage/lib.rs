//! Storage that survives power loss. The outbox keeps events until they are delivered, and the journal persists
//! in-memory state.

mod gather;
pub mod journal;
pub mod outbox;
pub mod persisted;
pub mod state;

mod native;
pub mod sync_barrier;

use std::path::Path;
use std::{fs, io};

/// Removes a file. A missing file is not an error.
fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}
