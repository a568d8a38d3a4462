//! Receives device commands from the cloud. Each one is verified and written to the journal before it is acknowledged
//! to Pulsar. Requests for the gateway itself arrive in the same queue, and are verified and passed on. So do
//! trust bundles, which need no controller key: the membership verifies them with its root keys.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::expiry_now;
use crate::link::{COMMANDS_MAX, CommandAck};
use tidegate_commands::command::{Outcome, Status};
use tidegate_commands::core::CommandRef;
use tidegate_commands::{CommandError, CommandRejection, Commands, Request};
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::clock::{Clock, SKEW_MS_MAX};
use tidegate_common::sys::random;
use tidegate_fleet::artifact::{Action, Command, Envelope, GatewayRequest, PayloadKind, Rejection, TrustStore};

/// Age from which a command has probably waited for the gateway, in milliseconds.
const QUEUED_MS_MIN: i64 = 2_000;
/// Time for which such a command waits for the messages behind it, because one of them may cancel it.
const LOOKAHEAD: Duration = Duration::from_millis(300);

/// Time for which a message with an unknown signer waits for the trust bundle that lists it. The cloud sends that
/// within seconds of a heartbeat.
const BUNDLE_WAIT_MAX: Duration = Duration::from_secs(10);

/// The reason why a message is rejected, as it is reported to the cloud.
#[derive(Clone)]
struct Refusal {
    code: &'static str,
    detail: String,
}

impl From<Rejection> for Refusal {
    fn from(rejection: Rejection) -> Self {
        Self { code: rejection.code(), detail: rejection.to_string() }
    }
}

enum Message {
    Command(Command),
    Request(GatewayRequest),
    Bundle(Envelope),
}

/// A command from the cloud that was permanently rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedCommand {
    pub bytes: Bytes,
    pub reason: &'static str,
    pub detail: String,
}

/// Verifies device commands from the cloud and stores them.
pub struct CommandReceiver {
    pub commands: Commands,
    pub gateway: String,
    pub clock: Clock,
    pub trust: watch::Receiver<Arc<TrustStore>>,
    /// Passes rejected commands to the task that reports them to the cloud.
    pub rejected: mpsc::Sender<RejectedCommand>,
    pub requests: mpsc::Sender<GatewayRequest>,
    /// Takes a trust bundle that is not verified yet.
    pub offer_bundle: Box<dyn Fn(Envelope) + Send + Sync>,
    /// Asks the server for the time, and completes when the clock has it, or after a limit.
    pub confirm_time: Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
}

impl CommandReceiver {
    /// Stores commands in order until `stopping` is canceled.
    ///
    /// Rejected commands are acknowledged too, or Pulsar would redeliver them forever. A command that cannot be written
    /// to disk is retried, and blocks later commands.
    pub async fn run(self, mut incoming: mpsc::Receiver<(Bytes, CommandAck)>, stopping: CancellationToken) {
        let mut batch = Vec::new();
        while let Some(1..) = stopping.run_until_cancelled(incoming.recv_many(&mut batch, COMMANDS_MAX)).await {
            if stopping.run_until_cancelled(self.handle_batch(&mut batch, &mut incoming)).await.is_none() {
                return;
            }
        }
    }

    async fn handle_batch(
        &self,
        batch: &mut Vec<(Bytes, CommandAck)>,
        incoming: &mut mpsc::Receiver<(Bytes, CommandAck)>,
    ) {
        let mut messages = self.verify_all(batch);
        if messages.iter().any(has_unknown_signer) {
            let _ = tokio::time::timeout(BUNDLE_WAIT_MAX, self.wait_for_bundle(batch, incoming)).await;
            messages = self.verify_all(batch);
        }
        if messages.iter().flatten().any(|message| self.doubts_time(message)) {
            (self.confirm_time)().await;
        }
        let has_waited = |command: &Command| self.clock.expiry_ms() - command.issued_at.unix_ms() > QUEUED_MS_MIN;
        if messages.iter().any(|message| matches!(message, Ok(Message::Command(command)) if has_waited(command))) {
            while batch.len() < COMMANDS_MAX
                && let Ok(Some(next)) = tokio::time::timeout(LOOKAHEAD, incoming.recv()).await
            {
                messages.push(self.verify(&next.0));
                batch.push(next);
            }
        }
        let is_cancelled = |command: &Command| {
            let cancel = Action::CancelCommand { device: command.device.clone(), id: command.id.clone() };
            messages.iter().any(|other| matches!(other, Ok(Message::Request(request)) if request.action == cancel))
        };
        // Every command gets its sequence number before any of them waits for the disk, so they share one sync.
        let all = batch.drain(..).zip(&messages).map(|((bytes, ack), message)| async move {
            let done = match message {
                Ok(Message::Command(command)) if is_cancelled(command) => {
                    self.end(command, Outcome::plain(Status::Cancelled)).await;
                    Ok(())
                }
                Ok(Message::Command(command)) => self.store(command).await,
                Ok(Message::Request(_) | Message::Bundle(_)) => Ok(()),
                Err(refusal) => Err(refusal.clone()),
            };
            if let Err(Refusal { code, detail }) = done {
                let _ = self.rejected.send(RejectedCommand { bytes, reason: code, detail }).await;
            }
            ack.done();
        });
        join_all(all).await;
        // A request may ask about a command before it.
        for message in messages {
            match message {
                Ok(Message::Request(request)) if self.is_current(&request) => {
                    let _ = self.requests.send(request).await;
                }
                Ok(Message::Request(request)) => {
                    tracing::info!(request = request.action.describe(), "dropped a request that has expired");
                }
                Ok(Message::Bundle(envelope)) => (self.offer_bundle)(envelope),
                _ => {}
            }
        }
    }

