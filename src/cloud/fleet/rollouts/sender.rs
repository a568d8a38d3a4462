//! Writes the full, signed desired state to the inbox of every gateway whose assignment has changed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::inbox_retries::InboxRetryQueue;
use crate::fleet::state::artifact;
use crate::fleet::state::documents::EnvelopeLocation;
use crate::fleet::state::rollout::{self, GatewayName};
use crate::fleet::{Control, SharedState};
use crate::topics::{self, OutgoingMessage, SendError};
use tidegate_common::event::Timestamp;
use tidegate_fleet::artifact::message::MESSAGE_BYTES_MAX;
use tidegate_fleet::artifact::{Assignment, DocumentRef, Envelope, InboxMessage, SecretKey, Sha256Digest};
use tidegate_pulsar::names;

/// Interval between checks for updates that are waiting to be sent to gateways.
const TICK: Duration = Duration::from_millis(50);

/// Maximum number of concurrent writes to per-gateway topics. Concurrency hides network latency, and the broker can
/// create this many topics in a few seconds.
const WINDOW: usize = 256;

/// Maximum number of concurrent retries of failed writes. They are limited separately because each can take 30 seconds
/// to fail again.
const RETRIES_MAX: usize = 128;

/// Memory budget for the messages that are being sent to gateways, in KiB.
const MEMORY_BUDGET_KIB: usize = 32 << 10;

/// Time for which a failed document fetch is cached, so that all writes that need the document fail fast.
const FETCH_FAILURE_TTL: Duration = Duration::from_secs(3);

/// Minimum interval between log lines with the same failure reason.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Sends assignments to the gateways' inbox topics while this process is the leader, until `stop` is canceled.
pub async fn run(control: Control, stop: CancellationToken) {
    let mut sender = Sender::new(control);
    let mut flights = FuturesUnordered::new();
    while !stop.is_cancelled() {
        while let Some(gateway) = sender.next() {
            flights.push(sender.work.clone().send(gateway));
        }
        tokio::select! {
            () = stop.cancelled() => return,
            Some((gateway, sent)) = flights.next(), if !flights.is_empty() => sender.handle_result(gateway, sent),
            () = tokio::time::sleep(TICK) => {}
        }
    }
}

struct Sender {
    work: InboxWriter,
    /// Gateways whose topic is being written. Only one write per gateway runs at a time, because the gateway acts on
    /// the last message in its topic.
    in_flight: BTreeSet<GatewayName>,
    retries: InboxRetryQueue,
    last_logged: Option<(String, Instant)>,
}

impl Sender {
    fn new(control: Control) -> Self {
        let work =
            InboxWriter { control, memory: Arc::new(Semaphore::new(MEMORY_BUDGET_KIB)), fetching: Arc::default() };
        Self { work, in_flight: BTreeSet::new(), retries: InboxRetryQueue::default(), last_logged: None }
    }

    /// Returns the next gateway to send its configuration assignment to. First attempts take priority over retries.
    fn next(&mut self) -> Option<GatewayName> {
        let mut shared = self.work.control.lock();
        if !shared.is_leader {
            self.retries.clear();
            self.work.control.0.metrics.waiting.set(0);
        }
        if !shared.may_send() || self.in_flight.len() >= WINDOW {
            return None;
        }
        let waiting = &mut shared.state.to_send;
        let fresh = loop {
            let Some(gateway) = waiting.iter().find(|gateway| !self.in_flight.contains(*gateway)).cloned() else {
                break None;
            };
            waiting.remove(&gateway);
            if !self.retries.is_scheduled(&gateway) {
                break Some(gateway);
            }
        };
        let again = || (self.retries.in_flight() < RETRIES_MAX).then(|| self.retries.due(Instant::now())).flatten();
        let gateway = fresh.or_else(again)?;
        self.in_flight.insert(gateway.clone());
        Some(gateway)
    }

    fn handle_result(&mut self, gateway: GatewayName, sent: Result<(), SendError>) {
        self.in_flight.remove(&gateway);
        let metrics = self.work.control.0.metrics.clone();
        match sent {
            Ok(()) => {
                metrics.assigned(true);
                self.retries.done(&gateway);
            }
            Err(SendError::Stale) => {
                self.retries.done(&gateway);
                let mut shared = self.work.control.lock();
                if shared.is_leader {
                    shared.state.to_send.insert(gateway);
                }
            }
            Err(why) => {
                metrics.assigned(false);
                self.log_failure(&gateway, &why);
                self.retries.failed(gateway, matches!(why, SendError::Topic(_)), Instant::now());
            }
        }
        metrics.waiting.set(i64::try_from(self.retries.len()).unwrap_or(i64::MAX));
    }

