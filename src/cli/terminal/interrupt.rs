//! Runs blocking work that the user can stop with Ctrl-C.

use std::io;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use tidegate_common::sys::tasks;

pub enum Outcome<T> {
    Finished(T),
    Interrupted,
    Panicked,
}

/// Runs `work` on a thread called `name`, and waits until it ends or the user presses Ctrl-C.
///
/// The thread may be blocked in a request at Ctrl-C, so it is not joined and ends with the process.
pub fn run<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> io::Result<Outcome<T>> {
    let (sender, receiver) = oneshot::channel();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        // Install the handler before `work` prints anything, so that Ctrl-C works as soon as there is output.
        let mut interrupt = signal(SignalKind::interrupt())?;
        let _thread = tasks::thread(name, move || drop(sender.send(work())))?;
        tokio::select! {
            _ = interrupt.recv() => Ok(Outcome::Interrupted),
            result = receiver => Ok(result.map_or(Outcome::Panicked, Outcome::Finished)),
        }
    })
}