    /// Returns whether the gateway should not judge `message` before it has asked the server for the time.
    fn doubts_time(&self, message: &Message) -> bool {
        let lifetime = match message {
            Message::Command(command) => command.issued_at.unix_ms() - SKEW_MS_MAX..command.expires_at.unix_ms(),
            Message::Request(request) => request.issued_at.unix_ms() - SKEW_MS_MAX..request.expires_at.unix_ms(),
            Message::Bundle(_) => return false,
        };
        let has_no_comparison = self.clock.trusted_ms().is_none() && self.clock.server_ms().is_none();
        has_no_comparison || !lifetime.contains(&self.clock.expiry_ms())
    }

    /// Returns whether `request` has not expired, by the gateway's time or by the clock of the server that made it.
    ///
    /// An operator needs requests most while it is unclear which clock is wrong. A command does not get this benefit
    /// of the doubt, because a device that acts late can do harm.
    fn is_current(&self, request: &GatewayRequest) -> bool {
        let lifetime = request.issued_at.unix_ms() - SKEW_MS_MAX..request.expires_at.unix_ms();
        let is_current_on_server = self.clock.server_ms().is_some_and(|server_ms| lifetime.contains(&server_ms));
        is_current_on_server || expiry_now(&self.clock) < request.expires_at
    }

    /// Adds messages to `batch` and offers the trust bundles among them, until all its signers are known.
    async fn wait_for_bundle(
        &self,
        batch: &mut Vec<(Bytes, CommandAck)>,
        incoming: &mut mpsc::Receiver<(Bytes, CommandAck)>,
    ) {
        let mut trust = self.trust.clone();
        loop {
            trust.mark_unchanged();
            let messages = self.verify_all(batch);
            if !messages.iter().any(has_unknown_signer) {
                return;
            }
            for message in messages {
                if let Ok(Message::Bundle(envelope)) = message {
                    (self.offer_bundle)(envelope);
                }
            }
            tokio::select! {
                Ok(()) = trust.changed() => {}
                Some(next) = incoming.recv(), if batch.len() < COMMANDS_MAX => batch.push(next),
                else => return,
            }
        }
    }

    fn verify_all(&self, batch: &[(Bytes, CommandAck)]) -> Vec<Result<Message, Refusal>> {
        batch.iter().map(|(bytes, _)| self.verify(bytes)).collect()
    }

    async fn store(&self, command: &Command) -> Result<(), Refusal> {
        let mut backoff = Backoff::default();
        let name = format!("command {:?} for device {:?}", command.id, command.device);
        loop {
            // Check on every attempt, because the command may have expired meanwhile.
            let expires_in = match command.remaining_lifetime(&self.gateway, Some(expiry_now(&self.clock))) {
                Ok(left) => left,
                Err(refusal) => {
                    if matches!(refusal, Rejection::Expired { .. }) {
                        self.end(command, Outcome::plain(Status::Expired)).await;
                    }
                    return Err(Refusal { code: refusal.code(), detail: format!("{name}: {refusal}") });
                }
            };
            let Command { device, id, name: verb, content_type, payload, .. } = command.clone();
            let request = Request {
                device,
                id: Some(id),
                name: verb,
                content_type,
                payload: payload.into(),
                expires_in: Some(expires_in),
                sender: None,
            };
            match self.commands.add(request).await {
                Ok(_) => return Ok(()),
                Err(CommandError::Rejected(refused)) => {
                    self.end(command, refused.outcome()).await;
                    return Err(Refusal { code: code(&refused), detail: format!("{name}: {refused}") });
                }
                Err(error) => {
                    let wait = backoff.after_failure(random::bits());
                    tracing::error!(
                        reason = %error,
                        "cannot write {name} to the command queue on disk; retrying in {wait:?}"
                    );
                    tokio::time::sleep(wait).await;
                }
            }
        }
    }

