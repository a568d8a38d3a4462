//! Tracks the Pulsar addresses at which this gateway's assignment was found, and restricts events to them.
//!
//! A pushed document may point at more than one cluster, by mistake or because a host name has changed owner, and any
//! cluster accepts events. Events must go only to a cluster where the cloud writes this gateway's inbox. In a failover
//! pair, both clusters have the inbox.

use super::gateway::Reconfigurable;
use super::{ConfigAgent, sha256};
use crate::blocking::run_blocking;
use tidegate_config::EdgeConfig;
use tidegate_downlink::trial::{AssignmentNumber, ConfigSource};
use tidegate_pulsar::wire::Address;
use tidegate_uplink::AddressAllowlist;

/// Returns the broker addresses that events may be sent to: those in the local file, plus those from `config` that were
/// verified to reach the right cluster.
///
/// An address is verified once the gateway's assignment was found there. The addresses of all clusters in the local
/// configuration are trusted without a control topic. If no keys are configured, no assignment can ever be found, so
/// all addresses are allowed.
pub fn allowlist(local: &EdgeConfig, config: &EdgeConfig, verified: &[Address]) -> AddressAllowlist {
    let keys = &local.downlink;
    let has_no_keys = keys.root_keys.is_empty() && keys.artifact_keys.is_empty() && keys.controller_keys.is_empty();
    let mut allowed = addresses(local);
    if has_no_keys || addresses(config).iter().all(|address| allowed.contains(address)) {
        return AddressAllowlist::All;
    }
    allowed.extend_from_slice(verified);
    AddressAllowlist::Only(allowed)
}

fn addresses(config: &EdgeConfig) -> Vec<Address> {
    let urls = config.uplink.clusters().into_iter().flat_map(|cluster| cluster.urls);
    urls.filter_map(|url| Address::parse(&url).ok()).collect()
}

impl<G: Reconfigurable> ConfigAgent<G> {
    /// Returns the broker addresses that events can be sent to under the running configuration.
    pub(super) fn allowlist(&self) -> AddressAllowlist {
        allowlist(self.local.config(), self.edge.desired_config(), &self.verified_addresses)
    }

    /// Reads from disk the broker addresses that were verified earlier for the pushed configuration `source`.
    pub(super) fn stored_addresses(&self, source: ConfigSource) -> Vec<Address> {
        let stored = self.store.as_ref().zip(source.digest());
        stored.map(|(store, digest)| store.verified_addresses(sha256(&digest))).unwrap_or_default()
    }

    /// Returns the sequence number of the control message used to recognize the right Pulsar cluster.
    ///
    /// The gateway sends events only to a cluster that holds this message. Returns `None` if no check is needed.
    pub(super) fn required_assignment(&self) -> Option<AssignmentNumber> {
        if self.fallback_search.is_some() {
            return Some(self.machine.record().settled);
        }
        let restricted = matches!(self.allowlist(), AddressAllowlist::Only(_));
        self.running.trial.or_else(|| restricted.then_some(self.machine.record().committed.number))
    }

    /// Adds the broker address `at` to the allowlist if the expected control message was read from it.
    ///
    /// `number` is the sequence number of the message found there, or `None` if there was no authentic one.
    pub(super) async fn verify_address(&mut self, generation: u64, at: Address, number: Option<AssignmentNumber>) {
        if generation < self.connection.since {
            return;
        }
        self.follow_inbox(&at);
        let needed = self.required_assignment();
        let Some(number) = number.filter(|number| *number >= needed.unwrap_or_default()) else {
            if needed.is_some() && (self.fallback_search.is_some() || !self.verified_addresses.contains(&at)) {
                tracing::debug!(address = %at, "the required assignment is not in the inbox at this address; trying the next address");
                self.link.try_next_address();
            }
            return;
        };
        self.connection.seen = self.connection.seen.max(number);
        if let Some(search) = &mut self.fallback_search {
            search.verified_addresses.push(at);
            return self.notify_if_connected().await;
        }
        let is_new = !self.verified_addresses.contains(&at);
        if is_new {
            self.verified_addresses.push(at);
        }
        self.notify_if_connected().await;
        if is_new && (self.running.trial.is_none() || self.connection.notified) {
            let allowed = self.allowlist();
            if let Err(reason) = self.edge.set_allowlist(allowed).await {
                tracing::error!(reason, "cannot update the list of Pulsar addresses that events may be sent to");
            }
            self.save_verified_addresses().await;
        }
    }

    /// Saves the verified broker addresses, so that they need not be verified again after a restart.
    pub(super) async fn save_verified_addresses(&self) {
        let digest = self.running.source.digest().filter(|_| self.running.trial.is_none());
        let (Some(digest), Some(store)) = (digest, self.store.clone()) else { return };
        if self.allowlist() == AddressAllowlist::All || self.verified_addresses.is_empty() {
            return;
        }
        let proven = self.verified_addresses.clone();
        let saved = run_blocking(move || store.save_verified_addresses(sha256(&digest), &proven)).await;
        if let Err(reason) = saved {
            tracing::warn!(
                reason,
                "cannot save the list of verified broker addresses; after a restart, event delivery will be delayed \
                 until they are verified again"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_config::edge::Standby;

    #[test]
    fn uplink_may_use_pushed_broker_address_only_after_it_is_verified() {
        let mut own = EdgeConfig::default();
        own.uplink.pulsar = vec!["pulsar://a".to_owned()];
        own.downlink.controller_keys = vec!["a key".to_owned()];
        let mut pushed = own.clone();
        assert_eq!(allowlist(&own, &pushed, &[]), AddressAllowlist::All);
        pushed.uplink.pulsar.push("pulsar://b".to_owned());
        let goes = |pushed: &EdgeConfig, proven: &[Address]| {
            let allowed = allowlist(&own, pushed, proven);
            ["pulsar://a", "pulsar://b"].map(|url| allowed.allows(url))
        };
        let b = Address::parse("pulsar://b").unwrap();
        assert_eq!(goes(&pushed, &[]), [true, false]);
        assert_eq!(goes(&pushed, std::slice::from_ref(&b)), [true, true]);
        pushed.uplink.pulsar.pop();
        pushed.uplink.standby = vec![Standby { cluster: "west".to_owned(), url: "pulsar://b".to_owned() }];
        assert_eq!(goes(&pushed, &[]), [true, false], "a cluster to fail over to");
        assert_eq!(goes(&pushed, &[b]), [true, true]);
        own.downlink.controller_keys.clear();
        assert_eq!(allowlist(&own, &pushed, &[]), AddressAllowlist::All);
    }
}
