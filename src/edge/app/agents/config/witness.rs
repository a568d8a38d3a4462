//! Gives an upgrade the same checks that a document's trial has: of delivery, and of the devices' access.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};

use super::device_access::{AccessCounts, DeviceAccess, LockoutError};
use super::gateway::{ProbeRequest, Reconfigurable};
use tidegate_common::event::Event;
use tidegate_common::observe::status::LinkState;
use tidegate_downlink::link::Link;
use tidegate_downlink::trial::Input;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Asks the config agent for the means to check the running gateway. Cheap to clone.
#[derive(Clone)]
pub struct Witness(mpsc::Sender<oneshot::Sender<Checks>>);

/// The means to check the running gateway once.
pub struct Checks {
    /// Whether devices have sent events lately.
    pub was_busy: bool,
    access: DeviceAccess,
    link: Link,
    probe: BoxFuture<'static, ()>,
    results: mpsc::Receiver<Input>,
}

/// The state in which a check of delivery has run out of time.
#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    #[error("{}", .cause.as_deref().unwrap_or("no receipt yet"))]
    NoReceipt { cause: Option<String> },
    #[error("the control link is down: {}", .last_error.as_deref().unwrap_or_default())]
    ControlLinkDown { last_error: Option<String> },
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
    /// `event` is sent if no real one is waiting.
    pub(super) fn new(edge: &impl Reconfigurable, link: Link, event: Event, was_busy: bool) -> Self {
        let (sender, results) = mpsc::channel(1);
        let request = ProbeRequest { number: 0, event, results: sender };
        let probe = Box::pin(edge.probe(&edge.receipt_marks(None), request));
        Self { was_busy, access: edge.device_access(), link, probe, results }
    }

    /// Waits for at most `within` until the broker has confirmed an event and the control link is up.
    pub async fn delivery(self, within: Duration) -> Result<(), DeliveryError> {
        let Self { link, probe, mut results, .. } = self;
        let mut obstacle = DeliveryError::NoReceipt { cause: None };
        let listen = async {
            while let Some(Input::ProbeRefused { detail, .. }) = results.recv().await {
                obstacle = DeliveryError::NoReceipt { cause: Some(detail) };
            }
            while link.status().state != LinkState::Up {
                obstacle = DeliveryError::ControlLinkDown { last_error: link.status().last_error };
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let proven = tokio::time::timeout(within, async { tokio::join!(probe, listen) }).await;
        if proven.is_ok() { Ok(()) } else { Err(obstacle) }
    }

    /// Fails if devices were rejected since the start of the process, and none gets an event through `within`.
    pub fn device_access(&self, within: Duration) -> impl Future<Output = Result<(), LockoutError>> + use<> {
        self.access.clone().check(AccessCounts::default(), within)
    }
}
