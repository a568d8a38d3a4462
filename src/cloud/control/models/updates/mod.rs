//! Publishes models that training pipelines send to the updates topic with any Pulsar client.
//!
//! ```text
//! properties   tg_update: name of the update    tg_part: 0 …      tg_parts: number of parts
//! part 0       the signed manifest              part 1 …          the file, in order
//! or only part 0, with tg_url: the file's location, within models.sources
//! ```
//! The control process holds the subscription. It reports each update's result in the results topic, the log and the
//! metrics, and only then acknowledges the messages. If it crashes earlier, Pulsar redelivers them to the next process.
//! Gateways cannot write to this topic.

mod assembler;
mod source;

use std::collections::HashMap;
use std::fs::File;
use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::json;
use tidegate_pulsar::wire::{EntryError, Payload};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::assembler::{PropertyError, Step, UpdateAssembler, UpdatePart};
use self::source::SourceError;
use super::PublishError;
use super::publish::{PublishResult, Publisher};
use super::upload::anonymous_file;
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_fleet::manifest::SignedManifest;
use tidegate_pulsar::names;
use tidegate_topics::{Consumer, EntryId, OutgoingMessage, TopicError, Writer, failover, unpack};

/// Message property that names the model update to which a message belongs. One update spans several messages.
pub const UPDATE: &str = "tg_update";
/// Message property with the zero-based index of this message within a multi-message model upload.
pub const PART: &str = "tg_part";
/// Message property with the total number of messages in a model upload.
pub const PARTS: &str = "tg_parts";
/// Message property with a URL to download the model file from. It is set on the first message, instead of sending the
/// file through Pulsar.
pub const URL: &str = "tg_url";

/// Stands for the name of an update whose message is too damaged to have one.
const UNNAMED: &str = "";

/// Number of messages that the broker may prefetch, each up to 5 MiB.
const PERMITS: u32 = 8;

/// Interval between checks for multi-message model uploads that have stalled.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Number of attempts to download a model file from its URL. They take about a minute in total, during which other
/// model updates wait.
const FETCH_TRIES: u32 = 10;

/// Minimum interval between log lines with the same failure reason.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
enum UpdateError {
    #[error("the message cannot be read: {0}")]
    Unreadable(EntryError),
    #[error(transparent)]
    Property(#[from] PropertyError),
    #[error("a model update needs either the file in parts 1 and up, or a single part with the property {URL}")]
    NoFile,
    #[error("parts of the model update are missing; resend all parts with a new update name")]
    Gap,
    #[error("the remaining parts of the model update did not arrive; resend all parts with a new update name")]
    TimedOut,
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Publish(#[from] PublishError),
}

impl UpdateError {
    fn code(&self) -> &'static str {
        match self {
            Self::Unreadable(_) | Self::Property(_) | Self::NoFile => "malformed-update",
            Self::Gap => "parts-missing",
            Self::TimedOut => "broken-off",
            Self::Source(SourceError::NotAllowed(_)) => "source-not-allowed",
            Self::Source(SourceError::Unreadable { .. } | SourceError::Unreachable { .. }) => "source-unreadable",
            Self::Source(SourceError::Publish(e)) | Self::Publish(e) => e.code(),
        }
    }
}

/// A model update whose parts are being received into a temporary file.
struct IncomingUpdate {
    signed: SignedManifest,
    file: File,
    bytes: u64,
}

/// Consumes and publishes model updates until `stop` is canceled.
pub async fn run(publisher: Arc<Publisher>, subscription: String, results: Writer, stop: CancellationToken) {
    let mut backoff = Backoff::default();
    let mut logged: Option<(String, Instant)> = None;
    while !stop.is_cancelled() {
        let session = UpdateSession {
            publisher: publisher.clone(),
            results: results.clone(),
            stop: stop.clone(),
            assembler: UpdateAssembler::default(),
            incoming: HashMap::new(),
        };
        let session = Box::pin(session.run(&subscription, &mut backoff));
        let Some(ended) = stop.run_until_cancelled(session).await else { return };
        let reason = match ended {
            Ok(()) => "the broker closed the subscription".to_owned(),
            Err(error) => error.to_string(),
        };
        if logged.as_ref().is_none_or(|(before, at)| *before != reason || at.elapsed() > LOG_INTERVAL) {
            tracing::warn!(reason, "cannot consume the topic for model updates; retrying");
            logged = Some((reason, Instant::now()));
        }
        stop.run_until_cancelled(backoff.wait()).await;
    }
}

/// State of one subscription to the model updates topic.
///
/// Dropping it discards partly received models. That is safe because the broker redelivers unacknowledged messages.
struct UpdateSession {
    publisher: Arc<Publisher>,
    results: Writer,
    stop: CancellationToken,
    assembler: UpdateAssembler,
    incoming: HashMap<String, IncomingUpdate>,
}

impl UpdateSession {
    async fn run(mut self, subscription: &str, backoff: &mut Backoff) -> Result<(), TopicError> {
        let subscribe = failover(subscription, "tidegate");
        let replica = &self.publisher.replica;
        let topic = names::updates_topic(&replica.tenant);
        let (mut consumer, driver) = Consumer::open(&replica.cluster, &topic, subscribe, PERMITS).await?;
        // `join` lets a running publication finish even if the connection ends. Boxed because the future is too large
        // for a thread's stack.
        let (ended, ()) = tokio::join!(driver.run(), Box::pin(self.consume(&mut consumer, backoff)));
        ended
    }

