//! Limits how many large or compressed bodies are decoded concurrently, since a few bytes can keep a core busy for a
//! while.
//!
//! A sender's bodies queue behind each other, so other senders wait for only a few of them.

use std::sync::Arc;

use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

use tidegate_common::sys::per_sender::PerSender;

/// Limits how many request bodies are decoded concurrently. A semaphore per sender keeps one sender from starving the
/// others.
#[derive(Debug)]
pub struct DecodePermits {
    max: usize,
    global: Arc<Semaphore>,
    /// One semaphore for each sender that holds or awaits a permit.
    per_sender: PerSender<Semaphore>,
}

#[derive(Debug)]
pub struct DecodePermit {
    _global: OwnedSemaphorePermit,
    _per_sender: OwnedSemaphorePermit,
}

impl DecodePermits {
    pub fn new(max: usize) -> Self {
        Self { max, global: Arc::new(Semaphore::new(max)), per_sender: PerSender::default() }
    }

    pub async fn acquire(&self, sender: &str) -> Result<DecodePermit, AcquireError> {
        // Take the sender's permit first, so that a flooding sender has only that many entries in the global queue.
        let sender_permit = self.per_sender.of(sender, || Semaphore::new(self.max)).acquire_owned().await?;
        Ok(DecodePermit { _global: self.global.clone().acquire_owned().await?, _per_sender: sender_permit })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn who_sends_without_end_is_not_before_all_others() {
        let turns = DecodePermits::new(2);
        let had = [turns.acquire("bad").await.unwrap(), turns.acquire("bad").await.unwrap()];
        let order = Mutex::new(Vec::new());
        let works = async |sender: &'static str| {
            let _turn = turns.acquire(sender).await.unwrap();
            order.lock().unwrap().push(sender);
        };
        let ends = async {
            for turn in had {
                yield_now().await;
                drop(turn);
                yield_now().await;
            }
        };
        tokio::join!(works("bad"), works("bad"), works("bad"), works("good"), ends);
        assert_eq!(*order.lock().unwrap(), ["good", "bad", "bad", "bad"]);
        // No state accumulates for clients that have left.
        for n in 0..10_000 {
            turns.acquire(&n.to_string()).await.unwrap();
        }
        assert!(turns.per_sender.count() < 100);
    }
}
