//! Downloads one model version to disk: first the pack header, then the missing chunks.
//!
//! The download waits out a lost link. It can be canceled at any time, and the next attempt resumes from the data on
//! disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pulsar::message::proto::ServerError;
use tokio::sync::{MutexGuard, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::pace::Pace;
use super::places::{Id, Places};
use super::reader::{Message, Reader};
use super::{Action, Content, Event, Fetch, From, RESERVE_BYTES, budget, reserve};
use crate::downlink::link::Settings;
use crate::models::store::{Assembling, Files, Proven, Store, StoreError, Version};
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::bucket::Bucket;
use tidegate_fleet::artefact::{ModelAssigned, Trust};
use tidegate_fleet::index::Index;
use tidegate_fleet::manifest::{Format, Signed};
use tidegate_fleet::pack::{self, Body, Head, HeadReader};
use tidegate_fleet::report::Fetching;
use tidegate_pulsar::names;
use tidegate_pulsar::wire::LinkError;

/// Maximum interval between syncs on a fast link, and thus the progress lost in a power failure.
///
/// On a slow link, each piece is synced before the next is requested. Killing the process loses nothing that was
/// written.
const COMMIT_EVERY: Duration = Duration::from_secs(1);

/// Time after which a download yields to other waiting versions. Resuming costs a new connection and a scan of the data
/// on disk.
pub const SLICE: Duration = Duration::from_secs(60);

/// Maximum number of bytes written between two syncs.
const UNCOMMITTED_BYTES_MAX: u64 = 4 << 20;

/// The model store behind a mutex, accessed on blocking threads.
#[derive(Clone)]
pub struct Shared(Arc<Mutex<Store<Files>>>);

impl Shared {
    pub fn new(store: Store<Files>) -> Self {
        Self(Arc::new(Mutex::new(store)))
    }

    /// Runs `work` on a blocking thread with the store locked. The work completes even if the future is dropped.
    pub async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Store<Files>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Failed> {
        let store = Arc::clone(&self.0);
        let done = move || work(&mut store.lock().unwrap_or_else(PoisonError::into_inner));
        blocking(done).await?.map_err(Failed::from)
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Failed> {
    tokio::task::spawn_blocking(work).await.map_err(|e| Failed::Later { detail: e.to_string() })
}

/// Bandwidth budget shared by all model downloads, which use it one at a time. Cheap to clone.
#[derive(Clone)]
pub struct Allowance {
    budget: Arc<tokio::sync::Mutex<Bucket>>,
    /// Start of the budget's clock.
    origin: Instant,
}

impl Allowance {
    /// Creates a budget of `bytes_per_s`, with a burst of one second.
    pub fn new(bytes_per_s: u64) -> Self {
        let budget = Arc::new(tokio::sync::Mutex::new(budget(bytes_per_s)));
        Self { budget, origin: Instant::now() }
    }

    /// Locks the budget for one download, and charges any reservations left by a canceled one.
    async fn begin(&self) -> MutexGuard<'_, Bucket> {
        let mut budget = self.budget.lock().await;
        // Messages that the previous fetch requested may have been sent, so they are charged.
        let reserved = budget.reserved();
        budget.settle(reserved, reserved);
        budget
    }
}

/// Reason why a model download did not complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failed {
    /// The version is permanently rejected.
    Refused {
        /// Machine-readable reason code.
        reason: &'static str,
        detail: String,
    },
    /// The pack is missing or damaged. It may still be replicating to this cluster.
    Pack {
        /// Machine-readable reason code.
        reason: &'static str,
        detail: String,
    },
    /// A local, temporary failure, such as a disk error.
    Later {
        detail: String,
    },
    /// The download yielded to other waiting versions and will resume later.
    GaveWay {
        /// The error that was blocking progress, or empty if there was none.
        detail: String,
    },
}

impl Failed {
    pub fn detail(&self) -> &str {
        let (Self::Refused { detail, .. }
        | Self::Pack { detail, .. }
        | Self::Later { detail }
        | Self::GaveWay { detail }) = self;
        detail
    }

    fn pack(reason: &'static str, detail: impl ToString) -> Self {
        Self::Pack { reason, detail: detail.to_string() }
    }
}

impl std::convert::From<StoreError> for Failed {
    fn from(error: StoreError) -> Self {
        let detail = error.to_string();
        let refused = |reason| Self::Refused { reason, detail: detail.clone() };
        match &error {
            StoreError::Manifest { source, .. } => refused(source.code()),
            StoreError::VersionReused { .. } => refused("version-reused"),
            StoreError::NoRoom { .. } => refused("no-room"),
            StoreError::NotTheModel { .. } => refused("not-the-model"),
            StoreError::NothingBefore { .. } => refused("nothing-before"),
            StoreError::Index(_) => Self::pack("pack-damaged", &detail),
            StoreError::Io { .. }
            | StoreError::InUse(_)
            | StoreError::Busy { .. }
            | StoreError::Lacking { .. }
            | StoreError::Missing { .. }
            | StoreError::Damaged { .. } => Self::Later { detail },
        }
    }
}

/// Progress of the current model download, for status reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The version being downloaded and the number of bytes already on disk.
    pub fetching: Option<(Version, Fetching)>,
    /// Human-readable reason why the download is stalled, if it is.
    pub waits_for: Option<String>,
}

