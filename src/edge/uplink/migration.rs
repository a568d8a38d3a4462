//! Chooses between a configured cluster and the successor that it names after a blue/green migration. `[pure]`
//!
//! The successor is kept only in memory. After a restart, the configured cluster names it again.

use tidegate_config::edge::Cluster;
use tidegate_pulsar::wire::Address;

/// Tracks a Pulsar blue/green migration for one lane, and chooses between the old and the new cluster for each
/// connection attempt.
#[derive(Debug, Default)]
pub struct Migration {
    successor: Option<Address>,
    /// Whether the last attempt to connect to the new cluster failed.
    has_failed: bool,
}

impl Migration {
    /// Returns the address of the migration's target cluster, or `None` if the next attempt should use the configured
    /// cluster.
    pub fn target(&self) -> Option<&Address> {
        self.successor.as_ref().filter(|_| !self.has_failed)
    }

    /// Records the target address from a Pulsar cluster migration notice. Returns whether the address is new.
    pub fn announced(&mut self, successor: &Address) -> bool {
        self.has_failed = false;
        self.successor.replace(successor.clone()).as_ref() != Some(successor)
    }

    /// Records that the topic could not be opened. Attempts then alternate between both clusters, because the
    /// configured one may be gone, or may name a corrected address.
    pub fn failed(&mut self) {
        self.has_failed = !self.has_failed;
    }

    /// Records that the topic was opened. If the configured cluster opened it, the migration was withdrawn.
    pub fn opened(&mut self) {
        self.successor = self.target().cloned();
        self.has_failed = false;
    }
}

/// Returns the cluster name to use in the Pulsar producer name after a migration from `from` to `successor`.
///
/// This is the name of a standby cluster with that address, or else the name of `from`. The configuration will use the
/// same name, so deduplication continues.
pub fn cluster_name<'c>(clusters: &'c [Cluster], from: &'c Cluster, successor: Option<&Address>) -> &'c str {
    let is_successor = |url: &String| successor.is_some() && Address::parse(url).ok().as_ref() == successor;
    &clusters.iter().find(|cluster| cluster.urls.iter().any(is_successor)).unwrap_or(from).name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migrated_lane_returns_to_old_cluster_only_after_failure() {
        let green = Address::parse("pulsar://green").unwrap();
        let mut migration = Migration::default();
        migration.failed();
        assert_eq!(migration.target(), None);
        assert!(migration.announced(&green));
        migration.opened();
        assert_eq!(migration.target(), Some(&green));
        for expected in [None, Some(&green), None] {
            migration.failed();
            assert_eq!(migration.target(), expected);
        }
        assert!(!migration.announced(&green));
        migration.failed();
        migration.opened();
        migration.failed();
        migration.failed();
        assert_eq!(migration.target(), None, "the old cluster has accepted the producer again");
    }

    #[test]
    fn uplink_redirected_to_standby_cluster_by_migration_uses_its_configured_name() {
        let cluster = |name: &str| Cluster { name: name.to_owned(), urls: vec![format!("pulsar://{name}")] };
        let clusters = [cluster("east"), cluster("west")];
        let name = |url| cluster_name(&clusters, &clusters[0], Address::parse(url).ok().as_ref());
        assert_eq!([name("pulsar://west:6650"), name("pulsar://green"), name("")], ["west", "east", "east"]);
    }
}
