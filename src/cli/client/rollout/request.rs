//! The options of a new rollout, and the request that starts it.

use std::collections::BTreeMap;

use clap::{ArgGroup, ValueEnum};

use super::status::describe;
use super::wait::{WaitArgs, wait};
use crate::client::cloud::CloudClient;
use crate::terminal::error::{CliError, EXIT_TEMPORARY};
use tidegate_api::descriptions::DescriptionsChange;
use tidegate_api::members::ProfileChanges;
use tidegate_api::models::ModelRolloutRequest;
use tidegate_api::rollouts::{CreatedRollout, RolloutRequest, RolloutView};
use tidegate_api::routes::Operation;
use tidegate_common::sys::duration::millis;
use tidegate_common::sys::random;
use tidegate_config::layers::{Layer, Place};
use tidegate_config::units::parse_duration;
use tidegate_fleet::artifact::{Mode, Sha256Digest};
use tidegate_fleet::plan::{ALL_PPM, OnFailure, Ppm, RolloutPlan, Wave};

/// Options that select the target gateways.
#[derive(clap::Args, Clone, Debug, Default)]
#[command(group(ArgGroup::new("gateways").required(true).multiple(true).args(["gateway", "group", "all"])))]
pub struct TargetArgs {
    /// Target the gateway with this name or ID; can be repeated
    #[arg(long, value_name = "GATEWAY")]
    pub gateway: Vec<String>,
    /// Target the gateways in this group; can be repeated
    #[arg(long, value_name = "GROUP")]
    pub group: Vec<String>,
    /// Target all gateways
    #[arg(long, conflicts_with_all = ["gateway", "group"])]
    pub all: bool,
}

impl TargetArgs {
    /// Returns whether this selects a group or all gateways, which get a change in waves.
    pub fn is_many(&self) -> bool {
        self.all || !self.group.is_empty()
    }

    /// Returns the layer of configuration that belongs to these gateways.
    pub fn layer(&self) -> Result<Layer, CliError> {
        match (self.group.as_slice(), self.gateway.as_slice()) {
            ([], []) => Ok(Layer::Fleet),
            ([], _) => Ok(Layer::Gateway),
            ([group], []) => Layer::parse(&format!("group:{group}")).map_err(CliError::usage),
            _ => Err(CliError::usage(
                "each group has a layer of its own, and so have gateways; give one --group, or only --gateway",
            )),
        }
    }
}

/// Options for a rollout's waves and failure limits.
#[derive(clap::Args, Clone, Debug)]
pub struct RolloutArgs {
    /// Cumulative share of the gateways in each wave, such as 1%,10%,50%,100%
    #[arg(long, value_name = "SHARES")]
    waves: Option<String>,
    /// Time that a wave must stay healthy before the next one starts, such as 10min
    #[arg(long, value_name = "TIME")]
    soak: Option<String>,
    /// Require `tidegate rollout resume --wave N` before every wave after the first
    #[arg(long)]
    require_approval: bool,
    /// Limit on the updated gateways that may fail, as a share or a number; repeat it to change both [default: 5% and
    /// 100]
    #[arg(long, value_name = "LIMIT")]
    failures_max: Vec<String>,
    /// Action when either failure limit is exceeded
    #[arg(long, value_name = "ACTION", value_enum, default_value_t = OnFailureArg::Abort)]
    on_failure: OnFailureArg,
    /// Reason to record in the rollout log
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub reason: String,
    /// ID of the rollout; repeating the command with the same ID does not start a second rollout
    #[arg(long)]
    id: Option<String>,
    /// Skip gateways given with --gateway that are in another rollout, and all that are ahead after a restore
    #[arg(long)]
    skip_busy: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
}

impl RolloutArgs {
    /// Returns the defaults, with `--wait`.
    #[cfg(feature = "cloud")]
    pub fn waiting(reason: &str) -> Self {
        Self {
            waves: None,
            soak: None,
            require_approval: false,
            failures_max: Vec::new(),
            on_failure: OnFailureArg::Abort,
            reason: reason.to_owned(),
            id: None,
            skip_busy: false,
            wait: WaitArgs { wait: true, timeout: None },
        }
    }

    /// Builds the waves and failure limits. `many` is `true` if the rollout targets a group or all gateways.
    pub fn plan(&self, many: bool) -> Result<RolloutPlan, CliError> {
        let mut plan = RolloutPlan::default();
        let soak_ms = match &self.soak {
            Some(text) => {
                let soak = parse_duration(text).map_err(|e| CliError::usage(format!("--soak: {e}")))?;
                millis(soak)
            }
            None if many => plan.waves.first().map_or(0, |wave| wave.soak_ms),
            None => 0,
        };
        let shares: Vec<Ppm> = match &self.waves {
            Some(text) => text.split(',').map(|part| parse_share("--waves", part)).collect::<Result<_, _>>()?,
            None if many => plan.waves.iter().map(|wave| wave.share_ppm).collect(),
            None => vec![ALL_PPM],
        };
        let wave = |(i, share_ppm)| Wave { share_ppm, soak_ms, approval: self.require_approval && i > 0 };
        plan.waves = shares.into_iter().enumerate().map(wave).collect();
        plan.wait_for_all = !many;
        for limit in &self.failures_max {
            match limit.parse() {
                Ok(count) => plan.failures_max = count,
                Err(_) => plan.failures_share_max_ppm = parse_share("--failures-max", limit)?,
            }
        }
        // Lower the required success share to match: allowing 20% failures conflicts with waiting for 90% successes.
        plan.successes_share_min_ppm = plan.successes_share_min_ppm.min(ALL_PPM - plan.failures_share_max_ppm);
        plan.on_failure = match self.on_failure {
            OnFailureArg::Abort => OnFailure::Abort,
            OnFailureArg::Pause => OnFailure::Pause,
        };
        plan.check().map_err(|e| CliError::usage(format!("--waves: {e}")))?;
        Ok(plan)
    }

