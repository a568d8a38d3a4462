//! Converts the outcome of a trial into the report format that is sent to the cloud. [pure]

use super::record::{Outcome, Report};
use tidegate_fleet::report::{self, ReportBody};

impl From<Outcome> for report::Outcome {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Committed => Self::Committed,
            Outcome::Reverted => Self::Reverted,
            Outcome::Refused => Self::Refused,
            Outcome::Superseded => Self::Superseded,
            Outcome::Fallback => Self::Fallback,
        }
    }
}

impl From<&Report> for ReportBody {
    fn from(report: &Report) -> Self {
        let failure = report.failure.as_ref();
        Self::Decided {
            seq: report.seq,
            epoch: report.number.epoch,
            number: report.number.n,
            outcome: report.outcome.into(),
            reason: failure.map_or_else(String::new, |failure| failure.reason.code().to_owned()),
            detail: failure.map_or_else(String::new, |failure| failure.detail.clone()),
        }
    }
}
