//! Implements `--wait`: polls rollouts until they finish, and prints their progress.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::status::{Phase, approval_command, describe, describe_pending, has_waves, incomplete_count, progress_line};
use crate::client::cloud::CloudClient;
use crate::client::gateway_state::state as gateway_state;
use crate::terminal::error::{CliError, EXIT_TEMPORARY};
use crate::terminal::interrupt::{self, Outcome};
use crate::terminal::text::{escape_control, pluralize, rough_duration};
use tidegate_api::gateways::GatewayView;
use tidegate_api::rollouts::{Progress, RolloutView};
use tidegate_api::routes::Operation;
use tidegate_common::sys::clock::Clock;
use tidegate_config::units::parse_duration;
use tidegate_fleet::artifact::Mode;
use tidegate_fleet::report::ModelOutcome;

/// Exit code for a rollout that completed without reaching all of its gateways.
pub const EXIT_PARTIAL: u8 = 2;

/// Exit code after Ctrl-C, following the shell convention (128 + SIGINT).
const EXIT_INTERRUPTED: u8 = 130;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum time that `--wait` tolerates an unreachable cloud API. It is long enough for a restart.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

/// Maximum number of unfinished gateways that the progress output lists by name.
const GATEWAYS_LISTED_MAX: usize = 10;

/// Delay before a pending gateway is named in the progress output. Gateways that reject the update are named
/// immediately.
const LIST_PENDING_AFTER: Duration = Duration::from_secs(10);

#[derive(clap::Args, Clone, Debug)]
pub struct WaitArgs {
    /// Wait until the rollout finishes, and show its progress
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this time, such as 10min; the rollout continues
    #[arg(long, value_name = "TIME", requires = "wait", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
}

/// Prints the progress of the rollouts `ids` until all have finished. The worst outcome determines the exit code.
///
/// Gateways in `named` that do not run the rollout's target are listed by name. Ctrl-C stops only the waiting.
pub fn wait(
    cloud: &CloudClient,
    ids: &[String],
    named: &[String],
    timeout: Option<Duration>,
) -> Result<String, CliError> {
    let internal = |e: std::io::Error| CliError::internal(format!("cannot wait for the rollout: {e}"));
    let mut watcher = RolloutWatcher::new(cloud.clone(), ids, named, timeout);
    match interrupt::run("wait", move || watcher.run()).map_err(internal)? {
        Outcome::Finished(result) => result,
        Outcome::Interrupted => {
            Err(CliError { code: EXIT_INTERRUPTED, message: format!("stopped waiting; {}", still_running_hint(ids)) })
        }
        Outcome::Panicked => Err(CliError::internal("the thread that polls the rollout ended unexpectedly")),
    }
}

fn still_running_hint(ids: &[String]) -> String {
    let each = |verb: &str| ids.iter().map(|id| format!("\n  tidegate rollout {verb} {id}")).collect::<String>();
    format!("the rollout continues. To inspect or abort it:{}{}", each("show"), each("abort"))
}

struct RolloutWatcher {
    cloud: CloudClient,
    open: BTreeMap<String, PrintedProgress>,
    ids: Vec<String>,
    named: Vec<String>,
    timeout: Option<Duration>,
    started: Instant,
}

#[derive(Default)]
struct PrintedProgress {
    line: String,
    problems: usize,
    /// The wave whose soak was announced.
    soaking_wave: Option<usize>,
    gateways: BTreeMap<String, PendingGateway>,
}

struct PendingGateway {
    /// When it was first seen pending.
    since: Instant,
    /// The last line that was printed about it.
    line: String,
    /// Its first count of scored events above zero, and when that was seen.
    first_count: Option<(u64, Instant)>,
}

impl PendingGateway {
    fn new() -> Self {
        Self { since: Instant::now(), line: String::new(), first_count: None }
    }

    /// Notes a count of scored events, and estimates the seconds until it reaches `needed`.
    fn estimate_seconds(&mut self, scored: u64, needed: u64, now: Instant) -> Option<u64> {
        // A gateway that restarts counts anew.
        self.first_count.take_if(|(first, _)| scored < *first);
        if scored == 0 || scored >= needed {
            return None;
        }
        let (first, seen_at) = *self.first_count.get_or_insert((scored, now));
        (now - seen_at).as_secs().saturating_mul(needed - scored).checked_div(scored - first)
    }
}

/// How a rollout has ended, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Ending {
    Complete,
    /// It has completed without reaching all of its gateways.
    Partial,
    /// It was aborted or is paused.
    Failed,
}

impl RolloutWatcher {
    fn new(cloud: CloudClient, ids: &[String], named: &[String], timeout: Option<Duration>) -> Self {
        let open = ids.iter().map(|id| (id.clone(), PrintedProgress::default())).collect();
        Self { cloud, open, ids: ids.to_vec(), named: named.to_vec(), timeout, started: Instant::now() }
    }

