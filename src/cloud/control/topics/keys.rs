//! Appends records to the keys topic, and applies those that are read to the members and to the table of tag secrets.
//!
//! "This process's files" are its join secret and its key for broker tokens. They determine a *generation* of tag
//! secrets, which the process records in the topic if it is new.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::error::{AppendError, RequestError};
use super::progress::Topic;
use super::replica::{Replica, SharedState};
use super::revocations::RevocationsFile;
use crate::state::ControlState;
use crate::state::membership::record::{Change, Generation, Record, RecordError};
use crate::state::membership::{Members, Refused, revocation_by};
use crate::state::rollout::{BATCH_MAX, GatewayName};
use tidegate_cloud_config::CloudConfig;
use tidegate_pulsar::names;
use tidegate_store::senders::Senders;
use tidegate_topics::{Cut, Entry, OutgoingMessage, ReadBackWriter, TopicError, Writer};

/// Time after which a revocation is saved or appended again if that has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

pub struct KeysTopic {
    replica: Arc<Replica>,
    pub(super) writer: ReadBackWriter<Result<(), Refused>>,
    /// The table of tag secrets, with which the store checks who has sent each batch.
    pub senders: Senders,
    /// The generation of tag secrets that this process's files give, or `None` if gateways cannot join.
    generation: Option<Generation>,
    is_join_required: bool,
    is_worker: bool,
    lane_topics: Vec<String>,
    /// `None` in a worker.
    revocations: Option<RevocationsFile>,
    /// Notified when the file or the topic may lack a revocation.
    revocations_due: Notify,
    /// Notified when the topic has been read, or has a new record.
    pub changed: Notify,
    /// Notified when the topic has been read, or has cleanups that are still to be done.
    pub cleanups_due: Notify,
}

impl KeysTopic {
    pub(super) fn new(
        replica: Arc<Replica>,
        writer: Writer,
        config: &CloudConfig,
        generation: Option<Generation>,
    ) -> Result<Self, TopicError> {
        Ok(Self {
            writer: ReadBackWriter::new(writer),
            senders: Senders::new(config, replica.clock.clone())?,
            generation,
            is_join_required: config.join.required,
            is_worker: config.cloud.is_worker(),
            lane_topics: config.all_lanes().iter().map(|lane| names::lane_topic(&replica.tenant, &lane.name)).collect(),
            revocations: (!config.cloud.is_worker()).then(|| RevocationsFile::open(config)),
            revocations_due: Notify::new(),
            changed: Notify::new(),
            cleanups_due: Notify::new(),
            replica,
        })
    }

    /// Appends a record, and waits until this process has read it back. The inner error says why it had no effect.
    pub async fn append(&self, by: &str, change: Change) -> Result<Result<(), Refused>, AppendError> {
        let payload = Record::new(self.replica.now_ms(), by, change).encode().into();
        let message = OutgoingMessage { key: "record".to_owned(), properties: Vec::new(), payload };
        self.writer.write(message, AppendError::NotReadBack).await
    }

    /// Like [`Self::append`], for a caller that does not care whether the record has an effect.
    pub async fn offer(&self, by: &str, change: Change) -> Result<(), AppendError> {
        let _effect = self.append(by, change).await?;
        Ok(())
    }

    /// Appends an operator's change, unless it would have no effect.
    pub async fn change(&self, by: &str, change: Change) -> Result<(), RequestError> {
        let now_ms = self.replica.now_ms();
        self.replica.with(|state| state.members.check(&change, now_ms)).map_err(RequestError::conflict)?;
        // The change may take a gateway's key, and with that its reports.
        self.record_returned().await?;
        self.append(by, change).await?.map_err(RequestError::conflict)?;
        if let Some(file) = &self.revocations {
            file.save().await;
        }
        Ok(())
    }

    /// Records the gateways that have reported since a restore, if that is new.
    pub async fn record_returned(&self) -> Result<(), AppendError> {
        let returned: Vec<GatewayName> = self
            .replica
            .with(|state| state.members.unheard().keys().filter(|name| state.has_returned(name)).cloned().collect());
        // No operator is the author of this record.
        self.account_for(&returned, "").await
    }

    /// Records that nobody waits any longer for `gateways` to report after a restore.
    pub async fn account_for(&self, gateways: &[GatewayName], by: &str) -> Result<(), AppendError> {
        for batch in gateways.chunks(BATCH_MAX) {
            self.offer(by, Change::Accounted { gateways: batch.to_vec(), held: Default::default() }).await?;
        }
        Ok(())
    }

    /// Fails unless this process has read the topic once, and understood all of it.
    pub fn require_read(&self) -> Result<(), RequestError> {
        self.replica.require_read(Topic::Keys)?;
        match self.replica.with(|state| state.unsupported_record.clone()) {
            Some(problem) => Err(RequestError::Unavailable(problem)),
            None => Ok(()),
        }
    }

    /// Waits until this process has applied all records that were stored before now, and the topic has the
    /// generation of its join secret.
    pub async fn catch_up(&self) -> Result<(), RequestError> {
        self.require_read()?;
        let caught_up = Box::pin(self.senders.catch_up(Instant::now())).await;
        caught_up.map_err(|e| RequestError::Unavailable(format!("the keys topic cannot be read: {e}")))?;
        self.require_read()?;
        self.begin_generation().await
    }

