//! Lets other tasks signal a connection task: output is available, the connection must close, or the same client is
//! reconnecting.
//!
//! Signals are flags instead of a queue, so repeated signals are merged.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use tidegate_mqtt::packet::ReasonCode;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingSignals {
    /// The broker has packets for this connection.
    pub wake: bool,
    /// The connection must close with this reason code.
    pub end: Option<ReasonCode>,
    /// The same client has reconnected, and its new connection is waiting for this one to process its remaining input.
    pub successor: bool,
}

/// Signal flags that one connection task polls and any other task can raise.
#[derive(Debug, Default)]
pub struct Signal {
    wake: AtomicBool,
    /// Reason code of the first pending close request, or 0 if there is none.
    end: AtomicU8,
    successor: AtomicBool,
    caught_up: Notify,
    waker: AtomicWaker,
}

impl Signal {
    /// Signals that the broker has packets for this connection.
    pub fn wake(&self) {
        if !self.wake.swap(true, Ordering::AcqRel) {
            self.waker.wake();
        }
    }

    /// Requests that the connection close with `reason`. An earlier pending request takes precedence.
    pub fn end(&self, reason: ReasonCode) {
        // 0 means "no request" here. The only reason code 0 is "normal disconnection", which is never requested.
        let swapped = self.end.compare_exchange(0, reason.0.max(1), Ordering::AcqRel, Ordering::Relaxed);
        if swapped.is_ok() {
            self.waker.wake();
        }
    }

    /// Tells this connection that its client has reconnected and is waiting to take over the session.
    ///
    /// Call [`Signal::catching_up`] first, to avoid missing the response.
    pub fn announce_successor(&self) {
        if !self.successor.swap(true, Ordering::AcqRel) {
            self.waker.wake();
        }
    }

    /// Returns a future that completes when this connection has processed its remaining input ([`Signal::caught_up`]),
    /// even if that happens before the first poll.
    pub fn catching_up(&self) -> Notified<'_> {
        self.caught_up.notified()
    }

    /// Signals that this connection has processed its remaining input or closed, so that a session takeover can
    /// proceed.
    pub fn caught_up(&self) {
        self.caught_up.notify_waiters();
    }

    /// Polls for signals, and clears the ones that it returns.
    pub fn poll(&self, cx: &mut Context<'_>) -> Poll<PendingSignals> {
        self.waker.register(cx.waker());
        let wake = self.wake.swap(false, Ordering::AcqRel);
        let end = match self.end.swap(0, Ordering::AcqRel) {
            0 => None,
            reason => Some(ReasonCode(reason)),
        };
        let successor = self.successor.swap(false, Ordering::AcqRel);
        if wake || end.is_some() || successor {
            Poll::Ready(PendingSignals { wake, end, successor })
        } else {
            Poll::Pending
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::task::noop_waker;

    #[test]
    fn mqtt_connection_told_to_close_twice_keeps_the_first_reason_code() {
        let signal = Signal::default();
        let waker = noop_waker();
        let mut cx = Context::from_waker(&waker);
        assert_eq!(signal.poll(&mut cx), Poll::Pending);
        signal.wake();
        signal.wake();
        signal.end(ReasonCode::SESSION_TAKEN_OVER);
        signal.end(ReasonCode::SERVER_SHUTTING_DOWN);
        signal.announce_successor();
        let said = PendingSignals { wake: true, end: Some(ReasonCode::SESSION_TAKEN_OVER), successor: true };
        assert_eq!(signal.poll(&mut cx), Poll::Ready(said));
        assert_eq!(signal.poll(&mut cx), Poll::Pending);
    }
}
