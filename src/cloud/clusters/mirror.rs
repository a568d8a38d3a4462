//! Copies the fleet's topics from the control cluster to a standby.
//!
//! A copy is a prefix of its source, so the last entry says how far it is. A former control cluster can instead have a
//! *surplus*: entries that it had not passed on when it was lost. Such a topic is deleted, and copied again.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;

use super::changes;
use super::sites::{Site, admin_path};
use super::term::Term;
use tidegate_pulsar::admin::encode;
use tidegate_pulsar::admin_error::AdminError;
use tidegate_pulsar::names;
use tidegate_pulsar::wire::Payload;
use tidegate_topics::{Entry, EntryId, PipelinedWriter, Start, TopicError, TopicRange};

/// Maximum number of changes in a [`Surplus`] that are described, and of those that a problem quotes.
const DESCRIBED_MAX: usize = 1000;
const QUOTED_MAX: usize = 10;

pub struct Mirror {
    source: Site,
    target: Site,
    term: Term,
    /// For each topic, the position in the source of the target's last entry, when that was last seen.
    copied_through: HashMap<String, EntryId>,
}

/// How a standby's copy of the fleet's topics compares with the control cluster.
#[derive(Debug)]
pub enum CopyState {
    Complete,
    Behind,
    Diverged(Surplus),
}

/// The operators' changes that only a former control cluster has.
#[derive(Clone, Debug, Default)]
pub struct Surplus {
    pub cluster: String,
    pub control: String,
    /// One line for each of the first 1,000, oldest first.
    pub changes: Vec<String>,
    pub count: usize,
}

#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    #[error(transparent)]
    Topic(#[from] TopicError),
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error("another process is copying to it, or still takes it for the control cluster; try again")]
    Busy,
    #[error("it lacks the topics of the lanes; run \"tidegate broker provision\"")]
    Unprovisioned,
    #[error("it has the newer term {}; restart the server if this lasts", .0.number)]
    Superseded(Term),
    #[error("the cluster that it is copied from has lost the control plane; run \"tidegate doctor\" on the server")]
    NotInControl,
    #[error("{0}")]
    Diverged(Surplus),
}

/// How one topic of the target compares with the source.
enum Comparison {
    Equal,
    /// The target lacks the entries after this position of the source, or all of them.
    Behind(Option<EntryId>),
    Diverged,
}

impl Mirror {
    pub fn new(source: &Site, target: &Site, term: &Term) -> Self {
        Self { source: source.clone(), target: target.clone(), term: term.clone(), copied_through: HashMap::new() }
    }

    /// Compares all topics without changing any.
    pub async fn inspect(&mut self) -> Result<CopyState, MirrorError> {
        let mut topics = names::fleet_topics(self.tenant()).to_vec();
        topics.extend(packs_of(&self.source).await?);
        let comparisons = self.compare_all(topics).await?;
        let surplus = self.surplus(&comparisons).await?;
        let is_equal = comparisons.iter().all(|(_, comparison)| matches!(comparison, Comparison::Equal));
        Ok(if surplus.count > 0 {
            CopyState::Diverged(surplus)
        } else if is_equal && self.target.term().await?.as_ref() == Some(&self.term) {
            CopyState::Complete
        } else {
            CopyState::Behind
        })
    }

    /// Brings the copies of the topics in `changed` up to date, or else of all. Fails if that would delete operators'
    /// changes, unless `discards` is set.
    pub(super) async fn sync(&mut self, changed: Option<&BTreeSet<String>>, discards: bool) -> Result<(), MirrorError> {
        // The producer that elects the leader keeps out other mirrors, and is not to be had in a control cluster.
        let lock_topic = names::leader_topic(self.tenant());
        let mut lock = match Box::pin(PipelinedWriter::open_alone(&self.target.cluster, &lock_topic)).await {
            Err(error) if error.is_taken() => return Err(MirrorError::Busy),
            lock => lock?,
        };
        tokio::select! {
            synced = Box::pin(self.sync_locked(changed, discards)) => synced,
            error = lock.lost() => Err(error.into()),
        }
    }

