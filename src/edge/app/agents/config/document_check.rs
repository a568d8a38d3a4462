//! Checks a pushed document before its trial.

use super::gateway::Reconfigurable;
use tidegate_common::sys::BoxError;
use tidegate_config::edge::Uplink;
use tidegate_config::{Changes, LocalConfig};
use tidegate_downlink::agent::store;

/// The reason why a document gets no trial. `E` is the error of [`Reconfigurable::check`].
#[derive(Debug, thiserror::Error)]
pub(super) enum DocumentError<E> {
    #[error("{0}")]
    Layers(BoxError),
    #[error(transparent)]
    Invalid(store::LoadError),
    #[error("the document cannot go on trial, because these keys need a restart: {}; set them in the local file", keys.join("; "))]
    NeedsRestart { keys: Vec<String> },
    #[error(transparent)]
    ClusterRenamed(ClusterRenamedError),
    #[error("{0}")]
    Unusable(E),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "uplink.cluster is {new:?} instead of {running:?} at the same addresses, so in-flight events would arrive twice; \
     remove the key, or set uplink.pulsar to the other cluster's addresses"
)]
pub(super) struct ClusterRenamedError {
    running: String,
    new: String,
}

/// Checks that the document `text` is valid on top of `local`, and needs no restart. It may refer only to files that
/// exist and that `local` allows. Blocks while it reads them.
///
/// Each key must take effect, unless the document `is_committed` and only comes again, as with a new model.
pub(super) fn check<G: Reconfigurable>(
    local: &LocalConfig,
    text: &str,
    running: &Uplink,
    is_committed: bool,
) -> Result<(), DocumentError<G::Error>> {
    let overlaid = store::overlay(local, text.as_bytes()).map_err(DocumentError::Invalid)?;
    if !is_committed {
        overlaid.check_in_effect().map_err(store::LoadError::Invalid).map_err(DocumentError::Invalid)?;
    }
    let config = overlaid.config;
    let changes = Changes::between(local.config(), &config);
    if !changes.needs_restart.is_empty() {
        let keys = changes.needs_restart.iter().map(ToString::to_string).collect();
        return Err(DocumentError::NeedsRestart { keys });
    }
    check_cluster_name(running, &config.uplink).map_err(DocumentError::ClusterRenamed)?;
    G::check(&config).map_err(DocumentError::Unusable)
}

/// Rejects a document that renames the Pulsar cluster but keeps its addresses, because that defeats deduplication.
///
/// Pulsar deduplicates by producer name, which includes the cluster name. After a rename followed by `kill -9`,
/// in-flight events would arrive twice (seen in tests/fleet/hostile_configs). A move between two clusters cannot avoid
/// such duplicates, and the cloud removes them.
fn check_cluster_name(running: &Uplink, new: &Uplink) -> Result<(), ClusterRenamedError> {
    if running.cluster != new.cluster && running.pulsar == new.pulsar {
        return Err(ClusterRenamedError { running: running.cluster.clone(), new: new.cluster.clone() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_config::EdgeConfig;

    #[test]
    fn renaming_uplink_cluster_is_rejected_if_its_address_stays_the_same() {
        let uplink = |pulsar: &str, cluster: &str| {
            let pulsar = vec![pulsar.to_owned()];
            Uplink { pulsar, cluster: cluster.to_owned(), ..EdgeConfig::default().uplink }
        };
        let now = uplink("pulsar://a:6650", "a");
        assert_eq!(check_cluster_name(&now, &uplink("pulsar://b:6650", "b")), Ok(()));
        assert_eq!(check_cluster_name(&now, &uplink("pulsar://b:6650", "a")), Ok(()));
        let refused = check_cluster_name(&now, &uplink("pulsar://a:6650", "b")).unwrap_err().to_string();
        assert!(refused.contains("arrive twice"), "{refused}");
    }
}
