//! Tests the running configuration: a real event must reach Pulsar on the normal path, and the operator's health
//! command must succeed.
//!
//! **Why this is sufficient.** A configuration strands a gateway if events can no longer be delivered, or if no new
//! configuration can arrive. The checks cover both cases, each on the connection that will be used afterward:
//!
//! - *Uplink.* Pulsar must send a receipt for the default lane, and for each lane that the committed configuration does
//!   not have. Receipts count from the moment the new uplink settings take effect. If any of them changed, the old
//!   producers are closed by then, and a connection is reused only with equal settings. The receipt therefore tests
//!   the new address, TLS, credentials, tenant, topic, producer and limits. Only receipts count: a lane's cursor also
//!   moves when a broker reports on connect what it already has, which does not show that it can store anything. Any
//!   event will do. With a backlog of any length, its receipts are immediate proof, and nothing needs to be appended to
//!   a full outbox. Without a backlog, a `tidegate.probe` event takes the normal path through the outbox, the disk and
//!   the lane.
//! - *Control link.* The link must connect with this configuration, and the inbox read over that connection must
//!   contain the assignment on trial or a newer one. Any Pulsar cluster may accept a connection, but only the one that
//!   the cloud writes to has the assignment (`control_messages`). This check comes first, because the wrong cluster
//!   would accept events too, and they would end up there (`running_edge`).
//! - *Ingest.* Devices that worked before must not be locked out (`device_access`).
//!
//! A document must also do what it says. It must break no bridge or Modbus device (`running_edge::sources`), and
//! each model with an active version that it adds or changes must load and score the events that it gets.

use std::time::Duration;

use futures_util::TryFutureExt as _;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::device_access::{AccessCounts, DeviceAccess, LockoutError};
use super::gateway::{FeatureCheck, FeatureError, FeatureState, PROBE_TYPE, ProbeRequest, Reconfigurable};
use tidegate_common::event::{Event, Timestamp};
use tidegate_common::sys::event_ids;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Downlink;
use tidegate_downlink::trial::Input;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The baselines and the running checks of one configuration. Dropping it cancels the checks.
pub(super) struct Proof<G: Reconfigurable> {
    /// The receipts so far when the configuration took effect. Only later ones count.
    receipt_marks: Option<G::ReceiptMarks>,
    /// The accepted events and rejected requests so far at the start of the trial. `None` skips the check for a
    /// lockout.
    access_baseline: Option<(DeviceAccess, AccessCounts)>,
    expects_events: bool,
    cancel_all: CancellationToken,
    cancel_probe: CancellationToken,
    tasks: Tasks,
    results: mpsc::Sender<Input>,
}

/// A health check that the trial's state machine has asked for.
pub(super) struct HealthCheck {
    pub number: u64,
    pub features: FeatureCheck,
    /// The time until the trial ends.
    pub time_left: Option<Duration>,
}

/// The failure of a health check. `E` is the error of the operator's health command.
#[derive(Debug, thiserror::Error)]
enum UnhealthyError<E> {
    #[error(transparent)]
    Lockout(LockoutError),
    #[error(transparent)]
    Feature(FeatureError),
    #[error("{0}")]
    Command(E),
}

impl<G: Reconfigurable> Proof<G> {
    /// The checks run in `tasks`, and send their results to `results`.
    pub fn new(tasks: Tasks, results: mpsc::Sender<Input>) -> Self {
        let cancel_all = CancellationToken::new();
        let cancel_probe = cancel_all.child_token();
        Self {
            receipt_marks: None,
            access_baseline: None,
            expects_events: false,
            cancel_all,
            cancel_probe,
            tasks,
            results,
        }
    }

    /// Returns an empty proof for the next configuration.
    pub fn restarted(&self) -> Self {
        Self::new(self.tasks.clone(), self.results.clone())
    }

    pub fn has_receipt_marks(&self) -> bool {
        self.receipt_marks.is_some()
    }

    /// Takes the baseline for [`Self::start_probe`]. During a trial, `committed` is the last good configuration.
    pub fn mark_receipts(&mut self, edge: &G, committed: Option<&EdgeConfig>) {
        self.receipt_marks = Some(edge.receipt_marks(committed));
    }

    /// Notes that devices were busy. A health check looks for a lockout in what `access` counts from now on.
    pub fn expect_events(&mut self, access: Option<DeviceAccess>) {
        self.expects_events = true;
        self.access_baseline = access.map(|access| (access.clone(), access.count()));
    }

    /// Checks in the background that events reach Pulsar, and cancels the previous such check.
    pub fn start_probe(&mut self, edge: &G, number: u64, event: Event) {
        self.cancel_probe.cancel();
        self.cancel_probe = self.cancel_all.child_token();
        let Some(marks) = &self.receipt_marks else { return };
        let probe = edge.probe(marks, ProbeRequest { number, event, results: self.results.clone() });
        let cancel = self.cancel_probe.clone();
        self.tasks.spawn_contained("probe", async move {
            cancel.run_until_cancelled(probe).await;
        });
    }

    /// Checks in the background that devices are not locked out and that new features work. Then runs the health
    /// command of `local`.
    pub fn start_health_check(&self, edge: &G, check: HealthCheck, local: &Downlink) {
        let HealthCheck { number, features, time_left } = check;
        // A failure must be reported before the trial times out.
        let within = time_left.map(|left| left * 3 / 4);
        let features = watch_features(features, within.unwrap_or_default(), self.expects_events);
        let baseline = self.access_baseline.clone();
        let access = async move {
            let (Some((device_access, baseline)), Some(within)) = (baseline, within) else { return Ok(()) };
            device_access.check(baseline, within).await
        };
        let command = edge.health(local);
        let all_checks = async move {
            tokio::try_join!(access.map_err(UnhealthyError::Lockout), features.map_err(UnhealthyError::Feature))?;
            command.await.map_err(UnhealthyError::Command)
        };
        let cancel = self.cancel_all.clone();
        let results = self.results.clone();
        self.tasks.spawn_contained("health check", async move {
            let input = match cancel.run_until_cancelled(all_checks).await {
                None => return,
                Some(Ok(())) => Input::Healthy { check: number },
                Some(Err(error)) => Input::Unhealthy { check: number, detail: error.to_string() },
            };
            let _ = results.send(input).await;
        });
    }
}

impl<G: Reconfigurable> Drop for Proof<G> {
    fn drop(&mut self) {
        self.cancel_all.cancel();
    }
}

/// Waits for at most `within` until `check` passes. With `expects_events`, it also waits for an event to show that.
async fn watch_features(check: FeatureCheck, within: Duration, expects_events: bool) -> Result<(), FeatureError> {
    let deadline = Instant::now() + within;
    loop {
        let is_last_attempt = Instant::now() >= deadline;
        match check() {
            Ok(FeatureState::Working) => return Ok(()),
            Ok(FeatureState::AwaitingEvent) if !expects_events => return Ok(()),
            result if is_last_attempt => return result.map(drop),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Returns the event that is sent if no real one is waiting.
pub(super) fn event(gateway: &str, generation: u64, now_ms: i64) -> Event {
    Event {
        id: event_ids::next(),
        id_is_ours: true,
        source: format!("/gateways/{gateway}"),
        ty: PROBE_TYPE.to_owned(),
        subject: None,
        time: Timestamp::from_unix_ms(now_ms),
        time_is_ours: true,
        datacontenttype: Some("application/json".to_owned()),
        dataschema: None,
        extensions: Vec::new(),
        data: format!("{{\"generation\":{generation}}}").into_bytes().into(),
    }
}
