//! `tidegate config apply`: makes a directory the fleet's revision, in one rollout.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::directory::earlier::items_of;
use super::directory::secrets::sudo_hint;
use super::plan::fleet::{Revision, has_failed, has_joined, is_assigned, name_gateways, runs_its_assignment};
use super::plan::{Plan, next_version};
use super::preview::confirm_removals;
use crate::client::cloud::{CloudArgs, CloudClient, print_cloud_warnings};
use crate::client::rollout::request::{Change, NewRollout, RolloutArgs, TargetArgs};
use crate::client::rollout::wait::{EXIT_PARTIAL, wait};
use crate::client::rule_trial;
use crate::credentials::server_files::ARTIFACT_KEY;
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use crate::terminal::text::pluralize;
use tidegate_api::descriptions::{ChangedDescriptions, DescriptionsChange};
use tidegate_api::directories::{Directories, StoredDirectories};
use tidegate_api::documents::StoredDocument;
use tidegate_api::gateways::{GatewayView, PartState};
use tidegate_api::members::{GatewayChange, ProfileChanges};
use tidegate_api::routes::{Operation, RESERVE};
use tidegate_api::rules::NO_RECEIVER;
use tidegate_fleet::artifact::{Envelope, PayloadKind};
use tidegate_fleet::parts::Part;
use tidegate_fleet::plan::RolloutPlan;

pub(super) const AFTER: &str = "\
\"tidegate config export\" writes the directory for a fleet that exists.

  fleet.toml               the layer of all gateways
  groups/plant-7.toml      the layer of a group, also one that has no gateway yet
  gateways/press-7.toml    the layer of one gateway, by its name or ID, also before it joins
  gateways.toml            [press-7] with its name, groups and labels
  alerts.toml              the rules in [[alert]], and the receivers in [[notify]]
  series.toml              [[series]], and the labels of devices

The command prints what differs, checks the result for every gateway, and waits for one rollout. Each gateway changes to
all of its new layers in one trial, and then gets the new rules. Only those whose result changes take part. The command
asks before it removes anything, such as a layer without a file. A deleted file removes what it had set; a kind of file
that the directory never had stays as it is. Running it again changes nothing, or goes on waiting, so a pipeline can run
it on every commit.

  tidegate config apply fleet/ --dry-run
  tidegate config apply fleet/ --sign ci.key --yes --reason \"$COMMIT\"

