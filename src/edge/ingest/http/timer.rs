//! Implements the header timeout and the commit timeout of an HTTP connection with a single tokio timer.
//!
//! Every request needs both timeouts. Starting or canceling a tokio timer takes a lock that all threads share, so this
//! timer stays registered between requests. It is reset only if the current deadline is earlier than its own, or if it
//! expires before the current deadline.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::{self, Either};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep_until};

/// The timer of one connection. All of its timeouts must be polled by the same task. Cheap to clone.
#[derive(Clone, Default)]
pub struct ConnectionTimer(Arc<Mutex<Option<Pin<Box<Sleep>>>>>);

impl ConnectionTimer {
    /// Awaits `work`. Returns `None` if it takes longer than `limit`.
    pub async fn timeout<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        let deadline = Instant::now() + limit;
        match future::select(pin!(work), future::poll_fn(|cx| self.poll_until(deadline, cx))).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }

    fn poll_until(&self, deadline: Instant, cx: &mut Context<'_>) -> Poll<()> {
        let mut sleep = self.0.lock();
        let sleep = sleep.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        if sleep.deadline() < deadline {
            ready!(sleep.as_mut().poll(cx));
        }
        if sleep.deadline() != deadline {
            sleep.as_mut().reset(deadline);
        }
        sleep.as_mut().poll(cx)
    }
}

impl hyper::rt::Timer for ConnectionTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(Deadline { timer: self.clone(), at: deadline.into() })
    }

    fn now(&self) -> std::time::Instant {
        Instant::now().into()
    }
}

struct Deadline {
    timer: ConnectionTimer,
    at: Instant,
}

impl Future for Deadline {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.timer.poll_until(self.at, cx)
    }
}

impl hyper::rt::Sleep for Deadline {}

#[cfg(test)]
mod tests {
    use hyper::rt::Timer as _;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reused_http_connection_timer_fires_on_time_after_canceled_timeout() {
        let seconds = Duration::from_secs;
        for earlier in [2, 10, 11, 30] {
            let timer = ConnectionTimer::default();
            assert_eq!(timer.timeout(seconds(earlier), sleep(seconds(1))).await, Some(()));
            let begun = Instant::now();
            assert_eq!(timer.timeout(seconds(10), future::pending::<()>()).await, None);
            assert_eq!(begun.elapsed(), seconds(10), "after a timeout of {earlier} s");
            timer.sleep(seconds(5)).await;
            assert_eq!(begun.elapsed(), seconds(15));
        }
    }
}
