//! Runs periodic work that no notification can replace, with one wake-up per run.
//!
//! Each poll has its own thread. A timer of tokio 1.54 wakes a worker once per level of its timer wheel, and then
//! usually a second worker. `spawn_blocking` adds more.

use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::runtime::Handle;
use tokio::signal::unix::Signal;
use tokio::sync::oneshot;

use super::tasks::{self, Tasks};

/// Calls `work` after each `pause` until `tasks` stops. `work` may block, and its panic stops the group.
pub fn start(tasks: &Tasks, name: &'static str, pause: Duration, mut work: impl FnMut() + Send + 'static) {
    start_with_signal(tasks, name, pause, None, Box::new(move |_| work()));
}

/// Like [`start`], but `signal` ends a pause early, and `work` is told whether it did.
pub(super) fn start_with_signal(
    tasks: &Tasks,
    name: &'static str,
    pause: Duration,
    mut signal: Option<Signal>,
    mut work: Box<dyn FnMut(bool) + Send>,
) {
    let stopping = tasks.stopping().clone();
    tasks.spawn(name, async move {
        let (signals, received) = sync_channel(1);
        let (end, mut ended) = oneshot::channel();
        let runtime = Handle::current();
        let run = move || {
            let _entered = runtime.enter();
            loop {
                match received.recv_timeout(pause) {
                    Err(RecvTimeoutError::Disconnected) => break,
                    woken => work(woken.is_ok()),
                }
            }
            // What `work` holds must be released when the group has stopped.
            drop(work);
            let _ = end.send(());
        };
        tasks::thread(name, run)
            .map_err(|e| format!("cannot start its thread: {e}; check the system's thread and memory limits"))?;
        let result = loop {
            tokio::select! {
                // If the channel is full, a run is already pending.
                Some(Some(())) = OptionFuture::from(signal.as_mut().map(Signal::recv)) => {
                    let _ = signals.try_send(());
                }
                result = &mut ended => break result,
                () = stopping.cancelled() => {
                    drop(signals);
                    break ended.await;
                }
            }
        };
        result.map_err(|_| "its thread panicked".to_owned())
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn poll_repeats_until_its_group_stops_and_then_drops_its_work() {
        let (tasks, (ran, mut runs)) = (Tasks::new(), tokio::sync::mpsc::unbounded_channel());
        start(&tasks, "repeats", Duration::from_millis(1), move || ran.send(()).unwrap());
        start(&tasks, "sleeps", Duration::from_secs(3600), || panic!("too early"));
        for _ in 0..3 {
            runs.recv().await.unwrap();
        }
        assert!(tasks.stop(Duration::from_secs(20)).await);
        assert!(runs.is_closed() && tasks.failure().is_none());
    }

    #[tokio::test]
    async fn poll_that_panics_stops_its_group() {
        let tasks = Tasks::new();
        start(&tasks, "breaks", Duration::from_millis(1), || panic!("reason"));
        tasks.stopping().cancelled().await;
        assert!(tasks.stop(Duration::from_secs(20)).await);
        assert_eq!(tasks.failure().unwrap().to_string(), "task breaks failed: its thread panicked");
    }
}
