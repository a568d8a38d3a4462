//! Async sleep for [`Backoff`], kept separate so that the backoff module stays pure.

use super::backoff::Backoff;
use super::random;

impl Backoff {
    /// Sleeps for the next backoff delay after a failed attempt.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.after_failure(random::bits())).await;
    }
}