    /// Gives a command that no device will see its result.
    async fn end(&self, command: &Command, outcome: Outcome) {
        let Command { device, id, name, .. } = command.clone();
        let subject = CommandRef { device: device.into(), id: id.into(), name };
        if let Err(error) = self.commands.end_unqueued(subject, outcome).await {
            tracing::warn!(%error, id = command.id, "cannot report the end of a command that was never queued");
        }
    }

    fn verify(&self, bytes: &[u8]) -> Result<Message, Refusal> {
        let envelope = Envelope::decode(bytes)
            .map_err(|error| Rejection::Malformed { what: PayloadKind::Command, why: error.to_string() })?;
        if envelope.kind() == Some(PayloadKind::TrustBundle) {
            return Ok(Message::Bundle(envelope));
        }
        let trust = self.trust.borrow().clone();
        if envelope.kind() == Some(PayloadKind::Request) {
            let verified = trust.verify(envelope, PayloadKind::Request)?;
            return Ok(Message::Request(GatewayRequest::of(&verified, &self.gateway)?));
        }
        let command = Command::of(&trust.verify(envelope, PayloadKind::Command)?)?;
        self.clock.observe_signed(command.issued_at.unix_ms());
        Ok(Message::Command(command))
    }
}

fn has_unknown_signer(message: &Result<Message, Refusal>) -> bool {
    matches!(message, Err(Refusal { code: "unknown-key", .. }))
}

