//! Reports the requests that are denied because a page of another site may have sent them.

use std::net::IpAddr;
use std::sync::LazyLock;

use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::security::cross_site::CrossSiteError;

/// Logs the denial, unless the same one was logged recently.
pub fn log_cross_site(peer: IpAddr, error: &CrossSiteError) {
    static LOGGED: LazyLock<LogThrottle> = LazyLock::new(LogThrottle::default);
    let reason = error.to_string();
    if LOGGED.should_log(&reason) {
        tracing::warn!(%peer, %reason, "denied a request that a page of another site may have sent");
    }
}
