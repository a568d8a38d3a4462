//! Implements `--wait`: polls rollouts until they finish, and prints their progress.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::status::{describe, describe_pending, incomplete_count, progress_line, stage};
use crate::shared::cloud_client::{CloudClient, encode};
use crate::shared::error::{CliError, EXIT_FAILED, EXIT_TEMPORARY};
use crate::shared::gateway_state::state as gateway_state;
use crate::shared::interrupt::{self, Outcome};
use crate::shared::text::text;
use tidegate_config::units::parse_duration;

/// Exit code for a rollout that completed without reaching all of its gateways.
pub const EXIT_PARTIAL: u8 = 2;

/// Exit code after Ctrl-C, following the shell convention (128 + SIGINT).
const EXIT_INTERRUPTED: u8 = 130;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum time that `--wait` tolerates an unreachable cloud API. It is long enough for a standby cloud process to take
/// over.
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
    /// For each pending gateway: when it was first seen pending, and the last line printed about it.
    gateways: BTreeMap<String, (Option<Instant>, String)>,
}

impl RolloutWatcher {
    fn new(cloud: CloudClient, ids: &[String], named: &[String], timeout: Option<Duration>) -> Self {
        let open = ids.iter().map(|id| (id.clone(), PrintedProgress::default())).collect();
        Self { cloud, open, ids: ids.to_vec(), named: named.to_vec(), timeout, started: Instant::now() }
    }