    async fn sync_locked(&mut self, changed: Option<&BTreeSet<String>>, discards: bool) -> Result<(), MirrorError> {
        let mut has_term = self.check_target_term().await?;
        if !has_term && self.target.lane_partitions().await?.is_none() {
            return Err(MirrorError::Unprovisioned);
        }
        // A topic is copied before those that refer to it.
        let is_due = |topic: &String| !has_term || changed.is_none_or(|changed| changed.contains(topic));
        let topics = names::fleet_topics(self.tenant()).into_iter().rev().filter(is_due).collect();
        let mut comparisons = self.compare_all(topics).await?;
        let catalog = names::catalog_topic(self.tenant());
        let has_new_packs =
            comparisons.iter().any(|(topic, comparison)| *topic == catalog && !matches!(comparison, Comparison::Equal));
        let mut retired_packs = BTreeSet::new();
        if has_new_packs || !has_term {
            let packs = packs_of(&self.source).await?;
            retired_packs = &packs_of(&self.target).await? - &packs;
            let of_packs = self.compare_all(packs.into_iter().collect()).await?;
            comparisons.splice(..0, of_packs);
        }

        if comparisons.iter().any(|(_, comparison)| matches!(comparison, Comparison::Diverged)) {
            let surplus = self.surplus(&comparisons).await?;
            if surplus.count > 0 && !discards {
                return Err(MirrorError::Diverged(surplus));
            }
            // A promotion writes its term first, so it shows here if it is the cause of the difference.
            self.check_target_term().await?;
            if self.source.term().await?.as_ref() != Some(&self.term) {
                return Err(MirrorError::NotInControl);
            }
            self.delete(&names::terms_topic(self.tenant())).await?;
            has_term = false;
        }
        for (topic, comparison) in comparisons {
            match comparison {
                Comparison::Equal => {}
                Comparison::Behind(after) => self.copy(&topic, after).await?,
                Comparison::Diverged => {
                    self.delete(&topic).await?;
                    self.copy(&topic, None).await?;
                }
            }
        }
        for pack in retired_packs {
            self.delete(&pack).await?;
        }
        if !has_term {
            self.target.write_term(&self.term).await?;
        }
        Ok(())
    }

    /// Returns whether the target has all entries that `topic` has in the source.
    pub(super) async fn has_all_of(&mut self, topic: &str) -> Result<bool, TopicError> {
        Ok(matches!(self.compare(topic).await?, Comparison::Equal))
    }

    /// Returns whether the target has this term, and fails if it has a newer one.
    async fn check_target_term(&self) -> Result<bool, MirrorError> {
        match self.target.term().await? {
            Some(term) if term > self.term => Err(MirrorError::Superseded(term)),
            term => Ok(term.as_ref() == Some(&self.term)),
        }
    }

    async fn compare_all(&mut self, topics: Vec<String>) -> Result<Vec<(String, Comparison)>, TopicError> {
        let mut comparisons = Vec::new();
        for topic in topics {
            let comparison = Box::pin(self.compare(&topic)).await?;
            comparisons.push((topic, comparison));
        }
        Ok(comparisons)
    }

    async fn compare(&mut self, topic: &str) -> Result<Comparison, TopicError> {
        let source = &self.source.cluster;
        let Some((_, last)) = tidegate_topics::last_entry(&self.target.cluster, topic).await? else {
            let is_empty = tidegate_topics::newest(source, topic).await?.is_none();
            return Ok(if is_empty { Comparison::Equal } else { Comparison::Behind(None) });
        };
        let wanted = identity(&last);
        let known = match self.copied_through.get(topic) {
            Some(position) => Some(*position),
            None => tidegate_topics::newest(source, topic).await?,
        };
        for start in known.map(Start::At).into_iter().chain([Start::First]) {
            let mut range = TopicRange::open(source, topic, start).await?;
            while let Some((position, entry)) = range.next().await? {
                if entry.is_ok_and(|entry| identity(&entry) == wanted) {
                    self.copied_through.insert(topic.to_owned(), position);
                    let is_last = range.end == Some(position);
                    return Ok(if is_last { Comparison::Equal } else { Comparison::Behind(Some(position)) });
                }
            }
        }
        Ok(Comparison::Diverged)
    }

