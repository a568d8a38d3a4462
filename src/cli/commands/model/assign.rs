//! `tidegate model assign`: assigns a model version to gateways immediately, without a rollout.

use super::{ModeFlags, parse_name};
use crate::client::cloud::CloudArgs;
use crate::client::inference::warn_before_rollout;
use crate::client::rollout::request::{TargetArgs, print_cloud_warnings};
use crate::terminal::error::CliError;
use crate::terminal::text::pluralize;
use tidegate_api::models::{AssignRequest, AssignResult};
use tidegate_api::routes::Operation;
use tidegate_config::overlay::VERSION_MAX;
use tidegate_fleet::manifest::ModelName;

pub(super) const AFTER: &str = "\
All selected gateways receive the version immediately, so test it on one gateway first, or run it next to the active
version with --shadow. Each gateway fetches the missing chunks, verifies the model, and activates it. If the version is
unhealthy, the gateway reverts on its own and reports that.

  tidegate model assign press-anomaly --version 7 --gateway press-7
  tidegate model assign press-anomaly --version 7 --group plant-7 --shadow
  tidegate model assign press-anomaly --version 6 --all --reason \"7 misses too much\"
  tidegate model assign press-anomaly --off --gateway press-9

Assign a lower version to roll back. Assigning an active version ends any shadow version. \"tidegate gateways list
--json\" shows each gateway's outcome under \"models\". Gateways in an unfinished rollout are skipped with a warning.
Gateways that join later do not receive the version; assign it again for them.

Exit codes: 0 assigned; 64 rejected; 75 the cloud or its broker is unreachable (try again).";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Name of the model, as shown by `tidegate model list`
    #[arg(value_parser = parse_name)]
    name: ModelName,
    /// Published version to assign
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=VERSION_MAX), required_unless_present = "off")]
    version: Option<u64>,
    /// Run the version in shadow mode: it scores events alongside the active version, but only for comparison
    #[arg(long, conflicts_with = "off")]
    shadow: bool,
    /// Turn the model off on the selected gateways
    #[arg(long, conflicts_with = "version")]
    off: bool,
    #[command(flatten)]
    to: TargetArgs,
    /// Reason to record in the rollout log
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    #[command(flatten)]
    at: CloudArgs,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let request = AssignRequest {
        version: args.version,
        mode: ModeFlags { shadow: args.shadow, off: args.off }.mode(),
        gateways: args.to.gateway.clone(),
        groups: args.to.group.clone(),
        all: args.to.all,
        reason: args.reason.clone(),
    };
    let call = Operation::AssignModel.at(&[args.name.as_str()]);
    let cloud = args.at.client()?;
    warn_before_rollout(&cloud, args.name.as_str(), args.version, &args.to)?;
    let AssignResult { name, version, mode, gateways, warnings, .. } = cloud.post(&call, &request)?;
    print_cloud_warnings(&warnings);
    // The gateways report the outcome later.
    Ok(format!(
        "model {name} version {version} is assigned ({}) to {}; see the outcome with `tidegate gateways show GATEWAY \
         --json`\n",
        mode.text(),
        pluralize(gateways, "gateway"),
    ))
}
