//! Runs provisioning: observes the clusters, plans and applies changes, and repeats until nothing is left to do.

use std::time::{Duration, Instant};

use super::conflict::Conflict;
use super::desired::{ClusterEndpoint, DesiredError, DesiredSetup};
use super::observe::{Observed, observe};
use super::plan::{ProvisionPlan, Step, plan};
use super::superuser;
use tidegate_cloud_config::{CloudConfig, Pulsar};
use tidegate_pulsar::admin::Admin;
use tidegate_pulsar::admin_error::{AdminError, ErrorClass};
use tidegate_pulsar::credentials::{self, Credentials};
use tidegate_pulsar::names::{self, Shard};

/// How long to wait for accepted changes to become visible. Brokers propagate them within a second, and replicators of
/// busy topics appear within a few.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause before provisioning reads the clusters' state again to check for missing changes.
const ROUND_PAUSE: Duration = Duration::from_millis(500);
/// Maximum attempts for a step with a transient error, such as a topic being loaded or a broker that just started.
const TRIES_MAX: u32 = 5;
/// Pause before the first retry of a step, doubled for each further one.
const TRY_PAUSE: Duration = Duration::from_millis(250);
/// Pause between attempts to reach a cluster that is unreachable or still starting.
const REACH_PAUSE: Duration = Duration::from_millis(500);

/// Callbacks that report the progress of provisioning.
pub trait Progress {
    /// Called with the plan before anything is changed.
    fn planned(&mut self, clusters: &[ClusterEndpoint], plan: &ProvisionPlan);
    /// Called when a provisioning step starts. `n` is its one-based position, and `of` is the total number of steps.
    fn step_started(&mut self, n: usize, of: usize, cluster: &str, step: &Step);
    fn step_finished(&mut self, took: Duration);
    /// Called when a cluster could not be reached and will be retried.
    fn retrying(&mut self, cluster: &str, error: &AdminError);
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Number of steps applied, or planned in a dry run.
    pub steps: usize,
    pub warnings: usize,
    /// Whether one cluster lacked the lanes that another had, as after it was built again.
    pub has_new_cluster: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum ProvisionError {
    /// The configuration is incomplete or inconsistent.
    #[error(transparent)]
    Desired(#[from] DesiredError),
    #[error("cannot access cluster {cluster}: {error}")]
    Access { cluster: String, error: Box<AdminError> },
    /// The clusters' current state conflicts with the configuration. Nothing was changed.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
    Conflicts(Vec<Conflict>),
    /// A step failed. Earlier steps remain applied.
    #[error(
        "cluster {cluster}: could not {sentence}: {error}
{done} steps were already applied; fix the cause and run the command again"
    )]
    Step {
        cluster: String,
        /// Human-readable description of the failed step.
        sentence: String,
        error: Box<AdminError>,
        /// Number of steps applied before the failure.
        done: usize,
    },
    /// A step needs more than a tenant's admin. Earlier steps remain applied.
    #[error(
        "the token's role may not {sentence}; ask the cluster's administrator for this, and then run the command \
         again:\n{}",
        commands.join("\n")
    )]
    NeedsSuperuser {
        sentence: String,
        /// The lines for the administrator, for this step and for all later ones of its kind.
        commands: Vec<String>,
    },
    /// Pulsar accepted every step, but the changes did not become visible in time.
    #[error(
        "the broker accepted every provisioning request, but some changes are still missing after {} s: {}; run the \
         command again, and check the brokers' logs if this persists",
        CONVERGENCE_TIMEOUT.as_secs(),
        .0.join("; ")
    )]
    NotConverged(Vec<String>),
}

impl ProvisionError {
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Desired(_) | Self::Conflicts(_) | Self::NeedsSuperuser { .. } => ErrorClass::Refuse,
            Self::Access { error, .. } | Self::Step { error, .. } => error.class(),
            Self::NotConverged(_) => ErrorClass::Retry,
        }
    }
}

/// Brings every cluster in `config` to the state that Tidegate needs, or only plans the steps if `dry_run` is set.
///
/// The clusters are sized for `gateways`, unless one of them already is for more. A cluster that is unreachable or
/// still starting is retried for up to `wait`.
pub fn provision(
    config: &CloudConfig,
    gateways: usize,
    dry_run: bool,
    wait: Duration,
    progress: &mut dyn Progress,
) -> Result<Summary, ProvisionError> {
    let started = Instant::now();
    // `connect` reports a token that cannot be read.
    let token = Credentials::from(&config.pulsar).token_blocking().ok().flatten();
    let desired =
        DesiredSetup { role: token.as_ref().and_then(credentials::subject), ..DesiredSetup::from_config(config)? };
    let mut clusters = Clusters { admins: connect(&desired.clusters, &config.pulsar)?, desired };
    let mut summary = Summary::default();
    let mut observed = clusters.observe_all(wait, progress)?;
    let with_lanes = observed.iter().filter(|cluster| cluster.namespaces.contains_key(names::TELEMETRY)).count();
    summary.has_new_cluster = 0 < with_lanes && with_lanes < observed.len();
    let last = observed.iter().map(|cluster| cluster.last_shard).fold(Shard::last_for(gateways), Shard::max);
    if last != Shard::FIRST {
        clusters.desired.grow_to(last);
        observed = clusters.observe_all(wait, progress)?;
    }
    let desired = &clusters.desired;
    let mut next = plan(desired, &observed).map_err(ProvisionError::Conflicts)?;
    progress.planned(&desired.clusters, &next);
    summary.warnings = next.warnings.len();
    if dry_run {
        summary.steps = next.steps.len();
        return Ok(summary);
    }
    let mut converging_since = None;
    while !(next.steps.is_empty() && next.waiting.is_empty()) {
        if let Some(since) = converging_since {
            if Instant::elapsed(&since) > CONVERGENCE_TIMEOUT {
                return Err(ProvisionError::NotConverged(describe_remaining(next)));
            }
            std::thread::sleep(ROUND_PAUSE);
        }
        match clusters.apply(&next, &mut summary, progress) {
            Err(ProvisionError::Step { cluster, error, .. }) if error.may_be_starting() && started.elapsed() < wait => {
                progress.retrying(&cluster, &error);
                std::thread::sleep(REACH_PAUSE);
                continue;
            }
            applied => applied?,
        }
        converging_since = converging_since.or_else(|| Some(Instant::now()));
        observed = clusters.observe_all(Duration::ZERO, progress)?;
        next = plan(desired, &observed).map_err(ProvisionError::Conflicts)?;
    }
    Ok(summary)
}

