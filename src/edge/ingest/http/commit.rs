//! Limits how long an HTTP request waits for the disk.

use std::time::Duration;

use tidegate_decode::rejection::{Rejection, RejectionKind};

/// Maximum time to wait for the disk before the request fails. Most clients have timed out by then.
pub const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Awaits a disk operation for up to [`COMMIT_TIMEOUT`]. The write may still complete after a timeout, so `remedy`
/// tells the client how to recover.
pub async fn with_timeout<T>(work: impl Future<Output = T>, remedy: &'static str) -> Result<T, Rejection> {
    tokio::time::timeout(COMMIT_TIMEOUT, work).await.map_err(|_| {
        let seconds = COMMIT_TIMEOUT.as_secs();
        Rejection::new(RejectionKind::DiskSlow, format!("the disk write did not finish within {seconds} s; {remedy}"))
    })
}