/// Parameters of one model download.
pub struct Job {
    pub store: Shared,
    pub link: Settings,
    pub assigned: ModelAssigned,
    /// Keys that are trusted to sign the manifest.
    pub trust: Arc<Trust>,
    /// Assigned versions of all models, which must not be evicted.
    pub keep: BTreeSet<Version>,
    /// Required model format, if this gateway needs a specific one.
    pub format: Option<Format>,
    pub allowance: Allowance,
    pub progress: watch::Sender<Progress>,
    /// Whether other versions are waiting. If so, the download yields after [`SLICE`].
    pub others: watch::Receiver<bool>,
}

/// Downloads the assigned version unless it is already on disk, and verifies it.
///
/// Waits indefinitely for the link, unless other versions are waiting.
pub async fn fetch(job: &Job) -> Result<Proven, Failed> {
    let mut budget = job.allowance.begin().await;
    let mut run = Run { job, begun: Instant::now(), backoff: Backoff::default() };
    let (name, version) = (job.assigned.name.clone(), job.assigned.version);
    run.show(0, 0);
    let here = blocking({
        let (store, name) = (job.store.clone(), name.clone());
        move || store.0.lock().unwrap_or_else(PoisonError::into_inner).head(&name, version)
    });
    let (signed, index) = match here.await?.map(|head| run.check(head)) {
        Some(Ok(checked)) => checked,
        // The header on disk is missing, damaged, or belongs to another manifest.
        None | Some(Err(_)) => {
            let head = run.head(&mut budget).await?;
            run.check(head)?
        }
    };
    let (of_bytes, keep, index) = (signed.manifest().size, job.keep.clone(), Arc::new(index));
    let begun = job.store.with(move |store| store.begin(&signed, &index, &keep)).await?;
    let Some(assembling) = begun else {
        let trust = Arc::clone(&job.trust);
        return job.store.with(move |store| store.verify(&name, version, &trust)).await;
    };
    let assembling = run.pieces(assembling, &mut budget, of_bytes).await?;
    job.store.with(move |store| store.finish(assembling)).await
}

struct Run<'j> {
    job: &'j Job,
    begun: Instant,
    backoff: Backoff,
}

/// An open reader on a pack, with the timing of its requests.
struct Reading {
    pack: u64,
    epoch: u64,
    reader: Reader,
    /// Whether the topic's last message has been received.
    ended: bool,
    /// For each message in flight: the request time, and whether nothing else was in flight then.
    asked: VecDeque<(Instant, bool)>,
    /// Time at which processing of the previous message finished.
    done: Instant,
}

impl Reading {
    fn permit(&mut self) {
        self.asked.push_back((Instant::now(), self.asked.is_empty()));
        self.reader.permit();
    }

