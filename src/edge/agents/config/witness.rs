//! Gives an upgrade the same checks that a document's trial has: of delivery, and of the devices' access.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};

use super::device_access::{AccessCounts, DeviceAccess};
use super::gateway::{ProbeRequest, Reconfigurable};
use super::{ConfigAgent, probe};
use tidegate_common::observe::status::LinkState;
use tidegate_downlink::link::Link;
use tidegate_downlink::trial::Input;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Asks the config agent for the means to check the running gateway. Cheap to clone.
#[derive(Clone)]
pub struct Witness(mpsc::Sender<oneshot::Sender<Checks>>);

pub struct Checks {
    /// Whether devices have sent events lately.
    pub was_busy: bool,
    access: DeviceAccess,
    link: Link,
    probe: BoxFuture<'static, ()>,
    results: mpsc::Receiver<Input>,
}

impl Witness {
    pub fn new() -> (Self, mpsc::Receiver<oneshot::Sender<Checks>>) {
        let (sender, receiver) = mpsc::channel(1);
        (Self(sender), receiver)
    }

    /// Never completes while the gateway stops.
    pub async fn checks(&self) -> Checks {
        let (answer, answered) = oneshot::channel();
        let _ = self.0.send(answer).await;
        match answered.await {
            Ok(checks) => checks,
            Err(_) => std::future::pending().await,
        }
    }
}

impl Checks {
    /// Waits for at most `within` until the broker has confirmed an event and the control link is up.
    pub async fn delivery(self, within: Duration) -> Result<(), String> {
        let (Self { link, probe, mut results, .. }, mut reason) = (self, "no receipt yet".to_owned());
        let listen = async {
            while let Some(Input::ProbeRefused { detail, .. }) = results.recv().await {
                reason = detail;
            }
            while link.status().state != LinkState::Up {
                reason = format!("the control link is down: {}", link.status().last_error.unwrap_or_default());
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let proven = tokio::time::timeout(within, async { tokio::join!(probe, listen) }).await;
        proven.map(drop).map_err(|_| reason)
    }

    /// Fails if devices were rejected since the start of the process, and none gets an event through `within`.
    pub fn device_access(&self, within: Duration) -> impl Future<Output = Result<(), String>> + use<> {
        self.access.clone().check(AccessCounts::default(), within)
    }
}

impl<G: Reconfigurable> ConfigAgent<G> {
    pub(super) fn checks(&self) -> Checks {
        let (sender, results) = mpsc::channel(1);
        let event = probe::event(&self.local.config().gateway.id, self.running.generation, self.clock.unix_ms());
        let request = ProbeRequest { number: 0, event, results: sender };
        let probe = Box::pin(self.edge.probe(&self.edge.receipt_marks(None), request));
        Checks { was_busy: self.was_busy(), access: self.edge.device_access(), link: self.link.clone(), probe, results }
    }
}
