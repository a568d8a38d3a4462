//! Keeps the last known time in a file, so that a start in the past makes no expired credential or command valid.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use tidegate_common::sys::blocking::run_blocking;
use tidegate_common::sys::clock::{Clock, EARLIEST_MS};
use tidegate_common::sys::machine;
use tidegate_common::sys::state_file::StateFormat;

/// Name of the file in the data directory. It holds a [`SavedTime`].
const FILE: &str = "known-time";
const FORMAT: StateFormat = StateFormat::new("known-time", 1, 256);

/// Interval for checking whether the clock has been set or a trusted time has arrived.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How far the time must move before it is saved again. The interval is long to limit SD card wear.
const SAVE_AFTER_MS: u64 = 600_000;

#[derive(Default, Serialize, Deserialize)]
struct SavedTime {
    known_ms: i64,
    /// These two show whether somebody has set the clock while the gateway was stopped.
    boot_id: Option<String>,
    wall_boot_ms: i64,
}

/// Lets `clock` continue from the saved time, with blocking I/O. A missing or damaged file counts as the earliest
/// plausible time.
pub(super) fn restore(data_dir: &Path, clock: &Clock) {
    let saved: SavedTime = FORMAT.load(&data_dir.join(FILE)).unwrap_or_default();
    let is_same_boot = saved.boot_id.is_some() && saved.boot_id == machine::boot_id();
    clock.resume(saved.known_ms.max(EARLIEST_MS), is_same_boot.then_some(saved.wall_boot_ms));
}

/// Saves the known time now, whenever it has moved by [`SAVE_AFTER_MS`], and once more when `stopping` is canceled.
pub(super) async fn keep_saved(data_dir: PathBuf, clock: Clock, stopping: CancellationToken) {
    let boot_id = machine::boot_id();
    let mut saved_ms = 0;
    loop {
        let is_last = stopping.is_cancelled();
        let known_ms = clock.credential_ms();
        if is_last || known_ms.abs_diff(saved_ms) >= SAVE_AFTER_MS {
            let path = data_dir.join(FILE);
            let time = SavedTime { known_ms, boot_id: boot_id.clone(), wall_boot_ms: clock.wall_boot_ms() };
            if let Err(reason) = run_blocking(move || FORMAT.write_in_place(&path, &time)).await {
                tracing::debug!(reason = reason.to_string(), "cannot save the current time; retrying in ten minutes");
            }
            saved_ms = known_ms;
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
    use tidegate_common::formats::{Sample, Unknown};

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

    #[test]
    fn known_time_keeps_its_format() {
        Sample::named("known-time.json").check_state_file::<SavedTime>(FORMAT, Unknown::Ignored);
    }
}
