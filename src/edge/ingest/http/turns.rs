//! Limits how many large or compressed bodies are decoded concurrently, since a few bytes can keep a core busy for a
//! while.
//!
//! A sender's bodies queue behind each other, so other senders wait for only a few of them.

use std::sync::Arc;

use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

use tidegate_common::sys::senders::Senders;

/// A global semaphore for decoding, plus one per sender for fairness.
#[derive(Debug)]
pub struct Turns {
    most: usize,
    free: Arc<Semaphore>,
    /// One semaphore for each sender that holds or awaits a permit.
    own: Senders<Semaphore>,
}

/// Permission to decode one body, released when dropped.
#[derive(Debug)]
pub struct Turn {
    _free: OwnedSemaphorePermit,
    _own: OwnedSemaphorePermit,
}

impl Turns {
    pub fn new(most: usize) -> Self {
        Self { most, free: Arc::new(Semaphore::new(most)), own: Senders::default() }
    }

    pub async fn take(&self, sender: &str) -> Result<Turn, AcquireError> {
        // Take the sender's permit first, so that a flooding sender has only that many entries in the global queue.
        let own = self.own.of(sender, || Semaphore::new(self.most)).acquire_owned().await?;
        Ok(Turn { _free: self.free.clone().acquire_owned().await?, _own: own })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn who_sends_without_end_is_not_before_all_others() {
        let turns = Turns::new(2);
        let had = [turns.take("bad").await.unwrap(), turns.take("bad").await.unwrap()];
        let order = Mutex::new(Vec::new());
        let works = async |sender: &'static str| {
            let _turn = turns.take(sender).await.unwrap();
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
            turns.take(&n.to_string()).await.unwrap();
        }
        assert!(turns.own.count() < 100);
    }
}
