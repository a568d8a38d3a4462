//! Receives device commands from the cloud. Each one is verified and written to the journal before it is acknowledged
//! to Pulsar.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::expiry_now;
use crate::link::{COMMANDS_MAX, CommandAck};
use tidegate_commands::{CommandError, CommandRejection, Commands, Request};
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_fleet::artifact::{Command, Envelope, PayloadKind, Rejection, TrustStore};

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
    pub node: String,
    pub clock: Clock,
    pub trust: watch::Receiver<Arc<TrustStore>>,
    /// Passes rejected commands to the task that reports them to the cloud.
    pub rejected: mpsc::Sender<RejectedCommand>,
}

impl CommandReceiver {
    /// Stores commands in order until `stopping` is canceled.
    ///
    /// Rejected commands are acknowledged too, or Pulsar would redeliver them forever. A command that cannot be written
    /// to disk is retried, and blocks later commands.
    pub async fn run(self, mut incoming: mpsc::Receiver<(Bytes, CommandAck)>, stopping: CancellationToken) {
        let mut batch = Vec::new();
        while let Some(1..) = stopping.run_until_cancelled(incoming.recv_many(&mut batch, COMMANDS_MAX)).await {
            // Every command gets its sequence number before any of them waits for the disk, so they share one sync.
            let all = join_all(batch.drain(..).map(|(bytes, ack)| self.handle(bytes, ack)));
            if stopping.run_until_cancelled(all).await.is_none() {
                return;
            }
        }
    }

    async fn handle(&self, bytes: Bytes, ack: CommandAck) {
        if let Err((reason, detail)) = self.store(&bytes).await {
            let _ = self.rejected.send(RejectedCommand { bytes, reason, detail }).await;
        }
        ack.done();
    }

    async fn store(&self, bytes: &[u8]) -> Result<(), (&'static str, String)> {
        let mut backoff = Backoff::default();
        loop {
            // Verify on every attempt, because the command may have expired meanwhile.
            let request = self.verify(bytes)?;
            let name =
                format!("command {:?} for device {:?}", request.id.as_deref().unwrap_or_default(), request.device);
            let error = match self.commands.add(request).await {
                Ok(_) => return Ok(()),
                Err(error) => error,
            };
            match &error {
                CommandError::Rejected(refused) => return Err((code(refused), format!("{name}: {error}"))),
                error => {
                    let wait = backoff.after_failure(random::bits());
                    tracing::error!(reason = %error, "cannot write {name} to the command queue on disk; retrying in {wait:?}");
                    tokio::time::sleep(wait).await;
                }
            }
        }
    }

    fn verify(&self, bytes: &[u8]) -> Result<Request, (&'static str, String)> {
        let describe = |refusal: Rejection| (refusal.code(), refusal.to_string());
        let unreadable = |why: String| describe(Rejection::Malformed { what: PayloadKind::Command, why });
        let envelope = Envelope::decode(bytes).map_err(|e| unreadable(e.to_string()))?;
        let trust = self.trust.borrow().clone();
        let command = trust.verify(envelope, PayloadKind::Command).and_then(|v| Command::of(&v)).map_err(describe)?;
        self.clock.observe_signed(command.issued_at.unix_ms());
        let expires_in: Duration =
            command.remaining_lifetime(&self.node, Some(expiry_now(&self.clock))).map_err(|refusal| {
                (refusal.code(), format!("command {:?} for device {:?}: {refusal}", command.id, command.device))
            })?;
        Ok(Request {
            device: command.device,
            id: Some(command.id),
            name: command.name,
            content_type: command.content_type,
            payload: command.payload.into(),
            expires_in: Some(expires_in),
            sender: None,
        })
    }
}

fn code(refused: &CommandRejection) -> &'static str {
    match refused {
        CommandRejection::Conflict { .. } => "id-reused",
        CommandRejection::DeviceFull { .. } => "device-full",
        CommandRejection::Full { .. } => "full",
        CommandRejection::TooLarge { .. } => "too-large",
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::BoxFuture;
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
        config.node.data_dir = dir.into();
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
                node: "press-7".to_owned(),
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
            commands: commands.clone(),
            node: "press-7".to_owned(),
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
    async fn expired_command_stays_expired_while_clock_is_unset() {
        let (dir, key) = (tempfile::tempdir().unwrap(), SecretKey::from_seed(&[3; 32]).unwrap());
        let receiver = CommandReceiver {
            commands: open(dir.path()),
            node: "press-7".to_owned(),
            clock: Clock::set_to(0).0,
            trust: watch::channel(Arc::new(TrustStore::of_controller(key.public()))).1,
            rejected: mpsc::channel(1).0,
        };
        let verify = |hour: i64| {
            let at = |hour: i64| Timestamp::from_unix_ms(1_800_000_000_000 + hour * 3_600_000);
            let command = Command {
                node: "press-7".to_owned(),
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
            receiver.verify(&bytes).map(drop).map_err(|(code, _)| code)
        };
        assert_eq!([0, 48, 0].map(verify), [Ok(()), Ok(()), Err("expired")]);
    }
}
