//! Reports the limits for which the running process has refused clients.

use std::path::Path;

use super::finding::Finding;
use crate::terminal::text::pluralize;
use tidegate_common::observe::refusals::{self, RefusalSummary};
use tidegate_common::sys::files;
use tidegate_common::sys::text::escape;

const NAME: &str = "limits";

/// Refusals older than this many seconds cause no warning. A day covers loads that recur every night.
const RECENT_S: u64 = 24 * 3600;

/// Maximum size of the file with the refusals, which is about 1 KiB per limit.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns a warning for each limit that has recently refused a client.
///
/// `reported` is from the response of `/v1/status`. Without it, the copy that the process keeps in `dir` is used.
pub fn check(reported: Option<Vec<RefusalSummary>>, dir: &Path) -> Vec<Finding> {
    let known = reported.or_else(|| read(&dir.join(refusals::FILE)));
    known.map(|all| findings(&all)).unwrap_or_default()
}

fn read(path: &Path) -> Option<Vec<RefusalSummary>> {
    // The service owns the directory, so root must not follow a link or open a pipe there.
    let file = std::fs::symlink_metadata(path).ok().filter(std::fs::Metadata::is_file)?;
    let age_s = file.modified().ok()?.elapsed().unwrap_or_default().as_secs();
    let mut all: Vec<RefusalSummary> = serde_json::from_slice(&files::read_prefix(path, FILE_BYTES_MAX).ok()?).ok()?;
    all.iter_mut().for_each(|summary| summary.last_seconds_ago = summary.last_seconds_ago.saturating_add(age_s));
    Some(all)
}

pub fn findings(all: &[RefusalSummary]) -> Vec<Finding> {
    let warnings: Vec<Finding> =
        all.iter().filter(|summary| summary.last_seconds_ago < RECENT_S).map(warning).collect();
    if warnings.is_empty() {
        return vec![Finding::ok(NAME, "no client was refused for a limit since the start or in the last 24 hours")];
    }
    warnings
}

fn warning(summary: &RefusalSummary) -> Finding {
    let RefusalSummary { limit, what, remedy, count, last_seconds_ago, clients } = summary;
    let times = pluralize(usize::try_from(*count).unwrap_or(usize::MAX), "time");
    let minutes = last_seconds_ago / 60;
    let what = format!("the limit on {what} ({limit}) was reached {times}, last {minutes} min ago");
    let why = format!("these clients were refused, slowed down or lost messages: {}", clients.join(", "));
    // A client can put line breaks into its MQTT client ID.
    Finding::warning(NAME, escape(&what), &escape(&why), escape(remedy))
}

#[cfg(test)]
mod tests {
    use super::super::finding::Level;
    use super::*;

    #[test]
    fn doctor_warns_only_about_recent_limit_rejections_and_escapes_text() {
        let refused = |last_seconds_ago| RefusalSummary {
            limit: "mqtt.max_sessions".into(),
            what: "MQTT sessions".into(),
            remedy: "raise mqtt.max_sessions".into(),
            count: 3,
            last_seconds_ago,
            clients: vec!["a\nb\u{1b}[2J".into()],
        };
        let found = findings(&[refused(120), refused(RECENT_S)]);
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].what, "the limit on MQTT sessions (mqtt.max_sessions) was reached 3 times, last 2 min ago");
        assert!(found[0].why.ends_with(r"a\nb\u001b[2J"), "{found:?}");
        assert_eq!(findings(&[refused(RECENT_S)])[0].level, Level::Ok);
    }
}
