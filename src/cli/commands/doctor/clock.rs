//! Checks that the system clock is plausible, accurate and synchronized.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use ureq::Body;
use ureq::http::Response;

use super::finding::Finding;
use crate::client::http_agent;
use tidegate_common::sys::clock::{Clock, EARLIEST_MS};
use tidegate_common::sys::machine;

#[cfg(feature = "cloud")]
use tidegate_pulsar::admin::Admin;

const NAME: &str = "clock";

/// Largest clock skew, in milliseconds, that is reported as OK.
const SKEW_OK_MS: i64 = 5_000;

/// Clock skew, in milliseconds, above which tokens and certificates may be rejected.
const SKEW_ERROR_MS: i64 = 60_000;

/// Timeout of the HTTP request that reads a server's time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

const WHY: &str = "certificates and tokens are rejected as expired or not yet valid, and events get wrong timestamps";

const REMEDY: &str =
    "sudo timedatectl set-ntp true (or install chrony); an offline gateway needs a battery-backed clock (RTC)";

/// Checks that the system clock is plausible by comparing it with file modification times and an HTTP server's time.
///
/// Uses the files in `written` and the first of `servers` that responds.
pub fn check(clock: &Clock, written: &[PathBuf], servers: &[String]) -> Vec<Finding> {
    check_with(clock, written, || {
        servers.iter().find_map(|url| Some((url.as_str(), skew(clock, || date(&get(url)?))?)))
    })
}

/// Checks the system clock against file modification times and the time of Pulsar's admin API.
///
/// Tries without the token first. Before Pulsar 4.2, a rejected request gets no `Date` header, so the token is the
/// fallback.
#[cfg(feature = "cloud")]
pub fn check_with_pulsar(clock: &Clock, written: &[PathBuf], admin: &Admin) -> Vec<Finding> {
    let ask = || date(&get(&format!("{}/admin/v2/clusters", admin.url()))?).or_else(|| admin.date().ok()?);
    check_with(clock, written, || Some((admin.url(), skew(clock, ask)?)))
}

/// Checks the system clock against file modification times and a server's time.
///
/// `measure` returns the server's URL and how far its clock is ahead, in milliseconds.
fn check_with<'u>(
    clock: &Clock,
    written: &[PathBuf],
    measure: impl FnOnce() -> Option<(&'u str, i64)>,
) -> Vec<Finding> {
    let now = clock.unix_ms();
    if let Some(finding) = check_plausible(now, newest(written)) {
        return vec![finding];
    }
    let mut findings = vec![match measure() {
        Some((url, skew)) => skew_finding(skew, url),
        None => Finding::ok(NAME, format!("{}; not compared with another clock", text(now))),
    }];
    if !clock.is_synchronized() && !machine::is_container() {
        let why = "the clock drifts by seconds per day, and starts in 1970 on a board without a battery-backed clock";
        findings.push(Finding::warning("time sync", "no time service has synchronized the clock", why, REMEDY));
    }
    findings
}

/// Reports a clock that is implausibly early or has gone backward. `newest` is the most recently modified file, with
/// its time.
fn check_plausible(now: i64, newest: Option<(i64, PathBuf)>) -> Option<Finding> {
    if now < EARLIEST_MS {
        return Some(Finding::error(NAME, format!("the system clock reads {}", text(now)), WHY, REMEDY));
    }
    let (written, file) = newest.filter(|(written, _)| written - now > SKEW_ERROR_MS)?;
    let what = format!(
        "the clock went backward: it reads {}, but {} was written at {}",
        text(now),
        file.display(),
        text(written)
    );
    Some(Finding::error(NAME, what, WHY, REMEDY))
}

fn skew_finding(skew: i64, url: &str) -> Finding {
    if skew.abs() <= SKEW_OK_MS {
        return Finding::ok(NAME, format!("agrees with {url}"));
    }
    let direction = if skew > 0 { "behind" } else { "ahead of" };
    let what = format!("{} s {direction} {url}", skew.abs() / 1000);
    let finding = Finding::error(NAME, what, WHY, REMEDY);
    if skew.abs() <= SKEW_ERROR_MS { finding.downgrade() } else { finding }
}

fn newest(files: &[PathBuf]) -> Option<(i64, PathBuf)> {
    let written = files.iter().filter_map(|file| {
        let time = std::fs::metadata(file).ok()?.modified().ok()?;
        let since = time.duration_since(std::time::UNIX_EPOCH).ok()?;
        Some((i64::try_from(since.as_millis()).ok()?, file.clone()))
    });
    written.max()
}

fn get(url: &str) -> Option<Response<Body>> {
    // Skip verification: a wrong clock makes every certificate look invalid, and no secret is sent.
    http_agent::unverified(REQUEST_TIMEOUT).build().new_agent().get(url).call().ok()
}

fn date(response: &Response<Body>) -> Option<String> {
    Some(response.headers().get("date")?.to_str().ok()?.to_owned())
}

/// Returns how far a server's clock is ahead of the local clock, in milliseconds. `ask` fetches its `Date` header.
fn skew(clock: &Clock, ask: impl FnOnce() -> Option<String>) -> Option<i64> {
    let started = Instant::now();
    let date = ask()?;
    let half_way = i64::try_from(started.elapsed().as_millis() / 2).ok()?;
    let theirs = DateTimeParser::new().parse_timestamp(&date).ok()?.as_millisecond();
    // The `Date` header has whole seconds, so on average 500 ms are truncated.
    Some(theirs + 500 - (clock.unix_ms() - half_way))
}

fn text(unix_ms: i64) -> String {
    Timestamp::from_millisecond(unix_ms)
        .map_or_else(|_| format!("{unix_ms} ms since 1970"), |time| time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string())
}

#[cfg(test)]
mod tests {
    use super::super::finding::Level;
    use super::*;

    const NOW: i64 = 1_795_413_600_000;

    #[test]
    fn doctor_detects_unset_clock_and_backward_clock_jump() {
        let (clock, hand) = Clock::set_to(5_000);
        let found = check(&clock, &[], &[]);
        assert_eq!((found[0].level, found.len()), (Level::Error, 1));
        assert!(found[0].what.contains("1970-01-01 00:00:05"), "{found:?}");
        hand.store(EARLIEST_MS, std::sync::atomic::Ordering::Relaxed);
        // The file's modification time is the real time, which is later than the fake clock.
        let file = tempfile::NamedTempFile::new().unwrap();
        let found = check(&clock, &[file.path().to_owned()], &[]);
        assert!(found[0].what.contains("the clock went backward"), "{found:?}");
        assert_eq!(check_plausible(NOW, Some((NOW + 1000, PathBuf::new()))), None);
    }

    #[test]
    fn doctor_grades_clock_skew_by_its_size() {
        let levels = [-4_000, 4_000, 30_000, -90_000].map(|skew| skew_finding(skew, "http://a/").level);
        assert_eq!(levels, [Level::Ok, Level::Ok, Level::Warning, Level::Error]);
        assert!(skew_finding(90_000, "http://a/").what.contains("90 s behind http://a/"));
    }
}
