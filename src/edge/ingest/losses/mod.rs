//! Keeps each loss of data among the gateway's problems until the center has had time to see it.
//!
//! A loss is over at once, and often happens while the link is down. So it is saved, and ages only while the gateway is
//! online. To report another kind, count it in a metric, and add a row to `kinds`.

mod kinds;
mod tally;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::samples::Samples;
use tally::{OpenLosses, Tally};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_common::sys::tasks::Tasks;
use tidegate_fleet::problem::Problem;

/// The file in the data directory.
const FILE: &str = "losses";
const FORMAT: StateFormat = StateFormat::new("losses", 1, 1 << 20);

/// Minimum time between two looks at the counters, so that a flood of losses costs little.
const PAUSE: Duration = Duration::from_secs(1);

/// Interval for saving the counts and ages of losses that the file has already. It limits the wear of the flash.
const REWRITE_INTERVAL: Duration = Duration::from_secs(600);

/// Belongs to the process, like the log, so that code anywhere can call [`save_soon`] without a handle.
static CHANGED: Notify = Notify::const_new();

/// Saves a loss that a metric has just counted, without waiting for the next check of the gateway's health.
pub(crate) fn save_soon() {
    CHANGED.notify_one();
}

/// The gateway's recent losses. Cheap to clone. The default saves nothing.
#[derive(Clone)]
pub struct Losses {
    started: Instant,
    tally: Arc<Mutex<Tally>>,
    file: Option<Arc<Mutex<LossFile>>>,
}

struct LossFile {
    path: PathBuf,
    metrics: Metrics,
    /// `None` while the file does not exist.
    content: Option<OpenLosses>,
    written_at: Instant,
}

impl Default for Losses {
    fn default() -> Self {
        Self { started: Instant::now(), tally: Arc::default(), file: None }
    }
}

impl Losses {
    /// Reads the losses of earlier runs with blocking I/O, and saves new ones until `tasks` stops.
    pub fn start(tasks: &Tasks, data_dir: &Path, metrics: &Metrics) -> Self {
        let path = data_dir.join(FILE);
        let content: Option<OpenLosses> = FORMAT.load(&path);
        let tally = Tally::resume(content.clone().unwrap_or_default());
        let started = Instant::now();
        let file = LossFile { path, metrics: metrics.clone(), content, written_at: started };
        let losses = Self { started, tally: Arc::new(Mutex::new(tally)), file: Some(Arc::new(Mutex::new(file))) };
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

    /// Updates the losses, and returns the samples of `metrics` that it has used.
    pub(crate) fn update(&self, metrics: &Metrics, is_online: bool) -> Samples {
        // Samples are taken under the lock, because older ones must not follow newer ones.
        let mut tally = self.tally.lock();
        let samples = Samples::take(metrics);
        let had_losses = !tally.open.is_empty();
        tally.advance(self.started.elapsed().as_secs(), is_online);
        tally.count(&samples);
        if had_losses || !tally.open.is_empty() {
            save_soon();
        }
        samples
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.tally.lock().problems()
    }

    /// Returns for how long the gateway has been online since its start.
    pub(crate) fn time_online(&self) -> Duration {
        Duration::from_secs(self.tally.lock().online_s)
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
            tally.count(&Samples::take(&file.metrics));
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

    #[test]
    fn losses_keep_their_format() {
        Sample::named("losses.json").check_state_file::<OpenLosses>(FORMAT, Unknown::Ignored);
    }
}
