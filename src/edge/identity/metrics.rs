//! Prometheus metrics of authentication and authorization.

use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use super::Denied;
use tidegate_common::observe::metrics::family;

/// The `reason` label for a will that was not published because of missing permissions.
pub const WILL: &str = "will";

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct ReasonLabel {
    reason: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct FileLabel {
    file: &'static str,
}

/// Returns the values of the `reason` label, so that the denial counters can be initialized to zero.
fn reasons() -> impl Iterator<Item = ReasonLabel> {
    let denied = [
        Denied::NoCredential,
        Denied::BadCredential,
        Denied::Rejected(String::new()),
        Denied::LockedOut { wait: Duration::ZERO },
    ];
    denied.map(|denied| denied.reason()).into_iter().chain([WILL]).map(|reason| ReasonLabel { reason })
}

tidegate_common::metrics! {
    pub struct IdentityMetrics {
        refused: Family<ReasonLabel, Counter> = "identity_refused",
            "Denied logins and actions by reason", family(reasons());
        file_bad: Family<FileLabel, Gauge> = "identity_file_bad",
            "1 while a changed identity file is not in effect because it is invalid",
            family(["devices", "jwt-key"].map(|file| FileLabel { file }));
        pub passwords_hashed: Counter = "identity_passwords_hashed", "Passwords checked with Argon2";
        pub audit_lost: Counter = "identity_audit_lost",
            "Audit log lines dropped because there were too many, or the disk was too slow or failed";
        pub revoked: Counter = "identity_revoked", "Devices changed or removed in the devices file since startup";
    }
}

impl IdentityMetrics {
    pub fn refused(&self, reason: &'static str) {
        self.refused.get_or_create(&ReasonLabel { reason }).inc();
    }

    pub fn file_bad(&self, file: &'static str, bad: bool) {
        self.file_bad.get_or_create(&FileLabel { file }).set(i64::from(bad));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::observe::metrics::Metrics;

    #[test]
    fn login_failure_counters_are_exported_from_zero() {
        let metrics = Metrics::default();
        let _counters = IdentityMetrics::new(&metrics);
        let text = metrics.text().unwrap();
        for reason in ["no-credential", "bad-credential", "credential-not-taken", "locked-out"] {
            let line = format!("tidegate_identity_refused_total{{reason=\"{reason}\"}} 0\n");
            assert!(text.contains(&line), "no {line} in {text}");
        }
    }
}
