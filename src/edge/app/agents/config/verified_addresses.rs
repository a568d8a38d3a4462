//! Tracks the Pulsar addresses at which this gateway's assignment was found, and restricts events to them.
//!
//! A pushed document may point at more than one cluster, by mistake or because a host name has changed owner, and any
//! cluster accepts events. Events must go only to a cluster where the cloud writes this gateway's inbox. In a failover
//! pair, both clusters have the inbox.

use tidegate_config::EdgeConfig;
use tidegate_pulsar::wire::Address;
use tidegate_uplink::AddressAllowlist;

/// The broker addresses at which the assignment of the running configuration was found.
#[derive(Clone)]
pub(super) struct VerifiedAddresses(Vec<Address>);

impl VerifiedAddresses {
    pub fn new(addresses: Vec<Address>) -> Self {
        Self(addresses)
    }

    pub fn contains(&self, address: &Address) -> bool {
        self.0.contains(address)
    }

    /// Adds `address`, and returns whether it is new.
    pub fn insert(&mut self, address: Address) -> bool {
        if self.contains(&address) {
            return false;
        }
        self.0.push(address);
        true
    }

    pub fn to_vec(&self) -> Vec<Address> {
        self.0.clone()
    }

    /// Returns the [`allowlist`] of `config` with these addresses.
    pub fn allowlist(&self, local: &EdgeConfig, config: &EdgeConfig) -> AddressAllowlist {
        allowlist(local, config, &self.0)
    }
}

/// Returns the broker addresses that `config` may send events to: those of `local`, and the `verified` ones.
///
/// Without signing keys, no assignment can ever be found, so all addresses are allowed.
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

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_config::edge::Standby;

    #[test]
    fn uplink_may_use_pushed_broker_address_only_after_it_is_verified() {
        let mut local = EdgeConfig::default();
        local.uplink.pulsar = vec!["pulsar://a".to_owned()];
        local.downlink.controller_keys = vec!["a key".to_owned()];
        let mut pushed = local.clone();
        assert_eq!(allowlist(&local, &pushed, &[]), AddressAllowlist::All);
        pushed.uplink.pulsar.push("pulsar://b".to_owned());
        let allows = |pushed: &EdgeConfig, proven: &[Address]| {
            let allowed = allowlist(&local, pushed, proven);
            ["pulsar://a", "pulsar://b"].map(|url| allowed.allows(url))
        };
        let b = Address::parse("pulsar://b").unwrap();
        assert_eq!(allows(&pushed, &[]), [true, false]);
        assert_eq!(allows(&pushed, std::slice::from_ref(&b)), [true, true]);
        pushed.uplink.pulsar.pop();
        pushed.uplink.standby = vec![Standby { cluster: "west".to_owned(), url: "pulsar://b".to_owned() }];
        assert_eq!(allows(&pushed, &[]), [true, false], "a cluster to fail over to");
        assert_eq!(allows(&pushed, &[b]), [true, true]);
        local.downlink.controller_keys.clear();
        assert_eq!(allowlist(&local, &pushed, &[]), AddressAllowlist::All);
    }
}
