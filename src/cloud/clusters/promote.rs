//! Moves the control plane to another cluster, for `tidegate broker promote`.

use std::time::Duration;

use super::mirror::{Mirror, MirrorError};
use super::sites::{Site, Sites};
use super::term::Term;
use tidegate_topics::TopicError;

/// Time that cloud processes get to see a new term and to stop writing, before the last changes are copied.
const FENCE_WAIT: Duration = Duration::from_secs(3);

/// Number of attempts to copy while another process is doing that, and the pause between them.
const BUSY_ATTEMPTS: u32 = 120;
const BUSY_PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub enum Promotion {
    /// The cluster had the control plane already.
    Unchanged(Term),
    /// The former control cluster has passed on all its changes.
    Complete(Term),
    /// The former control cluster was not available. The new one may lack its last changes.
    Forced { term: Term, former: String, reason: String },
    /// Like `Forced`, but the new control cluster has nothing of the term before.
    Outdated { term: Term, former: String },
}

#[derive(Debug, thiserror::Error)]
pub enum PromoteError {
    #[error("cloud.toml has no [[cluster]] with the name {name:?}; use one of {}", known.join(", "))]
    Unknown { name: String, known: Vec<String> },
    #[error("cluster {name} cannot be used: {reason}")]
    Unreachable { name: String, reason: String },
    #[error(
        "cluster {0} has no complete copy of the fleet's state; promote another one, or run \"tidegate broker \
         provision\" first"
    )]
    Incomplete(String),
    #[error("cannot move the control plane to cluster {name}, because {source}")]
    Copy { name: String, source: MirrorError },
    #[error(transparent)]
    Topic(#[from] TopicError),
}

/// Makes the cluster `name` the control cluster. It is safe to repeat, and finishes a move that was interrupted.
pub async fn promote(sites: &Sites, name: &str) -> Result<Promotion, PromoteError> {
    let Some(target) = sites.get(name) else {
        let known = sites.all.iter().map(|site| site.name.clone()).collect();
        return Err(PromoteError::Unknown { name: name.to_owned(), known });
    };
    let survey = sites.survey().await;
    if let Some(reason) = survey.unreachable(name) {
        return Err(PromoteError::Unreachable { name: name.to_owned(), reason: reason.to_owned() });
    }
    let (Some(held), Some(newest)) = (survey.term_of(name), survey.newest()) else {
        return Err(PromoteError::Incomplete(name.to_owned()));
    };
    if held == newest && newest.cluster == name {
        return Ok(Promotion::Unchanged(newest.clone()));
    }
    let failed = |source| PromoteError::Copy { name: name.to_owned(), source };
    let holds_newest = |site: &&Site| survey.term_of(&site.name) == Some(newest);
    if newest.cluster == name
        && let Some(former) = sites.others(name).find(holds_newest)
    {
        sync_patiently(&mut Mirror::new(former, target, newest), false).await.map_err(failed)?;
        return Ok(Promotion::Complete(newest.clone()));
    }

    let term = Term { number: newest.number + 1, cluster: name.to_owned() };
    let mut reason = survey.unreachable(&newest.cluster).unwrap_or("it does not have the fleet's state").to_owned();
    if let Some(former) = sites.get(&newest.cluster).filter(holds_newest) {
        // The fleet cannot be changed between the two writes of the term, so most of the copying comes before them.
        sync_patiently(&mut Mirror::new(former, target, newest), false).await.map_err(failed)?;
        match former.write_term(&term).await {
            Ok(()) => {
                tokio::time::sleep(FENCE_WAIT).await;
                sync_patiently(&mut Mirror::new(former, target, &term), false).await.map_err(failed)?;
                return Ok(Promotion::Complete(term));
            }
            Err(error) => reason = error.to_string(),
        }
    }
    target.write_term(&term).await?;
    let former = newest.cluster.clone();
    Ok(if held == newest { Promotion::Forced { term, former, reason } } else { Promotion::Outdated { term, former } })
}

/// Brings a whole copy up to date, and waits for up to a minute while another process is doing that. Fails if that would
/// delete operators' changes, unless `discards` is set.
pub async fn sync_patiently(mirror: &mut Mirror, discards: bool) -> Result<(), MirrorError> {
    for _ in 1..BUSY_ATTEMPTS {
        match mirror.sync(None, discards).await {
            Err(MirrorError::Busy) => tokio::time::sleep(BUSY_PAUSE).await,
            synced => return synced,
        }
    }
    mirror.sync(None, discards).await
}
