//! The steps that `provision`, `promote` and `doctor` share if there are several Pulsar clusters.

use std::io::Write;

use futures_util::future::join_all;

use crate::terminal::error::CliError;
use tidegate_cloud_config::CloudConfig;
use tidegate_clusters::{Cure, Mirror, MirrorError, ReplicationError, Sites, Term, prove, sync_patiently};
use tidegate_provision::Summary;

/// The result of proving the replication from one cluster to another.
pub struct Direction {
    pub from: String,
    pub to: String,
    /// `true` if the receiver had to be cured.
    pub result: Result<bool, ReplicationError>,
}

/// The lines that say which standbys have a copy of the fleet's state, and which have none.
#[derive(Default)]
pub struct CopyReport {
    pub copied: String,
    pub warnings: String,
}

pub fn block_on<T>(work: impl Future<Output = T>) -> Result<T, CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::temporary)?;
    Ok(runtime.block_on(Box::pin(work)))
}

/// Proves the replication between the provisioned clusters of `config`, and brings the standbys up to date. Does
/// nothing if there is only one cluster.
pub fn prepare_failover(
    config: &CloudConfig,
    provisioned: &Summary,
    out: &mut dyn Write,
    warnings: &mut dyn Write,
) -> Result<(), CliError> {
    let Some(sites) = Sites::of(config).map_err(CliError::usage)? else { return Ok(()) };
    // Output that cannot be written must not stop the work.
    let mut say = |text: &str| drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
    let mut warn = |text: &str| drop(warnings.write_all(text.as_bytes()));
    say("sending a message through each partition, which can take a minute …\n");
    let cure = if provisioned.has_new_cluster { Cure::AfterRebuild } else { Cure::IfNeeded };
    block_on(async {
        let mut failure = None;
        for Direction { from, to, result } in prove_all(&sites, cure).await {
            match result {
                Ok(false) => say(&format!("{from} replicates to {to}\n")),
                Ok(true) => say(&format!("{to} had ignored the messages of {from}, and takes them again\n")),
                Err(error) => failure = Some(format!("{from} does not replicate to {to}: {error}")),
            }
        }
        let survey = sites.survey().await;
        match survey.refusal() {
            Some(refusal) => warn(&format!("warning: {refusal}\n")),
            None => {
                let term = sites.ensure_term(&survey).await.map_err(CliError::temporary)?;
                let report = copy_to_standbys(&sites, &term, false).await;
                say(&report.copied);
                warn(&report.warnings);
            }
        }
        failure.map_or(Ok(()), |failure| Err(CliError::temporary(failure)))
    })?
}

/// Proves the replication from each cluster to each other one.
pub async fn prove_all(sites: &Sites, cure: Cure) -> Vec<Direction> {
    let mut proofs = Vec::new();
    for from in &sites.all {
        for to in sites.others(&from.name) {
            proofs.push(async move {
                let result = Box::pin(prove(from, to, cure)).await;
                Direction { from: from.name.clone(), to: to.name.clone(), result }
            });
        }
    }
    if cure == Cure::None {
        return join_all(proofs).await;
    }
    // A cure disturbs the probes of other directions.
    let mut directions = Vec::new();
    for proof in proofs {
        directions.push(proof.await);
    }
    directions
}

/// Brings each standby's copy of the fleet's state up to date.
pub async fn copy_to_standbys(sites: &Sites, term: &Term, discards: bool) -> CopyReport {
    let mut report = CopyReport::default();
    let Some(control) = sites.get(&term.cluster) else { return report };
    for standby in sites.others(&term.cluster) {
        let name = &standby.name;
        match sync_patiently(&mut Mirror::new(control, standby, term), discards).await {
            Ok(()) => report.copied += &format!("{name} has a complete copy of the fleet's state\n"),
            Err(MirrorError::Diverged(surplus)) => {
                report.warnings += &format!(
                    "warning: {name} has {} change(s) that never reached {}; {}\n",
                    surplus.count,
                    control.name,
                    surplus.remedy()
                );
                report.warnings.extend(surplus.changes.iter().map(|change| format!("  {change}\n")));
            }
            Err(error) => {
                report.warnings += &format!("warning: {name} has no current copy of the fleet's state: {error}\n")
            }
        }
    }
    report
}
