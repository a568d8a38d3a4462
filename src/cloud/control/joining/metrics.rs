//! Defines the Prometheus metrics of joining.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

use super::JoinError;
use tidegate_common::observe::metrics::family;
use tidegate_fleet::join::JoinReply;

const RESULTS: [&str; 6] = ["granted", "pending", "moved", "refused", "limited", "failed"];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResultLabel {
    result: &'static str,
}

tidegate_common::metrics! {
    pub struct JoinMetrics {
        requests: Family<ResultLabel, Counter> = "cloud_join_requests",
            "Requests to join or to renew credentials, by result",
            family(RESULTS.map(|result| ResultLabel { result }));
    }
}

impl JoinMetrics {
    pub fn count(&self, answer: &Result<JoinReply, JoinError>) {
        let result = match answer {
            Ok(JoinReply::Granted(_)) => "granted",
            Ok(JoinReply::Pending { .. }) => "pending",
            Ok(JoinReply::Moved { .. }) => "moved",
            Ok(JoinReply::Refused { .. }) | Err(JoinError::Off | JoinError::Invalid(_)) => "refused",
            Err(JoinError::TooMany(_)) => "limited",
            Err(JoinError::Unavailable(_)) => "failed",
        };
        self.requests.get_or_create(&ResultLabel { result }).inc();
    }
}
