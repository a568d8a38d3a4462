//! Decides whether the control link tries the settings of an earlier configuration, after it has been down for a long
//! time. The uplink is not affected.

use std::time::Duration;

use super::storage::LoadError;
use tidegate_common::net;
use tidegate_common::observe::status::LinkState;
use tidegate_downlink::link::{Link, Settings};
use tidegate_pulsar::wire::Address;

/// Time for a last attempt with the current settings, on an ordinary link.
const LAST_ATTEMPT_MAX: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The state of a control link that uses the settings of an earlier configuration.
#[derive(Default)]
pub(super) struct FallbackSearch {
    /// The addresses of those settings at which the gateway's assignment was found.
    pub verified_addresses: Vec<Address>,
}

/// The reason why the settings of an earlier configuration are not tried.
#[derive(Debug, thiserror::Error)]
pub(super) enum FallbackError {
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error("a data limit pauses the control link")]
    Paused,
    #[error("the fallback configuration has no broker address")]
    NoAddress,
    #[error("the fallback configuration has the same link settings")]
    SameSettings,
    #[error("the current settings work again")]
    Reconnected,
}

/// Returns the `fallback` settings if they could help where the `current` ones fail.
pub(super) fn check(
    link: &Link,
    current: Option<&Settings>,
    fallback: Option<Settings>,
) -> Result<Settings, FallbackError> {
    // The settings are not the cause. If the pause ended now, the fallback would replace a working document.
    if link.status().state == LinkState::Paused {
        return Err(FallbackError::Paused);
    }
    let fallback = fallback.ok_or(FallbackError::NoAddress)?;
    if current.is_some_and(|current| current.connects_like(&fallback)) {
        return Err(FallbackError::SameSettings);
    }
    Ok(fallback)
}

/// Makes the link try now, and returns whether that works.
///
/// The outage may have ended minutes ago, during the backoff. A fallback would then replace a good document.
pub(super) async fn reconnects(link: &Link) -> bool {
    let failed_before = link.status().last_error_ms;
    net::announce_change();
    let attempt = async {
        while link.status().state != LinkState::Up && link.status().last_error_ms == failed_before {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(LAST_ATTEMPT_MAX + 2 * link.slack(), attempt).await;
    link.status().state == LinkState::Up
}
