//! `tidegate model rollout`: delivers a model version to gateways in waves.

use super::parse_name;
use crate::client::cloud::{CloudArgs, CloudClient};
use crate::client::inference::warn_before_rollout;
use crate::client::rollout::request::{Change, NewRollout, RolloutArgs, TargetArgs, parse_share, print_cloud_warnings};
use crate::terminal::error::CliError;
use crate::terminal::text::pluralize;
use tidegate_api::models::{AssignRequest, AssignResult};
use tidegate_api::routes::Operation;
use tidegate_config::overlay::VERSION_MAX;
use tidegate_config::units::{parse_duration, parse_size};
use tidegate_fleet::artifact::Mode;
use tidegate_fleet::gates::Gates;
use tidegate_fleet::manifest::ModelName;

pub(super) const AFTER: &str = "\
With --group or --all, gateways receive the version in waves of 1%, 10%, 50% and 100% that soak for ten minutes each;
with --gateway, immediately. The next wave starts when 90% of the current wave use the version and are healthy: the hook
and the health command succeed, and built-in inference loads the model and scores events. If more than 5% fail, the
rollout is aborted and every gateway that received the version reverts this model; its configuration and other models
are unaffected. Gateways that join the group later receive the version too. Use \"tidegate rollout\" to show, pause or
abort the rollout.

Run a new version as a shadow first, then activate it:

  tidegate model rollout press-anomaly 8 --shadow --group plant-7 --gate-disagreement 2% --wait
  tidegate model rollout press-anomaly 8 --group plant-7 --gate-alarms 5% --gate-errors 1% --wait
  tidegate model rollout press-anomaly 8 --all --waves 1%,10%,100% --soak 1h --require-approval
  tidegate model rollout press-anomaly 7 --group plant-7 --rollback --reason \"8 misses too much\"
  tidegate model rollout press-anomaly off --group plant-7

Gates apply to versions that built-in inference runs ([[inference]]). Each gateway is evaluated separately, on its
measurements since it started using the version. It succeeds once the version has scored --gate-events events within all
gates. It fails as soon as a gate can no longer be met, even after it succeeded, until the rollout ends. A gateway with
few events delays its wave; \"tidegate rollout promote\" continues without it.

With --force, all selected gateways get the version at once, and the server does not wait for their results. Only a
gateway on which the version is unhealthy reverts. Gateways that are in an unfinished rollout, or join later, do not get
it. \"tidegate gateways list --json\" shows each outcome under \"models\".

Exit codes: see \"tidegate config push --help\".";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Name of the model, as shown by `tidegate model list`
    #[arg(value_parser = parse_name)]
    name: ModelName,
    /// Published version to roll out, or "off" to turn the model off
    #[arg(value_parser = parse_version)]
    version: VersionArg,
    /// Run the version in shadow mode: it scores events alongside the active version, but only for comparison
    #[arg(long)]
    shadow: bool,
    /// Assign the version at once, without waves, gates or failure limits
    #[arg(long, conflicts_with_all = ["GateArgs", "waves", "soak", "require_approval", "failures_max", "on_failure"])]
    #[arg(conflicts_with_all = ["id", "rollback", "skip_busy", "wait", "timeout"])]
    force: bool,
    #[command(flatten)]
    to: TargetArgs,
    #[command(flatten)]
    gates: GateArgs,
    /// Mark this as a rollback, which can start even when the limit on concurrent rollouts is reached
    #[arg(long)]
    rollback: bool,
    #[command(flatten)]
    how: RolloutArgs,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Clone, Copy, Debug)]
enum VersionArg {
    Number(u64),
    Off,
}

#[derive(Debug, thiserror::Error)]
#[error("expected a version from 1 to {VERSION_MAX}, or \"off\"")]
struct VersionError;

fn parse_version(text: &str) -> Result<VersionArg, VersionError> {
    match text.parse() {
        Ok(number @ 1..=VERSION_MAX) => Ok(VersionArg::Number(number)),
        _ if text == "off" => Ok(VersionArg::Off),
        _ => Err(VersionError),
    }
}

impl Args {
    fn version_and_mode(&self) -> Result<(Option<u64>, Mode), CliError> {
        match self.version {
            VersionArg::Number(number) if self.shadow => Ok((Some(number), Mode::Shadow)),
            VersionArg::Number(number) => Ok((Some(number), Mode::Active)),
            VersionArg::Off if self.shadow => Err(CliError::usage("--shadow cannot be used with off; give a version")),
            VersionArg::Off => Ok((None, Mode::Off)),
        }
    }
}