    /// Logs a failed write: immediately for a new reason, and once a minute for a repeated one.
    fn log_failure(&mut self, gateway: &GatewayName, why: &SendError) {
        let why = why.to_string();
        if self.last_logged.as_ref().is_none_or(|(before, at)| *before != why || at.elapsed() > LOG_INTERVAL) {
            let (gateway, others) = (gateway.as_str(), self.retries.len());
            tracing::warn!(
                gateway,
                others,
                reason = why,
                "cannot publish a gateway's configuration to its topic; retrying (other gateways are not \
                 affected)"
            );
            self.last_logged = Some((why, Instant::now()));
        }
    }
}

/// Writes configuration assignments to the per-gateway Pulsar topics. Cloned for each write.
#[derive(Clone)]
struct InboxWriter {
    control: Control,
    memory: Arc<Semaphore>,
    /// Lock that allows only one document fetch at a time. It also caches the most recent fetch error.
    fetching: Arc<tokio::sync::Mutex<Option<(Sha256Digest, Instant, String)>>>,
}

impl InboxWriter {
    async fn send(self, gateway: GatewayName) -> (GatewayName, Result<(), SendError>) {
        let sent = self.write(&gateway).await;
        (gateway, sent)
    }

    async fn write(&self, gateway: &GatewayName) -> Result<(), SendError> {
        let kib = |bytes: usize| u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX);
        let stopping = || SendError::Link("the process is shutting down".to_owned());
        // Reserve the maximum message size until the actual size is known.
        let mut reservation =
            self.memory.clone().acquire_many_owned(kib(MESSAGE_BYTES_MAX)).await.map_err(|_| stopping())?;
        let Some((number, message)) = self.message(gateway).await.map_err(SendError::Topic)? else { return Ok(()) };
        drop(reservation.split(kib(MESSAGE_BYTES_MAX - message.payload.len()).saturating_sub(1) as usize));
        let topic = self.control.shard(gateway).inbox_topic(&self.control.0.tenant, gateway.as_str());
        let is_due = || {
            let shared = self.control.lock();
            let now = shared.state.rollouts.assignment(gateway).map(|assigned| assigned.number);
            shared.may_send() && now == Some(number)
        };
        self.control.0.inboxes.send(&topic, &message, is_due).await
    }

    async fn message(&self, gateway: &GatewayName) -> Result<Option<(u64, OutgoingMessage)>, String> {
        let Some(assigned) = self.control.with(|state| state.rollouts.assignment(gateway)) else { return Ok(None) };
        let mut documents = Vec::new();
        for sha256 in assigned.stack.documents().map(artifact) {
            documents.push(Envelope::clone(&*self.document(sha256).await?));
        }
        self.control.message(gateway, &assigned, documents)
    }

    /// Returns the signed configuration document with this hash. Concurrent callers share one fetch.
    async fn document(&self, sha256: Sha256Digest) -> Result<Arc<Envelope>, String> {
        if let Some(EnvelopeLocation::Cached(envelope)) = self.control.with(|state| state.documents.find(sha256)) {
            return Ok(envelope);
        }
        let mut fetching = self.fetching.lock().await;
        if let Some((of, at, why)) = &*fetching
            && *of == sha256
            && at.elapsed() < FETCH_FAILURE_TTL
        {
            return Err(why.clone());
        }
        let envelope = self.control.envelope(sha256).await;
        *fetching = envelope.as_ref().err().map(|why| (sha256, Instant::now(), why.clone()));
        envelope
    }
}

impl SharedState {
    /// Returns whether both the broker and the rollout log confirm that this process is still the leader.
    ///
    /// A process that was suspended for a long time fails this check. Otherwise it could overwrite a gateway's
    /// assignment with an outdated one.
    fn may_send(&self) -> bool {
        let lead = self.state.rollouts.leader();
        self.is_leader && self.term.as_ref().is_some_and(|r| r.lease.is_certain() && (r.epoch, &*r.name) == lead)
    }
}

