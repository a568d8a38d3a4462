//! Keeps each loss of data among the gateway's problems until the center has had time to see it.
//!
//! A loss is over at once, and often happens while the link is down. So it is saved, and ages only while the gateway is
//! online. To report another kind, add it to `kinds`. Then record it, or add its counter to [`LossSources`].

mod kinds;
mod tally;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::mqtt::SharedBroker;
use crate::mqtt::event_forwarder::EventForwarder;
pub(crate) use kinds::LossKind;
use tally::{OpenLosses, Tally, Totals};
use tidegate_analytics::inference::Inference;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_common::sys::tasks::Tasks;
use tidegate_fleet::problem::Problem;
use tidegate_identity::Authenticator;
use tidegate_mqtt::broker::Counts;
use tidegate_storage::journal::JournalMetricsFamily;

/// The file in the data directory.
const FILE: &str = "losses";
const FORMAT: StateFormat = StateFormat::new("losses", 1, 1 << 20);

/// Minimum time between two looks at the counters, so that a flood of losses costs little.
const PAUSE: Duration = Duration::from_secs(1);

/// Interval for saving the counts and ages of losses that the file has already. It limits the wear of the flash.
const REWRITE_INTERVAL: Duration = Duration::from_secs(600);

/// These belong to the process, like the log, so that code anywhere can call [`record`] without a handle.
static RECORDED: Mutex<Totals> = Mutex::new(Totals::new());
static CHANGED: Notify = Notify::const_new();

/// Counts losses, and saves them soon. `name` is that of the bridge, if any.
pub(crate) fn record(kind: LossKind, name: &str, count: u64) {
    if count > 0 {
        *RECORDED.lock().entry((kind, name.to_owned())).or_default() += count;
        CHANGED.notify_one();
    }
}

/// The parts that count their losses themselves, because they are in other crates.
pub struct LossSources {
    pub journals: JournalMetricsFamily,
    pub inference: Inference,
    pub forwarder: EventForwarder,
    pub authenticator: Authenticator,
    pub broker: SharedBroker,
}

/// The gateway's recent losses. Cheap to clone. The default saves nothing.
#[derive(Clone)]
pub struct Losses {
    started: Instant,
    tally: Arc<Mutex<Tally>>,
    sources: Option<Arc<LossSources>>,
    file: Option<Arc<Mutex<LossFile>>>,
}

struct LossFile {
    path: PathBuf,
    /// `None` while the file does not exist.
    content: Option<OpenLosses>,
    written_at: Instant,
}

impl Default for Losses {
    fn default() -> Self {
        Self { started: Instant::now(), tally: Arc::default(), sources: None, file: None }
    }
}

impl Losses {
    /// Reads the losses of earlier runs with blocking I/O, and saves new ones until `tasks` stops.
    pub fn start(tasks: &Tasks, data_dir: &Path, sources: LossSources) -> Self {
        let path = data_dir.join(FILE);
        let content: Option<OpenLosses> = FORMAT.load(&path);
        let tally = Tally::resume(content.clone().unwrap_or_default());
        let started = Instant::now();
        let file = LossFile { path, content, written_at: started };
        let losses = Self {
            started,
            tally: Arc::new(Mutex::new(tally)),
            sources: Some(Arc::new(sources)),
            file: Some(Arc::new(Mutex::new(file))),
        };
        // The file exists from the start, because a full disk can only overwrite it.
        losses.write(Duration::ZERO);
        let saver = losses.clone();
        let stopping = tasks.stopping().clone();
        tasks.spawn_contained("losses", async move {
            while stopping.run_until_cancelled(CHANGED.notified()).await.is_some() {
                saver.save(REWRITE_INTERVAL).await;
                stopping.run_until_cancelled(tokio::time::sleep(PAUSE)).await;
            }
        });
        losses
    }

    /// Saves what has changed. Call it after ingest has stopped.
    pub async fn close(&self) {
        self.save(Duration::ZERO).await;
    }

    pub(crate) fn update(&self, is_online: bool) {
        // The totals are read under the lock, because older ones must not follow newer ones.
        let mut tally = self.tally.lock();
        let had_losses = !tally.open.is_empty();
        tally.advance(self.started.elapsed().as_secs(), is_online);
        tally.count(self.totals());
        if had_losses || !tally.open.is_empty() {
            CHANGED.notify_one();
        }
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.tally.lock().problems()
    }

    /// Returns for how long the gateway has been online since its start.
    pub(crate) fn time_online(&self) -> Duration {
        Duration::from_secs(self.tally.lock().online_s)
    }

    fn totals(&self) -> Totals {
        let Some(sources) = &self.sources else { return Totals::new() };
        let mut totals = RECORDED.lock().clone();
        sources.add_to(&mut totals);
        totals
    }

    async fn save(&self, rewrite_after: Duration) {
        let losses = self.clone();
        let _ = spawn_blocking(move || losses.write(rewrite_after)).await;
    }

    fn write(&self, rewrite_after: Duration) {
        let Some(file) = &self.file else { return };
        let mut file = file.lock();
        let open = {
            let mut tally = self.tally.lock();
            tally.count(self.totals());
            tally.open.clone()
        };
        if !file.is_due(&open, rewrite_after) {
            return;
        }
        match FORMAT.write_in_place(&file.path, &open) {
            Ok(()) => {
                file.content = Some(open);
                file.written_at = Instant::now();
            }
            Err(error) => tracing::debug!(%error, "cannot save the recent losses; a restart would forget them"),
        }
    }
}

impl LossSources {
    fn add_to(&self, totals: &mut Totals) {
        for journal in ["commands", "mqtt", "state"] {
            totals.insert((LossKind::JournalDamaged, journal.to_owned()), self.journals.of(journal).damaged.get());
        }
        for (kind, total) in [
            (LossKind::InferenceAlarmsLost, self.inference.lost_alarms()),
            (LossKind::SparkplugGaps, self.forwarder.sparkplug().gap_count()),
            (LossKind::IdentityAuditLost, self.authenticator.lost_audit_lines()),
            (LossKind::MqttDropped, dropped_by_limits(&self.broker.counts())),
        ] {
            totals.insert((kind, String::new()), total);
        }
    }
}

/// Leaves out the expired messages, because their sender or subscriber has asked for that.
fn dropped_by_limits(counts: &Counts) -> u64 {
    let dropped = &counts.dropped;
    dropped.slow + dropped.full + dropped.total + dropped.too_large + dropped.not_retained
}

impl LossFile {
    fn is_due(&self, open: &OpenLosses, rewrite_after: Duration) -> bool {
        let Some(saved) = &self.content else { return true };
        if !saved.keys().eq(open.keys()) {
            return true;
        }
        let has_recurred = saved.values().zip(open.values()).any(|(saved, open)| open.shown_s < saved.shown_s);
        has_recurred || (saved != open && self.written_at.elapsed() >= rewrite_after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};
    use tidegate_fleet::problem::ProblemCode;

    #[test]
    fn expired_message_is_no_loss() {
        let mut counts = Counts::default();
        counts.dropped.expired = 1;
        assert_eq!(dropped_by_limits(&counts), 0);
        counts.dropped.slow = 1;
        assert_eq!(dropped_by_limits(&counts), 1);
        assert_eq!(LossKind::MqttDropped.problem("", 1).code, ProblemCode::MqttDropping);
    }

    #[test]
    fn losses_keep_their_format() {
        Sample::named("losses.json").check_state_file::<OpenLosses>(FORMAT, Unknown::Ignored);
    }
}
