//! Requires recent proof that a sink works, because a disk that hangs or is read-only gives no error while all is idle.
//!
//! ```text
//! probe ─► broker ─► partition_consumer ─► lane_writer ─► the state file, which the alerts' intake reads
//! ```
//! The proof is kept on the lane `episodes`, which every sink has. For files, it is the commit of a new episode or of a
//! *probe*. A probe is skipped like an unreadable entry, so its commit writes the same checkpoint again, and neither the
//! files' readers nor the backup see a change. A sink on another machine is proven whenever it answers the lane writer.
//!
//! The age of a proof is counted in ticks, so a process that was starved or frozen gets the time to renew it.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::sleep;

use super::lane_monitor::{LaneMonitor, blocking_problem};
use super::sinks;
use tidegate_cloud_config::{Pulsar, Sink};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_pulsar::names;
use tidegate_topics::{Cluster, OutgoingMessage, TopicError, Writer};

/// The name under which a lane's status has the problem that its proof is missing.
pub const PART: &str = "proof";

const TICK: Duration = Duration::from_secs(1);
/// A probe writes about 20 KB in all, so this keeps an idle server's probes below 100 MB a day.
const PROBE_AFTER_TICKS: u64 = 30;
/// The sink's `commit_after` is added. With the wait of the alert, somebody is told within two minutes.
const MISSING_AFTER_TICKS: u64 = 75;
/// Pause after a probe that the broker has stored. Such probes pile up while the sink hangs.
const PROBE_PAUSE: Duration = Duration::from_secs(PROBE_AFTER_TICKS);
const RETRY_PAUSE: Duration = Duration::from_secs(5);

struct ProofWatch {
    monitor: LaneMonitor,
    missing_after_ticks: u64,
    /// `None` for a sink that needs no probes.
    writer: Option<Writer>,
    has_probe_failed: AtomicBool,
}

/// Starts the task that makes the lane of `monitor` unready while `sink` has no recent proof.
pub fn start(
    tasks: &Tasks,
    sink: &Sink,
    monitor: LaneMonitor,
    pulsar: &Pulsar,
    clock: &Clock,
) -> Result<(), TopicError> {
    let stopping = tasks.stopping().clone();
    let mut writer = None;
    if matches!(sink, Sink::Files(_)) {
        let topic = names::partition(&names::lane_topic(&pulsar.tenant, monitor.lane()), 0);
        let (handle, work) = Writer::new(Cluster::of(pulsar)?, topic, clock.clone(), stopping.clone());
        tasks.spawn_contained("probe writer", work);
        writer = Some(handle);
    }
    let missing_after_ticks = MISSING_AFTER_TICKS + sinks::commit_after(sink).as_secs();
    let watch = ProofWatch { monitor, missing_after_ticks, writer, has_probe_failed: AtomicBool::new(false) };
    tasks.spawn_contained("proof", async move {
        tokio::select! {
            () = stopping.cancelled() => {}
            _ = async { tokio::join!(watch.judge(), watch.send_probes()) } => {}
        }
    });
    Ok(())
}

impl ProofWatch {
    async fn judge(&self) {
        loop {
            sleep(TICK).await;
            self.monitor.age_proof();
            if self.monitor.proof_age_ticks() >= self.missing_after_ticks {
                self.monitor.set_problem(PART, self.describe());
            } else {
                self.monitor.clear_problem(PART);
            }
        }
    }

    async fn send_probes(&self) {
        let Some(writer) = &self.writer else { return };
        // The age counts from the start, which has proven nothing.
        let mut is_first = true;
        loop {
            let is_due = is_first || self.monitor.proof_age_ticks() >= PROBE_AFTER_TICKS;
            // Without a consumer, the topic may not exist, and the probe would only wait in it.
            if !is_due || !self.monitor.is_connected() {
                sleep(TICK).await;
                continue;
            }
            let probe = OutgoingMessage::probe(&self.monitor.expect_probe(), "/server".to_owned());
            let error = writer.write(probe).await.err();
            is_first &= error.is_some();
            let pause = if error.is_some() { RETRY_PAUSE } else { PROBE_PAUSE };
            let had_failed = self.has_probe_failed.swap(error.is_some(), Relaxed);
            if let Some(error) = error.filter(|_| !had_failed) {
                tracing::info!(%error, "the broker has not stored a test write; retrying");
            }
            sleep(pause).await;
        }
    }

    fn describe(&self) -> String {
        let mut status = self.monitor.status();
        status.problems.remove(PART);
        if let Some(cause) = blocking_problem(&status) {
            return format!("nothing has been stored for over a minute: {}", cause.text);
        }
        if self.writer.is_none() {
            return "the sink has not answered for over a minute; check its server, and the network to it".to_owned();
        }
        let text = if self.has_probe_failed.load(Relaxed) {
            "the broker has stored no test write for over a minute; check whether its disk hangs, is full or is read-only"
        } else {
            "no test write has passed through the broker into the sink for over a minute; check whether the disk of \
             either hangs, is full or is read-only"
        };
        text.to_owned()
    }
}
