//! Checks that several Pulsar clusters replicate to each other, and that each standby could take over.

use std::time::Duration;

use super::check::Check;
use super::finding::Finding;
use crate::server::clusters::{Direction, prove_all};
use tidegate_cloud_config::CloudConfig;
use tidegate_clusters::{CopyState, Cure, Mirror, Site, Sites, Term};

/// Time that a running cloud gets to copy its latest change.
const COPY_WAIT: Duration = Duration::from_secs(2);

const COPY_CHECK: &str = "standby";
const COPY_WHY: &str = "the loss of the control cluster would undo changes of the fleet";
const PROVISION: &str = "tidegate broker provision";

/// Returns no check unless `config` has several clusters.
pub fn checks(config: &CloudConfig) -> Vec<Check> {
    // The check of the broker reports an invalid address.
    let Ok(Some(sites)) = Sites::of(config) else { return Vec::new() };
    vec![Check::new("replication", replication(sites.clone())), Check::new(COPY_CHECK, copies(sites))]
}

async fn replication(sites: Sites) -> Vec<Finding> {
    let why = "events and pushes do not cross, and are lost with their cluster";
    let finding = |Direction { from, to, result }| match result {
        Ok(_) => Finding::ok("replication", format!("a message in each partition went from {from} to {to}")),
        Err(error) => Finding::from_error("replication", &format!("{from} to {to}: {error}"), why, PROVISION),
    };
    prove_all(&sites, Cure::None).await.into_iter().map(finding).collect()
}

async fn copies(sites: Sites) -> Vec<Finding> {
    let survey = sites.survey().await;
    if let Some(refusal) = survey.refusal() {
        return vec![Finding::from_error(COPY_CHECK, &refusal, "pushes, revocations and joins fail", "")];
    }
    let Some((term, control)) = survey.newest().and_then(|term| Some((term, sites.get(&term.cluster)?))) else {
        return vec![Finding::error(COPY_CHECK, "no cluster has a copy of the fleet's state", COPY_WHY, PROVISION)];
    };
    let mut findings = Vec::new();
    for standby in sites.others(&control.name) {
        findings.push(copy(control, standby, term).await);
    }
    findings
}

async fn copy(control: &Site, standby: &Site, term: &Term) -> Finding {
    let mut mirror = Mirror::new(control, standby, term);
    let mut state = Box::pin(mirror.inspect()).await;
    if matches!(state, Ok(CopyState::Behind)) {
        tokio::time::sleep(COPY_WAIT).await;
        state = Box::pin(mirror.inspect()).await;
    }
    let copy = format!("the copy in {} of the fleet's state in {}", standby.name, control.name);
    match state {
        Ok(CopyState::Complete) => Finding::ok(COPY_CHECK, format!("{copy} is complete")),
        Ok(CopyState::Behind) => Finding::warning(COPY_CHECK, format!("{copy} is not complete"), COPY_WHY, PROVISION),
        Ok(CopyState::Diverged(surplus)) => {
            Finding::from_error(COPY_CHECK, &format!("{copy} has stopped, because {surplus}"), COPY_WHY, "")
        }
        Err(error) => Finding::from_error(COPY_CHECK, &format!("cannot compare {copy}: {error}"), COPY_WHY, PROVISION),
    }
}
