//! Opens and runs history and alerts while this process is the keeper, and answers questions from them.
//!
//! The *keeper* is the one cloud process that runs them. The *follower* is history's thread, which reads the sink.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::described::DescribedHistory;
use super::question::{Answer, AnswerError, Question};
use tidegate_alerts::{Alerts, Conditions};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files::DirLock;
use tidegate_common::sys::tasks;
use tidegate_control::DescriptionsTopic;
use tidegate_history::History;
use tidegate_history::follower::{self, StopSignal};
use tidegate_store::erasure::{Erasures, HISTORY, PlaceProgress};

/// Time limit for alerts to be saved, and then for history's thread to commit and stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Cheap to clone.
#[derive(Clone)]
pub struct Services {
    pub history: Arc<History>,
    pub described: DescribedHistory,
    alerts: Arc<Alerts>,
}

impl Services {
    /// The caller must hold the lock on `dir`. History follows the files in `sink_dir`. Blocks on disk I/O.
    pub fn open(
        dir: &Path,
        sink_dir: &Path,
        config: &CloudConfig,
        clock: &Clock,
        topic: Arc<DescriptionsTopic>,
        erasures: Erasures,
    ) -> Self {
        let history = History::new(dir.to_owned(), sink_dir.to_owned(), config.history.clone(), clock.clone());
        let alerts = Arc::new(Alerts::open(dir, sink_dir, clock.clone()));
        alerts.configure(&topic);
        let history = Arc::new(history.with_erasures(erasures));
        let described = DescribedHistory::new(history.clone(), topic, alerts.clone(), clock.clone());
        described.update_tables();
        Self { history, described, alerts }
    }

    /// Runs until `stop` completes, or one of the services fails.
    pub async fn run(&self, lock: DirLock, conditions: Conditions, stop: impl Future<Output = ()>) {
        let stop_follower = CancellationToken::new();
        let stop_follower_on_drop = stop_follower.clone().drop_guard();
        let mut follower_ended = match self.start_follower(lock, stop_follower) {
            Ok(ended) => ended,
            Err(error) => {
                tracing::error!(%error, "cannot start the thread for history");
                return;
            }
        };
        tokio::select! {
            () = self.alerts.clone().run(conditions, self.history.clone()) => {}
            () = stop => {}
            _ = &mut follower_ended => return,
        }
        // The directory is locked until the follower stops. The next keeper then repeats no notification.
        let alerts = self.alerts.clone();
        if timeout(STOP_TIMEOUT, spawn_blocking(move || alerts.save())).await.is_err() {
            tracing::debug!("the state of alerts was not saved in time");
        }
        drop(stop_follower_on_drop);
        // A busy machine may starve the thread. The next keeper reads again what it has not committed.
        if timeout(STOP_TIMEOUT, follower_ended).await.is_err() {
            tracing::debug!("history has not stopped in time");
        }
    }

    /// Blocks on disk I/O.
    pub fn answer(&self, question: Question) -> Result<Answer, AnswerError> {
        match question {
            Question::Devices(query) => Answer::of(&self.described.devices(&query)?),
            Question::Comparison { selection, devices } => Answer::of(&self.described.compare(&selection, &devices)?),
            Question::Events(selection) => Answer::of(&self.history.events(&selection)?),
            Question::Series(selection) => match self.described.chart(&selection)? {
                Some(chart) => Answer::of(&chart),
                None => Err(AnswerError::UnknownDevice(selection.device)),
            },
            Question::Growth => Answer::of(&self.history.growth()?),
            Question::Tables(question) => Answer::of(&self.described.follow_change(question)?),
            Question::Watched(rules) => Answer::of(&self.described.count_watched(&rules)?),
            Question::DryRun(rules) => Answer::of(&self.described.dry_run(&rules)?),
            Question::Erasures(places) => Answer::of(&self.erasure_progress(places)),
            Question::Alerts => {
                self.alerts.configure(&self.described.topic);
                Answer::of(&self.alerts.view())
            }
            Question::Sampled(results) => {
                self.alerts.configure(&self.described.topic);
                self.alerts.note_samples(results);
                Answer::of(&())
            }
            Question::Acknowledge { request, by } => Answer::of(&self.alerts.acknowledge(&request, &by)?),
            Question::Silence(silence) => {
                // The rule may be only a moment old.
                self.alerts.configure(&self.described.topic);
                self.alerts.add_silence(silence.clone())?;
                Answer::of(&silence)
            }
            Question::Unsilence(id) => match self.alerts.remove_silence(&id) {
                Some(ended) => Answer::of(&ended),
                None => Err(AnswerError::UnknownSilence(id)),
            },
        }
    }

    fn erasure_progress(&self, places: Vec<String>) -> BTreeMap<String, PlaceProgress> {
        let mut all = BTreeMap::new();
        for place in places {
            let mut progress = self.history.stored().erasures.progress(&place);
            if place == HISTORY {
                progress.problem = self.history.progress().problem.or(progress.problem);
            }
            all.insert(place, progress);
        }
        all
    }

    /// Starts the thread that follows the sink, and returns a channel that closes when the thread ends.
    ///
    /// The thread holds `lock`, so no other process opens the database before it is closed here.
    fn start_follower(&self, lock: DirLock, stop: CancellationToken) -> io::Result<oneshot::Receiver<()>> {
        let history = self.history.clone();
        let stop = BlockingStop { token: stop, runtime: Handle::current() };
        let (ended_sender, ended) = oneshot::channel();
        tasks::background_thread("history", move || {
            follower::run(&history, &stop);
            drop(lock);
            drop(ended_sender);
        })?;
        Ok(ended)
    }
}

/// Lets a thread outside the runtime wait for a cancellation token.
struct BlockingStop {
    token: CancellationToken,
    runtime: Handle,
}

impl StopSignal for BlockingStop {
    fn is_set(&self) -> bool {
        self.token.is_cancelled()
    }

    fn is_set_within(&self, time: Duration) -> bool {
        self.is_set() || self.runtime.block_on(async { timeout(time, self.token.cancelled()).await.is_ok() })
    }
}
