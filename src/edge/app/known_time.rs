//! Keeps the last known time in a file, so that a start in 1970 does not make expired credentials and commands valid.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::blocking::run_blocking;
use tidegate_common::sys::clock::{Clock, EARLIEST_MS, KnownTime};
use tidegate_common::sys::state_file::StateFormat;

/// Name of the file in the data directory. It holds the three numbers of a [`KnownTime`].
const FILE: &str = "known-time";
const FORMAT: StateFormat = StateFormat::new("known-time", 1, 128);

/// Interval for checking whether the clock has been set or a signed time has arrived.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How far the time must move before it is saved again. The interval is long to limit SD card wear.
const SAVE_AFTER_MS: u64 = 600_000;

/// Raises `clock` to the saved time, with blocking I/O. A missing or damaged file counts as the earliest plausible
/// time.
pub(super) fn restore(data_dir: &Path, clock: &Clock) {
    let [own_ms, estimate_ms, confirmed_ms]: [i64; 3] = FORMAT.load(&data_dir.join(FILE)).unwrap_or_default();
    clock.raise_to(KnownTime {
        own_ms: own_ms.max(EARLIEST_MS),
        estimate_ms: estimate_ms.max(EARLIEST_MS),
        confirmed_ms: confirmed_ms.max(0),
    });
}

/// Saves the known time now, whenever it has moved by [`SAVE_AFTER_MS`], and once more when `stopping` is canceled.
pub(super) async fn keep_saved(data_dir: PathBuf, clock: Clock, stopping: CancellationToken) {
    let mut saved_ms = 0;
    loop {
        let is_last = stopping.is_cancelled();
        let KnownTime { own_ms, estimate_ms, confirmed_ms } = clock.known_time();
        if is_last || estimate_ms.abs_diff(saved_ms) >= SAVE_AFTER_MS {
            let path = data_dir.join(FILE);
            let times = [own_ms, estimate_ms, confirmed_ms];
            if let Err(reason) = run_blocking(move || FORMAT.write_in_place(&path, &times)).await {
                tracing::debug!(reason = reason.to_string(), "cannot save the current time; retrying in ten minutes");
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
        let dir = tempfile::tempdir().unwrap();
        let stopped = CancellationToken::new();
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
