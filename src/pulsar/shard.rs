//! Divides a fleet, so that no namespace and no topic of the control plane grows with it. `[pure]`
//!
//! Pulsar keeps all permissions of a namespace in one record, which each grant rewrites. A gateway gets its shard when
//! it joins, and keeps it. Shards can therefore be added at any time, and serve the gateways that join afterward.

use serde::{Deserialize, Serialize};

use crate::names::{CONTROL, REPORTS};

/// Number of gateways for which a fleet needs only [`Shard::FIRST`].
pub const GATEWAYS_MAX: usize = 1000;

/// Number of gateways that a shard is planned for. After each grant, a broker updates every topic of the namespace.
pub const GATEWAYS_PLANNED: usize = 50;

/// Number of shards that share a reports topic.
const PER_REPORTS_TOPIC: usize = 80;

/// The gateways that share a namespace for their inboxes and commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Shard(pub u16);

impl Shard {
    /// The shard of a small fleet, and of one whose permissions are granted by hand.
    pub const FIRST: Self = Self(0);

    /// Returns the last shard of a fleet of this size.
    pub fn last_for(gateways: usize) -> Self {
        let last = if gateways > GATEWAYS_MAX { gateways.div_ceil(GATEWAYS_PLANNED) } else { 0 };
        Self(last.try_into().unwrap_or(u16::MAX))
    }

    /// Returns the shard that has this namespace, given with or without its tenant.
    pub fn of_namespace(namespace: &str) -> Option<Self> {
        let name = namespace.rsplit('/').next()?;
        let shard = Self(name.strip_prefix(CONTROL)?.strip_prefix('-').map_or(Some(0), |n| n.parse().ok())?);
        (shard.namespace() == name).then_some(shard)
    }

    /// Returns the last shard before the first one that `namespaces` lacks.
    pub fn last_in(namespaces: &[String]) -> Self {
        let mut found: Vec<Self> = namespaces.iter().filter_map(|name| Self::of_namespace(name)).collect();
        found.sort_unstable();
        found.into_iter().zip(0..).take_while(|(shard, n)| shard.0 == *n).last().map_or(Self::FIRST, |(last, _)| last)
    }

    /// Returns all shards from the first to this one.
    pub fn and_earlier(self) -> impl Iterator<Item = Self> {
        (0..=self.0).map(Self)
    }

    /// Returns the namespace without its tenant.
    pub fn namespace(self) -> String {
        numbered(CONTROL, self.0.into())
    }

    /// Returns the topic with a gateway's desired state. Each message supersedes all earlier ones.
    pub fn inbox_topic(self, tenant: &str, gateway: &str) -> String {
        format!("persistent://{tenant}/{}/inbox-{gateway}", self.namespace())
    }

    /// Returns the topic with the commands for a gateway's devices. Each is pending until it is accepted or expires.
    pub fn commands_topic(self, tenant: &str, gateway: &str) -> String {
        format!("persistent://{tenant}/{}/commands-{gateway}", self.namespace())
    }

    /// Returns the topic on which the shard's gateways report their state.
    pub fn reports_topic(self, tenant: &str) -> String {
        reports_topic(tenant, self.reports_partition())
    }

    /// Returns the number of the reports topic. The first shard has one to itself.
    pub fn reports_partition(self) -> usize {
        usize::from(self.0).div_ceil(PER_REPORTS_TOPIC)
    }
}

/// Returns one partition of the reports. It is a topic of its own, so that a gateway needs no request to find it.
pub fn reports_topic(tenant: &str, partition: usize) -> String {
    format!("persistent://{tenant}/{REPORTS}/{}", numbered("gateways", partition))
}

fn numbered(name: &str, number: usize) -> String {
    if number == 0 { name.to_owned() } else { format!("{name}-{number}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fleet_size_gives_shards_and_reports_topics() {
        assert_eq!([0, 1000, 1001, 100_000].map(|gateways| Shard::last_for(gateways).0), [0, 0, 21, 2000]);
        assert_eq!([0, 1, 80, 81, 2000].map(|shard| Shard(shard).reports_partition()), [0, 1, 1, 2, 25]);
        assert_eq!(Shard::FIRST.inbox_topic("t", "a"), "persistent://t/control/inbox-a");
        assert_eq!(Shard(17).commands_topic("t", "a"), "persistent://t/control-17/commands-a");
        assert_eq!(Shard(81).reports_topic("t"), "persistent://t/reports/gateways-2");
    }

    #[test]
    fn only_contiguous_namespaces_count_as_shards() {
        let names = ["t/control-2", "t/control", "t/control-1", "t/control-4", "t/control-03", "t/controller"];
        assert_eq!(Shard::last_in(&names.map(str::to_owned)), Shard(2));
        assert_eq!(Shard::last_in(&["t/control-1".to_owned()]), Shard::FIRST);
    }
}
