//! Polls a connection again at once if it has woken itself.
//!
//! hyper 1.12 passes each request body through a channel, and taking the body wakes the connection's own task. tokio
//! treats that as a yield: it queues the task, and wakes a sleeping thread, which then finds nothing to do.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

/// Awaits `work`. It is polled at most twice in a row, so that a busy connection still yields to the others.
pub fn repoll<F: Future + Unpin>(mut work: F) -> impl Future<Output = F::Output> {
    let relay = Arc::new(Relay::default());
    let waker = Waker::from(relay.clone());
    poll_fn(move |task| {
        let mut relayed = Context::from_waker(&waker);
        relay.is_woken.store(false, SeqCst);
        let first = Pin::new(&mut work).poll(&mut relayed);
        if first.is_ready() {
            return first;
        }
        // The wake-up that led to this poll has taken the task's waker. Only from here on do wake-ups reach the task.
        relay.task.register(task.waker());
        if relay.is_woken.load(SeqCst) { Pin::new(&mut work).poll(&mut relayed) } else { Poll::Pending }
    })
}

#[derive(Default)]
struct Relay {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, SeqCst);
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::sync::oneshot;

    use super::*;

    /// Polls `work` as a new task, and returns that task's waker.
    fn poll_pending(work: Pin<&mut impl Future>) -> Arc<Relay> {
        let task = Arc::new(Relay::default());
        assert!(work.poll(&mut Context::from_waker(&task.clone().into())).is_pending());
        task
    }

    #[test]
    fn connection_yields_only_if_it_wakes_itself_twice() {
        for (wake_ups, expected) in [(0, (1, false)), (1, (2, false)), (2, (2, true))] {
            let mut polls = 0;
            let work = poll_fn(|cx| {
                polls += 1;
                if polls <= wake_ups {
                    cx.waker().wake_by_ref();
                }
                Poll::<()>::Pending
            });
            let task = poll_pending(pin!(repoll(work)));
            assert_eq!((polls, task.is_woken.load(SeqCst)), expected);
        }
    }

    #[test]
    fn later_wake_up_reaches_the_task_of_a_connection() {
        let (sender, receiver) = oneshot::channel();
        let mut work = pin!(repoll(receiver));
        let task = poll_pending(work.as_mut());
        assert!(!task.is_woken.load(SeqCst));
        sender.send(()).unwrap();
        assert!(task.is_woken.load(SeqCst));
    }
}