    fn run(&mut self) -> Result<String, CliError> {
        let (mut finished, mut answered) = (Vec::<(u8, String)>::new(), Instant::now());
        while !self.open.is_empty() {
            let open_ids: Vec<String> = self.open.keys().cloned().collect();
            for id in open_ids {
                let rollout = match self.cloud.get(&format!("/v1/rollouts/{}", encode(&id))) {
                    Ok(rollout) => rollout,
                    Err(e) if e.code == EXIT_TEMPORARY && answered.elapsed() < OUTAGE_MAX => continue,
                    Err(e) => return Err(e),
                };
                answered = Instant::now();
                if let Some(code) = final_exit_code(&rollout) {
                    self.open.remove(&id);
                    finished.push((code, describe(&rollout) + &self.list_incomplete(code, &rollout)));
                } else if let Some(reported) = self.open.get_mut(&id) {
                    let several = self.ids.len() > 1;
                    reported.new_lines(&rollout, self.started).iter().for_each(|news| match several {
                        true => eprintln!("{id}: {news}"),
                        false => eprintln!("{news}"),
                    });
                }
            }
            if !self.open.is_empty() {
                if self.timeout.is_some_and(|timeout| self.started.elapsed() >= timeout) {
                    let open: Vec<String> = self.open.keys().cloned().collect();
                    let last: String = finished.into_iter().map(|(_, text)| text).collect();
                    let waited = self.started.elapsed().as_secs();
                    return Err(CliError::temporary(format!(
                        "{last}timed out after {waited} s; {}",
                        still_running_hint(&open)
                    )));
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        // Report the worst outcome: failed, then partially complete, then complete.
        let code = finished
            .iter()
            .map(|(code, _)| *code)
            .min_by_key(|code| [EXIT_FAILED, EXIT_PARTIAL, 0].iter().position(|c| c == code));
        let text: String = finished.into_iter().map(|(_, text)| text).collect();
        match code.unwrap_or(0) {
            0 => Ok(text),
            code => Err(CliError { code, message: text.trim_end().to_owned() }),
        }
    }

    /// Lists the gateways named on the command line that are not running the configuration or model that the rollout
    /// delivers.
    fn list_incomplete(&self, code: u8, rollout: &Value) -> String {
        let mut out = String::new();
        if code != EXIT_PARTIAL {
            return out;
        }
        for name in self.named.iter().take(GATEWAYS_LISTED_MAX) {
            let Ok(gateway) = self.cloud.get(&format!("/v1/gateways/{}", encode(name))) else { continue };
            if !runs_target(&gateway, rollout) {
                let other = gateway["rollout"].as_str().map(|id| format!(", in {id}")).unwrap_or_default();
                let _ = writeln!(out, "  not updated: {name}: {}{other}", gateway_state(&gateway)); // writing to a string cannot fail
            }
        }
        out
    }
}

/// Returns `true` if the gateway has reported that it runs the rollout's document or model version.
fn runs_target(gateway: &Value, rollout: &Value) -> bool {
    let model = &rollout["model"];
    if !model.is_object() {
        return !gateway["committed"].is_null() && gateway["committed"]["sha256"] == rollout["document"]["sha256"];
    }
    let done = match model["mode"].as_str() {
        Some("shadow") => "shadowing",
        Some("off") => "off",
        _ => "active",
    };
    let reported = gateway["models"]["reported"].as_array().map(Vec::as_slice).unwrap_or_default();
    reported
        .iter()
        .any(|told| told["name"] == model["name"] && told["version"] == model["version"] && told["outcome"] == done)
}

/// Returns the exit code if the rollout has completed, was aborted or is paused.
fn final_exit_code(rollout: &Value) -> Option<u8> {
    match &*stage(rollout) {
        "completed" if incomplete_count(rollout) == 0 => Some(0),
        "completed" => Some(EXIT_PARTIAL),
        "aborted" | "paused" => Some(EXIT_FAILED),
        _ => None,
    }
}

impl PrintedProgress {
    /// Returns the progress lines that have changed since the previous call.
    fn new_lines(&mut self, rollout: &Value, started: Instant) -> Vec<String> {
        let mut news = Vec::new();
        let mut now = progress_line(rollout);
        if rollout["waits_for_approval"] == true {
            let id = text(rollout, "id");
            let _ = write!(now, "; the next wave needs: tidegate rollout approve {id}"); // writing to a string cannot fail
        }
        if now != self.line {
            news.push(now.clone());
            self.line = now;
        }
        // The text of a problem changes with every log event, so track problems by count to print each only once.
        let problems = rollout["problems"].as_array().map(Vec::as_slice).unwrap_or_default();
        let new_problems = problems.iter().skip(self.problems).filter_map(serde_json::Value::as_str);
        news.extend(new_problems.map(|problem| format!("  {problem}")));
        self.problems = self.problems.max(problems.len());
        let waiting = rollout["waiting"].as_array().map(Vec::as_slice).unwrap_or_default();
        let before = std::mem::take(&mut self.gateways);
        for gateway in waiting.iter().take(GATEWAYS_LISTED_MAX) {
            let name = gateway["gateway"].as_str().unwrap_or_default().to_owned();
            let (since, mut reported) = before.get(&name).cloned().unwrap_or_default();
            let since = since.unwrap_or_else(Instant::now);
            let state = describe_pending(rollout, gateway);
            let is_due = since.elapsed().min(started.elapsed()) >= LIST_PENDING_AFTER || gateway["refused"].is_string();
            if is_due && state != reported {
                news.push(format!("  {state}"));
                reported = state;
            }
            self.gateways.insert(name, (Some(since), reported));
        }
        news
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rollout_wait_exits_zero_only_when_all_gateways_succeed() {
        let rollout = |change: Value| {
            let mut rollout = json!({ "stage": "completed", "members": 3, "succeeded": 3, "held": 0 });
            change.as_object().unwrap().iter().for_each(|(key, value)| rollout[key] = value.clone());
            final_exit_code(&rollout)
        };
        assert_eq!(rollout(json!({})), Some(0));
        assert_eq!(rollout(json!({ "held": 1 })), Some(2));
        assert_eq!(rollout(json!({ "succeeded": 2, "absent": 1 })), Some(2));
        assert_eq!(rollout(json!({ "succeeded": 2, "failed": 1 })), Some(2));
        assert_eq!(rollout(json!({ "stage": { "aborted": { "reason": "" } } })), Some(1));
        assert_eq!(rollout(json!({ "stage": "running", "paused": "lunch" })), Some(1));
        assert_eq!(rollout(json!({ "stage": "running", "paused": null })), None);
    }

    #[test]
    fn rollout_wait_prints_pending_gateways_only_on_change() {
        let rollout = |refused: Value| {
            json!({
                "id": "r", "stage": "running", "paused": null, "waits_for_approval": true,
                "waiting": [{ "gateway": "press-7", "present": true, "refused": refused }],
            })
        };
        let mut told = PrintedProgress::default();
        let first = told.new_lines(&rollout(Value::Null), Instant::now());
        assert!(first.len() == 1 && first[0].contains("rollout approve r"), "{first:?}");
        let refused = told.new_lines(&rollout(json!("unknown-key: x")), Instant::now());
        assert!(
            refused.len() == 1 && refused[0].contains("press-7") && refused[0].contains("unknown-key"),
            "{refused:?}"
        );
        assert!(told.new_lines(&rollout(json!("unknown-key: x")), Instant::now()).is_empty());
    }
}