    /// Describes the entries of the diverged topics that follow the last one which the source has too.
    async fn surplus(&self, comparisons: &[(String, Comparison)]) -> Result<Surplus, TopicError> {
        let mut surplus =
            Surplus { cluster: self.target.name.clone(), control: self.source.name.clone(), ..Surplus::default() };
        for (topic, _) in comparisons.iter().filter(|(_, comparison)| matches!(comparison, Comparison::Diverged)) {
            let mut shared = HashSet::new();
            let mut range = TopicRange::open(&self.source.cluster, topic, Start::First).await?;
            while let Some((_, entry)) = range.next().await? {
                shared.extend(entry.iter().map(identity));
            }
            let mut lines = Vec::new();
            let mut count = 0;
            let mut range = TopicRange::open(&self.target.cluster, topic, Start::First).await?;
            while let Some((position, entry)) = range.next().await? {
                let Ok(entry) = entry else { continue };
                if shared.contains(&identity(&entry)) {
                    lines.clear();
                    count = 0;
                } else if let Some(line) = changes::describe(self.tenant(), topic, &Entry::new(position, entry)) {
                    count += 1;
                    if lines.len() < DESCRIBED_MAX {
                        lines.push(line);
                    }
                }
            }
            surplus.changes.append(&mut lines);
            surplus.count += count;
        }
        surplus.changes.sort();
        surplus.changes.truncate(DESCRIBED_MAX);
        Ok(surplus)
    }

    async fn copy(&mut self, topic: &str, after: Option<EntryId>) -> Result<(), TopicError> {
        let mut range = Box::pin(TopicRange::open(&self.source.cluster, topic, after.into())).await?;
        let mut writer = Box::pin(PipelinedWriter::open_alone(&self.target.cluster, topic)).await?;
        let mut last = after;
        while let Some((position, entry)) = range.next().await? {
            if let Ok(Payload { metadata, data }) = entry
                && Some(position) > after
            {
                writer.copy(metadata.publish_time, &metadata, &data).await?;
                last = Some(position);
            }
        }
        writer.wait_until_confirmed().await?;
        if let Some(last) = last {
            self.copied_through.insert(topic.to_owned(), last);
        }
        Ok(())
    }

    async fn delete(&self, topic: &str) -> Result<(), AdminError> {
        let path = format!("{}?force=true", admin_path(topic));
        match self.target.admin(move |admin| admin.delete(&path)).await {
            Err(AdminError::Refused { status: 404, .. }) => Ok(()),
            deleted => deleted,
        }
    }

    fn tenant(&self) -> &str {
        &self.source.pulsar.tenant
    }
}

impl Surplus {
    /// Returns the command that deletes these changes.
    pub fn remedy(&self) -> String {
        format!("repeat those that you still want, and then run \"tidegate broker promote {} --discard\"", self.control)
    }
}

impl fmt::Display for Surplus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { control, changes, count, .. } = self;
        let quoted = changes[..changes.len().min(QUOTED_MAX)].join(" | ");
        let more = if *count > QUOTED_MAX { " | …" } else { "" };
        write!(f, "it has {count} change(s) that never reached {control}: {quoted}{more}; {}", self.remedy())
    }
}

async fn packs_of(site: &Site) -> Result<BTreeSet<String>, AdminError> {
    let path = format!("persistent/{}/{}", encode(&site.pulsar.tenant), names::MODELS);
    let topics: Option<BTreeSet<String>> = site.admin(move |admin| admin.get(&path)).await?;
    Ok(topics.into_iter().flatten().filter(|topic| names::is_pack_topic(topic)).collect())
}

/// Returns a digest of all that a copy keeps of an entry.
fn identity(Payload { metadata, data }: &Payload) -> u128 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&metadata.publish_time.to_le_bytes());
    for property in &metadata.properties {
        hasher.update(property.value.as_bytes());
    }
    hasher.update(data);
    let mut digest = [0; 16];
    hasher.finalize_xof().fill(&mut digest);
    u128::from_le_bytes(digest)
}