/// Health thresholds, such as error rate and latency, that a new model version must meet on each gateway during a
/// rollout.
#[derive(clap::Args, Clone, Debug)]
#[command(next_help_heading = "Gates")]
pub struct GateArgs {
    /// Number of events that the model must score on a gateway before its update counts as successful [default: 100 if
    /// an error, alarm, disagreement or latency limit is set]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    gate_events: Option<u64>,
    /// Maximum share of events for which scoring fails or times out, such as 1%
    #[arg(long, value_name = "SHARE")]
    gate_errors: Option<String>,
    /// Maximum share of events that score above inference.alarm_above, such as 5%
    #[arg(long, value_name = "SHARE")]
    gate_alarms: Option<String>,
    /// With --shadow: maximum share of events on which the shadow and active versions disagree about raising an alarm,
    /// such as 2%
    #[arg(long, value_name = "SHARE")]
    gate_disagreement: Option<String>,
    /// Maximum average time that an event waits for its score, such as 5ms
    #[arg(long, value_name = "TIME")]
    gate_latency: Option<String>,
    /// Maximum growth of the outbox backlog while the version is in use, such as 64MiB
    #[arg(long, value_name = "SIZE")]
    gate_backlog: Option<String>,
}

impl GateArgs {
    fn gates(&self) -> Result<Gates, CliError> {
        let share =
            |option: &str, text: &Option<String>| text.as_ref().map(|text| parse_share(option, text)).transpose();
        let held = self.gate_latency.as_ref().map(|text| parse_duration(text)).transpose();
        let held = held.map_err(|e| CliError::usage(format!("--gate-latency: {e}")))?;
        let backlog = self.gate_backlog.as_ref().map(|text| parse_size(text)).transpose();
        Ok(Gates {
            events_min: self.gate_events,
            errors_share_max_ppm: share("--gate-errors", &self.gate_errors)?,
            alarms_share_max_ppm: share("--gate-alarms", &self.gate_alarms)?,
            disagreed_share_max_ppm: share("--gate-disagreement", &self.gate_disagreement)?,
            held_mean_max_us: held.map(|held| u64::try_from(held.as_micros()).unwrap_or(u64::MAX)),
            backlog_growth_max_bytes: backlog.map_err(|e| CliError::usage(format!("--gate-backlog: {e}")))?,
        })
    }
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let Args { name, to, rollback, how, .. } = args;
    // Validate the options before contacting the server.
    let (version, mode) = args.version_and_mode()?;
    let mut plan = how.plan(to.is_many())?;
    plan.gates = args.gates.gates()?;
    let cloud = args.at.client()?;
    warn_before_rollout(&cloud, name.as_str(), version, to)?;
    if args.force {
        return assign(&cloud, args, version, mode);
    }
    let label = version.map_or_else(|| "off".to_owned(), |version| version.to_string());
    let id = how.id(&format!("{name}-{label}"));
    let rollout = NewRollout { id: &id, to, plan: &plan, how, rollback: *rollback, yes: false };
    rollout.run(&cloud, Change::Model { name: name.as_str(), version, mode })
}

fn assign(cloud: &CloudClient, args: &Args, version: Option<u64>, mode: Mode) -> Result<String, CliError> {
    let TargetArgs { gateway: gateways, group: groups, all } = args.to.clone();
    let request = AssignRequest { version, mode, gateways, groups, all, reason: args.how.reason.clone() };
    let call = Operation::AssignModel.at(&[args.name.as_str()]);
    let AssignResult { name, version, mode, gateways, warnings, .. } = cloud.post(&call, &request)?;
    print_cloud_warnings(&warnings);
    let change = if mode == Mode::Off {
        "is turned off on".to_owned()
    } else {
        format!("version {version} is assigned ({}) to", mode.text())
    };
    // The gateways report the outcome later.
    Ok(format!(
        "model {name} {change} {}; see the outcome with `tidegate gateways show GATEWAY --json`\n",
        pluralize(gateways, "gateway"),
    ))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    fn gates(more: &[&str]) -> Result<Gates, CliError> {
        let all = [&["rollout", "press", "7", "--all"], more].concat();
        let cli = Cli::try_parse_from(all).map_err(CliError::usage)?;
        cli.args.gates.gates()
    }

    #[test]
    fn model_rollout_gate_options_are_parsed_and_validated() {
        assert_eq!(gates(&[]).unwrap(), Gates::default());
        let all =
            ["--gate-events=50", "--gate-alarms=5%", "--gate-errors=0.5%", "--gate-latency=2ms", "--gate-backlog=1MiB"];
        let read = gates(&all).unwrap();
        assert_eq!(
            (read.events_min, read.alarms_share_max_ppm, read.errors_share_max_ppm),
            (Some(50), Some(50_000), Some(5_000))
        );
        assert_eq!((read.held_mean_max_us, read.backlog_growth_max_bytes), (Some(2_000), Some(1 << 20)));
        for (args, words) in [
            (&["--gate-alarms=5"][..], "--gate-alarms: \"5\" is not a valid percentage"),
            (&["--gate-latency=soon"], "--gate-latency"),
            (&["--gate-backlog=much"], "--gate-backlog"),
            (&["--gate-events=0"], "--gate-events"),
            (&["off"], "unexpected argument"),
            (&["--force", "--gate-alarms=5%"], "cannot be used with"),
            (&["--force", "--soak=1h"], "cannot be used with"),
            (&["--force", "--wait"], "cannot be used with"),
        ] {
            let error = gates(args).unwrap_err().message;
            assert!(error.contains(words), "{args:?}: {error}");
        }
        assert!(AFTER.contains("--gate-events") && tidegate_fleet::gates::EVENTS_MIN == 100, "the help says 100");
    }
}
