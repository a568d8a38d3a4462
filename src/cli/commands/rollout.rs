//! `tidegate rollout`: shows and controls rollouts.

use clap::{Args, Subcommand};
use serde_json::Value;

use crate::client::cloud::CloudArgs;
use crate::client::rollout::status::{Phase, describe, target_label};
use crate::client::rollout::wait::{WaitArgs, wait};
use crate::terminal::error::CliError;
use crate::terminal::output::{confirm, print_error};
use crate::terminal::table::table;
use crate::terminal::text::json_line;
use tidegate_api::List;
use tidegate_api::rollouts::{RolloutActionRequest, RolloutActionResult, RolloutView};
use tidegate_api::routes::Operation;

const AFTER: &str = "\
A rollout delivers a document or a model version to gateways in waves. The next wave starts once enough gateways of the
current wave have run it for the soak time (90%, or fewer if --failures-share allows more failures) and few enough have
failed. If too many fail, the rollout is aborted and every gateway that received it is reverted. A gateway that is
online but rejects the message for five minutes counts as failed.

  tidegate config push press.toml --sign anna.key --group plant-7     rolls out a document
  tidegate model rollout press-anomaly 7 --group plant-7              rolls out a model
  tidegate rollout list
  tidegate rollout show push-13-1f2e3d4c
  tidegate rollout pause push-13-1f2e3d4c --reason \"looking at press-7\"
  tidegate rollout promote push-13-1f2e3d4c     continues without the rest of this wave

Exit codes: 0 success (with --wait: all target gateways run it); 1 with --wait: it failed, was aborted or is paused;
2 with --wait: it completed, but the listed gateways were skipped, failed, are offline or have not reported; 64
rejected; 75 the cloud is unreachable, or --timeout expired; 130 interrupted by Ctrl-C (the rollout continues).";

#[derive(Subcommand, Clone, Debug)]
#[command(after_long_help = AFTER)]
pub enum RolloutCommand {
    /// List rollouts, newest first
    List(ListArgs),
    /// Show a rollout's progress, failures and pending gateways
    Show(ShowArgs),
    /// Start a draft rollout
    Start(ActionArgs),
    /// Stop sending a rollout to more gateways until it is resumed
    Pause(ActionArgs),
    /// Resume a paused rollout, accepting the failures so far
    Resume(ActionArgs),
    /// Abort a rollout and revert every gateway that received it
    Abort(AbortArgs),
    /// Approve the next wave of a rollout that requires approval
    Approve(ActionArgs),
    /// Start the next wave without waiting for the rest of the current one
    Promote(ActionArgs),
    /// Close a rollout, so that gateways that join later do not receive it
    Close(ActionArgs),
}

#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// Print the cloud's response as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Args, Clone, Debug)]
pub struct ShowArgs {
    /// ID of the rollout, as shown by `tidegate rollout list`
    id: String,
    #[command(flatten)]
    wait: WaitArgs,
    /// Print the cloud's response as JSON
    #[arg(long, conflicts_with = "wait")]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Args, Clone, Debug)]
pub struct ActionArgs {
    /// ID of the rollout, as shown by `tidegate rollout list`
    id: String,
    /// Reason to record in the rollout log
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    /// Wave number, starting at 1 [default: the next wave for approve, the current wave for promote]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    wave: Option<u32>,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Args, Clone, Debug)]
pub struct AbortArgs {
    #[command(flatten)]
    action: ActionArgs,
    /// Do not ask if the abort turns a model off, or can undo changes that a restore has lost
    #[arg(long)]
    yes: bool,
}

pub fn run(command: &RolloutCommand) -> Result<String, CliError> {
    match command {
        RolloutCommand::List(args) => list(args),
        RolloutCommand::Show(args) => show(args),
        RolloutCommand::Start(args) => act(args, "start"),
        RolloutCommand::Pause(args) => act(args, "pause"),
        RolloutCommand::Resume(args) => act(args, "resume"),
        RolloutCommand::Abort(args) => abort(args),
        RolloutCommand::Approve(args) => act(args, "approve"),
        RolloutCommand::Promote(args) => act(args, "pass"),
        RolloutCommand::Close(args) => act(args, "retire"),
    }
}

fn list(args: &ListArgs) -> Result<String, CliError> {
    let cloud = args.at.client()?;
    if args.json {
        return Ok(json_line(&cloud.get::<Value>(Operation::ListRollouts)?));
    }
    let items = cloud.get::<List<RolloutView>>(Operation::ListRollouts)?.items;
    if items.is_empty() {
        return Ok("no rollouts yet; start one with `tidegate config push` or `tidegate model rollout`\n".to_owned());
    }
    let row = |rollout: &RolloutView| {
        let progress = &rollout.progress;
        vec![
            rollout.id.clone(),
            Phase::of(progress).text().to_owned(),
            target_label(rollout),
            format!("{} of {}", progress.wave + 1, progress.waves),
            progress.members.to_string(),
            progress.exposed.to_string(),
            progress.succeeded.to_string(),
            progress.failed.to_string(),
            rollout.waiting_for.to_string(),
            rollout.reason.clone(),
        ]
    };
    let head = ["ID", "STAGE", "TARGET", "WAVE", "GATEWAYS", "SENT", "OK", "FAILED", "WAITING", "REASON"];
    Ok(table(&head, &items.iter().map(row).collect::<Vec<_>>()))
}

fn show(args: &ShowArgs) -> Result<String, CliError> {
    let cloud = args.at.client()?;
    if args.wait.wait {
        return wait(&cloud, std::slice::from_ref(&args.id), &[], args.wait.timeout);
    }
    let call = Operation::GetRollout.at(&[&args.id]);
    Ok(if args.json { json_line(&cloud.get::<Value>(&call)?) } else { describe(&cloud.get(&call)?) })
}

fn abort(args: &AbortArgs) -> Result<String, CliError> {
    let rollout: RolloutView = args.action.at.client()?.get(Operation::GetRollout.at(&[&args.action.id]))?;
    for warning in &rollout.abort_warnings {
        print_error(&format!("{warning}\n"));
    }
    if !rollout.abort_warnings.is_empty() && !args.yes && !confirm("Abort the rollout?")? {
        return Err(CliError::usage("the rollout was not aborted; confirm it or pass --yes"));
    }
    act(&args.action, "abort")
}

fn act(args: &ActionArgs, action: &str) -> Result<String, CliError> {
    let wave = args.wave.map(|wave| wave as usize - 1);
    let request = RolloutActionRequest { reason: args.reason.clone(), wave, groups: Vec::new() };
    let call = Operation::ActOnRollout.at(&[&args.id, action]);
    let result: RolloutActionResult = args.at.client()?.post(&call, &request)?;
    Ok(result.rollout.as_ref().map(describe).unwrap_or_default())
}
