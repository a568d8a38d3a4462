//! Describes a rollout's state in words. `[pure]`

use crate::terminal::text::{document_label, escape_control};
use tidegate_api::rollouts::{Progress, RolloutView, Stage, WaitingView};
use tidegate_common::event::Timestamp;
use tidegate_fleet::artifact::Mode;
use tidegate_fleet::release;
use tidegate_fleet::report::ModelOutcome;

/// Maximum number of failed gateways that `tidegate rollout show` lists. The same limit applies to pending gateways.
const FAILURES_SHOWN: usize = 10;
/// Maximum number of places that the label of a rollout names.
const PLACES_SHOWN: usize = 3;

/// A rollout's stage as the commands name it, where a pause is a stage of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Phase {
    Draft,
    Running,
    Paused,
    Completed,
    Aborted,
}

impl Phase {
    pub fn of(progress: &Progress) -> Self {
        match progress.stage {
            Stage::Aborted { .. } => Self::Aborted,
            _ if progress.paused.is_some() => Self::Paused,
            Stage::Draft => Self::Draft,
            Stage::Running => Self::Running,
            Stage::Completed => Self::Completed,
        }
    }

    pub fn text(self) -> &'static str {
        self.into()
    }
}

pub fn describe(rollout: &RolloutView) -> String {
    let mut out = format!("{}: {}\n", rollout.id, progress_line(rollout));
    for line in stage_details(rollout).iter().chain(&gateway_details(rollout)).chain(&rollout.problems) {
        out += &format!("  {}\n", escape_control(line));
    }
    if rollout.progress.waits_for_approval {
        out += &format!("  the next wave needs approval: {}\n", approval_command(rollout));
    }
    out
}

/// Returns the command that approves the next wave.
pub fn approval_command(rollout: &RolloutView) -> String {
    format!("tidegate rollout resume {} --wave {}", escape_control(&rollout.id), rollout.progress.wave + 2)
}

/// Returns the lines that say why the rollout is where it is.
fn stage_details(rollout: &RolloutView) -> Vec<String> {
    let progress = &rollout.progress;
    let phase = Phase::of(progress);
    let mut lines = Vec::new();
    if let Stage::Aborted { reason } = &progress.stage
        && !reason.is_empty()
    {
        lines.push(format!("aborted: {reason}"));
    }
    if let Some(reason) = &progress.paused {
        lines.push(if reason.is_empty() { "paused without a reason".to_owned() } else { format!("paused: {reason}") });
    }
    if !rollout.reason.is_empty() {
        lines.push(format!("reason: {}", rollout.reason));
    }
    if progress.held > 0 {
        let or_newer = if is_upgrade(progress) { ", or run a newer version" } else { "" };
        lines.push(format!("{} gateways were skipped because they were in another rollout{or_newer}", progress.held));
    }
    if phase == Phase::Completed && incomplete_count(progress) > 0 {
        let Progress { members, succeeded, failed, absent, .. } = progress;
        let silent = members.saturating_sub(succeeded + failed + absent);
        lines.push(format!(
            "partially complete: {failed} failed, {absent} offline, {silent} not reported; gateways that come back \
             still receive it"
        ));
    }
    if let Some(until_ms @ 1..) = progress.soaks_until_ms
        && phase == Phase::Running
    {
        let until = Timestamp::from_unix_ms(i64::try_from(until_ms).unwrap_or(i64::MAX));
        lines.push(format!("soaking until {until} (by the server's clock)"));
    }
    if rollout.retired.all {
        lines.push("closed: gateways that join later do not receive it".to_owned());
    } else if !rollout.retired.groups.is_empty() {
        let groups = rollout.retired.groups.join(", ");
        lines.push(format!("closed for {groups}: gateways that join later do not receive it"));
    }
    lines
}

/// Returns the lines about the first gateways that have failed or are pending.
fn gateway_details(rollout: &RolloutView) -> Vec<String> {
    let progress = &rollout.progress;
    let mut lines = Vec::new();
    for (gateway, reason) in progress.failures.iter().take(FAILURES_SHOWN) {
        lines.push(format!("failed: {gateway}: {reason}"));
    }
    if progress.failures.len() > FAILURES_SHOWN {
        lines.push(format!("and {} more", progress.failed.saturating_sub(FAILURES_SHOWN)));
    }
    lines.extend(rollout.waiting.iter().take(FAILURES_SHOWN).map(|gateway| describe_pending(rollout, gateway)));
    let more = rollout.waiting_for.saturating_sub(rollout.waiting.len().min(FAILURES_SHOWN));
    if more > 0 {
        lines.push(format!("waiting for {more} more"));
    }
    lines
}