    /// Updates the reader and the entry locator after a message was written to disk.
    fn done_with(&mut self, content: Content, id: Id, places: &mut Places) {
        if let Content::Place { place, .. } = content {
            places.read(place, id);
        }
        self.ended |= places.is_end(id);
        self.done = Instant::now();
    }

    /// Reports the wait time of a message of `bytes` to the prefetch estimator.
    fn came(&mut self, pace: &mut Pace, bytes: u64) {
        if let Some((asked, alone)) = self.asked.pop_front() {
            pace.came(bytes, asked.max(self.done).elapsed(), alone);
        }
    }
}

impl Run<'_> {
    fn now_ms(&self) -> u64 {
        u64::try_from(self.job.allowance.origin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns whether the time slice is used up and other versions are waiting.
    fn gives_way(&self) -> bool {
        self.begun.elapsed() >= SLICE && *self.job.others.borrow()
    }

    fn topic(&self, pack: u64) -> String {
        names::pack_topic(&self.job.link.tenant, self.job.assigned.name.as_str(), pack)
    }

    fn show(&self, bytes: u64, of_bytes: u64) {
        let (name, version) = (self.job.assigned.name.clone(), self.job.assigned.version);
        let fetching = Some(((name, version), Fetching { version, bytes, of_bytes }));
        self.job.progress.send_replace(Progress { fetching, waits_for: None });
    }

    /// Handles a link error by backing off before the next attempt. A missing topic is a pack error instead.
    async fn wait(&mut self, error: LinkError) -> Result<(), Failed> {
        if let LinkError::Refused { code: ServerError::TopicNotFound, .. } = error {
            return Err(Failed::pack("pack-missing", error));
        }
        let text = error.to_string();
        if self.job.progress.borrow().waits_for.as_ref() != Some(&text) {
            let (name, version) = (&self.job.assigned.name, self.job.assigned.version);
            tracing::info!(%name, version, "model download failed, retrying: {text}");
        }
        self.job.progress.send_modify(|progress| progress.waits_for = Some(text.clone()));
        if self.gives_way() {
            return Err(Failed::GaveWay { detail: text });
        }
        self.backoff.wait().await;
        Ok(())
    }

    async fn lost(&mut self, fetch: &mut Fetch<'_>, error: LinkError) -> Result<(), Failed> {
        fetch.handle(Event::Lost);
        self.wait(error).await
    }

    /// Verifies the manifest's signature, and checks that manifest and index match the assignment.
    fn check(&self, head: Head) -> Result<(Signed, Index), Failed> {
        let signed = Signed::verify(&head.manifest, &self.job.trust)
            .map_err(|e| Failed::Refused { reason: e.code(), detail: e.to_string() })?;
        let (manifest, assigned) = (signed.manifest(), &self.job.assigned);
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
            return Err(Failed::Refused { reason: "digest-mismatch", detail });
        }
        if self.job.format.is_some_and(|format| format != manifest.format) {
            let (name, version) = (&manifest.name, manifest.version);
            let detail = format!(
                "version {version} of {name} is signed as opaque, but an [[inference]] section of this gateway uses \
                 it; publish it as onnx, or remove it from [[inference]]"
            );
            return Err(Failed::Refused { reason: "not-onnx", detail });
        }
        head.index.fits(manifest).map_err(|e| Failed::pack("pack-damaged", e))?;
        Ok((signed, head.index))
    }

    async fn head(&mut self, budget: &mut Bucket) -> Result<Head, Failed> {
        loop {
            match self.try_head(budget).await {
                Ok(head) => return head,
                Err(error) => self.wait(error).await?,
            }
        }
    }

    async fn try_head(&mut self, budget: &mut Bucket) -> Result<Result<Head, Failed>, LinkError> {
        let topic = self.topic(self.job.assigned.version);
        let mut reader = Reader::connect(&self.job.link, &topic).await?;
        let Some(last) = reader.begin(None).await? else { return Ok(Err(missing(&topic))) };
        let mut parts = HeadReader::default();
        loop {
            while let Err(until_ms) = reserve(budget, self.now_ms()) {
                // No other reservation is held here, so `until_ms` is always set.
                sleep_until(self.until(until_ms).unwrap_or_else(Instant::now)).await;
            }
            reader.permit();
            let message = reader.next().await;
            let bytes = message.as_ref().ok().and_then(|message| message.bytes.as_ref());
            budget.settle(RESERVE_BYTES, bytes.map_or(0, |bytes| bytes.len() as u64));
            let message = message?;
            let whole = match message.bytes.as_deref().map(pack::decode) {
                Some(Ok(pack::Message { place, body: Body::Head(part), .. })) if place >= parts.next() => {
                    parts.push(place, part)
                }
                // Ignore a duplicate header message.
                Some(Ok(pack::Message { body: Body::Head(_), .. })) => Ok(None),
                Some(Ok(_)) | None => Err(pack::PackError::Damaged("the pack does not start with a header")),
                Some(Err(e)) => Err(e),
            };
            match whole {
                Ok(Some(head)) => return Ok(Ok(head)),
                Ok(None) if message.id >= last => {
                    return Ok(Err(Failed::pack("pack-incomplete", format!("the pack in {topic} ends before its header is complete"))));
                }
                Ok(None) => self.backoff.reset(),
                Err(e) => return Ok(Err(Failed::pack("pack-damaged", format!("cannot read the pack in {topic}: {e}")))),
            }
        }
    }

    /// Downloads the missing pieces and writes them to `assembling`.
    async fn pieces(
        &mut self,
        mut assembling: Assembling<Files>,
        budget: &mut Bucket,
        of_bytes: u64,
    ) -> Result<Assembling<Files>, Failed> {
        let plan = assembling.plan();
        self.show(of_bytes.saturating_sub(plan.bytes), of_bytes);
        let known = plan.packs.iter().map(|(pack, wanted)| (*pack, Places::new(wanted.places)));
        let mut known: BTreeMap<u64, Places> = known.collect();
        let mut fetch = Fetch::new(plan, budget);
        let (mut reading, mut committed, mut pace) = (None::<Reading>, Instant::now(), Pace::default());
        loop {
            fetch.allow(if self.gives_way() { 0 } else { pace.ahead() });
            if self.gives_way() && reading.as_ref().is_none_or(|reading| reading.asked.is_empty()) {
                return Err(Failed::GaveWay { detail: String::new() });
            }
            match (fetch.poll(self.now_ms()), &mut reading) {
                (Action::Done, _) => return Ok(assembling),
                (Action::GiveUp { pack }, _) => {
                    let detail = format!("the pack in {} is damaged or lacks chunks that the index lists", self.topic(pack));
                    return Err(Failed::pack("pack-damaged", detail));
                }
                (Action::Read { epoch, pack, from }, before) => {
                    let places = known.entry(pack).or_insert_with(|| Places::new(0));
                    match self.read(before.take(), (pack, epoch), from, places).await {
                        Ok(begun) => {
                            let begun = begun.ok_or_else(|| missing(&self.topic(pack)))?;
                            pace.answered(begun.reader.round_trip());
                            *before = Some(begun);
                        }
                        Err(error) => {
                            self.lost(&mut fetch, error).await?;
                        }
                    }
                }
                (Action::Permit { epoch }, Some(reading)) => {
                    if !reading.ended {
                        reading.permit();
                    } else {
                        fetch.handle(Event::End { epoch });
                    }
                }
                (Action::Wait { until_ms }, Some(of)) => match next(&mut of.reader, self.until(until_ms)).await {
                    None => {}
                    Some(Err(error)) => {
                        reading = None;
                        self.lost(&mut fetch, error).await?;
                    }
                    Some(Ok(message)) => {
                        let (pack, epoch, id) = (of.pack, of.epoch, message.id);
                        let bytes = message.bytes.as_ref().map_or(0, |bytes| bytes.len() as u64);
                        of.came(&mut pace, bytes);
                        let commit = pace.ahead() == 1 || committed.elapsed() >= COMMIT_EVERY;
                        let taken = blocking(move || take(assembling, pack, &message, commit)).await?;
                        let (going_on, content, lacking) = taken?;
                        assembling = going_on;
                        if commit {
                            committed = Instant::now();
                        }
                        let places = known.entry(pack).or_insert_with(|| Places::new(0));
                        of.done_with(content, id, places);
                        fetch.handle(Event::Message { epoch, bytes, content });
                        if of.ended {
                            fetch.handle(Event::End { epoch });
                        }
                        self.backoff.reset();
                        self.show(of_bytes.saturating_sub(lacking), of_bytes);
                    }
                },
                // These actions require a reader. Reporting a lost link makes the state machine open one.
                (Action::Permit { .. } | Action::Wait { .. }, None) => fetch.handle(Event::Lost),
            }
        }
    }

    fn until(&self, until_ms: Option<u64>) -> Option<Instant> {
        until_ms.map(|until_ms| self.job.allowance.origin + Duration::from_millis(until_ms))
    }

    /// Starts reading a pack, reusing the previous connection if it belongs to the same pack. Returns `None` if the
    /// topic is empty.
    async fn read(
        &self,
        before: Option<Reading>,
        (pack, epoch): (u64, u64),
        from: From,
        places: &mut Places,
    ) -> Result<Option<Reading>, LinkError> {
        let (mut reader, mut at_first) = match before.filter(|reading| reading.pack == pack) {
            Some(reading) => (reading.reader, false),
            None => (Reader::connect(&self.job.link, &self.topic(pack)).await?, true),
        };
        let guess = |places: &Places| match from {
            From::Place(place) => places.guess(place),
            From::Earliest => None,
        };
        loop {
            let at = guess(places);
            let Some(last) = reader.begin(at).await? else { return Ok(None) };
            places.ends(last);
            // On a new connection, the last entry ID was unknown until now. Start again if it changes the estimate.
            if !std::mem::take(&mut at_first) || guess(places) == at {
                let (asked, done) = (VecDeque::new(), Instant::now());
                return Ok(Some(Reading { pack, epoch, reader, ended: false, asked, done }));
            }
        }
    }
}