    /// Handles entries and timeouts until the connection ends.
    async fn consume(&mut self, consumer: &mut Consumer, backoff: &mut Backoff) {
        loop {
            match timeout(TIMEOUT_CHECK_INTERVAL, consumer.next()).await {
                Err(_) => {}
                Ok(None) => return,
                Ok(Some((entry, payload))) => {
                    backoff.reset();
                    self.handle_entry(entry, payload).await;
                }
            }
            for update in self.assembler.close_idle(self.now_ms()) {
                self.reject(&update, &UpdateError::TimedOut).await;
            }
            if let Some(entry) = self.assembler.acknowledge() {
                consumer.acknowledge(entry).await;
            }
        }
    }

    async fn handle_entry(&mut self, at: EntryId, payload: Result<Payload, EntryError>) {
        match payload.and_then(unpack::messages) {
            Ok(messages) => {
                for message in &messages {
                    self.handle_message(message, at).await;
                }
            }
            Err(error) => self.reject(UNNAMED, &UpdateError::Unreadable(error)).await,
        }
        self.assembler.done(at);
    }

    fn now_ms(&self) -> u64 {
        self.publisher.replica.now_ms()
    }

    async fn handle_message(&mut self, message: &Payload, at: EntryId) {
        let properties = &message.metadata.properties;
        let property = |name: &str| properties.iter().find(|pair| pair.key == name).map(|pair| pair.value.as_str());
        match UpdatePart::of(property) {
            Err(error) => self.reject(UNNAMED, &error.into()).await,
            Ok(part) => {
                let update = part.update.clone();
                let handled = Box::pin(self.handle_part(&part, at, property(URL), &message.data)).await;
                if let Err(error) = handled {
                    self.assembler.close(&update);
                    self.reject(&update, &error).await;
                }
            }
        }
    }

    async fn handle_part(
        &mut self,
        part: &UpdatePart,
        at: EntryId,
        url: Option<&str>,
        data: &[u8],
    ) -> Result<(), UpdateError> {
        let is_last = match self.assembler.handle(part, at, self.now_ms()) {
            Step::Skip => return Ok(()),
            Step::Gap => return Err(UpdateError::Gap),
            Step::Start { evicted } => {
                if let Some(evicted) = evicted {
                    self.reject(&evicted, &UpdateError::TimedOut).await;
                }
                return self.handle_manifest(part, url, data).await;
            }
            Step::Data { is_last } => is_last,
        };
        let mut incoming = self.incoming.remove(&part.update).ok_or(UpdateError::Gap)?;
        incoming.bytes += data.len() as u64;
        let found = incoming.bytes;
        let size = incoming.signed.manifest().size;
        if found > size || (is_last && found < size) {
            return Err(PublishError::Size { found, size }.into());
        }
        let mut file = incoming.file;
        let data = data.to_vec();
        let written = spawn_blocking(move || file.write_all(&data).map(|()| file)).await;
        let file = written.unwrap_or_else(|e| Err(std::io::Error::other(e))).map_err(PublishError::from)?;
        if is_last {
            return Box::pin(self.publish(&part.update, incoming.signed, file)).await;
        }
        self.incoming.insert(part.update.clone(), IncomingUpdate { file, ..incoming });
        Ok(())
    }

