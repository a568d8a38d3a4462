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
//! - *Ingest.* If devices sent events before, they must not all be rejected now (`device_access`).
//!
//! A document must also do what it says: each bridge that it adds or changes must connect, each such Modbus device
//! must give a value, and each such model must load and score the events that it gets.

use std::time::Duration;

use tokio::time::Instant;

use super::gateway::{FeatureCheck, PROBE_TYPE, ProbeRequest, Reconfigurable};
use super::{ConfigAgent, RunningConfig};
use tidegate_common::event::{Event, Timestamp};
use tidegate_common::sys::random;
use tidegate_downlink::trial::{ConfigSource, Input};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl<G: Reconfigurable> ConfigAgent<G> {
    /// Saves the current Pulsar receipt counts as the baseline for checking that events are delivered.
    pub(super) async fn start_proof(&mut self) {
        let committed = match self.running.trial {
            Some(_) => self.load(self.local.clone(), self.machine.record().committed.source).await.ok(),
            None => None,
        };
        self.running.marks = Some(self.edge.receipt_marks(committed.as_ref().map(|(config, _)| config)));
    }

    /// Starts a background check that events reach Pulsar, and cancels the previous check.
    pub(super) fn probe(&mut self, number: u64) {
        let RunningConfig { marks, cancel, cancel_probe, generation, .. } = &mut self.running;
        cancel_probe.cancel();
        *cancel_probe = cancel.child_token();
        let Some(marks) = marks else { return };
        let event = event(&self.local.config().gateway.id, *generation, self.clock.unix_ms());
        let stop = cancel_probe.clone();
        let run = self.edge.probe(marks, ProbeRequest { number, event, results: self.inputs.clone() });
        self.tasks.spawn_contained("probe", async move {
            stop.run_until_cancelled(run).await;
        });
    }

    /// Checks in the background that devices are not locked out and new features work, then runs the operator's
    /// health command.
    pub(super) async fn check_health(&mut self, check: u64) {
        let committed = self.load(self.local.clone(), self.machine.record().committed.source).await;
        let coming: Vec<_> =
            self.models.status().0.into_iter().filter(|m| m.fetching.is_some()).map(|m| m.name).collect();
        let features =
            self.edge.check_features(committed.as_ref().map_or(self.local.config(), |(config, _)| config), &coming);
        let left = Duration::from_millis(self.machine.left_ms(self.now()).unwrap_or(0));
        let features = watch_features(features, left * 3 / 4, self.running.access_baseline.is_some());
        let (access, command) = (self.check_device_access(), self.edge.health(&self.local.config().downlink));
        let run = async move {
            tokio::try_join!(access, features)?;
            command.await
        };
        let (cancel, results) = (self.running.cancel.clone(), self.inputs.clone());
        self.tasks.spawn_contained("health check", async move {
            let Some(result) = cancel.run_until_cancelled(run).await else { return };
            let answer = match result {
                Ok(()) => Input::Healthy { check },
                Err(detail) => Input::Unhealthy { check, detail },
            };
            let _ = results.send(answer).await;
        });
    }
}

/// Waits for at most `within` until `check` passes. Events are only waited for if devices are `busy`.
async fn watch_features(check: FeatureCheck, within: Duration, busy: bool) -> Result<(), String> {
    let until = Instant::now() + within;
    loop {
        match check() {
            Ok(is_seen) if is_seen || !busy => return Ok(()),
            last if Instant::now() >= until => return last.map(drop),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

pub(super) fn event(gateway: &str, generation: u64, now_ms: i64) -> Event {
    Event {
        id: random::uuid_v7(),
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

/// Cancels the probes and health checks of a configuration that has been replaced.
impl<G: Reconfigurable> Drop for RunningConfig<G> {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

pub(super) fn describe(source: &ConfigSource) -> String {
    match source.digest() {
        None => "the local configuration".to_owned(),
        Some(digest) => format!("document {}", super::sha256(&digest)),
    }
}
