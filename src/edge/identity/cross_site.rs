//! Reports the requests that are denied because a page of another site may have sent them.

use std::net::IpAddr;
use std::sync::LazyLock;

use super::Authenticator;
use super::audit_log::Entry;
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::security::cross_site::CrossSiteError;

impl Authenticator {
    /// Counts a denied HTTP request, and writes it to the audit log and the log.
    pub fn record_cross_site(&self, peer: IpAddr, error: &CrossSiteError) {
        let (reason, what) = match error {
            CrossSiteError::OtherSite => ("other-site", None),
            CrossSiteError::UnknownHost(name) => ("unknown-host", Some(name.as_str())),
        };
        self.record_denial_metrics(reason);
        self.0.audit.record(&Entry { reason, source: Some(peer), device: None, unknown: None, what });
        log_cross_site(peer, error);
    }
}

/// Logs the denial, unless the same one was logged recently.
pub fn log_cross_site(peer: IpAddr, error: &CrossSiteError) {
    static LOGGED: LazyLock<LogThrottle> = LazyLock::new(LogThrottle::default);
    let reason = error.to_string();
    if LOGGED.should_log(&reason) {
        tracing::warn!(%peer, %reason, "denied a request that a page of another site may have sent");
    }
}
