//! Converts what a gateway has reported to the format of its snapshot, and back. `[pure]`

use super::keys::KeyConflict;
use super::link_usage::{LinkUsage, Period};
use super::processes::{Process, Processes};
use super::{AssignmentResult, RejectedMessage, ReportedAlerts, ReportedModel, ReportedState};
use crate::state::formats::report_snapshot as format;

impl From<ReportedState> for format::ReportedState {
    fn from(state: ReportedState) -> Self {
        Self {
            last_seen_ms: state.last_seen_ms,
            first_seen_ms: state.first_seen_ms,
            incarnation: state.incarnation,
            software: state.software,
            is_too_old: state.is_too_old,
            committed: state.committed,
            trial: state.trial,
            accepted: state.accepted,
            stopped: state.stopped,
            present_ms: state.present_ms,
            uptime_s: state.uptime_s,
            next_s: state.next_s,
            processes: state.processes.0.into_iter().map(Into::into).collect(),
            lanes: state.lanes,
            health: state.health,
            link_usage: state.link_usage.into(),
            parts: state.parts,
            alerts: state.alerts.map(Into::into),
            clock_offset_ms: state.clock_offset_ms,
            clocks_differ_since_ms: state.clocks_differ_since_ms,
            decided: state.decided.map(Into::into),
            lost: state.lost,
            lost_record: state.lost_record,
            rejected: state.rejected.map(Into::into),
            models: state.models,
            model_results: state.model_results.into_iter().map(Into::into).collect(),
            progress: state.progress,
            counted_bytes: state.counted_bytes,
        }
    }
}

impl From<format::ReportedState> for ReportedState {
    fn from(saved: format::ReportedState) -> Self {
        Self {
            last_seen_ms: saved.last_seen_ms,
            first_seen_ms: saved.first_seen_ms,
            incarnation: saved.incarnation,
            software: saved.software,
            is_too_old: saved.is_too_old,
            committed: saved.committed,
            trial: saved.trial,
            accepted: saved.accepted,
            stopped: saved.stopped,
            present_ms: saved.present_ms,
            uptime_s: saved.uptime_s,
            next_s: saved.next_s,
            processes: Processes(saved.processes.into_iter().map(Into::into).collect()),
            lanes: saved.lanes,
            health: saved.health,
            link_usage: saved.link_usage.into(),
            parts: saved.parts,
            alerts: saved.alerts.map(Into::into),
            clock_offset_ms: saved.clock_offset_ms,
            clocks_differ_since_ms: saved.clocks_differ_since_ms,
            decided: saved.decided.map(Into::into),
            lost: saved.lost,
            lost_record: saved.lost_record,
            rejected: saved.rejected.map(Into::into),
            models: saved.models,
            model_results: saved.model_results.into_iter().map(Into::into).collect(),
            progress: saved.progress,
            counted_bytes: saved.counted_bytes,
            disconnected_ms: None,
        }
    }
}

impl From<Process> for format::Process {
    fn from(process: Process) -> Self {
        Self { id: process.id, ends_ms: process.ends_ms, is_concurrent: process.is_concurrent }
    }
}

impl From<format::Process> for Process {
    fn from(saved: format::Process) -> Self {
        Self { id: saved.id, ends_ms: saved.ends_ms, is_concurrent: saved.is_concurrent }
    }
}

impl From<ReportedAlerts> for format::ReportedAlerts {
    fn from(alerts: ReportedAlerts) -> Self {
        Self { status: alerts.status, received_ms: alerts.received_ms }
    }
}

impl From<format::ReportedAlerts> for ReportedAlerts {
    fn from(saved: format::ReportedAlerts) -> Self {
        Self { status: saved.status, received_ms: saved.received_ms }
    }
}

impl From<AssignmentResult> for format::AssignmentResult {
    fn from(result: AssignmentResult) -> Self {
        Self {
            epoch: result.epoch,
            number: result.number,
            seq: result.seq,
            outcome: result.outcome,
            code: result.code,
            reason: result.reason,
            received_ms: result.received_ms,
        }
    }
}

impl From<format::AssignmentResult> for AssignmentResult {
    fn from(saved: format::AssignmentResult) -> Self {
        Self {
            epoch: saved.epoch,
            number: saved.number,
            seq: saved.seq,
            outcome: saved.outcome,
            code: saved.code,
            reason: saved.reason,
            received_ms: saved.received_ms,
        }
    }
}

impl From<ReportedModel> for format::ReportedModel {
    fn from(model: ReportedModel) -> Self {
        Self {
            name: model.name,
            version: model.version,
            digest: model.digest,
            at: model.at,
            outcome: model.outcome,
            code: model.code,
            reason: model.reason,
            received_ms: model.received_ms,
        }
    }
}

impl From<format::ReportedModel> for ReportedModel {
    fn from(saved: format::ReportedModel) -> Self {
        Self {
            name: saved.name,
            version: saved.version,
            digest: saved.digest,
            at: saved.at,
            outcome: saved.outcome,
            code: saved.code,
            reason: saved.reason,
            received_ms: saved.received_ms,
        }
    }
}

impl From<RejectedMessage> for format::RejectedMessage {
    fn from(message: RejectedMessage) -> Self {
        Self { code: message.code, reason: message.reason, received_ms: message.received_ms }
    }
}

impl From<format::RejectedMessage> for RejectedMessage {
    fn from(saved: format::RejectedMessage) -> Self {
        Self { code: saved.code, reason: saved.reason, received_ms: saved.received_ms }
    }
}

impl From<KeyConflict> for format::KeyConflict {
    fn from(conflict: KeyConflict) -> Self {
        Self { key: conflict.key, reports: conflict.reports, last_seen_ms: conflict.last_seen_ms }
    }
}

impl From<format::KeyConflict> for KeyConflict {
    fn from(saved: format::KeyConflict) -> Self {
        Self { key: saved.key, reports: saved.reports, last_seen_ms: saved.last_seen_ms }
    }
}

impl From<LinkUsage> for format::LinkUsage {
    fn from(usage: LinkUsage) -> Self {
        Self {
            process: usage.process,
            of_process: usage.of_process.into(),
            current: usage.current.into(),
            previous: usage.previous.into(),
        }
    }
}

impl From<format::LinkUsage> for LinkUsage {
    fn from(saved: format::LinkUsage) -> Self {
        Self {
            process: saved.process,
            of_process: saved.of_process.into(),
            current: saved.current.into(),
            previous: saved.previous.into(),
        }
    }
}

impl From<Period> for format::Period {
    fn from(period: Period) -> Self {
        Self { bytes: period.bytes, seconds: period.seconds }
    }
}

impl From<format::Period> for Period {
    fn from(saved: format::Period) -> Self {
        Self { bytes: saved.bytes, seconds: saved.seconds }
    }
}
