//! Converts the recent changes to the format of their snapshot, and back. `[pure]`

use super::{Change, Changes, LogEntry, RecentChanges};
use crate::state::formats::{convert_values, log_snapshot as format};

impl From<RecentChanges> for format::RecentChanges {
    fn from(recent: RecentChanges) -> Self {
        Self { lines: recent.lines.into_iter().map(Into::into).collect(), gateways: convert_values(recent.gateways) }
    }
}

impl From<format::RecentChanges> for RecentChanges {
    fn from(saved: format::RecentChanges) -> Self {
        Self { lines: saved.lines.into_iter().map(Into::into).collect(), gateways: convert_values(saved.gateways) }
    }
}

impl From<LogEntry> for format::LogEntry {
    fn from(entry: LogEntry) -> Self {
        Self {
            index: entry.index,
            at_ms: entry.at_ms,
            by: entry.by,
            is_automatic: entry.is_automatic,
            what: entry.what.into(),
            rollout: entry.rollout,
            target: entry.target,
            wave: entry.wave,
            reason: entry.reason,
            gateways: entry.gateways,
            named: entry.named,
            rejection: entry.rejection,
        }
    }
}

impl From<format::LogEntry> for LogEntry {
    fn from(saved: format::LogEntry) -> Self {
        Self {
            index: saved.index,
            at_ms: saved.at_ms,
            by: saved.by,
            is_automatic: saved.is_automatic,
            what: saved.what.into(),
            rollout: saved.rollout,
            target: saved.target,
            wave: saved.wave,
            reason: saved.reason,
            gateways: saved.gateways,
            named: saved.named,
            rejection: saved.rejection,
        }
    }
}

impl From<Changes> for format::Changes {
    fn from(changes: Changes) -> Self {
        Self { known: changes.known.into_iter().map(Into::into).collect(), is_truncated: changes.is_truncated }
    }
}

impl From<format::Changes> for Changes {
    fn from(saved: format::Changes) -> Self {
        Self { known: saved.known.into_iter().map(Into::into).collect(), is_truncated: saved.is_truncated }
    }
}

impl From<Change> for format::Change {
    fn from(change: Change) -> Self {
        Self {
            number: change.number,
            at_ms: change.at_ms,
            target: change.target,
            rollout: change.rollout,
            outcome: change.outcome,
            reverted: change.reverted,
        }
    }
}

impl From<format::Change> for Change {
    fn from(saved: format::Change) -> Self {
        Self {
            number: saved.number,
            at_ms: saved.at_ms,
            target: saved.target,
            rollout: saved.rollout,
            outcome: saved.outcome,
            reverted: saved.reverted,
        }
    }
}
