//! Runs history and alerts in one cloud process, the *keeper*, and lets every process answer for it.
//!
//! The keeper is the process that stores the first lane in the sink that history reads, because it has the files. It
//! also holds the lock on the history's directory.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use self::relay::Relay;
use crate::alerts::{Alerts, Conditions, Silence};
use crate::fleet::Control;
use crate::history::query::Selection;
use crate::history::{History, HistoryError, follower};
use crate::store::lane_monitor::LaneMonitor;
use crate::topics::TopicError;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files::{self, DirLock};
use tidegate_common::sys::tasks::{self, Tasks};
use tidegate_config::CloudConfig;
use tidegate_config::cloud::Sink;

mod relay;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of questions that are answered at a time, and how long a further one waits.
const ANSWERS_MAX: usize = 4;
const WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Question {
    Devices(Selection),
    Series(Selection),
    Events(Selection),
    Alerts,
    Silence(Silence),
    Unsilence(String),
}

/// JSON, or an HTTP status and its reason.
pub type Answer = Result<String, (u16, String)>;

/// Cheap to clone.
#[derive(Clone)]
pub struct Keeper(Arc<Inner>);

struct Inner {
    config: CloudConfig,
    clock: Clock,
    /// Set while this process is the keeper, or should be and cannot.
    kept: Mutex<Option<Result<Kept, String>>>,
    answering: Arc<Semaphore>,
    relay: Relay,
}

#[derive(Clone)]
struct Kept {
    history: Arc<History>,
    alerts: Arc<Alerts>,
}

impl Keeper {
    pub fn start(
        tasks: &Tasks,
        config: &CloudConfig,
        control: Control,
        monitors: Arc<[LaneMonitor]>,
        clock: Clock,
    ) -> Result<Self, TopicError> {
        let (relay, answering) = (Relay::new(tasks, config, &clock)?, Arc::new(Semaphore::new(ANSWERS_MAX)));
        let this = Self(Arc::new(Inner { config: config.clone(), clock, kept: Mutex::default(), answering, relay }));
        if let Some(dir) = config.history_dir() {
            tasks.spawn_contained("history", this.clone().run(dir, control, monitors, tasks.clone()));
            tasks.spawn_contained("history relay", relay::run(this.clone(), tasks.clone()));
        }
        Ok(this)
    }

    pub fn config(&self) -> &CloudConfig {
        &self.0.config
    }

    pub fn clock(&self) -> &Clock {
        &self.0.clock
    }

    /// Returns the history if this process keeps it.
    pub fn history(&self) -> Option<Arc<History>> {
        Some(self.kept()?.ok()?.history)
    }

    pub async fn ask(&self, question: Question) -> Answer {
        if !self.0.config.history.enabled {
            return Err((404, "history and alerts are off; remove history.enabled = false from cloud.toml".to_owned()));
        }
        let remote = async {
            let asking = self.0.relay.ask(question.clone());
            let mut asking = std::pin::pin!(asking);
            // A process that has just started may become the keeper itself.
            while self.kept().is_none() {
                if let Ok(answer) = timeout(POLL_INTERVAL / 5, &mut asking).await {
                    return Some(answer);
                }
            }
            None
        };
        match remote.await {
            Some(answer) => answer,
            None => {
                self.answer(question).await.unwrap_or_else(|| Err((503, "the history is moving; try again".to_owned())))
            }
        }
    }

