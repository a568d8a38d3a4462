//! Keeps the record of what each directory has set, in the descriptions topic. Only `config apply` interprets it.
//!
//! That command replaces the record before each change. Of two that have read the same version, the second is refused.

use std::sync::Arc;

use super::descriptions::{MessageKind, require_understood};
use super::error::{AppendError, RequestError};
use super::replica::Replica;
use tidegate_api::directories::Directories;
use tidegate_topics::{Entry, OutgoingMessage, ReadBackWriter, Writer};

/// The key of its messages.
pub(super) const KEY: &str = "directories";

pub struct DirectoriesTopic {
    replica: Arc<Replica>,
    /// The result is the new version.
    writer: ReadBackWriter<Result<u64, OutdatedError>>,
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("somebody else has applied a directory meanwhile, so nothing was changed; apply yours again")]
struct OutdatedError;

impl DirectoriesTopic {
    pub(super) fn new(replica: Arc<Replica>, writer: Writer) -> Self {
        Self { replica, writer: ReadBackWriter::new(writer) }
    }

    pub fn current(&self) -> Result<Directories, RequestError> {
        let shared = self.replica.lock();
        require_understood(&shared)?;
        Ok(shared.state.directories.clone())
    }

    /// Appends `directories`, and waits until this process has read them back. Returns the new version.
    pub async fn replace(&self, directories: &Directories) -> Result<u64, RequestError> {
        if directories.version != self.current()?.version {
            return Err(RequestError::conflict(OutdatedError));
        }
        let message = OutgoingMessage { key: KEY.to_owned(), ..MessageKind::Change.message(directories, Vec::new())? };
        self.writer.write(message, AppendError::NotReadBack).await?.map_err(RequestError::conflict)
    }

    pub(super) fn apply(&self, entry: &Entry) {
        let Ok(new) = serde_json::from_slice::<Directories>(entry.payload.as_deref().unwrap_or_default()) else {
            return self.writer.report_unusable(entry, "it is not the record of the directories");
        };
        let current = &mut self.replica.lock().state.directories;
        // A higher version follows messages that are lost.
        if new.version < current.version {
            return self.writer.notify(entry, Err(OutdatedError));
        }
        *current = Directories { version: new.version.saturating_add(1), ..new };
        self.writer.notify(entry, Ok(current.version));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn record_matches_its_sample() {
        Sample::named("directories.json").check_json::<Directories>(Unknown::FieldsIgnored);
    }
}
