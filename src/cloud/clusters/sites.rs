//! Gives access to each configured cluster, and reads and writes their terms.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::term::{self, ClusterView, Holding, Placement, Term};
use tidegate_cloud_config::{CloudConfig, Pulsar};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_provision::access;
use tidegate_pulsar::admin::Admin;
use tidegate_pulsar::admin_error::AdminError;
use tidegate_pulsar::names;
use tidegate_topics::{Cluster, Entry, OutgoingMessage, PipelinedWriter, Start, TopicError};

/// Time after which a cluster that does not answer a question counts as unreachable.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// The newest term that a process on this machine has seen. A cluster that was away does not know it.
const TERM_FILE: &str = "term";
const TERM_FORMAT: StateFormat = StateFormat::new("term", 1, 4096);

/// One cluster of `[[cluster]]`.
#[derive(Clone)]
pub struct Site {
    pub name: String,
    /// The section `[pulsar]` with this cluster's addresses.
    pub pulsar: Pulsar,
    pub(super) cluster: Cluster,
    /// The topics of all lanes.
    lanes: Vec<String>,
}

/// All clusters, starting with that of `pulsar.service`. There are at least two.
#[derive(Clone)]
pub struct Sites {
    pub all: Vec<Site>,
    data_dir: PathBuf,
}

/// What the clusters held at one time.
#[derive(Clone)]
pub struct Survey {
    /// In the order of [`Sites::all`].
    pub(super) views: Vec<ClusterView>,
    pub(super) remembered: Option<Term>,
}

impl Sites {
    /// Returns `None` unless `config` has several clusters.
    pub fn of(config: &CloudConfig) -> Result<Option<Self>, TopicError> {
        if config.clusters.len() < 2 {
            return Ok(None);
        }
        let lane_topic = |lane: &tidegate_cloud_config::Lane| names::lane_topic(&config.pulsar.tenant, &lane.name);
        let mut all = Vec::new();
        for tidegate_cloud_config::Cluster { name, service, admin } in access::own_cluster_first(config) {
            let pulsar = Pulsar { service, admin, ..config.pulsar.clone() };
            let lanes = config.all_lanes().iter().map(lane_topic).collect();
            all.push(Site { name, cluster: Cluster::of(&pulsar)?, pulsar, lanes });
        }
        Ok(Some(Self { all, data_dir: config.cloud.data_dir.clone() }))
    }

    pub fn get(&self, name: &str) -> Option<&Site> {
        self.all.iter().find(|site| site.name == name)
    }

    pub fn others<'s>(&'s self, name: &'s str) -> impl Iterator<Item = &'s Site> {
        self.all.iter().filter(move |site| site.name != name)
    }

    /// Asks all clusters for their terms. Takes at most 20 s.
    pub async fn survey(&self) -> Survey {
        let view = async |site: &Site| {
            let holding = match timeout(ANSWER_MAX, site.term()).await {
                Ok(Ok(term)) => term.map_or(Holding::Nothing, Holding::Term),
                Ok(Err(error)) => Holding::Unreachable(error.to_string()),
                Err(_) => Holding::Unreachable(format!("it has not answered within {} s", ANSWER_MAX.as_secs())),
            };
            ClusterView { name: site.name.clone(), holding, has_gateways: false }
        };
        let views = join_all(self.all.iter().map(view)).await;
        let mut survey = Survey { views, remembered: self.remembered() };
        self.look_for_gateways(&mut survey).await;
        survey
    }

    /// Finds out where the gateways deliver, if the control cluster is unreachable.
    pub(super) async fn look_for_gateways(&self, survey: &mut Survey) {
        if survey.newest().is_none_or(|term| survey.unreachable(&term.cluster).is_none()) {
            return;
        }
        for (site, view) in self.all.iter().zip(&mut survey.views).filter(|(_, view)| view.holding.term().is_some()) {
            view.has_gateways = matches!(timeout(ANSWER_MAX, site.has_gateways()).await, Ok(Ok(true)));
        }
    }

    /// Returns the current term, and first starts it if all clusters are new.
    pub async fn ensure_term(&self, survey: &Survey) -> Result<Term, TopicError> {
        let term = survey.placement(None).term;
        if survey.is_new() {
            self.all[0].write_term(&term).await?;
        }
        Ok(term)
    }

    pub(super) fn remembered(&self) -> Option<Term> {
        TERM_FORMAT.read(&self.data_dir.join(TERM_FILE)).ok().flatten()
    }

    /// Blocks on disk I/O.
    pub(super) fn remember(&self, term: &Term) -> io::Result<()> {
        files::create_dir_durable(&self.data_dir)?;
        save_term(&self.data_dir.join(TERM_FILE), term)
    }
}

impl Survey {
    pub fn newest(&self) -> Option<&Term> {
        term::newest(&self.views, self.remembered.as_ref())
    }

    /// Returns the newest term that the cluster `name` has.
    pub fn term_of(&self, name: &str) -> Option<&Term> {
        self.views.iter().find(|view| view.name == name)?.holding.term()
    }