    fn kept(&self) -> Option<Result<Kept, String>> {
        self.0.kept.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_kept(&self, kept: Option<Result<Kept, String>>) {
        *self.0.kept.lock().unwrap_or_else(PoisonError::into_inner) = kept;
    }

    /// Returns `None` if this process is not the keeper.
    async fn answer(&self, question: Question) -> Option<Answer> {
        let kept = self.kept()?;
        let answer = async {
            let permit = timeout(WAIT_MAX, self.0.answering.clone().acquire_owned()).await;
            let permit = permit.map_err(|_| (503, "the history is busy; try again".to_owned()))?;
            let kept = kept.map_err(|why| (503, why))?;
            spawn_blocking(move || (kept.answer(question), permit).0)
                .await
                .unwrap_or_else(|e| Err((500, e.to_string())))
        };
        Some(answer.await)
    }

    async fn run(self, dir: PathBuf, control: Control, monitors: Arc<[LaneMonitor]>, tasks: Tasks) {
        let config = &self.0.config;
        let Some(sink) = config.local_files() else { return };
        let Some(monitor) = monitors.iter().find(|monitor| monitor.sink() == sink.name) else { return };
        let files = config
            .sinks
            .iter()
            .filter_map(|sink| if let Sink::Files(files) = sink { Some(files.clone()) } else { None });
        let files: Vec<_> = files.collect();
        while tasks.stopping().run_until_cancelled(sleep(POLL_INTERVAL / 5)).await.is_some() {
            let (this, own_dir, sink_dir) = (self.clone(), dir.clone(), sink.dir.clone());
            let opened = match monitor.is_owner() {
                true => spawn_blocking(move || this.open(own_dir, sink_dir)).await.unwrap_or(Ok(None)),
                false => Ok(None),
            };
            match opened {
                Ok(Some((kept, lock))) => {
                    self.set_kept(Some(Ok(kept.clone())));
                    let conditions = Conditions {
                        control: control.clone(),
                        monitors: monitors.clone(),
                        files: files.clone(),
                        disks: None,
                    };
                    kept.run(lock, conditions, monitor, &tasks).await;
                    self.set_kept(None);
                }
                Ok(None) => self.set_kept(None),
                Err(error) => {
                    let why = format!(
                        "cannot use {} for history and alerts: {error}; correct it, or set history.dir",
                        dir.display()
                    );
                    if self.kept().is_none() {
                        tracing::error!("{why}");
                    }
                    self.set_kept(Some(Err(why)));
                }
            }
            tasks.stopping().run_until_cancelled(sleep(POLL_INTERVAL)).await;
        }
    }

    /// Returns `None` if another process has the directory. Blocks on disk I/O.
    fn open(&self, dir: PathBuf, sink_dir: PathBuf) -> std::io::Result<Option<(Kept, DirLock)>> {
        let Inner { config, clock, .. } = &*self.0;
        files::create_dir_durable(&dir)?;
        Ok(DirLock::take(&dir)?.map(|lock| {
            let alerts = Arc::new(Alerts::open(&dir, config, clock.clone()));
            (
                Kept { history: Arc::new(History::new(dir, sink_dir, config.history.clone(), clock.clone())), alerts },
                lock,
            )
        }))
    }
}

impl Kept {
    /// Runs until the process stops, or another one stores the lane of `monitor`.
    async fn run(&self, lock: DirLock, conditions: Conditions, monitor: &LaneMonitor, tasks: &Tasks) {
        let (stop, runtime) = (tasks.stopping().child_token(), Handle::current());
        let (this, stopped, (ended, mut has_ended)) =
            (self.clone(), stop.clone(), tokio::sync::oneshot::channel::<()>());
        let follow = move || {
            let pause = |time: Duration| {
                !stopped.is_cancelled()
                    && (time.is_zero() || runtime.block_on(async { timeout(time, stopped.cancelled()).await }).is_err())
            };
            follower::run(&this.history, &*this.alerts, &pause);
            drop((lock, ended));
        };
        if let Err(error) = tasks::background_thread("history", follow) {
            return tracing::error!(%error, "cannot start the thread for history");
        }
        let is_taken_over = async {
            while monitor.is_owner() {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = self.alerts.clone().run(conditions, self.history.clone()) => {}
            () = is_taken_over => {}
            () = stop.cancelled() => {}
            _ = &mut has_ended => return,
        }
        stop.cancel();
        // A busy machine may starve the thread. What it does not commit is read again.
        if timeout(WAIT_MAX, has_ended).await.is_err() {
            tracing::debug!("history has not stopped in time");
        }
    }

    /// Blocks on disk I/O.
    fn answer(&self, question: Question) -> Answer {
        fn json(value: Result<impl Serialize, HistoryError>) -> Answer {
            serde_json::to_string(&value.map_err(|e| (503, e.to_string()))?).map_err(|e| (500, e.to_string()))
        }
        match question {
            Question::Devices(selection) => json(self.history.devices(&selection)),
            Question::Events(selection) => json(self.history.events(&selection)),
            Question::Series(selection) => match self.history.chart(&selection).transpose() {
                Some(chart) => json(chart),
                None => Err((404, format!("the history has no device {:?}", selection.device))),
            },
            Question::Alerts => json(Ok(self.alerts.view())),
            Question::Silence(silence) => {
                self.alerts.silence(silence.clone()).map_err(|why| (422, why)).and(json(Ok(silence)))
            }
            Question::Unsilence(id) => self
                .alerts
                .unsilence(&id)
                .map_or_else(|| Err((404, format!("there is no silence {id:?}"))), |ended| json(Ok(ended))),
        }
    }
}
