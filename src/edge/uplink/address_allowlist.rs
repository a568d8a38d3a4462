//! Restricts which of the configured Pulsar addresses may receive events. `[pure]`

use tidegate_pulsar::wire::Address;

/// Pulsar addresses to which the gateway is allowed to send events.
///
/// A remotely pushed configuration might list addresses of a foreign cluster, which would accept the events just like
/// the right one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AddressAllowlist {
    /// All addresses are allowed, because they come from the trusted local configuration.
    #[default]
    All,
    /// Only the listed Pulsar addresses may receive events.
    ///
    /// They are known to belong to the right cluster, because the gateway found its own configuration there.
    Only(Vec<Address>),
}

impl AddressAllowlist {
    /// Returns whether events may be sent to `url`.
    pub fn allows(&self, url: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(addresses) => Address::parse(url).is_ok_and(|address| addresses.contains(&address)),
        }
    }

    /// Returns whether every address that `before` allowed is still allowed.
    pub fn covers(&self, before: &Self) -> bool {
        match (self, before) {
            (Self::All, _) => true,
            (Self::Only(_), Self::All) => false,
            (Self::Only(now), Self::Only(before)) => before.iter().all(|address| now.contains(address)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uplink_address_allowlist_matches_scheme_host_and_explicit_or_default_port() {
        let only =
            |urls: &[&str]| AddressAllowlist::Only(urls.iter().map(|url| Address::parse(url).unwrap()).collect());
        let ours = only(&["pulsar://a", "pulsar+ssl://b:7000"]);
        for (url, allowed) in [
            ("pulsar://a:6650/", true),
            ("pulsar+ssl://b:7000", true),
            ("pulsar+ssl://a", false),
            ("pulsar://b:7000", false),
            ("no url", false),
        ] {
            assert_eq!((ours.allows(url), AddressAllowlist::All.allows(url)), (allowed, true), "{url}");
        }
        assert!(ours.covers(&only(&["pulsar://a"])) && !only(&["pulsar://a"]).covers(&ours));
        assert!(
            AddressAllowlist::All.covers(&ours)
                && !ours.covers(&AddressAllowlist::All)
                && ours.covers(&AddressAllowlist::Only(Vec::new()))
        );
    }
}
