//! Tries the Pulsar settings of another configuration when the control link has been down for a long time. Only the
//! control link is affected.

use std::time::Duration;

use super::ConfigAgent;
use super::gateway::Reconfigurable;
use super::probe;
use tidegate_common::net;
use tidegate_common::observe::status::LinkState;
use tidegate_downlink::link::Link;
use tidegate_downlink::trial::{ConfigSource, Input};
use tidegate_pulsar::wire::Address;

/// Time for a last attempt with the current settings, and the interval at which its result is checked.
const LAST_ATTEMPT_MAX: Duration = Duration::from_secs(4);
const LAST_ATTEMPT_POLL: Duration = Duration::from_millis(100);

/// State kept while the gateway tries older Pulsar settings to regain contact with the cloud.
pub(super) struct FallbackSearch {
    /// Broker addresses from the older settings that are known to lead to the right Pulsar cluster.
    pub verified_addresses: Vec<Address>,
}

impl<G: Reconfigurable> ConfigAgent<G> {
    /// Tries to reconnect to the cloud with the Pulsar settings of the configuration `source`.
    ///
    /// `source` is an earlier configuration or the running one. Returns a state machine input if its settings cannot be
    /// tried.
    pub(super) async fn try_fallback_link(&mut self, generation: u64, source: ConfigSource) -> Option<Input> {
        let what = probe::describe(&source);
        let current = self.settings_of(self.edge.desired_config());
        if source == self.running.source {
            tracing::info!(
                "cannot reach the cloud with the fallback settings either; switching back to the Pulsar settings of \
                 {what}"
            );
            self.fallback_search = None;
            self.running.generation = generation;
            self.set_link(current, generation);
            return None;
        }
        let loaded = self.load(self.local.clone(), source).await;
        let settings = loaded.map(|(config, _)| self.settings_of(&config));
        let not_applied = |detail: String| Some(Input::NotApplied { generation, detail });
        match settings {
            Err(reason) => not_applied(reason),
            // The settings are not the cause. If the pause ended now, the fallback would replace a working document.
            Ok(_) if self.link.status().state == LinkState::Paused => {
                not_applied("a data limit pauses the control link".to_owned())
            }
            Ok(None) => not_applied("the fallback configuration has no Pulsar address".to_owned()),
            Ok(Some(settings)) if current.as_ref().is_some_and(|current| current.connects_like(&settings)) => {
                not_applied("the fallback configuration has the same link settings".to_owned())
            }
            Ok(settings) => {
                if self.fallback_search.is_none() && reconnects(&self.link).await {
                    return not_applied("the current settings work again".to_owned());
                }
                tracing::warn!(
                    "the cloud has been unreachable for a long time; trying the Pulsar settings of {what} as a \
                     fallback"
                );
                self.fallback_search = Some(FallbackSearch { verified_addresses: Vec::new() });
                self.set_link(settings, generation);
                None
            }
        }
    }
}

/// Makes the link try now, and returns whether that works. The outage may have ended minutes ago, during the backoff,
/// and a fallback would then replace a good document.
async fn reconnects(link: &Link) -> bool {
    let failed_before = link.status().last_error_ms;
    net::announce_change();
    let decided = async {
        while link.status().state != LinkState::Up && link.status().last_error_ms == failed_before {
            tokio::time::sleep(LAST_ATTEMPT_POLL).await;
        }
    };
    let _ = tokio::time::timeout(LAST_ATTEMPT_MAX, decided).await;
    link.status().state == LinkState::Up
}
