//! Runs the server with one fault, and judges its answers.

use std::fs;
use std::time::{Duration, Instant};

use super::faults::{Damage, Fault};
use super::original::{EXPIRED, Original, RECENT};
use super::results::Question;
use crate::support::binary;
use crate::support::process::{pause_since, run_with_env};

/// Only a hang exceeds this. The broker retries each read of a bad sector for seconds.
const PATIENCE: Duration = Duration::from_secs(120);
const LOST_FILES_HEADING: &str = "These files cannot be read from the backup:";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Every answer was as before, and no damage was reported.
    NoEffect,
    /// Every answer was as before, and the damage was reported.
    Reported,
    /// The server named the damage. Nothing was missing after one command.
    NamedThenHealed,
    /// The restore named the one file that it lacks, or the broker the entries that it kept only once.
    NamedLoss,
}

pub fn run(original: &mut Original, fault: &Fault) -> Result<Outcome, String> {
    let intact = fs::read(&fault.file.path).unwrap();
    fault.apply(&original.bad_sector);
    original.server.env =
        if fault.damage == Damage::BadSector { original.bad_sector.env().to_vec() } else { Vec::new() };
    if fault.file.kind.starts_with("backup") {
        return restore(original);
    }
    let outcome = repair(original, fault)?;
    // No question uses the keys, for example.
    let is_constant = !fault.file.kind.starts_with("server/data/") && !fault.file.kind.contains("second-copy");
    if is_constant && fs::read(&fault.file.path).ok() != Some(intact) {
        return Err("the file is still damaged".to_owned());
    }
    if outcome == Outcome::NoEffect && (is_constant || fault.file.kind.ends_with(".parquet")) {
        return Err("the damage was not reported".to_owned());
    }
    Ok(outcome)
}

fn repair(original: &mut Original, fault: &Fault) -> Result<Outcome, String> {
    let is_running = start(original)?;
    if !is_running && !original.server.log().contains(fault.file_name()) {
        return Err("the server does not start, and does not name the file".to_owned());
    }
    let was_whole = is_running && is_whole_or_names_lack(original, fault)?;

    let line = ["backup", "repair", "--config", original.server.config()];
    let (code, out, err) = run_with_env(binary(), &original.server.env, &line);
    // No copy has the entries of a lane, of the reports or of an inbox. But every answer must still be as before.
    let mut unhealed = out.lines().filter(|line| line.starts_with("damaged ")).peekable();
    let has_lost_entries = fault.file.kind.contains("broker/segments")
        && unhealed.peek().is_some()
        && unhealed.all(|line| line.contains("replays lack them") || line.contains("state is sent again"));
    let (code, out, err) = if has_lost_entries {
        run_with_env(binary(), &original.server.env, &[&line[..], &["--accept-loss"][..]].concat())
    } else {
        (code, out, err)
    };
    if code != 0 {
        return Err(format!("the repair ends with {code}: {out}{err}"));
    }
    if !is_running && !start(original)? {
        return Err(format!("the server does not start after the repair: {out}{err}"));
    }
    for (question, before) in &original.before {
        retry(|| {
            let answer = original.operator.ask(*question)?;
            if answer.rows == *before && answer.lacks.is_empty() {
                return Ok(());
            }
            Err(format!("after the repair, {}\n{out}", answer.describe_difference(*question, before)))
        })?;
    }
    let damage = retry(|| original.operator.damage())?;
    if let Some(left) = damage.iter().find(|damage| damage["is_healed"] != true) {
        return Err(format!("the repair has succeeded, but has left {left}"));
    }
    if has_lost_entries {
        return Ok(Outcome::NamedLoss);
    }
    if !was_whole {
        return Ok(Outcome::NamedThenHealed);
    }
    Ok(if damage.is_empty() && !out.contains(fault.file_name()) { Outcome::NoEffect } else { Outcome::Reported })
}