impl Control {
    /// Builds the message with a gateway's desired configuration and models. Also returns the update's serial number.
    ///
    /// Returns `None` if `assigned` is outdated.
    fn message(
        &self,
        gateway: &GatewayName,
        assigned: &rollout::Assignment,
        documents: Vec<Envelope>,
    ) -> Result<Option<(u64, OutgoingMessage)>, String> {
        let Some(key) = self.controller_key() else { return Ok(None) };
        if let Some(problem) = self.controller_key_problem() {
            return Err(problem);
        }
        if self.with(|state| state.rollouts.assignment(gateway)).as_ref() != Some(assigned) {
            // The change has already queued another write.
            return Ok(None);
        }
        let (references, epoch) = self.with(|state| {
            let reference = |sha256| {
                let known = state.documents.get(sha256).ok_or_else(|| format!("unknown document {sha256}"))?;
                Ok(DocumentRef { sha256, version: known.version })
            };
            let references: Result<Vec<_>, String> = assigned.stack.documents().map(artifact).map(reference).collect();
            (references, state.documents.trust().epoch())
        });
        let assignment = sign(gateway, assigned, (epoch, references?), &key);
        let message = InboxMessage { assignment, documents }.encode();
        if message.len() > MESSAGE_BYTES_MAX {
            return Err(format!(
                "the inbox message for {gateway} has {} bytes, the limit is {MESSAGE_BYTES_MAX}",
                message.len()
            ));
        }
        let message =
            OutgoingMessage { key: gateway.as_str().to_owned(), properties: Vec::new(), payload: message.into() };
        Ok(Some((assigned.number, message)))
    }

    /// Returns the signed configuration document with this hash from the cache, or fetches it from Pulsar.
    pub(crate) async fn envelope(&self, sha256: Sha256Digest) -> Result<Arc<Envelope>, String> {
        let position = match self.with(|state| state.documents.find(sha256)) {
            Some(EnvelopeLocation::Cached(envelope)) => return Ok(envelope),
            Some(EnvelopeLocation::InTopic(position)) => position,
            None => return Err(format!("unknown document {sha256}")),
        };
        let topic = names::documents_topic(&self.0.tenant);
        let gone =
            || format!("document {sha256} is no longer in {topic} at position {}:{}", position.ledger, position.entry);
        let entry =
            topics::fetch(&self.0.cluster, &topic, position).await.map_err(|e| e.to_string())?.ok_or_else(gone)?;
        let envelope = Envelope::decode(&entry.payload.unwrap_or_default()).map_err(|_| gone())?;
        if Sha256Digest::of(envelope.unverified_payload()) != sha256 {
            return Err(gone());
        }
        self.lock().state.documents.cache(sha256, envelope.clone());
        Ok(Arc::new(envelope))
    }
}

/// Signs a gateway's desired configuration and models.
///
/// The output is deterministic, so the gateway can recognize a resent message as a duplicate. It depends only on the
/// log and the trust bundle's epoch. A higher epoch makes the same assignment newer than any that the gateway has
/// accepted.
fn sign(
    gateway: &GatewayName,
    assigned: &rollout::Assignment,
    (epoch, documents): (u64, Vec<DocumentRef>),
    key: &SecretKey,
) -> Envelope {
    let reason = assigned.rollout.as_ref().map(|id| format!("roll-out {id}")).unwrap_or_default();
    let assignment = Assignment {
        gateway: gateway.as_str().to_owned(),
        epoch,
        number: assigned.number,
        issued_at: Timestamp::from_unix_ms(i64::try_from(assigned.at_ms).unwrap_or(0)),
        expires_at: None,
        documents,
        labels: assigned.stack.labels.clone(),
        models: assigned.models.clone(),
        reason,
        by: String::new(),
    };
    assignment.to_envelope().signed_by(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_common::sys::clock::Clock;
    use tidegate_common::sys::tasks::Tasks;
    use tidegate_config::CloudConfig;

    #[tokio::test]
    async fn cloud_process_resets_unsent_assignments_metric_after_losing_leadership() {
        let (config, metrics) = (CloudConfig::default(), Metrics::default());
        let control = Control::start(&Tasks::new(), &config, Default::default(), &Clock::system(), &metrics).unwrap();
        let mut sender = Sender::new(control.clone());
        control.lock().is_leader = true;
        sender.handle_result(GatewayName::from("press-7"), Err(SendError::Link("the broker is away".to_owned())));
        assert_eq!(control.0.metrics.waiting.get(), 1);
        control.lock().is_leader = false;
        assert_eq!((sender.next(), control.0.metrics.waiting.get()), (None, 0));
    }
}