    /// Returns why the cluster `name` cannot be read.
    pub fn unreachable(&self, name: &str) -> Option<&str> {
        match &self.views.iter().find(|view| view.name == name)?.holding {
            Holding::Unreachable(reason) => Some(reason),
            Holding::Nothing | Holding::Term(_) => None,
        }
    }

    /// Returns whether any cluster has a complete copy of the fleet's topics.
    pub fn has_fleet(&self) -> bool {
        self.views.iter().any(|view| view.holding.term().is_some())
    }

    /// Returns whether every cluster answers, and none has a term.
    pub fn is_new(&self) -> bool {
        term::are_all_empty(&self.views)
    }

    /// Returns the reason and the remedy if no cluster is in control.
    pub fn refusal(&self) -> Option<String> {
        self.placement(None).refusal(&self.views)
    }

    pub(super) fn placement(&self, current: Option<&str>) -> Placement {
        term::choose(&self.views, self.remembered.as_ref(), current)
    }
}

impl Site {
    /// Returns the newest term that this cluster has.
    pub(super) async fn term(&self) -> Result<Option<Term>, TopicError> {
        let mut newest = None;
        let topic = names::terms_topic(&self.pulsar.tenant);
        let take = |entry: Entry| newest = newest.take().max(parse_term(&entry));
        Box::pin(tidegate_topics::read_from(&self.cluster, &topic, Start::First, take)).await?;
        Ok(newest)
    }

    pub(super) async fn write_term(&self, term: &Term) -> Result<(), TopicError> {
        // Serializing a string and a number cannot fail.
        let payload = serde_json::to_vec(term).unwrap_or_default().into();
        let message = OutgoingMessage { key: "term".to_owned(), properties: Vec::new(), payload };
        self.write(&names::terms_topic(&self.pulsar.tenant), &message).await
    }

    pub(super) async fn write(&self, topic: &str, message: &OutgoingMessage) -> Result<(), TopicError> {
        let mut writer = Box::pin(PipelinedWriter::open(&self.cluster, topic)).await?;
        writer.write(Clock::system().unix_ms_or_zero(), message).await?;
        writer.wait_until_confirmed().await
    }

    /// Returns the partitions of all lanes, or `None` if a lane has no topic yet.
    pub(super) async fn lane_partitions(&self) -> Result<Option<Vec<String>>, TopicError> {
        let mut partitions = Vec::new();
        for lane in &self.lanes {
            let count = match Box::pin(self.cluster.partitions(lane)).await {
                Err(error) if error.is_missing_topic() => 0,
                count => count?,
            };
            if count == 0 {
                return Ok(None);
            }
            partitions.extend((0..count).map(|index| names::partition(lane, index)));
        }
        Ok(Some(partitions))
    }

    /// Returns whether the newest entry of any lane was sent to this cluster, and not replicated to it.
    async fn has_gateways(&self) -> Result<bool, TopicError> {
        for partition in self.lane_partitions().await?.unwrap_or_default() {
            let last = Box::pin(tidegate_topics::last_entry(&self.cluster, &partition)).await?;
            if last.is_some_and(|(_, entry)| {
                entry.metadata.replicated_from.is_none() && !tidegate_topics::is_probe(&entry)
            }) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Calls the admin API on a thread that may block.
    pub(super) async fn admin<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Admin) -> Result<T, AdminError> + Send + 'static,
    ) -> Result<T, AdminError> {
        let admin = self.pulsar.admin_client()?;
        let url = admin.url().to_owned();
        let ended = |error: tokio::task::JoinError| AdminError::UnexpectedResponse { url, reason: error.to_string() };
        spawn_blocking(move || call(&admin)).await.map_err(ended)?
    }
}

fn save_term(path: &Path, term: &Term) -> io::Result<()> {
    // This quarantines a file that cannot be read, which may have a later term.
    TERM_FORMAT.load::<Term>(path);
    TERM_FORMAT.write(path, term)
}

pub(super) fn parse_term(entry: &Entry) -> Option<Term> {
    serde_json::from_slice(entry.payload.as_deref()?).ok()
}

/// Returns the path of `topic` in the admin API.
pub(super) fn admin_path(topic: &str) -> String {
    topic.replacen("://", "/", 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    /// A message of the topic is the body of the file.
    #[test]
    fn term_matches_its_sample() {
        Sample::named("term.json").check_state_file::<Term>(TERM_FORMAT, Unknown::FieldsIgnored);
    }

    #[test]
    fn term_file_of_a_later_release_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(TERM_FILE);
        let later = StateFormat::new("term", 2, 0).encode(b"later");
        std::fs::write(&path, &later).unwrap();
        let term = Term { number: 1, cluster: "west".to_owned() };
        save_term(&path, &term).unwrap();
        assert_eq!(TERM_FORMAT.read(&path).unwrap(), Some(term));
        assert_eq!(std::fs::read(dir.path().join("term.quarantined-1")).unwrap(), later);
    }
}
