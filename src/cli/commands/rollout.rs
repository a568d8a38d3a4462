//! `tidegate rollout`: shows and controls rollouts.

use std::num::NonZeroUsize;

use clap::{Args, Subcommand};
use serde_json::Value;

use crate::client::cloud::CloudArgs;
use crate::client::rollout::status::{Phase, describe, target_label};
use crate::client::rollout::wait::{WaitArgs, wait};
use crate::terminal::error::CliError;
use crate::terminal::output::{confirm, print_error};
use crate::terminal::table::table;
use crate::terminal::text::{ago, json_line};
use tidegate_api::List;
use tidegate_api::rollouts::{Progress, RolloutActionRequest, RolloutActionResult, RolloutView};
use tidegate_api::routes::Operation;

const AFTER: &str = "\
A rollout delivers a document or a model version to gateways in waves. The next wave starts once enough gateways of the
current wave have run it for the soak time (90%, or fewer if --failures-max allows more failures) and few enough have
failed. If too many fail, the rollout is aborted and every gateway that received it is reverted. A gateway that is
online but rejects the message for five minutes counts as failed.

  tidegate config push press.toml --group plant-7         rolls out a document
  tidegate model rollout press-anomaly 7 --group plant-7  rolls out a model
  tidegate rollout list
  tidegate rollout show push-13-1f2e3d4c
  tidegate rollout pause push-13-1f2e3d4c --reason \"looking at press-7\"
  tidegate rollout resume push-13-1f2e3d4c
  tidegate rollout promote push-13-1f2e3d4c     continues without the rest of this wave

Exit codes: 0 success (with --wait: all target gateways run it); 1 with --wait: it failed, was aborted or is paused;
2 with --wait: it completed, but the listed gateways were skipped, failed, are offline or have not reported; 64
rejected; 75 the server is unreachable, or --timeout expired; 130 interrupted by Ctrl-C (the rollout continues).";

const AFTER_RESUME: &str = "\
  tidegate rollout resume push-13-1f2e3d4c            ends a pause, or starts a draft
  tidegate rollout resume push-13-1f2e3d4c --yes      also if gateways have failed
  tidegate rollout resume push-13-1f2e3d4c --wave 2   approves that wave (--require-approval)

The end of a pause accepts the failures so far, so the command shows them and asks first. It approves no wave, and an
approval ends no pause. Only \"tidegate rollout promote\" skips a wait. If all gateways so far have failed, the next
wave starts, and a rollout without further gateways is aborted.";

#[derive(Subcommand, Clone, Debug)]
#[command(after_long_help = AFTER)]
pub enum RolloutCommand {
    /// List rollouts, newest first
    List(ListArgs),
    /// Show a rollout's progress, failures and pending gateways
    Show(ShowArgs),
    /// Stop sending a rollout to more gateways until it is resumed
    Pause(ActionArgs),
    /// Let a rollout go on that is paused, is a draft, or needs approval
    #[command(after_long_help = AFTER_RESUME)]
    Resume(ResumeArgs),
    /// Abort a rollout and revert every gateway that received it
    Abort(AbortArgs),
    /// Start the next wave without waiting for the rest of the current one
    Promote(PromoteArgs),
    /// Close a rollout, so that gateways that join later do not receive it
    Close(ActionArgs),
}

#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// Print the server's response as JSON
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
    /// Print the server's response as JSON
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
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Args, Clone, Debug)]
pub struct ResumeArgs {
    #[command(flatten)]
    action: ActionArgs,
    /// Approve this wave, counted from 1
    #[arg(long, value_name = "N")]
    wave: Option<NonZeroUsize>,
    /// Accept the failures so far without asking
    #[arg(long, conflicts_with = "wave")]
    yes: bool,
}

#[derive(Args, Clone, Debug)]
pub struct PromoteArgs {
    #[command(flatten)]
    action: ActionArgs,
    /// Wave to stop waiting for, counted from 1 [default: the current one]
    #[arg(long, value_name = "N")]
    wave: Option<NonZeroUsize>,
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
        RolloutCommand::Pause(args) => act(args, "pause"),
        RolloutCommand::Resume(args) => resume(args),
        RolloutCommand::Abort(args) => abort(args),
        RolloutCommand::Promote(args) => act_on_wave(&args.action, "pass", args.wave),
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
            ago(Some(&rollout.created_at)),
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
    let head = ["ID", "CREATED", "STAGE", "TARGET", "WAVE", "GATEWAYS", "SENT", "OK", "FAILED", "WAITING", "REASON"];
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

fn resume(args: &ResumeArgs) -> Result<String, CliError> {
    if args.wave.is_some() {
        return act_on_wave(&args.action, "approve", args.wave);
    }
    let rollout = fetch(&args.action)?;
    match Phase::of(&rollout.progress) {
        Phase::Draft => return act(&args.action, "start"),
        // A request could end a pause that has just begun, and accept failures that nobody has seen.
        Phase::Running => return Ok(describe(&rollout)),
        Phase::Paused if rollout.progress.failed > 0 && !args.yes => confirm_failures(&rollout)?,
        Phase::Paused | Phase::Completed | Phase::Aborted => {}
    }
    let failed = (!args.yes).then_some(rollout.progress.failed);
    send(&args.action, "resume", RolloutActionRequest { failed, ..RolloutActionRequest::default() })
}

fn confirm_failures(rollout: &RolloutView) -> Result<(), CliError> {
    print_error(&describe(rollout));
    if confirm("Accept these failures, and go on?")? {
        return Ok(());
    }
    Err(CliError::usage("the rollout stays paused; to accept its failures, confirm it or pass --yes"))
}

fn abort(args: &AbortArgs) -> Result<String, CliError> {
    let rollout = fetch(&args.action)?;
    for warning in &rollout.abort_warnings {
        print_error(&format!("{warning}\n"));
    }
    if !rollout.abort_warnings.is_empty() && !args.yes && !confirm("Abort the rollout?")? {
        return Err(CliError::usage("the rollout was not aborted; confirm it or pass --yes"));
    }
    act(&args.action, "abort")
}

fn fetch(args: &ActionArgs) -> Result<RolloutView, CliError> {
    args.at.client()?.get(Operation::GetRollout.at(&[&args.id]))
}

fn act(args: &ActionArgs, action: &str) -> Result<String, CliError> {
    send(args, action, RolloutActionRequest::default())
}

/// The request always names its wave, by default the current one. A retry would otherwise act on the next.
fn act_on_wave(args: &ActionArgs, action: &str, wave: Option<NonZeroUsize>) -> Result<String, CliError> {
    let Progress { wave: current, waves, .. } = fetch(args)?.progress;
    if let Some(wave) = wave.filter(|wave| wave.get() > waves) {
        return Err(CliError::usage(format!("{} has no wave {wave}; its last one is {waves}", args.id)));
    }
    let wave = Some(wave.map_or(current, |wave| wave.get() - 1));
    send(args, action, RolloutActionRequest { wave, ..RolloutActionRequest::default() })
}

fn send(args: &ActionArgs, action: &str, request: RolloutActionRequest) -> Result<String, CliError> {
    let request = RolloutActionRequest { reason: args.reason.clone(), ..request };
    let call = Operation::ActOnRollout.at(&[&args.id, action]);
    let result: RolloutActionResult = args.at.client()?.post(&call, &request)?;
    Ok(result.rollout.as_ref().map(describe).unwrap_or_default())
}