/// Creates an admin client for each of `clusters`, in the same order.
pub(super) fn connect(clusters: &[ClusterEndpoint], pulsar: &Pulsar) -> Result<Vec<Admin>, ProvisionError> {
    let credentials = Credentials::from(pulsar);
    let connect = |endpoint: &ClusterEndpoint| {
        let admin = Admin::new(&endpoint.admin, &credentials, pulsar.ca_file.as_deref());
        admin.map_err(|error| access_error(endpoint, error))
    };
    clusters.iter().map(connect).collect()
}

pub(super) fn access_error(endpoint: &ClusterEndpoint, error: AdminError) -> ProvisionError {
    ProvisionError::Access { cluster: endpoint.name.clone(), error: Box::new(error) }
}

fn describe_remaining(plan: ProvisionPlan) -> Vec<String> {
    let steps = plan.steps.into_iter().map(|s| format!("could not {}", s.description));
    steps.chain(plan.waiting.into_iter().map(|r| format!("{}: {}", r.cluster, r.text))).collect()
}

struct Clusters {
    desired: DesiredSetup,
    admins: Vec<Admin>,
}

impl Clusters {
    /// Reads the current state of all clusters, before any of them is changed.
    fn observe_all(&self, wait: Duration, progress: &mut dyn Progress) -> Result<Vec<Observed>, ProvisionError> {
        let started = Instant::now();
        let mut all = Vec::with_capacity(self.admins.len());
        for (endpoint, admin) in self.desired.clusters.iter().zip(&self.admins) {
            let observed = loop {
                match observe(admin, &self.desired) {
                    Ok(observed) => break observed,
                    Err(e) if e.class() == ErrorClass::Retry && started.elapsed() < wait => {
                        progress.retrying(&endpoint.name, &e);
                        std::thread::sleep(REACH_PAUSE);
                    }
                    Err(error) => return Err(access_error(endpoint, error)),
                }
            };
            all.push(observed);
        }
        Ok(all)
    }

    fn apply(
        &self,
        plan: &ProvisionPlan,
        summary: &mut Summary,
        progress: &mut dyn Progress,
    ) -> Result<(), ProvisionError> {
        for (n, step) in plan.steps.iter().enumerate() {
            let cluster = &self.desired.clusters[step.cluster_index].name;
            let started = Instant::now();
            progress.step_started(n + 1, plan.steps.len(), cluster, step);
            if let Err(error) = change(&self.admins[step.cluster_index], step) {
                let sentence = step.description.clone();
                let commands = self.superuser_commands(step, &error, &plan.steps[n + 1..]);
                if !commands.is_empty() {
                    return Err(ProvisionError::NeedsSuperuser { sentence, commands });
                }
                let error = Box::new(error);
                return Err(ProvisionError::Step { cluster: cluster.clone(), sentence, error, done: summary.steps });
            }
            summary.steps += 1;
            progress.step_finished(started.elapsed());
        }
        Ok(())
    }

    /// Returns the commands with which a superuser gets past the `failed` step and the `later` ones, or none if `error`
    /// has another cause.
    fn superuser_commands(&self, failed: &Step, error: &AdminError, later: &[Step]) -> Vec<String> {
        let first = match &failed.superuser_command {
            _ if error.is_cluster_forbidden() => superuser::allow_clusters(&self.desired),
            Some(command) if error.is_denial() => command.clone(),
            _ => return Vec::new(),
        };
        let line =
            |step: &Step, command: &str| format!("  in {}: {command}", self.desired.clusters[step.cluster_index].name);
        let later = later.iter().filter_map(|step| Some(line(step, step.superuser_command.as_ref()?)));
        std::iter::once(line(failed, &first)).chain(later).collect()
    }
}

/// Sends one provisioning request to Pulsar, retrying transient errors. "Already exists" counts as success, because the
/// settings are read back afterward.
fn change(admin: &Admin, step: &Step) -> Result<(), AdminError> {
    let mut pause = TRY_PAUSE;
    for _ in 1..TRIES_MAX {
        match admin.change(&step.change) {
            Err(e) if e.class() == ErrorClass::Retry => std::thread::sleep(pause),
            other => return other.map(|_| ()),
        }
        pause *= 2;
    }
    admin.change(&step.change).map(|_| ())
}
