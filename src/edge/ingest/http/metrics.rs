//! Prometheus metrics of HTTP ingest.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use strum::VariantArray as _;

use crate::losses::{self, LossKind};
use tidegate_common::observe::metrics::family;
use tidegate_common::observe::refusals;
use tidegate_decode::rejection::{Rejection, RejectionKind};

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct Code {
    code: u16,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct ReasonLabel {
    reason: &'static str,
}

/// Histogram buckets in seconds, from a commit on a fast disk up to the commit timeout.
const DURATION_BUCKETS_S: [f64; 13] = [0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0, 30.0];

tidegate_common::metrics! {
    pub struct HttpMetrics {
        requests: Family<Code, Counter> = "http_requests", "HTTP responses by status code";
        refused: Family<ReasonLabel, Counter> = "http_refused",
            "Rejected requests by reason (the last segment of the problem type)",
            family(RejectionKind::VARIANTS.iter().map(|&kind| ReasonLabel { reason: kind.info().slug }));
        unfit_posts: Counter = "http_unfit_posts", "Requests with events that were invalid, forbidden or too large";
        pub accepted_events: Counter = "http_accepted_events",
            "Events stored on disk and acknowledged with 202, including duplicates";
        pub accepted_bytes: Counter = "http_accepted_data_bytes", "Data bytes of accepted events";
        pub repeated_events: Counter = "http_repeated_events", "Accepted events that were duplicates of stored ones";
        pub connections_open: Gauge = "http_connections_open", "Currently open connections";
        pub tls_failed: Counter = "http_tls_failed", "Connections that closed before completing the TLS handshake";
        pub body_memory: Gauge = "http_body_memory_bytes",
            "Memory currently reserved for request bodies and their events";
        pub listeners_open: Gauge = "http_listeners_open", "Requests currently waiting for commands or configurations";
        pub duration: Histogram = "http_post_duration_seconds",
            "Time from receiving the headers of an event POST to its response",
            Histogram::new(DURATION_BUCKETS_S);
    }
}

impl HttpMetrics {
    pub fn count_response(&self, status: hyper::StatusCode) {
        self.requests.get_or_create(&Code { code: status.as_u16() }).inc();
    }

    /// Counts the rejection of a request with events as a loss, unless a retry or a login may succeed.
    pub fn count_if_unfit(&self, rejection: &Rejection) {
        if matches!(rejection.kind.info().status, 400 | 403 | 413 | 415) {
            self.unfit_posts.inc();
            losses::record(LossKind::HttpUnfitPosts, "", 1);
        }
    }

    /// Counts a rejection, and reports it to the operator if a limit caused it.
    pub fn count_rejection(&self, rejection: &Rejection, client: impl std::fmt::Display) {
        self.refused.get_or_create(&ReasonLabel { reason: rejection.kind.info().slug }).inc();
        if let Some(limit) = rejection.limit {
            refusals::report(limit, client);
        }
    }
}
