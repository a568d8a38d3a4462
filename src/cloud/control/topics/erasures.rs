//! Appends erasures to the descriptions topic, and passes those that are read on to the store.
//!
//! Each process also keeps them in a file. If the broker loses an erasure, as in a restore, the process appends it again.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::descriptions::{MessageKind, require_understood};
use super::error::{AppendError, RequestError};
use super::replica::Replica;
use tidegate_api::erasures::Erasure;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_store::erasure::set::{self, ERASURES_MAX, InvalidErasureError};
use tidegate_store::erasure::{ErasureSet, Erasures};
use tidegate_topics::{Entry, ReadBackWriter, Writer};

const FILE_FORMAT: StateFormat = StateFormat::new("erasures", 1, 256 << 20);
/// Time between two comparisons of the erasures with the topic, the file and the clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The `at_ms` of each erasure in the topic, by its ID.
pub(super) type AppendedErasures = BTreeMap<String, i64>;

pub struct ErasuresTopic {
    pub erasures: Erasures,
    replica: Arc<Replica>,
    writer: ReadBackWriter<()>,
    file: PathBuf,
    /// Whether events are stored only after the topic has been read. A cloud that no gateway can join may lack it.
    is_required: bool,
}

impl ErasuresTopic {
    /// Blocks on disk I/O.
    pub(super) fn open(replica: Arc<Replica>, writer: Writer, config: &CloudConfig) -> Self {
        let file = config.cloud.data_dir.join(format!("erasures-{}", config.pulsar.tenant));
        let erasures = Erasures::default();
        for erasure in FILE_FORMAT.load::<Vec<Erasure>>(&file).unwrap_or_default() {
            erasures.add(erasure);
        }
        let is_required = config.join.bundle_file.is_some();
        Self { erasures, replica, writer: ReadBackWriter::new(writer), file, is_required }
    }

    /// Fails like [`require_understood`].
    pub fn current(&self) -> Result<Arc<ErasureSet>, RequestError> {
        require_understood(&self.replica.lock())?;
        Ok(self.erasures.current())
    }

    /// Appends a new erasure, and waits until this process has read it back.
    pub async fn order(&self, erasure: &Erasure) -> Result<(), RequestError> {
        set::check(erasure).map_err(RequestError::invalid)?;
        if set::range_ms(erasure).is_empty() {
            return Err(RequestError::invalid(InvalidErasureError::EmptyRange));
        }
        if self.current()?.all().len() >= ERASURES_MAX {
            return Err(RequestError::conflict(InvalidErasureError::TooMany));
        }
        self.append(erasure).await
    }

    pub(super) fn apply(&self, entry: &Entry) {
        let erasure = serde_json::from_slice::<Erasure>(entry.payload.as_deref().unwrap_or_default());
        let Some(erasure) = erasure.ok().filter(|erasure| set::check(erasure).is_ok()) else {
            return self.writer.report_unusable(entry, "it is not a valid erasure");
        };
        let mut shared = self.replica.lock();
        let at_ms = shared.appended_erasures.entry(erasure.id.clone()).or_insert(erasure.at_ms);
        *at_ms = erasure.at_ms.min(*at_ms);
        drop(shared);
        self.erasures.add(erasure);
        self.writer.notify(entry, ());
    }

    pub(super) fn handle_read_failure(&self) {
        if !self.is_required {
            self.erasures.set_known();
        }
    }

    /// Saves the erasures, and appends those that the topic lacks, until `stop` is canceled.
    pub async fn maintain(self: Arc<Self>, stop: CancellationToken) {
        let mut changes = self.erasures.subscribe();
        let mut saved_version = 0;
        let maintaining = async {
            // No wait for the channel can fail, because `self.erasures` has the sender.
            let _ = changes.wait_for(|set| !set.all().is_empty()).await;
            loop {
                let set = changes.borrow_and_update().clone();
                if set.version != saved_version {
                    saved_version = set.version;
                    self.save(set.clone()).await;
                }
                for erasure in self.erasures_to_append(&set) {
                    if let Err(error) = self.append(&erasure).await {
                        tracing::warn!(%error, "cannot append an erasure to the descriptions topic again; retrying");
                        break;
                    }
                }
                let _ = tokio::time::timeout(CHECK_INTERVAL, changes.changed()).await;
            }
        };
        stop.run_until_cancelled(maintaining).await;
    }

    /// Returns the erasures that the broker has lost. Also ends those that a clock has ordered which was ahead, because
    /// they would cover new events.
    fn erasures_to_append(&self, set: &ErasureSet) -> Vec<Erasure> {
        let clock = &self.replica.clock;
        let trusted_now_ms = clock.is_synchronized().then(|| clock.unix_ms());
        let shared = self.replica.lock();
        if !shared.progress.descriptions.is_current {
            return Vec::new();
        }
        let mut found = Vec::new();
        for erasure in set.all() {
            if let Some(now_ms) = trusted_now_ms.filter(|now_ms| erasure.at_ms > now_ms + SKEW_MS_MAX) {
                found.push(Erasure { to_ms: erasure.to_ms.min(now_ms), at_ms: now_ms, ..erasure.clone() });
            } else if shared.appended_erasures.get(&erasure.id).is_none_or(|at_ms| *at_ms > erasure.at_ms) {
                found.push(erasure.clone());
            }
        }
        found
    }

    async fn append(&self, erasure: &Erasure) -> Result<(), RequestError> {
        let message = MessageKind::Erasure.message(erasure, Vec::new())?;
        Ok(self.writer.write(message, AppendError::NotReadBack).await?)
    }

    async fn save(&self, set: Arc<ErasureSet>) {
        let file = self.file.clone();
        // The panic hook logs a panic.
        if let Ok(Err(error)) = spawn_blocking(move || FILE_FORMAT.write(&file, &set.all())).await {
            let file = self.file.display();
            tracing::warn!(%file, %error, "cannot save the erasures; only the broker has them until the next start");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    /// A message of the topic is one element of the file.
    #[test]
    fn erasures_match_their_sample() {
        let erasures =
            Sample::named("erasures.json").check_state_file::<Vec<Erasure>>(FILE_FORMAT, Unknown::FieldsIgnored);
        assert!(erasures.iter().flatten().all(|erasure| set::check(erasure).is_ok()));
    }
}
