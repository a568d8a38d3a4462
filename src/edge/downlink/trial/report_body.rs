//! Converts the outcome of a trial into the report format that is sent to the cloud. `[pure]`

use super::record::Report;
use tidegate_fleet::report::ReportBody;

impl From<&Report> for ReportBody {
    fn from(report: &Report) -> Self {
        let failure = report.failure.as_ref();
        Self::Decided {
            seq: report.seq,
            epoch: report.number.epoch,
            number: report.number.n,
            outcome: report.outcome,
            reason: failure.map_or_else(String::new, |failure| failure.reason.code().to_owned()),
            detail: failure.map_or_else(String::new, |failure| failure.detail.clone()),
        }
    }
}