Write a secret as password = { env = \"VARIABLE\" } or { file = \"PATH\" }. While the variable is not set, the stored secret
counts as right. --dry-run needs only the role viewer, and [[notify]] needs the role admin.

Exit codes: 0 all gateways run the directory; 1 the rollout failed, or --dry-run found differences; 2 some gateways do not
run it yet, such as those that are offline; 64 invalid files; 75 the server is unreachable, another rollout is in the way,
or --timeout expired.";

const NEEDS_FORCE: &str = "the directory has no rule left, so this would remove all that it has set; restore \
                           alerts.toml, or pass --force";

const MATCHES: &str = "the fleet matches the directory\n";

/// Time for which the command waits until the gateways that are online have confirmed their rules.
const RULES_WAIT_MAX: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args, Clone, Debug)]
#[command(mut_arg("wait", |wait| wait.hide(true)), mut_arg("id", |id| id.hide(true)))]
#[command(mut_arg("timeout", |timeout| timeout.requires(clap::builder::Resettable::Reset)))]
pub struct Args {
    /// The fleet's directory
    dir: PathBuf,
    /// Only print and check what would change
    #[arg(long)]
    dry_run: bool,
    /// Remove settings and layers, and end watches, without asking
    #[arg(long)]
    yes: bool,
    /// Also remove rules if the directory is left without any
    #[arg(long)]
    force: bool,
    /// File with the secret key to sign with [default: the login's, or that of `tidegate init`]
    #[arg(long, value_name = "FILE")]
    sign: Option<PathBuf>,
    #[command(flatten)]
    how: RolloutArgs,
    #[command(flatten)]
    at: CloudArgs,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    // Exit code 0 needs the word of every gateway.
    let waves = RolloutPlan { wait_for_all: true, ..args.how.plan(true)? };
    let cloud = args.at.client()?;
    let mut plan = Plan::make(&cloud, &args.dir)?;
    print_cloud_warnings(&plan.warnings());
    if let Some(running) = &plan.fleet.running {
        let consequence =
            if plan.own_rollout().is_some() { ", and keeps its waves and soak" } else { ", and may be in the way" };
        eprintln!("rollout {} has not finished yet{consequence}", running.id);
    }
    if args.dry_run {
        return check(&cloud, &plan);
    }
    // Only the server knows what it has staged. Once that is stored, the plan shows what is left.
    if let Some(rollout) = plan.own_rollout().filter(|rollout| rollout.has_staged_change) {
        wait_for_rollout(&cloud, args, &rollout.id)?;
        plan = Plan::make(&cloud, &args.dir)?;
    }
    print(&plan.difference.text);
    let mut summary = plan.summary();
    if let Some(obstacle) = &plan.descriptions.obstacle {
        return Err(obstacle.clone());
    }
    if plan.descriptions.removes_all_rules && !args.force {
        return Err(CliError::usage(NEEDS_FORCE));
    }
    let is_new_revision = needs_new_revision(&plan);
    let is_change = is_new_revision || !plan.changed_files().is_empty();
    if is_change && !args.yes {
        confirm_removals(&plan.difference, "")?;
    }
    let run = Run { cloud: &cloud, args, waves, plan: &plan };
    let revision = if is_new_revision { run.store_layers()? } else { plan.layers.stored.clone() };
    let recorded = run.record_items(is_change)?;
    if is_new_revision {
        run.roll_out_all(&revision)?;
    } else {
        let receivers = run.change_at_once()?;
        if summary.is_empty() && !receivers.is_empty() {
            summary = format!("the secrets of {}", receivers.join(", "));
        }
        run.finish_layers()?;
    }
    run.verify(&revision, &recorded)?;
    Ok(if summary.is_empty() { MATCHES.to_owned() } else { format!("{summary} changed\n") })
}

/// Prints the plan for `--dry-run`, and fails if anything differs.
fn check(cloud: &CloudClient, plan: &Plan) -> Result<String, CliError> {
    print(&plan.difference.text);
    print_cloud_warnings(&Vec::from_iter(plan.descriptions.obstacle.as_ref().map(ToString::to_string)));
    if plan.descriptions.removes_all_rules {
        print_cloud_warnings(&[NEEDS_FORCE.to_owned()]);
    }
    let mut new_rules = plan.descriptions.new_rules.clone();
    new_rules.retain(|rule| rule.enabled && rule.when.is_about_readings());
    if !new_rules.is_empty() {
        let mut warnings = rule_trial::run(cloud, new_rules)
            .unwrap_or_else(|error| vec![format!("cannot try the new rules on last week's events: {error}")]);
        // The trial knows only the receivers that the server has already.
        let receivers = plan.descriptions.change.as_ref().and_then(|change| change.receivers.as_ref());
        warnings.retain(|warning| warning != NO_RECEIVER || receivers.is_none_or(Vec::is_empty));
        print_cloud_warnings(&warnings);
    }
    let summary = plan.summary();
    if !summary.is_empty() {
        return Err(CliError::failed(format!("{summary} would change")));
    }
    if plan.descriptions.obstacle.is_some() {
        return Err(CliError::failed("the receivers may differ; everything else matches the directory"));
    }
    let lacks_it =
        |gateway: &&GatewayView| lacks_layers(gateway, plan, &plan.layers.stored) || lacks_rules(gateway, plan);
    match name_gateways(plan.fleet.gateways().filter(lacks_it)) {
        None => Ok(MATCHES.to_owned()),
        Some(names) => Err(CliError::failed(lacking(&names).message)),
    }
}

/// Returns whether the layers, or the groups and labels that decide them, differ from all that the server is doing.
fn needs_new_revision(plan: &Plan) -> bool {
    if !plan.layers.is_decided {
        return false;
    }
    match plan.own_rollout() {
        Some(rollout) if rollout.has_staged_change => !plan.changed_files().is_empty(),
        Some(_) => !plan.profiles.is_empty(),
        None => plan.fleet.running.is_some() || !plan.layers.changed.is_empty() || !plan.profiles.is_empty(),
    }
}