fn missing(topic: &str) -> Failed {
    Failed::pack("pack-missing", format!("the pack topic {topic} is empty; publish the version again"))
}

/// Waits for the next message. Returns `None` if `until` passes first.
async fn next(reader: &mut Reader, until: Option<Instant>) -> Option<Result<Message, LinkError>> {
    match until {
        Some(until) => timeout_at(until, reader.next()).await.ok(),
        None => Some(reader.next().await),
    }
}

type Taken = (Assembling<Files>, Content, u64);

/// Writes the chunks in `message` to disk. Also returns the number of bytes that are still missing.
fn take(mut assembling: Assembling<Files>, pack: u64, message: &Message, commit: bool) -> Result<Taken, Failed> {
    let failed = |e: std::io::Error| Failed::Later { detail: format!("cannot write the model to disk: {e}") };
    let mut content = match message.bytes.as_deref().map(pack::decode) {
        Some(Ok(pack::Message { place, body: Body::Piece(piece), .. })) => {
            assembling.write(&piece).map_err(failed)?;
            Content::Place { place, filled: false }
        }
        Some(Ok(pack::Message { place, body: Body::Head(_), .. })) => Content::Place { place, filled: false },
        Some(Err(_)) | None => Content::Unreadable,
    };
    if commit || assembling.uncommitted() >= UNCOMMITTED_BYTES_MAX {
        assembling.commit().map_err(failed)?;
    }
    let plan = assembling.plan();
    if let Content::Place { place, filled } = &mut content {
        *filled = !plan.wants(pack, *place);
    }
    Ok((assembling, content, plan.bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Waiting models take one-minute turns, and a new assignment can end a turn while a message is in flight.
    #[tokio::test]
    async fn a_fetch_begins_with_what_the_one_before_has_left_of_the_allowance() {
        let allowance = Allowance::new(1000);
        assert_eq!(reserve(&mut *allowance.begin().await, 0), Ok(()));
        let mut next = allowance.begin().await;
        let full_ms = RESERVE_BYTES; // one byte per millisecond
        assert_eq!(reserve(&mut next, 0), Err(Some(full_ms)));
        assert_eq!(reserve(&mut next, full_ms), Ok(()));
    }
}