fn code(refused: &CommandRejection) -> &'static str {
    match refused {
        CommandRejection::Conflict { .. } => "id-reused",
        CommandRejection::DeviceFull { .. } => "device-full",
        CommandRejection::Full { .. } => "full",
        CommandRejection::TooLarge { .. } => "too-large",
        CommandRejection::ReadOnly { .. } => "read-only-device",
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;
    use tidegate_commands::{EventStore, EventStoreError};
    use tidegate_common::event::{Event, Timestamp};
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_config::EdgeConfig;
    use tidegate_fleet::artifact::SecretKey;
    use tidegate_storage::journal::JournalMetricsFamily;

    /// Upstream that discards device responses; these tests produce none.
    struct Nowhere;

    impl EventStore for Nowhere {
        fn store(&self, _: Event) -> BoxFuture<'_, Result<(), EventStoreError>> {
            async { Ok(()) }.boxed()
        }
    }

    fn open(dir: &std::path::Path) -> Commands {
        let mut config = EdgeConfig::default();
        config.gateway.data_dir = dir.into();
        let metrics = Metrics::default();
        let journal = JournalMetricsFamily::new(&metrics).of("commands");
        Commands::open(&config, &Clock::system(), &metrics, journal, Arc::new(Nowhere)).unwrap()
    }

    /// Delivers commands with `ids` for device `d`. Each receiver reports whether its command may be acknowledged to
    /// Pulsar.
    fn take(commands: &Commands, ids: &[&str]) -> (BoxFuture<'static, ()>, Vec<oneshot::Receiver<bool>>) {
        let (clock, key) = (Clock::system(), SecretKey::from_seed(&[3; 32]).unwrap());
        let (cloud, heard) = mpsc::channel(COMMANDS_MAX);
        let order = |id: &&str| {
            let command = Command {
                gateway: "press-7".to_owned(),
                device: "d".to_owned(),
                id: (*id).to_owned(),
                name: "open".to_owned(),
                content_type: None,
                payload: Vec::new(),
                issued_at: Timestamp::from_unix_ms(clock.unix_ms()),
                expires_at: Timestamp::from_unix_ms(clock.unix_ms() + 3_600_000),
                by: String::new(),
            };
            let (tell, told) = oneshot::channel();
            let taken = CommandAck::new(move |taken| tell.send(taken).unwrap());
            cloud.try_send((command.to_envelope().signed_by(&key).encode().into(), taken)).unwrap();
            told
        };
        let told = ids.iter().map(order).collect();
        let orders = CommandReceiver {
            requests: mpsc::channel(1).0,
            confirm_time: Box::new(|| async {}.boxed()),
            offer_bundle: Box::new(drop),
            commands: commands.clone(),
            gateway: "press-7".to_owned(),
            clock: clock.clone(),
            trust: watch::channel(Arc::new(TrustStore::of_controller(key.public()))).1,
            rejected: mpsc::channel(1).0,
        };
        (orders.run(heard, CancellationToken::new()).boxed(), told)
    }

    #[tokio::test]
    async fn command_is_acknowledged_to_pulsar_only_after_journaling() {
        let dir = tempfile::tempdir().unwrap();
        let commands = open(dir.path());
        let (taking, mut told) = take(&commands, &["a"]);
        taking.await;
        assert_eq!(told.remove(0).await, Ok(true));
        assert!(commands.state("d", "a").await.unwrap().is_some());
        // The journal rejects all writes, and the process stops during the retries.
        commands.close().await;
        let (taking, mut told) = take(&commands, &["b"]);
        assert_eq!(taking.now_or_never(), None);
        assert_eq!(told.remove(0).await, Ok(false));
    }

    #[tokio::test]
    async fn concurrent_commands_do_not_wait_for_the_disk_sequentially() {
        let dir = tempfile::tempdir().unwrap();
        let commands = open(dir.path());
        let (mut taking, told) = take(&commands, &["a", "b", "c", "d"]);
        assert!(futures_util::poll!(&mut taking).is_pending());
        assert_eq!(commands.counts().waiting, 4, "all have their places before the disk has answered");
        taking.await;
        for told in told {
            assert_eq!(told.await, Ok(true));
        }
    }

    #[tokio::test]
    async fn command_waits_for_the_bundle_that_it_has_overtaken() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = [3, 4].map(|seed| SecretKey::from_seed(&[seed; 32]).unwrap());
        let (set_trust, trust) = watch::channel(Arc::new(TrustStore::of_controller(old.public())));
        let next_trust = Arc::new(TrustStore::of_controller(new.public()));
        let (commands, clock) = (open(dir.path()), Clock::system());
        let command = Command {
            gateway: "press-7".to_owned(),
            device: "d".to_owned(),
            id: "early".to_owned(),
            name: "open".to_owned(),
            content_type: None,
            payload: Vec::new(),
            issued_at: Timestamp::from_unix_ms(clock.unix_ms()),
            expires_at: Timestamp::from_unix_ms(clock.unix_ms() + 3_600_000),
            by: String::new(),
        };
        let receiver = CommandReceiver {
            requests: mpsc::channel(1).0,
            confirm_time: Box::new(|| async {}.boxed()),
            offer_bundle: Box::new(move |_| drop(set_trust.send_replace(next_trust.clone()))),
            commands: commands.clone(),
            gateway: "press-7".to_owned(),
            clock,
            trust,
            rejected: mpsc::channel(1).0,
        };
        let message = |envelope: Envelope| (Bytes::from(envelope.encode()), CommandAck::new(|_| {}));
        let (cloud, mut incoming) = mpsc::channel(1);
        cloud.try_send(message(Envelope::new(PayloadKind::TrustBundle, Vec::new()).signed_by(&old))).unwrap();
        receiver.handle_batch(&mut vec![message(command.to_envelope().signed_by(&new))], &mut incoming).await;
        assert!(commands.state("d", "early").await.unwrap().is_some());
    }

    #[tokio::test]
    async fn expired_command_stays_expired_while_clock_is_unset() {
        let (dir, key) = (tempfile::tempdir().unwrap(), SecretKey::from_seed(&[3; 32]).unwrap());
        let receiver = CommandReceiver {
            requests: mpsc::channel(1).0,
            confirm_time: Box::new(|| async {}.boxed()),
            offer_bundle: Box::new(drop),
            commands: open(dir.path()),
            gateway: "press-7".to_owned(),
            clock: Clock::set_to(0).0,
            trust: watch::channel(Arc::new(TrustStore::of_controller(key.public()))).1,
            rejected: mpsc::channel(1).0,
        };
        let handle = async |hour: i64| {
            let at = |hour: i64| Timestamp::from_unix_ms(1_800_000_000_000 + hour * 3_600_000);
            let command = Command {
                gateway: "press-7".to_owned(),
                device: "d".to_owned(),
                id: hour.to_string(),
                name: "open".to_owned(),
                content_type: None,
                payload: Vec::new(),
                issued_at: at(hour),
                expires_at: at(hour + 1),
                by: String::new(),
            };
            let bytes: Bytes = command.to_envelope().signed_by(&key).encode().into();
            assert!(receiver.verify(&bytes).is_ok());
            receiver.store(&command).await.map_err(|refusal| refusal.code)
        };
        assert_eq!([handle(0).await, handle(48).await, handle(0).await], [Ok(()), Ok(()), Err("expired")]);
    }
}