/// The steps that carry a plan out.
struct Run<'r> {
    cloud: &'r CloudClient,
    args: &'r Args,
    waves: RolloutPlan,
    plan: &'r Plan,
}

impl Run<'_> {
    /// Tells the server what the directory sets, before anything changes, and returns its new record. For a change, this
    /// fails if another command has begun one since the plan.
    fn record_items(&self, is_change: bool) -> Result<Directories, CliError> {
        let Plan { directories, directory, .. } = self.plan;
        let mut record =
            Directories { version: directories.version, items: directory.earlier.during_change(&items_of(directory)) };
        if is_change || record != *directories {
            let cloud = self.cloud.with_passing_conflicts();
            record.version = cloud.post::<StoredDirectories>(Operation::ReplaceDirectories, &record)?.version;
        }
        Ok(record)
    }

    /// Takes what the directory no longer sets out of the server's record.
    fn forget_earlier_items(&self, recorded: &Directories, has_reached_all: bool) {
        let directory = &self.plan.directory;
        let items = directory.earlier.after_change(&items_of(directory), has_reached_all);
        if items != recorded.items {
            // If this fails, the next command does it.
            let record = Directories { version: recorded.version, items };
            let _ = self.cloud.post::<StoredDirectories>(Operation::ReplaceDirectories, &record);
        }
    }

    /// Rolls out all kinds together. A revision without any document can stage nothing, so the rest follows it.
    fn roll_out_all(&self, documents: &Revision) -> Result<(), CliError> {
        if documents.is_empty() {
            self.roll_out(documents, &ProfileChanges::new(), None)?;
            return self.change_at_once().map(drop);
        }
        self.roll_out(documents, &self.plan.profiles, self.plan.descriptions.change.as_ref())
    }

    /// Makes the changes that need no rollout. Returns the names of the receivers that they have changed.
    fn change_at_once(&self) -> Result<Vec<String>, CliError> {
        let Self { cloud, args, plan, .. } = *self;
        for (gateway, request) in &plan.profiles {
            let call = Operation::SetGateway.at(&[gateway]).with(RESERVE, "true");
            print_cloud_warnings(&cloud.post_asking::<GatewayChange>(call, request, args.yes)?.warnings);
        }
        let Some(change) = &plan.descriptions.change else { return Ok(Vec::new()) };
        let changed: ChangedDescriptions = cloud.post_asking(Operation::ChangeDescriptions, change, args.yes)?;
        print_cloud_warnings(&changed.warnings);
        Ok(changed.receivers)
    }

    /// Waits for the rollout that has these layers, or tries them again where they have failed.
    fn finish_layers(&self) -> Result<(), CliError> {
        if let Some(rollout) = self.plan.own_rollout() {
            wait_for_rollout(self.cloud, self.args, &rollout.id)?;
        } else if self.plan.layers.is_decided && self.plan.fleet.gateways().any(has_failed) {
            self.roll_out(&self.plan.layers.stored, &ProfileChanges::new(), None)?;
        }
        Ok(())
    }

    /// Signs and uploads the files that are not stored yet, all with the same version. Returns the whole revision.
    fn store_layers(&self) -> Result<Revision, CliError> {
        let Self { cloud, args, plan, .. } = *self;
        let mut stored = plan.layers.stored.clone();
        let missing = Vec::from_iter(plan.directory.layers.iter().filter(|(place, _)| !stored.contains_key(place)));
        if missing.is_empty() {
            return Ok(stored);
        }
        // Taking a secret from the server would let a thief choose what the operator signs.
        if let Some((_, file)) = missing.iter().find(|(_, file)| !file.unset.is_empty()) {
            let variables = file.unset.join(", ");
            return Err(CliError::usage(format!(
                "{} must be signed, which needs its secrets; set {variables}{}",
                file.name,
                sudo_hint()
            )));
        }
        let key = args.at.signing_key(args.sign.as_deref(), ARTIFACT_KEY)?;
        let version = next_version(cloud)?;
        eprintln!("storing {} as version {version}", pluralize(missing.len(), "layer"));
        for (place, file) in missing {
            let envelope = Envelope::new(PayloadKind::Config, file.complete(version)?.into_bytes()).signed_by(&key);
            let answer = cloud.post_envelope::<StoredDocument>(Operation::StoreDocument, &envelope);
            let answer = answer.map_err(|error| CliError { message: format!("{}: {error}", file.name), ..error })?;
            stored.insert(place.clone(), answer.sha256);
        }
        Ok(stored)
    }

    fn roll_out(
        &self,
        documents: &Revision,
        profiles: &ProfileChanges,
        descriptions: Option<&DescriptionsChange>,
    ) -> Result<(), CliError> {
        let Self { cloud, args, waves, plan } = self;
        let change = Change::Revision { documents, based_on: plan.fleet.last_revision, profiles, descriptions };
        let id = args.how.id("apply");
        let to = TargetArgs { all: true, ..TargetArgs::default() };
        NewRollout { id: &id, to: &to, plan: waves, how: &args.how, rollback: false, yes: args.yes }
            .start(cloud, change)?;
        wait_for_rollout(cloud, args, &id)
    }

    /// Fails unless all gateways run `revision` and have their rules, and the server has the other files.
    fn verify(&self, revision: &Revision, recorded: &Directories) -> Result<(), CliError> {
        let Self { cloud, args, plan, .. } = *self;
        let started = Instant::now();
        let is_getting_rules = |gateway: &GatewayView| {
            let is_ahead = gateway.parts.get(&Part::Rules) == Some(&PartState::Ahead);
            gateway.present && !is_ahead && lacks_rules(gateway, plan) && !lacks_layers(gateway, plan, revision)
        };
        let mut gateways = joined_gateways(cloud)?;
        while gateways.iter().any(is_getting_rules) && started.elapsed() < RULES_WAIT_MAX {
            std::thread::sleep(POLL_INTERVAL);
            gateways = joined_gateways(cloud)?;
        }
        let names =
            name_gateways(gateways.iter().filter(|it| lacks_layers(it, plan, revision) || lacks_rules(it, plan)));
        let now = Plan::make(cloud, &args.dir)?;
        let left = if names.is_none() { now.summary() } else { now.changed_files().join(", ") };
        if left.is_empty() && now.fleet.running.is_none() {
            self.forget_earlier_items(recorded, names.is_none());
        }
        let message = match (names, left) {
            (None, left) if left.is_empty() => return Ok(()),
            (None, left) => format!("somebody has changed {left} on the server meanwhile; --dry-run shows how"),
            (Some(names), left) if left.is_empty() => lacking(&names).message,
            (Some(names), left) => format!("{}\nthe server stores {left} when the rollout completes", lacking(&names)),
        };
        Err(CliError { code: EXIT_PARTIAL, message })
    }
}