    /// Returns the rollout ID given with `--id`, or else a random one that starts with `prefix`.
    pub fn id(&self, prefix: &str) -> String {
        self.id.clone().unwrap_or_else(|| format!("{prefix}-{}", &random::hex16()[..8]))
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OnFailureArg {
    /// Abort the rollout and revert every gateway
    Abort,
    /// Pause the rollout until an operator resumes or aborts it
    Pause,
}

/// The change that a rollout delivers.
#[derive(Clone, Debug)]
pub enum Change<'c> {
    /// A stored document, which names its own layer.
    Document(Sha256Digest),
    /// The stored documents of the whole fleet, and what changes with them.
    Revision {
        documents: &'c BTreeMap<Place, Sha256Digest>,
        /// The number of the newest completed revision, with which it was compared.
        based_on: u64,
        profiles: &'c ProfileChanges,
        descriptions: Option<&'c DescriptionsChange>,
    },
    /// The removal of one layer, or of all layers.
    Removal(Option<Layer>),
    /// The version may be omitted to turn the model off.
    Model { name: &'c str, version: Option<u64>, mode: Mode },
}

/// A rollout to create and start.
pub struct NewRollout<'o> {
    pub id: &'o str,
    pub to: &'o TargetArgs,
    pub plan: &'o RolloutPlan,
    pub how: &'o RolloutArgs,
    pub rollback: bool,
    /// Whether a change of layers may end watches without a question.
    pub yes: bool,
}

impl NewRollout<'_> {
    /// Starts the rollout and returns its status as text. With `--wait`, first waits for the rollout to finish.
    pub fn run(&self, cloud: &CloudClient, change: Change<'_>) -> Result<String, CliError> {
        let rollout = self.start(cloud, change)?;
        if !self.how.wait.wait {
            return Ok(rollout.as_ref().map(describe).unwrap_or_default());
        }
        eprintln!("rollout {}", self.id);
        wait(cloud, &[self.id.to_owned()], &self.to.gateway, self.how.wait.timeout)
    }

    /// Creates the rollout through the server's API and returns its initial state.
    pub fn start(&self, cloud: &CloudClient, change: Change<'_>) -> Result<Option<RolloutView>, CliError> {
        // The same revision finds its rollout again without an ID.
        let needs_id = !matches!(change, Change::Revision { .. });
        let created: Result<CreatedRollout, CliError> = match change {
            Change::Document(sha256) => cloud.post_asking(
                Operation::CreateRollout,
                &RolloutRequest { document: Some(sha256), ..self.request() },
                self.yes,
            ),
            Change::Revision { documents, based_on, profiles, descriptions } => {
                let request = RolloutRequest {
                    revision: documents.clone(),
                    based_on: Some(based_on),
                    profiles: profiles.clone(),
                    descriptions: descriptions.cloned(),
                    ..self.request()
                };
                cloud.with_passing_conflicts().post_asking(Operation::CreateRollout, &request, self.yes)
            }
            Change::Removal(layer) => {
                cloud.post_asking(Operation::CreateRollout, &RolloutRequest { layer, ..self.request() }, self.yes)
            }
            Change::Model { name, version, mode } => {
                cloud.post(Operation::CreateModelRollout.at(&[name]), &self.model_request(version, mode))
            }
        };
        let created = created.map_err(|mut error| {
            // The response may have been lost after the server accepted the request.
            if error.code == EXIT_TEMPORARY && needs_id {
                let id = self.id;
                error.message += &format!(
                    "\ncheck with `tidegate rollout show {id}`, or repeat the command with --id {id} to continue"
                );
            }
            error
        })?;
        print_cloud_warnings(&created.warnings);
        Ok(created.rollout)
    }

    fn request(&self) -> RolloutRequest {
        RolloutRequest {
            id: self.id.to_owned(),
            gateways: self.to.gateway.clone(),
            groups: self.to.group.clone(),
            all: self.to.all,
            plan: self.plan.clone(),
            reason: self.how.reason.clone(),
            start: true,
            rollback: self.rollback,
            skip_busy: self.how.skip_busy,
            ..RolloutRequest::default()
        }
    }

    fn model_request(&self, version: Option<u64>, mode: Mode) -> ModelRolloutRequest {
        let RolloutRequest { id, gateways, groups, all, plan, reason, start, rollback, skip_busy, .. } = self.request();
        ModelRolloutRequest { version, mode, id, gateways, groups, all, plan, reason, start, rollback, skip_busy }
    }
}

pub fn print_cloud_warnings(warnings: &[String]) {
    for warning in warnings {
        eprintln!("warning: {warning}");
    }
}

/// Parses a percentage such as `2.5%` into parts per million.
pub fn parse_share(option: &str, text: &str) -> Result<Ppm, CliError> {
    let number = text.trim().strip_suffix('%').and_then(|number| number.trim().parse::<f64>().ok());
    let number = number.filter(|percent| (0.0..=100.0).contains(percent));
    let ppm = number.map(|percent| (percent * f64::from(ALL_PPM / 100)).round());
    // The range check above keeps the value between 0 and 1,000,000.
    ppm.map(|ppm| ppm as Ppm).ok_or_else(|| {
        CliError::usage(format!(
            "{option}: {:?} is not a valid percentage; use a value such as 10% or 0.5%",
            text.trim()
        ))
    })
}
