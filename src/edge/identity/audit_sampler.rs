//! Samples the audit log: writes one line per reason, source and device every ten seconds, and counts the rest.
//! `[pure]`

use core::net::IpAddr;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Length of the rate-limiting window. Denials with the same reason, source address and device are logged only once per
/// window.
pub const WINDOW: Duration = Duration::from_secs(10);

/// Maximum number of distinct denials that the audit log's rate limiter tracks. Beyond this, the oldest is evicted.
pub const KEYS_MAX: usize = 4096;

/// Maximum number of audit log lines per rate-limiting window, so that an attack from many addresses cannot flood the
/// log or the disk.
pub const LINES_MAX: usize = 1000;

/// Key by which repeated denials are grouped for log rate limiting. Includes the device, so that one noisy device
/// cannot hide others behind the same address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Key {
    /// Stable identifier of the denial reason.
    pub reason: &'static str,
    pub source: Option<IpAddr>,
    /// The device's name, if it is a known device.
    pub device: Option<Arc<str>>,
}

/// Decides which denials are written to the audit log. Times are durations since an arbitrary fixed instant.
#[derive(Debug, Default)]
pub struct AuditSampler {
    /// Number of suppressed repeats of each denial in its current rate-limiting window.
    windows: HashMap<Key, u64>,
    order: VecDeque<(Duration, Key)>,
    lines_since: Duration,
    lines: usize,
    /// Number of summary lines written to the audit log in the current rate-limiting window.
    summaries: usize,
}

/// The number of repeats of a denied request that rate limiting omitted from the audit log.
#[derive(Debug, PartialEq, Eq)]
pub struct SuppressedCount {
    pub key: Key,
    pub count: u64,
}

impl AuditSampler {
    /// Records a denial, and returns `true` if it should be written to the log.
    pub fn record(&mut self, key: Key, now: Duration) -> bool {
        self.renew_allowance(now);
        if let Some(suppressed) = self.windows.get_mut(&key) {
            *suppressed += 1;
            return false;
        }
        let written = self.lines < LINES_MAX;
        self.lines += usize::from(written);
        self.windows.insert(key.clone(), u64::from(!written));
        self.order.push_back((now, key));
        written
    }

    /// Closes the rate-limiting windows that have expired, and returns how many log lines each one suppressed. Also
    /// closes the oldest windows beyond [`KEYS_MAX`].
    ///
    /// Call this after [`AuditSampler::record`] and periodically while a window is open.
    pub fn close_windows(&mut self, now: Duration) -> Vec<SuppressedCount> {
        let mut out = Vec::new();
        while let Some((began, _)) = self.order.front()
            && (now.saturating_sub(*began) >= WINDOW || self.order.len() > KEYS_MAX)
            && let Some((_, key)) = self.order.pop_front()
        {
            if let Some(count) = self.windows.remove(&key).filter(|count| *count > 0) {
                out.push(SuppressedCount { key, count });
            }
        }
        out
    }

    pub fn has_open_windows(&self) -> bool {
        !self.order.is_empty()
    }

    /// Returns how many of the `wanted` summary lines may be written without exceeding the audit log's rate limit.
    ///
    /// The limit is [`LINES_MAX`] per window. Beyond [`KEYS_MAX`], every new key closes a window. Without the limit, an
    /// attack from many addresses would produce a line per denial.
    pub fn grant_summaries(&mut self, wanted: usize, now: Duration) -> usize {
        self.renew_allowance(now);
        let granted = wanted.min(LINES_MAX - self.summaries);
        self.summaries += granted;
        granted
    }

    fn renew_allowance(&mut self, now: Duration) {
        if now.saturating_sub(self.lines_since) >= WINDOW {
            self.lines_since = now;
            self.lines = 0;
            self.summaries = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: Key = Key { reason: "bad-credential", source: None, device: None };

    #[test]
    fn audit_log_writes_first_access_denial_and_only_counts_repeats() {
        let mut l = AuditSampler::default();
        assert!(l.record(KEY, Duration::ZERO));
        assert!((0..5).all(|_| !l.record(KEY, Duration::from_secs(9))));
        assert!(l.record(Key { reason: "no-credential", ..KEY }, Duration::from_secs(9)));
        assert!(l.record(Key { device: Some("press-7".into()), ..KEY }, Duration::from_secs(9)));
        assert_eq!(l.close_windows(Duration::from_secs(9)), []);
        assert_eq!(l.close_windows(WINDOW), [SuppressedCount { key: KEY, count: 5 }]);
        assert!(l.record(KEY, WINDOW));
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(200))]

        /// Every denial is either logged or counted, and both are bounded.
        #[test]
        fn audit_log_either_writes_or_counts_every_access_denial(
            steps in proptest::collection::vec((0_u32..9000, 0_u64..200), 1..2000)
        ) {
            let mut l = AuditSampler::default();
            let (mut now, mut written, mut left_out) = (Duration::ZERO, 0, 0);
            for (who, pause) in &steps {
                now += Duration::from_millis(*pause);
                written += u64::from(l.record(Key { source: Some(IpAddr::from(who.to_be_bytes())), ..KEY }, now));
                left_out += l.close_windows(now).iter().map(|o| o.count).sum::<u64>();
                prop_assert!(l.windows.len() <= KEYS_MAX && l.order.len() == l.windows.len());
            }
            left_out += l.close_windows(now + WINDOW).iter().map(|o| o.count).sum::<u64>();
            prop_assert_eq!(written + left_out, steps.len() as u64);
            prop_assert!(l.windows.is_empty());
            let windows = u64::try_from(now.as_millis() / WINDOW.as_millis()).unwrap() + 1;
            prop_assert!(written <= windows * LINES_MAX as u64);
        }
    }

    #[test]
    fn audit_log_rate_limit_allows_summary_lines_again_after_a_flood() {
        let mut sampler = AuditSampler::default();
        let key = || Key { reason: "publish", source: None, device: None };
        sampler.record(key(), Duration::ZERO);
        assert_eq!(sampler.grant_summaries(LINES_MAX + 1, Duration::ZERO), LINES_MAX);
        sampler.record(key(), WINDOW);
        assert_eq!(sampler.grant_summaries(1, WINDOW), 1);
    }
}