    fn run(&mut self) -> Result<String, CliError> {
        let mut worst = Ending::Complete;
        let mut summary = String::new();
        let mut last_answer = Instant::now();
        loop {
            let open_ids: Vec<String> = self.open.keys().cloned().collect();
            for id in open_ids {
                let rollout: RolloutView = match self.cloud.get(Operation::GetRollout.at(&[&id])) {
                    Ok(rollout) => rollout,
                    Err(e) if e.code == EXIT_TEMPORARY && last_answer.elapsed() < OUTAGE_MAX => continue,
                    Err(e) => return Err(e),
                };
                last_answer = Instant::now();
                let Some(ending) = ending(&rollout.progress) else {
                    self.print_progress(&id, &rollout);
                    continue;
                };
                self.open.remove(&id);
                worst = worst.max(ending);
                summary += &describe(&rollout);
                if ending == Ending::Partial {
                    summary += &self.list_incomplete(&rollout);
                }
            }
            if self.open.is_empty() {
                break;
            }
            if self.timeout.is_some_and(|timeout| self.started.elapsed() >= timeout) {
                let hint = still_running_hint(&self.open.keys().cloned().collect::<Vec<_>>());
                let waited = self.started.elapsed().as_secs();
                return Err(CliError::temporary(format!("{summary}timed out after {waited} s; {hint}")));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        match worst {
            Ending::Complete => Ok(summary),
            Ending::Partial => Err(CliError { code: EXIT_PARTIAL, message: summary.trim_end().to_owned() }),
            Ending::Failed => Err(CliError::failed(summary.trim_end())),
        }
    }

    fn print_progress(&mut self, id: &str, rollout: &RolloutView) {
        let Some(printed) = self.open.get_mut(id) else { return };
        let prefix = if self.ids.len() > 1 { format!("{id}: ") } else { String::new() };
        if printed.line.is_empty() {
            eprintln!("{prefix}{}", goal(rollout));
        }
        for line in printed.new_lines(rollout, self.started).into_iter().chain(printed.new_soak(rollout)) {
            eprintln!("{prefix}{line}");
        }
    }

    /// Lists the gateways named on the command line that are not running the configuration or model that the rollout
    /// delivers.
    fn list_incomplete(&self, rollout: &RolloutView) -> String {
        let mut out = String::new();
        for name in self.named.iter().take(GATEWAYS_LISTED_MAX) {
            let Ok(gateway) = self.cloud.gateway(name) else { continue };
            if !runs_target(&gateway, rollout) {
                let other = gateway.rollout.as_ref().map(|id| format!(", in {id}")).unwrap_or_default();
                out += &format!("  not updated: {name}: {}{other}\n", gateway_state(&gateway));
            }
        }
        out
    }
}

/// Returns `true` if the gateway has reported that it runs the rollout's document or model version.
fn runs_target(gateway: &GatewayView, rollout: &RolloutView) -> bool {
    let Some(model) = &rollout.progress.model else {
        return gateway.committed.as_ref().is_some_and(|running| running.document.sha256 == rollout.document.sha256);
    };
    let wanted = match model.mode {
        Mode::Active => ModelOutcome::Active,
        Mode::Shadow => ModelOutcome::Shadowing,
        Mode::Off => ModelOutcome::Off,
    };
    let mut results = gateway.models.reported.iter();
    results.any(|result| result.name == model.name && result.version == model.version && result.outcome == wanted)
}

/// Says when the waiting will end.
fn goal(rollout: &RolloutView) -> String {
    let Progress { members, waves, .. } = rollout.progress;
    let in_waves = if has_waves(&rollout.progress) { format!(" in {waves} waves") } else { String::new() };
    format!("waiting for the result from {}{in_waves}; Ctrl-C stops only the waiting", pluralize(members, "gateway"))
}

/// Returns `None` while the rollout goes on.
fn ending(progress: &Progress) -> Option<Ending> {
    match Phase::of(progress) {
        Phase::Completed if incomplete_count(progress) == 0 => Some(Ending::Complete),
        Phase::Completed => Some(Ending::Partial),
        Phase::Aborted | Phase::Paused => Some(Ending::Failed),
        Phase::Draft | Phase::Running => None,
    }
}

impl PrintedProgress {
    /// Returns a line about the current wave's soak, once.
    fn new_soak(&mut self, rollout: &RolloutView) -> Option<String> {
        let wave = rollout.progress.wave;
        let left_ms = rollout.progress.soaks_until_ms?.checked_sub(Clock::system().unix_ms_or_zero())?;
        if self.soaking_wave.replace(wave) == Some(wave) {
            return None;
        }
        let left = rough_duration(left_ms.div_ceil(1000));
        let subject =
            if has_waves(&rollout.progress) { format!("wave {}", wave + 1) } else { "each gateway".to_owned() };
        let id = escape_control(&rollout.id);
        let mut line = format!(
            "  waiting for the soak: {subject} must stay healthy for about {left} more (--soak); to skip that: \
             tidegate rollout promote {id}"
        );
        if rollout.has_staged_change {
            line += "\n  the server stores new receivers, rules, names and labels when the rollout completes";
        }
        Some(line)
    }

    /// Returns the progress lines that have changed since the previous call.
    fn new_lines(&mut self, rollout: &RolloutView, started: Instant) -> Vec<String> {
        let mut lines = Vec::new();
        let mut line = progress_line(rollout);
        if rollout.progress.waits_for_approval {
            line += &format!("; the next wave needs: {}", approval_command(rollout));
        }
        if line != self.line {
            lines.push(line.clone());
            self.line = line;
        }
        // The text of a problem changes with every log event, so track problems by count to print each only once.
        lines.extend(rollout.problems.iter().skip(self.problems).map(|problem| format!("  {problem}")));
        self.problems = self.problems.max(rollout.problems.len());
        let mut before = std::mem::take(&mut self.gateways);
        for gateway in rollout.waiting.iter().take(GATEWAYS_LISTED_MAX) {
            let mut pending = before.remove(&gateway.gateway).unwrap_or_else(PendingGateway::new);
            let needed = rollout.plan.gates.events_min();
            let scored = gateway.scored.filter(|_| gateway.present);
            let seconds = scored.and_then(|scored| pending.estimate_seconds(scored, needed, Instant::now()));
            let line = describe_pending(rollout, gateway);
            let waited = pending.since.elapsed().min(started.elapsed());
            let is_due = waited >= LIST_PENDING_AFTER || gateway.refused.is_some();
            if is_due && line != pending.line {
                let left = seconds.map(|seconds| format!("; about {} more", rough_duration(seconds)));
                lines.push(format!("  {line}{}", left.unwrap_or_default()));
                pending.line = line;
            }
            self.gateways.insert(gateway.gateway.clone(), pending);
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::rollouts::{Stage, WaitingView};

    #[test]
    fn rollout_wait_exits_zero_only_when_all_gateways_succeed() {
        let complete = || Progress { stage: Stage::Completed, members: 3, succeeded: 3, ..Progress::default() };
        let running = || Progress { stage: Stage::Running, ..complete() };
        for (progress, expected) in [
            (complete(), Some(Ending::Complete)),
            (Progress { held: 1, ..complete() }, Some(Ending::Partial)),
            (Progress { succeeded: 2, absent: 1, ..complete() }, Some(Ending::Partial)),
            (Progress { succeeded: 2, failed: 1, ..complete() }, Some(Ending::Partial)),
            (Progress { stage: Stage::Aborted { reason: String::new() }, ..complete() }, Some(Ending::Failed)),
            (Progress { paused: Some("lunch".to_owned()), ..running() }, Some(Ending::Failed)),
            (running(), None),
        ] {
            assert_eq!(ending(&progress), expected, "{progress:?}");
        }
    }

    #[test]
    fn time_left_follows_the_rate_of_scores_also_after_a_restart() {
        let mut pending = PendingGateway::new();
        let start = Instant::now();
        for (minute, scored, minutes_left) in
            [(0, 0, None), (10, 1, None), (21, 12, Some(18)), (22, 0, None), (23, 2, None), (24, 4, Some(13))]
        {
            let seconds = pending.estimate_seconds(scored, 30, start + Duration::from_secs(minute * 60));
            assert_eq!(seconds.map(|seconds| seconds / 60), minutes_left, "minute {minute}");
        }
    }

    #[test]
    fn rollout_wait_prints_pending_gateways_only_on_change() {
        let rollout = |refused: Option<&str>| {
            let refused = refused.map(str::to_owned);
            RolloutView {
                id: "r".to_owned(),
                progress: Progress { stage: Stage::Running, waits_for_approval: true, ..Progress::default() },
                waiting: vec![WaitingView {
                    gateway: "press-7".to_owned(),
                    name: "press-7".to_owned(),
                    present: true,
                    last_seen_at: None,
                    refused,
                    model: None,
                    scored: None,
                }],
                ..RolloutView::default()
            }
        };
        let mut printed = PrintedProgress::default();
        let first = printed.new_lines(&rollout(None), Instant::now());
        assert!(first.len() == 1 && first[0].contains("rollout resume r --wave 2"), "{first:?}");
        let refused = printed.new_lines(&rollout(Some("unknown-key: x")), Instant::now());
        assert!(
            refused.len() == 1 && refused[0].contains("press-7") && refused[0].contains("unknown-key"),
            "{refused:?}"
        );
        assert!(printed.new_lines(&rollout(Some("unknown-key: x")), Instant::now()).is_empty());
    }
}
