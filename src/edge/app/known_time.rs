//! Keeps the last known time in a file, so that a start in 1970 does not make expired credentials and commands valid.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::blocking::run_blocking;
use tidegate_common::sys::clock::{Clock, EARLIEST_MS, KnownTime};
use tidegate_common::sys::{files, quarantine};

/// Name of the file in the data directory. It holds the three numbers of a [`KnownTime`] as text of fixed
/// width.
const FILE: &str = "known-time";

const FILE_BYTES_MAX: u64 = 64;

/// Interval for checking whether the clock has been set or a signed time has arrived.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How far the time must move before it is saved again. The interval is long to limit SD card wear.
const SAVE_AFTER_MS: u64 = 600_000;

/// Raises `clock` to the saved time, with blocking I/O. A missing or damaged file counts as the earliest plausible time.
pub(super) fn restore(data_dir: &Path, clock: &Clock) {
    quarantine::keep_if_unreadable(&data_dir.join(FILE));
    let text = files::read_text_prefix(&data_dir.join(FILE), FILE_BYTES_MAX).unwrap_or_default();
    let mut numbers = text.split_whitespace().map(|number| number.parse::<i64>().unwrap_or(0));
    let [own_ms, estimate_ms, confirmed_ms] =
        [EARLIEST_MS, EARLIEST_MS, 0].map(|min| numbers.next().unwrap_or(0).max(min));
    clock.raise_to(KnownTime { own_ms, estimate_ms, confirmed_ms });
}

/// Saves the known time now, whenever it has moved by [`SAVE_AFTER_MS`], and once more when `stopping` is canceled.
pub(super) async fn keep_saved(data_dir: PathBuf, clock: Clock, stopping: CancellationToken) {
    let mut saved_ms = 0;
    loop {
        let (is_last, KnownTime { own_ms, estimate_ms, confirmed_ms }) = (stopping.is_cancelled(), clock.known_time());
        if is_last || estimate_ms.abs_diff(saved_ms) >= SAVE_AFTER_MS {
            let (path, text) = (data_dir.join(FILE), format!("{own_ms:20} {estimate_ms:20} {confirmed_ms:20}\n"));
            if let Err(reason) = run_blocking(move || files::overwrite(&path, text.as_bytes())).await {
                tracing::debug!(reason, "cannot save the current time; retrying in ten minutes");
            }
            saved_ms = estimate_ms;
        }
        if is_last {
            return;
        }
        stopping.run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn gateway_started_with_unset_clock_checks_expiry_against_last_saved_time() {
        const NOW_MS: i64 = 1_800_000_000_000;
        let (dir, stopped) = (tempfile::tempdir().unwrap(), CancellationToken::new());
        let start_in_1970 = || {
            let (clock, _) = Clock::set_to(0);
            restore(dir.path(), &clock);
            clock.expiry_ms().min(clock.credential_ms())
        };
        assert!((EARLIEST_MS..NOW_MS).contains(&start_in_1970()));
        stopped.cancel();
        keep_saved(dir.path().into(), Clock::set_to(NOW_MS).0, stopped).await;
        assert!(start_in_1970() >= NOW_MS);
        std::fs::write(dir.path().join(FILE), [0xFF; 30]).unwrap();
        assert!((EARLIEST_MS..NOW_MS).contains(&start_in_1970()));
    }
}
