//! `tidegate release rollout`: starts the rollout of a release.

use std::path::PathBuf;

use super::catalog::Catalog;
use crate::client::cloud::CloudArgs;
use crate::client::rollout::request::{Change, NewRollout, RolloutArgs, TargetArgs};
use crate::credentials::server_files::RELEASE_KEY;
use crate::terminal::error::CliError;
use crate::terminal::output::print_error;
use tidegate_api::gateways::GatewayView;
use tidegate_fleet::artifact::Mode;
use tidegate_fleet::release::{NAME, Version};

pub const AFTER: &str = "\
Each gateway downloads the program for its processor, and restarts into it. The installed program watches it for ten
minutes (downlink.upgrade_trial), and commits it if the broker has confirmed an event and devices can connect. Otherwise
the old program runs again, and the rollout stops and shows the reason. Waves work as for \"tidegate config push\".

  tidegate release publish 0.4.1 tidegate-edge-0.4.1-*.tar.gz
  tidegate release rollout 0.4.1 --gateway press-7 --wait
  tidegate release rollout 0.4.1 --group plant-7
  tidegate release rollout 0.4.0 --all --rollback
  tidegate release rollout 0.4.1 --gateway press-7 --inference on

If a release has both tidegate-edge and tidegate-edge-inference, each gateway keeps its kind. --inference changes the
kind, also within one version, and needs the release key.

A gateway never takes an older version by itself, and aborting a rollout does not undo a committed upgrade. --rollback
signs the permission to go back with the release key. The version that is installed on a gateway needs no publishing.
The permission covers all versions up to the newest published one, or this program's. A gateway that runs a newer
version than the rollout may replace keeps it, and the others go on.

Exit codes: as for \"tidegate config push\".";

#[derive(clap::Args, Clone, Debug)]
#[command(group(clap::ArgGroup::new("signed").multiple(true).args(["rollback", "inference"])))]
pub struct UpgradeArgs {
    /// Version to run, as listed by `tidegate release list`
    #[arg(value_parser = Version::parse)]
    version: Version,
    /// Allow gateways to go back to this older version, all at once unless --waves is given
    #[arg(long)]
    rollback: bool,
    /// Change to the program that can run models, or back to the smaller one
    #[arg(long, value_enum, value_name = "STATE")]
    inference: Option<Switch>,
    /// With --rollback or --inference: file with the release key [default: the login's, or that of `tidegate init`]
    #[arg(long, value_name = "FILE", requires = "signed")]
    sign: Option<PathBuf>,
    #[command(flatten)]
    to: TargetArgs,
    #[command(flatten)]
    how: RolloutArgs,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Switch {
    On,
    Off,
}

pub fn run(args: &UpgradeArgs) -> Result<String, CliError> {
    let UpgradeArgs { version, rollback, to, how, .. } = args;
    let plan = how.plan(to.is_many() && !rollback)?;
    let mut catalog = Catalog::fetch(args.at.client()?)?;
    let gateways =
        if to.all { catalog.cloud.all_gateways()? } else { catalog.cloud.gateways(&to.gateway, &to.group)? };
    let inference = args.inference.map(|switch| switch == Switch::On);
    let key = || args.at.signing_key(args.sign.as_deref(), RELEASE_KEY);
    let number = if *rollback {
        // The permission holds for every gateway, so no version that one of them reports may enter it.
        let from = catalog.versions().into_iter().fold(Version::own().max(*version), Version::max);
        check_newer(&gateways, from, "to go back from that version, publish it first")?;
        catalog.add_release(*version, Some(from), inference, &key()?)?
    } else {
        check_newer(&gateways, *version, "to go back, add --rollback")?;
        let published = catalog.number(*version).ok_or_else(|| {
            CliError::usage(format!(
                "version {version} is not published; see `tidegate release list` and `tidegate release publish --help`"
            ))
        })?;
        if inference.is_some() { catalog.add_release(*version, None, inference, &key()?)? } else { published }
    };
    let id = how.id(&format!("upgrade-{version}"));
    let rollout = NewRollout { id: &id, to, plan: &plan, how, rollback: *rollback, yes: false };
    rollout.run(&catalog.cloud, Change::Model { name: NAME, version: Some(number), mode: Mode::Active })
}

/// Warns of gateways that report a version above `limit`, and fails if there are no others.
fn check_newer(gateways: &[GatewayView], limit: Version, remedy: &str) -> Result<(), CliError> {
    let running = gateways.iter().filter_map(|view| Some((view, Version::parse(view.software.as_ref()?).ok()?)));
    let newer: Vec<_> = running.filter(|(_, running)| *running > limit).collect();
    let Some((first, running)) = newer.first() else { return Ok(()) };
    let problem = format!("{} runs {running}, which is newer than {limit}; {remedy}", first.name);
    if newer.len() == gateways.len() {
        return Err(CliError::usage(problem));
    }
    print_error(&format!("warning: the rollout skips {} of {} gateways: {problem}\n", newer.len(), gateways.len()));
    Ok(())
}
