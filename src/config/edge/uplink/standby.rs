//! Parses `uplink.standby`, the list of Pulsar clusters for failover. `[pure]`

use crate::syntax::names::PULSAR_NAME;
use crate::syntax::urls::SERVICE_URL;
use crate::syntax::value_error::ValueError;
use crate::syntax::value_types::{Resource, ValueType, quoted};

/// One item of `uplink.standby`: a cluster name and one of its service URLs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standby {
    pub cluster: String,
    pub url: String,
}

/// A Pulsar cluster that the gateway can deliver to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// The cluster's name, which is part of the producer names on that cluster.
    pub name: String,
    /// The cluster's service URLs, tried in turn.
    pub urls: Vec<String>,
}

/// Value type for a [`Standby`], written as the cluster name, a space and the URL.
pub(crate) struct StandbyUrl;

impl ValueType for StandbyUrl {
    type Value = Standby;

    fn expected(&self) -> String {
        "a cluster's name and a service URL of it such as \"west pulsar://127.0.0.1:6650\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<Standby, ValueError> {
        // These two errors do not quote the input, because a URL may contain a password.
        let (cluster, url) =
            text.trim().split_once(' ').ok_or_else(|| ValueError::new("has one word", self.remedy()))?;
        if cluster.contains("://") || cluster.contains('@') {
            return Err(ValueError::new("starts with a URL", self.remedy()));
        }
        Ok(Standby { cluster: PULSAR_NAME.parse_text(cluster)?, url: SERVICE_URL.parse_text(url.trim())? })
    }

    fn render(&self, value: &Standby) -> Option<String> {
        Some(quoted(&format!("{} {}", value.cluster, value.url)))
    }

    fn resources(&self, value: &Standby) -> Vec<Resource> {
        SERVICE_URL.resources(&value.url)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::Uplink;

    #[test]
    fn standby_broker_addresses_are_grouped_by_cluster_name() {
        let standby = ["west pulsar://w1", "north  pulsar+ssl://n:1", "west pulsar://w2:7"];
        let uplink = Uplink {
            cluster: "east".to_owned(),
            pulsar: vec!["pulsar://e:6650".to_owned()],
            standby: standby.map(|text| StandbyUrl.parse_text(text).unwrap()).into(),
            ..Uplink::default()
        };
        let clusters: Vec<_> =
            uplink.clusters().into_iter().map(|c| format!("{} {}", c.name, c.urls.join(","))).collect();
        assert_eq!(clusters, ["east pulsar://e:6650", "west pulsar://w1:6650,pulsar://w2:7", "north pulsar+ssl://n:1"]);
        for (wrong, says) in [
            ("pulsar://user:secret@w", "has one word; write a cluster's name"),
            ("pulsar://user:secret@w west", "starts with a URL; write a cluster's name"),
            ("user:secret@w west", "starts with a URL"),
            ("west http://w", "is the address of an admin interface"),
            ("we/st pulsar://w", "letters, digits"),
        ] {
            let error = StandbyUrl.parse_text(wrong).unwrap_err().to_string();
            assert!(error.contains(says) && !error.contains("secret"), "{error}");
        }
    }
}
