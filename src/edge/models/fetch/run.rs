//! Downloads one model version to disk: first the pack header, then the missing chunks.
//!
//! The download waits out a lost link. It can be canceled at any time, and the next attempt resumes from the data on
//! disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pulsar::message::proto::ServerError;
use tokio::sync::{MutexGuard, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::entry_locator::{EntryId, EntryLocator};
use super::prefetch::PrefetchDepth;
use super::reader::{PackReader, TopicMessage};
use super::{Content, Fetch, FetchAction, FetchEvent, RESERVE_BYTES, ReadStart, budget, reserve};
use crate::store::{Files, ModelStore, PartialVersion, StoreError, VerifiedVersion, Version};
use tidegate_common::net::Retry;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::duration::millis;
use tidegate_common::sys::token_bucket::TokenBucket;
use tidegate_downlink::link::Settings;
use tidegate_fleet::artifact::{ModelAssignment, TrustStore};
use tidegate_fleet::index::ChunkIndex;
use tidegate_fleet::manifest::{Format, SignedManifest};
use tidegate_fleet::pack::{self, Body, PackHeader, PackHeaderReader};
use tidegate_fleet::report::FetchProgress;
use tidegate_pulsar::names;
use tidegate_pulsar::wire::LinkError;

/// Maximum interval between disk syncs during a model download. A power failure loses at most this much progress.
///
/// On a slow link, each message is synced before the next is requested. Killing the process loses nothing that was
/// written.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a model download pauses to give other pending downloads a turn. Resuming costs a new connection and
/// a scan of the data on disk.
pub const SLICE: Duration = Duration::from_secs(60);

/// Bytes of a data limit that must be left for each requested message, which includes the packets' headers.
const MESSAGE_WIRE_BYTES: u64 = RESERVE_BYTES + RESERVE_BYTES / 12;

/// Maximum number of bytes written between two syncs.
const UNCOMMITTED_BYTES_MAX: u64 = 4 << 20;

/// The model store behind a mutex, accessed on blocking threads.
#[derive(Clone)]
pub struct SharedStore(Arc<Mutex<ModelStore<Files>>>);

impl SharedStore {
    pub fn new(store: ModelStore<Files>) -> Self {
        Self(Arc::new(Mutex::new(store)))
    }

    /// Runs `work` on a blocking thread with the store locked. The work completes even if the future is dropped.
    pub async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut ModelStore<Files>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, FetchError> {
        let store = Arc::clone(&self.0);
        let done = move || work(&mut store.lock());
        blocking(done).await?.map_err(FetchError::from)
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, FetchError> {
    spawn_blocking(work).await.map_err(|e| FetchError::Transient { detail: e.to_string() })
}

/// Bandwidth budget shared by all model downloads, which use it one at a time. Cheap to clone.
#[derive(Clone)]
pub struct SharedFetchBudget {
    budget: Arc<tokio::sync::Mutex<TokenBucket>>,
    origin: Instant,
}

impl SharedFetchBudget {
    /// Creates a budget of `bytes_per_s`, with a burst of one second.
    pub fn new(bytes_per_s: u64) -> Self {
        let budget = Arc::new(tokio::sync::Mutex::new(budget(bytes_per_s)));
        Self { budget, origin: Instant::now() }
    }

    /// Waits for exclusive use of the download rate limiter. Bandwidth reserved by a canceled download counts as used.
    async fn acquire(&self) -> MutexGuard<'_, TokenBucket> {
        let mut budget = self.budget.lock().await;
        // Messages that the previous fetch requested may have been sent, so they are charged.
        let reserved = budget.reserved();
        budget.finish_reservation(reserved, reserved);
        budget
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FetchError {
    /// The model version is unacceptable, for example because of an invalid signature, and is not retried.
    Rejected {
        /// Machine-readable reason code.
        reason: &'static str,
        detail: String,
    },
    /// The topic with the model data is missing or damaged. It may still be replicating to this cluster.
    Pack {
        /// Machine-readable reason code.
        reason: &'static str,
        detail: String,
    },
    /// A local, temporary failure, such as a disk error.
    Transient { detail: String },
    /// The download paused to give other pending model downloads a turn, and will resume later.
    Yielded {
        /// The error that was blocking progress, or empty if there was none.
        detail: String,
    },
}

impl FetchError {
    pub fn detail(&self) -> &str {
        let (Self::Rejected { detail, .. }
        | Self::Pack { detail, .. }
        | Self::Transient { detail }
        | Self::Yielded { detail }) = self;
        detail
    }

    fn pack(reason: &'static str, detail: impl ToString) -> Self {
        Self::Pack { reason, detail: detail.to_string() }
    }
}

impl std::convert::From<StoreError> for FetchError {
    fn from(error: StoreError) -> Self {
        let detail = error.to_string();
        let refused = |reason| Self::Rejected { reason, detail: detail.clone() };
        match &error {
            StoreError::Manifest { source, .. } => refused(source.code()),
            StoreError::VersionReused { .. } => refused("version-reused"),
            StoreError::NoSpace { .. } => refused("no-room"),
            StoreError::ManifestMismatch { .. } => refused("not-the-model"),
            StoreError::NoPreviousVersion { .. } => refused("nothing-before"),
            StoreError::Index(_) => Self::pack("pack-damaged", &detail),
            StoreError::Io { .. }
            | StoreError::InUse(_)
            | StoreError::Busy { .. }
            | StoreError::Incomplete { .. }
            | StoreError::Missing { .. }
            | StoreError::Damaged { .. } => Self::Transient { detail },
        }
    }
}

/// Progress of the current model download, for status reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DownloadProgress {
    /// The version being downloaded and the number of bytes already on disk.
    pub fetching: Option<(Version, FetchProgress)>,
    /// Human-readable reason why the download is stalled, if it is.
    pub stall_reason: Option<String>,
}

pub struct FetchJob {
    pub store: SharedStore,
    pub link: Settings,
    pub assigned: ModelAssignment,
    /// Keys that are trusted to sign the manifest.
    pub trust: Arc<TrustStore>,
    /// Model versions that must not be deleted to free space, because the cloud has assigned them to this gateway.
    pub keep: BTreeSet<Version>,
    /// Required model format, if this gateway needs a specific one.
    pub format: Option<Format>,
    pub budget: SharedFetchBudget,
    pub progress: watch::Sender<DownloadProgress>,
    /// Whether other model downloads are pending. If so, this one pauses after [`SLICE`] to give them a turn.
    pub others_waiting: watch::Receiver<bool>,
}

/// Downloads the assigned version unless it is already on disk, and verifies it.
///
/// Waits indefinitely for the link, unless other versions are waiting.
pub async fn fetch(job: &FetchJob) -> Result<VerifiedVersion, FetchError> {
    let mut budget = job.budget.acquire().await;
    let mut run = FetchRun { job, started: Instant::now(), retry: Retry::new(job.link.retry) };
    let name = job.assigned.name.clone();
    let version = job.assigned.version;
    run.report_progress(0, 0);
    let of = name.clone();
    let stored_header = job.store.with(move |store| Ok(store.header(&of, version)));
    let (signed, index) = match stored_header.await?.map(|head| run.check(head)) {
        Some(Ok(checked)) => checked,
        // The header on disk is missing, damaged, or belongs to another manifest.
        None | Some(Err(_)) => {
            let head = run.fetch_header(&mut budget).await?;
            run.check(head)?
        }
    };
    let of_bytes = signed.manifest().size;
    let keep = job.keep.clone();
    let index = Arc::new(index);
    let partial = job.store.with(move |store| store.prepare(&signed, &index, &keep)).await?;
    let Some(assembling) = partial else {
        let trust = Arc::clone(&job.trust);
        return job.store.with(move |store| store.verify(&name, version, &trust)).await;
    };
    let assembling = run.fetch_pieces(assembling, &mut budget, of_bytes).await?;
    job.store.with(move |store| store.finish(assembling)).await
}

struct FetchRun<'j> {
    job: &'j FetchJob,
    started: Instant,
    retry: Retry,
}

/// An open Pulsar reader on a model's topic, with the timing of its requests.
struct OpenPack {
    pack: u64,
    reader_id: u64,
    reader: PackReader,
    /// Whether the topic's last message has been received.
    ended: bool,
    /// The request time of each outstanding message, and whether it was the only outstanding request at that time.
    requests: VecDeque<(Instant, bool)>,
    done: Instant,
}

impl OpenPack {
    fn end_event(&self) -> FetchEvent {
        FetchEvent::End { reader_id: self.reader_id }
    }

    fn permit(&mut self) {
        self.requests.push_back((Instant::now(), self.requests.is_empty()));
        self.reader.permit();
    }

    fn finish_message(&mut self, content: Content, id: EntryId, locator: &mut EntryLocator) {
        if let Content::Part { position: place, .. } = content {
            locator.record(place, id);
        }
        self.ended |= locator.is_end(id);
        self.done = Instant::now();
    }

    fn record_arrival(&mut self, prefetch: &mut PrefetchDepth, bytes: u64) {
        if let Some((requested_at, alone)) = self.requests.pop_front() {
            prefetch.record_message(bytes, requested_at.max(self.done).elapsed(), alone);
        }
    }
}

impl FetchRun<'_> {
    fn now_ms(&self) -> u64 {
        millis(self.job.budget.origin.elapsed())
    }

    /// Returns whether this download has used up its time slice while other model downloads are pending.
    fn should_yield(&self) -> bool {
        self.started.elapsed() >= SLICE && *self.job.others_waiting.borrow()
    }

    fn topic(&self, pack: u64) -> String {
        names::pack_topic(&self.job.link.tenant, self.job.assigned.name.as_str(), pack)
    }

    fn report_progress(&self, bytes: u64, of_bytes: u64) {
        let name = self.job.assigned.name.clone();
        let version = self.job.assigned.version;
        let fetching = Some(((name, version), FetchProgress { version, bytes, of_bytes }));
        self.job.progress.send_replace(DownloadProgress { fetching, stall_reason: None });
    }

    /// Waits with backoff after a Pulsar connection error. If the model's topic does not exist, returns
    /// [`FetchError::Pack`] instead of waiting.
    async fn wait(&mut self, error: LinkError) -> Result<(), FetchError> {
        if let LinkError::Refused { code: ServerError::TopicNotFound, .. } = error {
            return Err(FetchError::pack("pack-missing", error));
        }
        let text = error.to_string();
        if self.job.progress.borrow().stall_reason.as_ref() != Some(&text) {
            let name = &self.job.assigned.name;
            let version = self.job.assigned.version;
            tracing::info!(%name, version, "model download failed and will be retried: {text}");
        }
        self.job.progress.send_modify(|progress| progress.stall_reason = Some(text.clone()));
        if self.should_yield() {
            return Err(FetchError::Yielded { detail: text });
        }
        self.retry.wait(error.failure()).await;
        Ok(())
    }

    /// Returns the number of messages that the data limits and quiet hours of the uplink allow now.
    fn affordable(&self) -> u32 {
        let bytes = self.job.link.connector.traffic.available(MESSAGE_WIRE_BYTES).unwrap_or(0);
        u32::try_from(bytes / MESSAGE_WIRE_BYTES).unwrap_or(u32::MAX)
    }

    /// Waits until the data limits and quiet hours of the uplink allow a message.
    async fn wait_while_paused(&self) {
        let traffic = &self.job.link.connector.traffic;
        let mut changes = traffic.limit_changes();
        while let Err(reason) = traffic.available(MESSAGE_WIRE_BYTES) {
            let reason = Some(reason.to_string());
            self.job
                .progress
                .send_if_modified(|now| std::mem::replace(&mut now.stall_reason, reason.clone()) != reason);
            let _ = changes.changed().await;
        }
    }

    async fn lost(&mut self, fetch: &mut Fetch<'_>, error: LinkError) -> Result<(), FetchError> {
        fetch.handle(FetchEvent::Lost);
        self.wait(error).await
    }

    /// Verifies the signature of a downloaded manifest, and checks that the manifest and chunk index belong to the
    /// requested model version.
    fn check(&self, head: PackHeader) -> Result<(SignedManifest, ChunkIndex), FetchError> {
        let signed = SignedManifest::verify(&head.manifest, &self.job.trust)
            .map_err(|e| FetchError::Rejected { reason: e.code(), detail: e.to_string() })?;
        let manifest = signed.manifest();
        let assigned = &self.job.assigned;
        if (&manifest.name, manifest.version, signed.digest()) != (&assigned.name, assigned.version, assigned.digest) {
            let detail = format!(
                "the pack for version {} of {} contains manifest {} (version {} of {}), but manifest {} is assigned; \
                 assign the published manifest",
                assigned.version,
                assigned.name,
                signed.digest(),
                manifest.version,
                manifest.name,
                assigned.digest
            );
            return Err(FetchError::Rejected { reason: "digest-mismatch", detail });
        }
        if self.job.format.is_some_and(|format| format != manifest.format) {
            let name = &manifest.name;
            let version = manifest.version;
            let detail = format!(
                "version {version} of {name} is signed as opaque, but an [[inference]] section of this gateway uses \
                 it; publish it as onnx, or remove it from [[inference]]"
            );
            return Err(FetchError::Rejected { reason: "not-onnx", detail });
        }
        head.index.check_manifest(manifest).map_err(|e| FetchError::pack("pack-damaged", e))?;
        Ok((signed, head.index))
    }

    async fn fetch_header(&mut self, budget: &mut TokenBucket) -> Result<PackHeader, FetchError> {
        loop {
            self.wait_while_paused().await;
            match self.try_fetch_header(budget).await {
                Ok(head) => return head,
                Err(error) => self.wait(error).await?,
            }
        }
    }

    async fn try_fetch_header(
        &mut self,
        budget: &mut TokenBucket,
    ) -> Result<Result<PackHeader, FetchError>, LinkError> {
        let topic = self.topic(self.job.assigned.version);
        let mut reader = PackReader::connect(&self.job.link, &topic).await?;
        let Some(last) = reader.start(None).await? else { return Ok(Err(missing(&topic))) };
        let mut parts = PackHeaderReader::default();
        loop {
            while let Err(until_ms) = reserve(budget, self.now_ms()) {
                // No other reservation is held here, so `until_ms` is always set.
                sleep_until(self.until(until_ms).unwrap_or_else(Instant::now)).await;
            }
            reader.permit();
            let message = reader.next().await;
            let bytes = message.as_ref().ok().and_then(|message| message.bytes.as_ref());
            budget.finish_reservation(RESERVE_BYTES, bytes.map_or(0, |bytes| bytes.len() as u64));
            let message = message?;
            let whole = match message.bytes.as_deref().map(pack::decode) {
                Some(Ok(pack::PackMessage { position, body: Body::Head(part), .. }))
                    if position >= parts.next_position() =>
                {
                    parts.push(position, part)
                }
                // Ignore a duplicate header message.
                Some(Ok(pack::PackMessage { body: Body::Head(_), .. })) => Ok(None),
                Some(Ok(_)) | None => Err(pack::PackError::Damaged("the pack does not start with a header")),
                Some(Err(e)) => Err(e),
            };
            match whole {
                Ok(Some(head)) => return Ok(Ok(head)),
                Ok(None) if message.id >= last => {
                    return Ok(Err(FetchError::pack(
                        "pack-incomplete",
                        format!("the pack in {topic} ends before its header is complete"),
                    )));
                }
                Ok(None) => self.retry.outage.end(),
                Err(e) => {
                    return Ok(Err(FetchError::pack("pack-damaged", format!("cannot read the pack in {topic}: {e}"))));
                }
            }
        }
    }

    /// Downloads the missing pieces of a model version and writes them to its partial file.
    async fn fetch_pieces(
        &mut self,
        mut assembling: PartialVersion<Files>,
        budget: &mut TokenBucket,
        of_bytes: u64,
    ) -> Result<PartialVersion<Files>, FetchError> {
        let plan = assembling.plan();
        self.report_progress(of_bytes.saturating_sub(plan.bytes), of_bytes);
        let mut locators: BTreeMap<u64, EntryLocator> =
            plan.packs.iter().map(|(pack, wanted)| (*pack, EntryLocator::new(wanted.message_count))).collect();
        let mut fetch = Fetch::new(plan, budget);
        let mut reading = None::<OpenPack>;
        let mut committed = Instant::now();
        let mut prefetch = PrefetchDepth::default();
        loop {
            let affordable = self.affordable();
            let is_idle = reading.as_ref().is_none_or(|r| r.requests.is_empty());
            fetch.set_prefetch(if self.should_yield() { 0 } else { prefetch.ahead().min(affordable) });
            if self.should_yield() && is_idle {
                return Err(FetchError::Yielded { detail: String::new() });
            }
            match (fetch.poll(self.now_ms()), &mut reading) {
                (FetchAction::Done, _) => return Ok(assembling),
                (FetchAction::Read { .. } | FetchAction::Wait { .. }, open_pack) if affordable == 0 && is_idle => {
                    *open_pack = None;
                    fetch.handle(FetchEvent::Lost);
                    self.wait_while_paused().await;
                }
                (FetchAction::Abandon { pack }, _) => return Err(damaged(&self.topic(pack))),
                (FetchAction::Read { reader_id, pack, from }, before) => {
                    let locator = locators.entry(pack).or_insert_with(|| EntryLocator::new(0));
                    match self.read(before.take(), (pack, reader_id), from, locator).await {
                        Ok(opened) => {
                            let opened = before.insert(opened.ok_or_else(|| missing(&self.topic(pack)))?);
                            prefetch.record_round_trip(opened.reader.round_trip());
                        }
                        Err(error) => self.lost(&mut fetch, error).await?,
                    }
                }
                (FetchAction::Permit { .. }, Some(open)) if open.ended => fetch.handle(open.end_event()),
                (FetchAction::Permit { .. }, Some(reading)) => reading.permit(),
                (FetchAction::Wait { until_ms }, Some(open_pack)) => {
                    match next(&mut open_pack.reader, self.until(until_ms)).await {
                        None => {}
                        Some(Err(error)) => {
                            reading = None;
                            self.lost(&mut fetch, error).await?;
                        }
                        Some(Ok(message)) => {
                            let OpenPack { pack, reader_id, .. } = *open_pack;
                            let id = message.id;
                            let bytes = message.bytes.as_ref().map_or(0, |bytes| bytes.len() as u64);
                            open_pack.record_arrival(&mut prefetch, bytes);
                            let commit = prefetch.ahead() == 1 || committed.elapsed() >= COMMIT_INTERVAL;
                            let write = move || write_message(assembling, pack, &message, commit);
                            let (partial, content, missing_bytes) = blocking(write).await??;
                            assembling = partial;
                            if commit {
                                committed = Instant::now();
                            }
                            let locator = locators.entry(pack).or_insert_with(|| EntryLocator::new(0));
                            open_pack.finish_message(content, id, locator);
                            fetch.handle(FetchEvent::Message { reader_id, bytes, content });
                            if open_pack.ended {
                                fetch.handle(open_pack.end_event());
                            }
                            self.retry.outage.end();
                            self.report_progress(of_bytes.saturating_sub(missing_bytes), of_bytes);
                        }
                    }
                }
                // These actions require a reader. Reporting a lost link makes the state machine open one.
                (FetchAction::Permit { .. } | FetchAction::Wait { .. }, None) => fetch.handle(FetchEvent::Lost),
            }
        }
    }

    fn until(&self, until_ms: Option<u64>) -> Option<Instant> {
        until_ms.map(|until_ms| self.job.budget.origin + Duration::from_millis(until_ms))
    }

    /// Starts reading a model version's topic, reusing the previous connection if it is for the same topic. Returns
    /// `None` if the topic is empty.
    async fn read(
        &mut self,
        before: Option<OpenPack>,
        (pack, reader_id): (u64, u64),
        from: ReadStart,
        locator: &mut EntryLocator,
    ) -> Result<Option<OpenPack>, LinkError> {
        let begun = Instant::now();
        let (mut reader, mut at_first) = match before.filter(|reading| reading.pack == pack) {
            Some(reading) => (reading.reader, false),
            None => (PackReader::connect(&self.job.link, &self.topic(pack)).await?, true),
        };
        let guess = |locator: &EntryLocator| match from {
            ReadStart::Position(place) => locator.estimate(place),
            ReadStart::Earliest => None,
        };
        loop {
            let at = guess(locator);
            let Some(last) = reader.start(at).await? else { return Ok(None) };
            locator.set_last(last);
            // On a new connection, the last entry ID was unknown until now. Start again if it changes the estimate.
            if !std::mem::take(&mut at_first) || guess(locator) == at {
                let requests = VecDeque::new();
                let done = Instant::now();
                // On a slow link, this can take a whole slice, and two downloads would then only take turns.
                self.started += done - begun;
                return Ok(Some(OpenPack { pack, reader_id, reader, ended: false, requests, done }));
            }
        }
    }
}

fn damaged(topic: &str) -> FetchError {
    FetchError::pack("pack-damaged", format!("the pack in {topic} is damaged or lacks chunks that the index lists"))
}

fn missing(topic: &str) -> FetchError {
    FetchError::pack("pack-missing", format!("the pack topic {topic} is empty; publish the version again"))
}

/// Waits for the next message. Returns `None` if `until` passes first.
async fn next(reader: &mut PackReader, until: Option<Instant>) -> Option<Result<TopicMessage, LinkError>> {
    match until {
        Some(until) => timeout_at(until, reader.next()).await.ok(),
        None => Some(reader.next().await),
    }
}

type WriteResult = (PartialVersion<Files>, Content, u64);

/// Writes the chunks in `message` to disk. Also returns the number of bytes that are still missing.
fn write_message(
    mut assembling: PartialVersion<Files>,
    pack: u64,
    message: &TopicMessage,
    commit: bool,
) -> Result<WriteResult, FetchError> {
    let failed = |e: std::io::Error| FetchError::Transient { detail: format!("cannot write the model to disk: {e}") };
    let mut content = match message.bytes.as_deref().map(pack::decode) {
        Some(Ok(pack::PackMessage { position, body: Body::Piece(piece), .. })) => {
            assembling.write(&piece).map_err(failed)?;
            Content::Part { position, filled: false }
        }
        Some(Ok(pack::PackMessage { position, body: Body::Head(_), .. })) => Content::Part { position, filled: false },
        Some(Err(_)) | None => Content::Unreadable,
    };
    if commit || assembling.uncommitted() >= UNCOMMITTED_BYTES_MAX {
        assembling.commit().map_err(failed)?;
    }
    let plan = assembling.plan();
    if let Content::Part { position: place, filled } = &mut content {
        *filled = !plan.needs(pack, *place);
    }
    Ok((assembling, content, plan.bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Waiting models take one-minute turns, and a new assignment can end a turn while a message is in flight.
    #[tokio::test]
    async fn model_download_rate_limit_carries_over_to_the_next_download() {
        let allowance = SharedFetchBudget::new(1000);
        assert_eq!(reserve(&mut *allowance.acquire().await, 0), Ok(()));
        let mut next = allowance.acquire().await;
        let full_ms = RESERVE_BYTES; // one byte per millisecond
        assert_eq!(reserve(&mut next, 0), Err(Some(full_ms)));
        assert_eq!(reserve(&mut next, full_ms), Ok(()));
    }
}