    /// Returns the current end of all lanes.
    pub async fn cut(&self) -> Result<Cut, RequestError> {
        let cut = Box::pin(Cut::now(&self.replica.cluster, &self.lane_topics, self.replica.now_ms())).await;
        cut.map_err(|e| RequestError::Unavailable(format!("cannot find the end of the lanes: {e}")))
    }

    /// Returns whether a gateway that has not joined may have delivered under this name. Joining must not make those
    /// events look forged.
    pub fn may_have_untagged_events(&self, name: &GatewayName) -> bool {
        let has_joined = self.replica.with(|state| state.members.get(name).is_some_and(|gateway| gateway.has_joined()));
        !self.is_join_required && !has_joined
    }

    /// Records the generation of this process's files, unless the topic has it.
    pub async fn begin_generation(&self) -> Result<(), RequestError> {
        let Some(generation) = &self.generation else { return Ok(()) };
        if self.replica.with(|state| state.members.has_generation(generation)) {
            return Ok(());
        }
        // The first generation ends no secret, so the lanes need not exist yet.
        let is_first = self.replica.with(|state| state.members.tag_generation().is_empty());
        let cut = if is_first { Cut::default() } else { self.cut().await? };
        // No operator is the author of this record.
        Ok(self.offer("", Change::GenerationBegun { generation: generation.clone(), cut }).await?)
    }

    /// Returns whether the current tag secrets were given under other files than those of this process.
    pub fn has_to_replace_tag_secrets(&self) -> bool {
        self.replica.with(|state| self.lacks_generation(&state.members))
    }

    fn lacks_generation(&self, members: &Members) -> bool {
        let Some(generation) = &self.generation else { return false };
        // A worker need not have the key for broker tokens.
        let is_known = if self.is_worker && generation.token_key.is_none() {
            members.has_join_secret_of(generation)
        } else {
            members.has_generation(generation)
        };
        !is_known && !members.tag_generation().is_empty()
    }

    /// Saves the revocations, and appends those that the topic has lost, until `stop` is canceled.
    pub async fn maintain(self: Arc<Self>, stop: CancellationToken) {
        let maintaining = async {
            loop {
                let _ = tokio::time::timeout(RETRY_INTERVAL, self.revocations_due.notified()).await;
                if let Some(file) = &self.revocations {
                    file.save().await;
                }
                let lost = {
                    let shared = self.replica.lock();
                    if shared.progress.keys.is_current { self.lost_revocations(&shared) } else { Vec::new() }
                };
                for change in lost {
                    if let Err(error) = self.offer("", change).await {
                        tracing::warn!(%error, "cannot append a revocation to the keys topic again; retrying");
                        break;
                    }
                }
            }
        };
        stop.run_until_cancelled(maintaining).await;
    }

    /// Applies the lost revocations, before the topic counts as read and a revoked key could get credentials.
    pub(super) fn caught_up(&self) {
        let mut shared = self.replica.lock();
        // A snapshot of the reports counts only the records that are in the topic.
        let records = shared.state.records;
        for change in self.lost_revocations(&shared) {
            tracing::warn!("the keys topic has lost a revocation; applying it again");
            // This change is never refused.
            let _ = self.apply_record(&mut shared.state, Record::new(self.replica.now_ms(), "", change));
        }
        shared.state.records = records;
    }

    /// Wakes the tasks that can work only when the topic counts as read.
    pub(super) fn announce_read(&self) {
        self.changed.notify_one();
        self.revocations_due.notify_one();
        self.cleanups_due.notify_one();
    }

    fn lost_revocations(&self, shared: &SharedState) -> Vec<Change> {
        let lost = self.revocations.iter().flat_map(|file| file.missing_in(&shared.appended_revocations));
        lost.map(|revocation| Change::RevokedAgain(Box::new(revocation))).collect()
    }

    pub(super) fn apply(&self, entry: &Entry) {
        let mut shared = self.replica.lock();
        shared.progress.keys.problem = None;
        let bytes = entry.payload.as_deref().unwrap_or_default();
        match Record::decode(bytes) {
            Ok(record) => {
                let revocation = revocation_by(&shared.state.members, &record, bytes);
                let applied = self.apply_record(&mut shared.state, record);
                if let (Ok(()), Some(revocation), Some(file)) = (&applied, revocation, &self.revocations) {
                    shared.appended_revocations.insert(revocation.record);
                    file.add(revocation);
                    self.revocations_due.notify_one();
                }
                shared.announce_sends();
                self.writer.notify(entry, applied);
            }
            Err(error @ RecordError::Newer(_)) => {
                tracing::error!("{error}");
                shared.state.unsupported_record = Some(error.to_string());
            }
            Err(reason) => self.writer.report_unusable(entry, &reason.to_string()),
        }
        // After a record that this version cannot read, the table is incomplete. Calling it up to date would make
        // genuine events look forged.
        if shared.state.unsupported_record.is_none() {
            self.senders.set_read_through(entry.position);
        }
    }

    fn apply_record(&self, state: &mut ControlState, record: Record) -> Result<(), Refused> {
        let changed = state.apply_record(record);
        for name in changed.iter().flatten() {
            match state.members.get(name).and_then(|gateway| gateway.sender(self.is_join_required)) {
                Some(sender) => self.senders.set(name.as_str(), sender),
                None => self.senders.remove(name.as_str()),
            }
        }
        if self.generation.is_some() {
            self.senders.set_lacks_generation(self.lacks_generation(&state.members));
        }
        if !state.members.cleanups().is_empty() {
            self.cleanups_due.notify_one();
        }
        changed.map(|_names| ())
    }
}