/// Judges the first answer to each question. Returns whether all are as before, and fails if one differs in silence.
fn is_whole_or_names_lack(original: &Original, fault: &Fault) -> Result<bool, String> {
    let operator = &original.operator;
    let mut is_whole = true;
    for (question, before) in &original.before {
        let answer = retry(|| operator.ask(*question))?;
        if answer.rows == *before {
            continue;
        }
        is_whole = false;
        let names_file = |note: &String| note.contains(fault.file_name());
        let is_named = match question {
            // The server has these twice.
            Question::Fleet(..) | Question::Gateways | Question::Erasures => false,
            Question::Silences | Question::Audit => {
                let find = || operator.damage()?.iter().map(ToString::to_string).find(names_file).ok_or(String::new());
                retry(find).is_ok()
            }
            Question::Export | Question::Devices | Question::Chart(_) => {
                answer.lacks.iter().any(names_file) && !answer.has_wrong_rows(before)
            }
        };
        if !is_named {
            return Err(format!("before the repair, {}", answer.describe_difference(*question, before)));
        }
    }
    Ok(is_whole)
}

fn restore(original: &mut Original) -> Result<Outcome, String> {
    let backup = original.backup();
    let server = &original.server;
    fs::remove_dir_all(server.dir()).unwrap();
    let env = [server.env.as_slice(), &[("TIDEGATE_PASSPHRASE", server.passphrase())]].concat();
    let line = ["restore", backup.to_str().unwrap(), "--dir", server.dir().to_str().unwrap()];
    let (code, out, err) = run_with_env(binary(), &env, &line);
    let list = out.lines().skip_while(|line| *line != LOST_FILES_HEADING).skip(1);
    let lost: Vec<&str> = list.map_while(|line| line.strip_prefix("  - ")).collect();
    if !matches!((code, lost.len()), (0, 0) | (1, 1)) {
        return Err(format!("the restore ends with {code}: {out}{err}"));
    }
    // Starting a new repository would take more time than the rest of the trial.
    fs::remove_dir_all(backup).unwrap();
    if !start(original)? {
        return Err(format!("the restored server does not start: {out}{err}"));
    }

    let lost_file = lost.first().copied().unwrap_or_default();
    lacks_only(original, lost_file).map_err(|difference| format!("after the restore, {difference}\n{out}"))?;
    if !lost.is_empty() {
        return Ok(Outcome::NamedLoss);
    }
    Ok(if out.contains("Damage in the backup") { Outcome::Reported } else { Outcome::NoEffect })
}

/// Fails if a restored server differs by more than the content of `lost_file`, which is empty if none is lost.
fn lacks_only(original: &Original, lost_file: &str) -> Result<(), String> {
    for (question, before) in &original.before {
        if matches!(question, Question::Chart(_)) && holds(lost_file, *question, "") {
            continue;
        }
        if *question == Question::Audit {
            // The audit learns of a missing file within seconds.
            retry(|| {
                let audit = original.operator.ask(*question)?;
                let is_whole = audit.rows == *before && audit.lacks.is_empty();
                if is_whole == lost_file.contains("/telemetry/") {
                    return Err(audit.describe_difference(*question, before));
                }
                Ok(())
            })?;
            continue;
        }
        let answer = retry(|| original.operator.ask(*question))?;
        if answer.has_wrong_rows(before) || !answer.lost(before).iter().all(|row| holds(lost_file, *question, row)) {
            return Err(answer.describe_difference(*question, before));
        }
    }
    Ok(())
}

/// Returns whether only the backup's `file` had this row of the answer to `question`.
fn holds(file: &str, question: Question, row: &str) -> bool {
    let is_about = |device| match question {
        Question::Chart(drawn) => drawn == device,
        Question::Devices | Question::Export => row.contains(device),
        _ => false,
    };
    if let Some((_, day)) = file.split_once("/date=") {
        return question == Question::Export && row.contains(&format!(r#""time":"{}"#, &day[..10]));
    }
    let is_history = file.contains("history.db") || file.contains("periods/hours-");
    (file.contains(".ndjson") && is_about(RECENT)) || (is_history && is_about(EXPIRED))
}

/// Returns `true` once the server is ready, and `false` if it exits.
fn start(original: &mut Original) -> Result<bool, String> {
    original.server.process.restart();
    retry(|| {
        if original.server.exited().is_some() {
            return Ok(false);
        }
        original.operator.page("/readyz").map(|_| true)
    })
}

fn retry<T>(mut attempt: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let begun = Instant::now();
    loop {
        let result = attempt();
        if result.is_ok() || begun.elapsed() > PATIENCE {
            return result;
        }
        std::thread::sleep(pause_since(begun));
    }
}
