//! Shows that long work goes on, also while that work blocks. Short work prints nothing.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use tidegate_common::sys::tasks;

pub const INTERVAL: Duration = Duration::from_secs(2);

/// Prints a text and the time so far to standard error at each [`INTERVAL`], until it is dropped.
pub struct ProgressGuard {
    text: watch::Sender<String>,
    stop: mpsc::Sender<()>,
    /// `None` if no thread could be started. The work then goes on in silence.
    printer: Option<JoinHandle<()>>,
}

impl ProgressGuard {
    pub fn start(text: impl Into<String>) -> Self {
        let (text, newest) = watch::channel(text.into());
        let (stop, stopped) = mpsc::channel();
        let started = Instant::now();
        let printer = tasks::thread("progress", move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let text: String = newest.borrow().clone();
                eprintln!("{text} ({} s)", started.elapsed().as_secs());
            }
        });
        Self { text, stop, printer: printer.ok() }
    }

    pub fn set(&self, text: impl Into<String>) {
        self.text.send_replace(text.into());
    }
}

impl Drop for ProgressGuard {
    /// Waits for the thread, so that no progress follows the result.
    fn drop(&mut self) {
        let _ = self.stop.send(());
        if let Some(printer) = self.printer.take() {
            let _ = printer.join();
        }
    }
}