pub fn target_label(rollout: &RolloutView) -> String {
    let Some(model) = &rollout.progress.model else {
        return changes_label(rollout);
    };
    if is_upgrade(&rollout.progress) {
        return "upgrade".to_owned();
    }
    match model.mode {
        Mode::Off => format!("{} off", model.name),
        Mode::Shadow => format!("{} version {} as shadow", model.name, model.version),
        Mode::Active => format!("{} version {}", model.name, model.version),
    }
}

/// Says whose layers a rollout changes, such as "version 9 for fleet, press-7 and 12 more".
fn changes_label(rollout: &RolloutView) -> String {
    let shown = &rollout.changes[..rollout.changes.len().min(PLACES_SHOWN)];
    let mut places = Vec::from_iter(shown.iter().map(|change| change.name.as_str())).join(", ");
    if rollout.change_count > shown.len() {
        places += &format!(" and {} more", rollout.change_count - shown.len());
    }
    match (shown.iter().filter_map(|change| change.version).max(), &rollout.progress.layer) {
        (Some(version), _) => format!("version {version} for {places}"),
        (None, Some(layer)) if rollout.document.sha256.is_none() => format!("removal of the {layer} layer"),
        (None, _) if !rollout.is_revision => document_label(&rollout.document),
        (None, _) if shown.is_empty() => "the same revision again".to_owned(),
        (None, _) => format!("removal for {places}"),
    }
}

fn is_upgrade(progress: &Progress) -> bool {
    progress.model.as_ref().is_some_and(|model| model.name.as_str() == release::NAME)
}

pub fn describe_pending(rollout: &RolloutView, gateway: &WaitingView) -> String {
    let state = if let Some(reason) = &gateway.refused {
        format!("rejected the message: {reason}")
    } else if !gateway.present {
        "offline".to_owned()
    } else if rollout.progress.model.is_none() {
        // A gateway does not report the start of a trial.
        "online; its trial may wait for the next event from a device, and ends within 85 s by default".to_owned()
    } else {
        match (gateway.model, gateway.scored) {
            (Some(outcome @ (ModelOutcome::Active | ModelOutcome::Shadowing)), Some(scored)) => {
                format!("{}, {}", outcome.text(), describe_scored(scored, rollout.plan.gates.events_min()))
            }
            (Some(ModelOutcome::Fetched), _) if is_upgrade(&rollout.progress) => {
                "online; it restarts, and the new program's trial takes 10 min by default".to_owned()
            }
            (Some(outcome), _) => format!("online, {}", outcome.text()),
            (None, _) => "online; it has not reported a finished download".to_owned(),
        }
    };
    format!("waiting for {}: {state}", gateway.name)
}

fn describe_scored(scored: u64, needed: u64) -> String {
    if scored >= needed {
        return format!("{scored} events scored");
    }
    let count = format!("{scored} of {needed} events scored");
    if scored > 0 {
        return count;
    }
    format!("{count}; it needs an [[inference]] table, a device that sends the model's inputs, and full windows")
}

/// Returns whether the gateways can get the change at different times. Otherwise the waves say nothing.
pub fn has_waves(progress: &Progress) -> bool {
    progress.waves > 1 && progress.members > 1
}

pub fn progress_line(rollout: &RolloutView) -> String {
    let progress = &rollout.progress;
    let Progress { waves, members, exposed, succeeded, failed, absent, .. } = progress;
    let target = target_label(rollout);
    let in_wave =
        if has_waves(progress) { format!(" in wave {} of {waves}", progress.wave + 1) } else { String::new() };
    match Phase::of(progress) {
        Phase::Draft => format!("{target}, a draft for {members} gateways"),
        Phase::Completed => format!("{target}, completed: {succeeded} of {members} gateways"),
        Phase::Aborted => {
            let result = if is_upgrade(progress) { "only committed upgrades stay" } else { "all are told to revert" };
            format!(
                "{target}, aborted{in_wave}: {exposed} of {members} gateways received it, {failed} \
                 failed, {result}"
            )
        }
        phase @ (Phase::Running | Phase::Paused) => {
            let soaking = if phase == Phase::Running && progress.soaks_until_ms.is_some() { ", soaking" } else { "" };
            format!(
                "{target}, {}{in_wave}: {exposed} of {members} gateways, {succeeded} ok, {failed} \
                 failed, {absent} offline, {} pending{soaking}",
                phase.text(),
                rollout.waiting_for,
            )
        }
    }
}

/// Counts the target gateways that were skipped, failed, are offline or have not reported.
pub fn incomplete_count(progress: &Progress) -> usize {
    progress.held + progress.members.saturating_sub(progress.succeeded)
}
