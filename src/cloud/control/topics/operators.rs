//! Appends added and removed operators to the descriptions topic, and applies those that are read.
//!
//! Each process also keeps them in a file, so that they can log in while the broker is down. If the broker loses a
//! record, the process appends it again.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use super::descriptions::{BY, MessageKind};
use super::error::{AppendError, RequestError};
use super::replica::Replica;
use crate::state::operators::{OperatorRecord, Roster};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_topics::{Entry, ReadBackWriter, Writer};

const FILE_FORMAT: StateFormat = StateFormat::new("operators", 1, 16 << 20);
/// Time between two comparisons of the roster with the topic and the file.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

pub struct OperatorsTopic {
    replica: Arc<Replica>,
    writer: ReadBackWriter<()>,
    roster: watch::Sender<Arc<Roster>>,
    file: PathBuf,
    /// The content of the file.
    saved: Mutex<Arc<Roster>>,
}

/// Returns the names of the added operators that the process of `config` last knew. Blocks on disk I/O.
pub fn saved_operator_names(config: &CloudConfig) -> Vec<String> {
    let roster: Roster = FILE_FORMAT.read(&file_of(config)).ok().flatten().unwrap_or_default();
    roster.added.into_iter().map(|sealed| sealed.operator.name).collect()
}

fn file_of(config: &CloudConfig) -> PathBuf {
    config.cloud.data_dir.join(format!("operators-{}", config.pulsar.tenant))
}

impl OperatorsTopic {
    /// Blocks on disk I/O.
    pub(super) fn open(replica: Arc<Replica>, writer: Writer, config: &CloudConfig) -> Self {
        let file = file_of(config);
        let roster: Arc<Roster> = FILE_FORMAT.load(&file).unwrap_or_default();
        let saved = Mutex::new(roster.clone());
        Self { replica, writer: ReadBackWriter::new(writer), roster: watch::Sender::new(roster), file, saved }
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<Roster>> {
        self.roster.subscribe()
    }

    pub fn roster(&self) -> Arc<Roster> {
        self.roster.borrow().clone()
    }

    /// Appends `record`, and waits until this process has read it back and saved it.
    pub async fn append(&self, record: &OperatorRecord, by: &str) -> Result<(), RequestError> {
        let message = MessageKind::Operator.message(record, vec![(BY, by.to_owned())])?;
        self.writer.write(message, AppendError::NotReadBack).await?;
        self.save().await;
        Ok(())
    }

    pub(super) fn apply(&self, entry: &Entry) {
        let Ok(record) = serde_json::from_slice::<OperatorRecord>(entry.payload.as_deref().unwrap_or_default()) else {
            return self.writer.report_unusable(entry, "it is not a valid change of the operators");
        };
        self.replica.lock().appended_operators.apply(&record);
        self.roster.send_if_modified(|roster| Arc::make_mut(roster).apply(&record));
        self.writer.notify(entry, ());
    }

    /// Saves the roster, and appends the records that the topic lacks, until `stop` is canceled.
    pub async fn maintain(self: Arc<Self>, stop: CancellationToken) {
        let mut changes = self.subscribe();
        let maintaining = async {
            loop {
                self.save().await;
                for record in self.lost_records() {
                    if let Err(error) = self.append(&record, "the server").await {
                        tracing::warn!(%error, "cannot append an operator to the descriptions topic again; retrying");
                        break;
                    }
                }
                let _ = tokio::time::timeout(CHECK_INTERVAL, changes.changed()).await;
            }
        };
        stop.run_until_cancelled(maintaining).await;
    }

    fn lost_records(&self) -> Vec<OperatorRecord> {
        let roster = self.roster();
        let shared = self.replica.lock();
        if !shared.progress.descriptions.is_current {
            return Vec::new();
        }
        // A record that would have no effect must not be appended again and again.
        let mut appended = shared.appended_operators.clone();
        let mut lost = roster.missing_in(&appended);
        lost.retain(|record| appended.apply(record));
        lost
    }

    async fn save(&self) {
        let mut saved = self.saved.lock().await;
        let roster = self.roster();
        if roster == *saved {
            return;
        }
        let file = self.file.clone();
        // The panic hook logs a panic.
        match spawn_blocking(move || FILE_FORMAT.write_private(&file, &roster).map(|()| roster)).await {
            Ok(Ok(roster)) => *saved = roster,
            Ok(Err(error)) => {
                let file = self.file.display();
                tracing::warn!(%file, %error, "cannot save the operators; after a start, logins need the broker");
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn records_and_file_match_their_samples() {
        let mut roster = Roster::default();
        for record in Sample::named("operators-topic.json").check_json(Unknown::FieldsIgnored) {
            assert!(roster.apply(&record));
        }
        assert_eq!(
            Sample::named("operators.json").check_state_file::<Roster>(FILE_FORMAT, Unknown::FieldsIgnored),
            [roster]
        );
    }
}
