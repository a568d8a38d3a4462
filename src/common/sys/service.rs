//! Reports readiness, a status line and watchdog keepalives to the service manager. Does nothing if no service manager
//! is listening.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::sd_notify;
use super::tasks::{self, Tasks};
use super::watchdog::{Liveness, StallDetector, WatchedWork};

/// Interval for updating the status line when the watchdog is disabled.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);

/// Number of checks for hung operations within one systemd watchdog timeout.
///
/// An operation counts as hung after half the timeout. That leaves several checks to tell a hung disk from a deadlock.
const CHECKS_PER_TIMEOUT: u32 = 12;

/// Keeps sending status updates and watchdog keepalives to the service manager until dropped.
pub struct Service {
    _stop: Option<Sender<Infallible>>,
}

impl Service {
    /// Reports readiness to the service manager and starts the periodic updates. A task in `tasks` calls `line` for the
    /// status text.
    pub fn ready(tasks: &Tasks, line: impl Fn() -> String + Send + 'static) -> Self {
        if !sd_notify::is_enabled() {
            return Self { _stop: None };
        }
        let watchdog = sd_notify::watchdog();
        let every = watchdog.map_or(STATUS_INTERVAL, |within| within / CHECKS_PER_TIMEOUT);
        let status = Arc::new(StatusLine { text: Mutex::new(line()), wanted: Notify::new() });
        sd_notify::status(&status.get());
        sd_notify::ready();
        // A dedicated thread, so that a stalled runtime is detected too: each iteration of the task below is watched
        // work.
        let (stop_sender, stop_receiver) = channel();
        let detector = watchdog.map(|within| StallDetector::new(within / 2));
        let shared_status = status.clone();
        if let Err(error) = tasks::thread("service", move || watch(detector, &shared_status, every, &stop_receiver)) {
            tracing::error!(%error, "cannot start the thread that sends watchdog keepalives to the service manager");
        }
        let stopping = tasks.stopping().clone();
        tasks.spawn("service line", async move {
            let work = WatchedWork::new("the runtime");
            while !stopping.is_cancelled() {
                let _guard = work.start();
                status.set(line());
                tokio::select! {
                    () = stopping.cancelled() => {}
                    () = status.wanted.notified() => {}
                }
            }
            Ok::<(), Infallible>(())
        });
        Self { _stop: Some(stop_sender) }
    }
}

/// The current status line, shared between the async task and the watchdog thread.
struct StatusLine {
    text: Mutex<String>,
    /// Asks the task for a new line. That takes fewer wake-ups than a timer of its own.
    wanted: Notify,
}

impl StatusLine {
    fn get(&self) -> String {
        self.text.lock().clone()
    }

    fn set(&self, line: String) {
        *self.text.lock() = line;
    }
}

/// Periodically checks for stalls and notifies the service manager, until the sender of `stop` is dropped.
fn watch(mut detector: Option<StallDetector>, line: &StatusLine, every: Duration, stop: &Receiver<Infallible>) {
    let mut last_line = line.get();
    let mut was_stalled = false;
    while let Err(RecvTimeoutError::Timeout) = stop.recv_timeout(every) {
        let health = detector.as_mut().map_or(Liveness::Healthy, StallDetector::check);
        line.wanted.notify_one();
        let line = match &health {
            Liveness::Healthy => line.get(),
            Liveness::DiskStalled(what, time) => {
                format!("the disk is not responding: {what} has waited for {} s", time.as_secs())
            }
            Liveness::Stuck(what, time) => format!("stuck: {what} has not finished after {} s", time.as_secs()),
        };
        if health != Liveness::Healthy && !was_stalled {
            tracing::error!("{line}");
        }
        was_stalled = health != Liveness::Healthy;
        if line != last_line {
            sd_notify::status(&line);
            last_line = line;
        }
        if detector.is_some() && !matches!(health, Liveness::Stuck(..)) {
            sd_notify::alive();
        }
    }
}
