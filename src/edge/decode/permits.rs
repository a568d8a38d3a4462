//! Keeps costly decoding off the runtime's threads, and gives each sender at most one thread for it.
//!
//! A few compressed bytes can keep a core busy for half a second. HTTP, MQTT and the bridges therefore estimate the
//! *cost* of their input before they decode it. Its unit is the work for one byte of plain JSON.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

use tidegate_common::sys::per_sender::PerSender;

/// Highest cost that is decoded on a runtime thread.
///
/// Parsing 128 KiB of JSON takes about a millisecond on the slowest gateway, which other connections can tolerate.
pub const INLINE_COST_MAX: usize = 128 << 10;

/// Cost of one byte in a format in which a few bytes become an event or a metric, such as Influx line protocol.
pub const DENSE_BYTE_COST: usize = 64;

/// Maximum number of senders whose input is decoded at the same time. More would only use up memory and starve other
/// tasks of CPU.
const SENDERS_MAX: usize = 2;

/// The gateway's queue for costly decoding, in which senders take turns.
#[derive(Debug)]
pub struct DecodePermits {
    global: Semaphore,
    /// One semaphore for each sender that holds or awaits a permit.
    per_sender: PerSender<Semaphore>,
}

impl Default for DecodePermits {
    fn default() -> Self {
        Self { global: Semaphore::new(SENDERS_MAX), per_sender: PerSender::default() }
    }
}

impl DecodePermits {
    /// Runs `decode` at once if `cost` is low, or else when it is the turn of `sender`.
    ///
    /// Costly work blocks the calling task, with all of its other futures.
    pub async fn run<T>(&self, sender: &str, cost: usize, decode: impl FnOnce() -> T) -> T {
        if cost <= INLINE_COST_MAX {
            return decode();
        }
        // The sender's permit comes first, so that each sender has only one entry in the global queue.
        let of_sender = self.per_sender.of(sender, || Semaphore::new(1));
        // Neither semaphore is ever closed.
        let _sender_permit = of_sender.acquire().await;
        let _global_permit = self.global.acquire().await;
        off_runtime(cost, decode)
    }
}

/// Runs `decode`, while another thread takes over this thread's other tasks if `cost` is high.
pub fn off_runtime<T>(cost: usize, decode: impl FnOnce() -> T) -> T {
    // Tests use runtimes with a single thread, in which `block_in_place` panics.
    if cost > INLINE_COST_MAX && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
        tokio::task::block_in_place(decode)
    } else {
        decode()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use futures_util::FutureExt as _;
    use parking_lot::Mutex;
    use tokio::task::yield_now;

    use super::*;
    use tidegate_common::sys::tasks::Tasks;

    const COSTLY: usize = INLINE_COST_MAX + 1;

    #[tokio::test]
    async fn payload_decoding_serves_other_senders_before_a_flooding_sender_finishes() {
        let permits = DecodePermits::default();
        let busy = permits.global.acquire_many(2).await.unwrap();
        let order = Mutex::new(Vec::new());
        let decode = |sender: &'static str| {
            let order = &order;
            permits.run(sender, COSTLY, move || order.lock().push(sender))
        };
        let release = async {
            yield_now().await;
            drop(busy);
        };
        tokio::join!(decode("bad"), decode("bad"), decode("bad"), decode("good"), release);
        assert_eq!(*order.lock(), ["bad", "good", "bad", "bad"]);
        // No state accumulates for clients that have left.
        for n in 0..10_000 {
            permits.run(&n.to_string(), COSTLY, || ()).await;
        }
        assert!(permits.per_sender.count() < 100);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn slow_payload_decoding_for_one_sender_does_not_delay_other_senders() {
        let (permits, tasks) = (Arc::new(DecodePermits::default()), Tasks::new());
        let ((started, has_started), (finish, may_finish)) = (tokio::sync::oneshot::channel(), mpsc::channel::<()>());
        let shared = permits.clone();
        tasks.spawn_contained("bad", async move {
            shared.run("bad", COSTLY, move || (started.send(()), may_finish.recv())).map(drop).await;
        });
        has_started.await.unwrap();
        let (ran, has_run) = mpsc::channel();
        tasks.spawn_contained("other", async move { ran.send(()).unwrap() });
        has_run.recv_timeout(std::time::Duration::from_secs(60)).unwrap();
        let is_at_once = |sender, cost| permits.run(sender, cost, || ()).now_or_never().is_some();
        assert!(is_at_once("good", COSTLY) && is_at_once("bad", INLINE_COST_MAX) && !is_at_once("bad", COSTLY));
        drop(finish);
    }
}