    async fn handle_manifest(
        &mut self,
        part: &UpdatePart,
        url: Option<&str>,
        manifest: &[u8],
    ) -> Result<(), UpdateError> {
        let (signed, existing) = self.retry_transient(|| async { self.publisher.check_manifest(manifest) }).await?;
        if let Some(stored) = existing {
            self.assembler.close(&part.update);
            self.report_published(&part.update, &stored).await;
            return Ok(());
        }
        match url {
            Some(url) if part.parts == 1 => {
                let file = self.fetch(url, signed.manifest().size).await?;
                Box::pin(self.publish(&part.update, signed, file)).await
            }
            None if part.parts > 1 => {
                let file = anonymous_file(&self.publisher.data_dir).map_err(PublishError::from)?;
                self.incoming.insert(part.update.clone(), IncomingUpdate { signed, file, bytes: 0 });
                Ok(())
            }
            _ => Err(UpdateError::NoFile),
        }
    }

    async fn fetch(&self, url: &str, size: u64) -> Result<File, UpdateError> {
        let mut backoff = Backoff::default();
        let mut tries = 0;
        loop {
            tries += 1;
            let url = url.to_owned();
            let config = self.publisher.config.clone();
            let dir = self.publisher.data_dir.clone();
            let fetched = spawn_blocking(move || source::fetch(&url, &config, &dir, size)).await;
            match fetched.map_err(|e| PublishError::Disk(std::io::Error::other(e)))? {
                Err(SourceError::Unreachable { url, reason }) if tries < FETCH_TRIES => {
                    tracing::info!(url, reason, "cannot fetch a model file; retrying");
                    backoff.wait().await;
                }
                fetched => return Ok(fetched?),
            }
        }
    }

    /// Publishes a completely received update, retrying on transient errors.
    async fn publish(&mut self, update: &str, signed: SignedManifest, file: File) -> Result<(), UpdateError> {
        let by = format!("updates ({})", signed.signer());
        let file = &file;
        let publish = || async {
            let file = file.try_clone()?;
            self.publisher.publish(signed.clone(), file, &by).await
        };
        let stored = self.retry_transient(publish).await?;
        self.assembler.close(update);
        self.report_published(update, &stored).await;
        Ok(())
    }

    /// Repeats `attempt` with backoff until it succeeds or fails permanently.
    async fn retry_transient<T, F: Future<Output = Result<T, PublishError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, PublishError> {
        let mut backoff = Backoff::default();
        let mut logged = None;
        loop {
            match attempt().await {
                Err(e) if e.is_transient() => {
                    let reason = e.to_string();
                    if logged.as_ref() != Some(&reason) {
                        tracing::warn!(reason, "cannot publish a model update; retrying");
                        logged = Some(reason);
                    }
                    backoff.wait().await;
                }
                done => return done,
            }
        }
    }

    async fn report_published(&self, update: &str, stored: &PublishResult) {
        let manifest = &stored.version.manifest;
        let result = json!({
            "update": update,
            "outcome": "published",
            "name": manifest.name,
            "version": manifest.version,
            "sha256": stored.version.digest,
            "at": self.publisher.replica.now().to_string(),
        });
        self.report_result(update, result).await;
    }

    async fn reject(&mut self, update: &str, error: &UpdateError) {
        let incoming = self.incoming.remove(update);
        let manifest = incoming.as_ref().map(|incoming| incoming.signed.manifest());
        let code = error.code();
        let reason = error.to_string();
        self.publisher.metrics.refused(code);
        tracing::warn!(update, code, reason, "rejected a model update");
        let result = json!({
            "update": update,
            "outcome": "refused",
            "reason": code,
            "detail": reason,
            "name": manifest.map(|manifest| &manifest.name),
            "version": manifest.map(|manifest| manifest.version),
            "at": self.publisher.replica.now().to_string(),
        });
        self.report_result(update, result).await;
    }

    /// Publishes the outcome of a model update to the results topic.
    ///
    /// The update is only acknowledged afterwards, so the broker redelivers it if the outcome was never published.
    async fn report_result(&self, update: &str, result: serde_json::Value) {
        let key = if update.is_empty() { "unknown" } else { update };
        let payload = result.to_string().into_bytes().into();
        let message = OutgoingMessage { key: key.to_owned(), properties: vec![(UPDATE, update.to_owned())], payload };
        let mut backoff = Backoff::default();
        while let Err(e) = self.results.write(message.clone()).await {
            if self.stop.is_cancelled() {
                // Returning would acknowledge the update. `run` drops this future instead.
                return std::future::pending().await;
            }
            tracing::warn!(reason = %e, "cannot report the result of a model update to the results topic; retrying");
            backoff.wait().await;
        }
    }
}
