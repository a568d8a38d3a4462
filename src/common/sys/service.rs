//! Reports readiness, a status line and watchdog keepalives to the service manager. Does nothing if no service manager
//! is listening.

use std::convert::Infallible;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::notify;
use super::pulse::{Health, Judge, Work};
use super::tasks::{self, Tasks};

/// Interval for updating the status line when the watchdog is disabled.
const EVERY: Duration = Duration::from_secs(5);

/// Number of stall checks per watchdog timeout. Work counts as stalled after half the timeout, which leaves several
/// checks to tell a hung disk from a deadlock.
const LOOKS: u32 = 12;

/// Keeps sending status updates and watchdog keepalives to the service manager until dropped.
pub struct Service {
    _told: Option<Sender<Infallible>>,
}

impl Service {
    /// Reports readiness to the service manager and starts the periodic updates. A task in `tasks` calls `line` for the
    /// status text.
    pub fn ready(tasks: &Tasks, line: impl Fn() -> String + Send + 'static) -> Self {
        if !notify::is_heard() {
            return Self { _told: None };
        }
        let watchdog = notify::watchdog();
        let every = watchdog.map_or(EVERY, |within| within / LOOKS);
        let shown = Shown(Arc::new(Mutex::new(line())));
        notify::status(&shown.get());
        notify::ready();
        // A dedicated thread, so that a stalled runtime is detected too: each iteration of the task below is watched
        // work.
        let (told, over) = channel();
        let (judge, line_now) = (watchdog.map(|within| Judge::new(within / 2)), shown.clone());
        if let Err(error) = tasks::thread("service", move || watch(judge, &line_now, every, &over)) {
            tracing::error!(%error, "cannot start the thread that sends watchdog keepalives to the service manager");
        }
        let stopping = tasks.stopping().clone();
        tasks.spawn("service line", async move {
            let work = Work::new("the runtime");
            while !stopping.is_cancelled() {
                let _turn = work.begin();
                shown.set(line());
                tokio::select! {
                    () = stopping.cancelled() => {}
                    () = tokio::time::sleep(every) => {}
                }
            }
            Ok::<(), Infallible>(())
        });
        Self { _told: Some(told) }
    }
}

/// The current status line, shared between the async task and the watchdog thread.
#[derive(Clone)]
struct Shown(Arc<Mutex<String>>);

impl Shown {
    fn get(&self) -> String {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, line: String) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = line;
    }
}

/// Periodically checks for stalls and notifies the service manager, until the sender of `over` is dropped.
fn watch(mut judge: Option<Judge>, line: &Shown, every: Duration, over: &Receiver<Infallible>) {
    let (mut said, mut ill) = (line.get(), false);
    while let Err(RecvTimeoutError::Timeout) = over.recv_timeout(every) {
        let health = judge.as_mut().map_or(Health::Well, Judge::look);
        let line = match &health {
            Health::Well => line.get(),
            Health::Disk(what, time) => format!("the disk is not responding: {what} has waited for {} s", time.as_secs()),
            Health::Stuck(what, time) => format!("stuck: {what} has not finished after {} s", time.as_secs()),
        };
        if health != Health::Well && !ill {
            tracing::error!("{line}");
        }
        ill = health != Health::Well;
        if line != said {
            notify::status(&line);
            said = line;
        }
        if judge.is_some() && !matches!(health, Health::Stuck(..)) {
            notify::alive();
        }
    }
}
