//! Lets a check use the disk without waiting for one that hangs. The check could otherwise not report that disk.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use parking_lot::Mutex;

use tidegate_common::sys::tasks;

/// Short, because the pause after a check grows with the time that it took.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// Runs one piece of work at a time on a thread of its own. Clones share that piece.
#[derive(Clone, Default)]
pub struct DiskWork<T> {
    in_flight: Arc<Mutex<Option<Receiver<T>>>>,
}

impl<T: Send + 'static> DiskWork<T> {
    /// Starts `work`, unless an earlier piece is in flight.
    pub fn start(&self, work: impl FnOnce() -> T + Send + 'static) {
        let mut in_flight = self.in_flight.lock();
        if in_flight.is_none() {
            let (sender, result) = mpsc::channel();
            *in_flight = tasks::thread("forecast", move || drop(sender.send(work()))).is_ok().then_some(result);
        }
    }

    /// Returns the result once, if it comes within a moment.
    pub fn take_result(&self) -> Option<T> {
        let mut in_flight = self.in_flight.lock();
        let result = in_flight.as_ref()?.recv_timeout(WAIT_MAX);
        if !matches!(result, Err(RecvTimeoutError::Timeout)) {
            *in_flight = None;
        }
        result.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hanging_work_blocks_nobody_and_is_not_started_again() {
        let work = DiskWork::default();
        let (release, hangs) = mpsc::channel::<()>();
        work.start(move || hangs.recv().map_or(1, |()| 0));
        work.start(|| 2);
        assert_eq!(work.take_result(), None);
        drop(release);
        assert_eq!(std::iter::repeat_with(|| work.take_result()).flatten().next(), Some(1));
        assert_eq!(work.take_result(), None);
    }
}