/// Returns at once if all members of the rollout are offline.
fn wait_for_rollout(cloud: &CloudClient, args: &Args, id: &str) -> Result<(), CliError> {
    eprintln!("rollout {id}");
    let mut members = joined_gateways(cloud)?;
    members.retain(|gateway| gateway.rollout.as_deref() == Some(id));
    if members.is_empty() || members.iter().any(|gateway| gateway.present) {
        print(&wait(cloud, &[id.to_owned()], &[], args.how.wait.timeout)?);
    }
    Ok(())
}

fn joined_gateways(cloud: &CloudClient) -> Result<Vec<GatewayView>, CliError> {
    Ok(cloud.all_gateways()?.into_iter().filter(has_joined).collect())
}

fn lacks_layers(gateway: &GatewayView, plan: &Plan, revision: &Revision) -> bool {
    let has_them = is_assigned(gateway, &gateway.groups, revision) && runs_its_assignment(gateway);
    plan.layers.is_decided && !has_them
}

fn lacks_rules(gateway: &GatewayView, plan: &Plan) -> bool {
    let differs = gateway.parts.get(&Part::Rules).is_some_and(|state| *state != PartState::Current);
    plan.directory.decides_rules() && (differs || gateway.heartbeat_at.is_none())
}

fn lacking(names: &str) -> CliError {
    let message = format!(
        "these gateways do not run the directory yet: {names}; one that is offline gets it when it returns, and \
         `tidegate gateways show NAME` explains the others"
    );
    CliError { code: EXIT_PARTIAL, message }
}
