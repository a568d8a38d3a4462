//! Shows the damage in the server's files and in its backup.

use std::path::Path;

use super::check::Check;
use super::finding::Finding;
use crate::installation::fleet_state;
use crate::terminal::text::ago;
use tidegate_api::damage::{Damage, REPAIR, ScrubStatus};
use tidegate_cloud::problems::damage_problem;
use tidegate_cloud::scrub::config_files::{ConfigFiles, Fault, FaultyFile};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::event::Timestamp;
use tidegate_fleet::problem::Problem;

const CHECK: &str = "damage";

/// Returns a line for each file of a problem with damage, except the first one, which the problem names itself.
pub fn further_files(problem: &Problem, files: &[Damage]) -> String {
    let files = files.iter().map(damage_problem).filter(|file| file.code == problem.code);
    files.skip(1).flat_map(|file| ["\n".to_owned(), file.text()]).collect()
}

/// Says why a server whose data disk is not mounted does not start.
pub fn missing_state(config: CloudConfig) -> Check {
    Check::blocking("disk", move || match fleet_state::ensure_present(&config) {
        Ok(()) => Vec::new(),
        Err(error) => vec![Finding::from_error("disk", &error, "the server does not start", "")],
    })
}

/// Compares the configuration with its second copy. With such damage, the server may be unable to answer.
pub fn config_files(config_file: &Path) -> Vec<Finding> {
    let Some(files) = ConfigFiles::load(config_file) else { return Vec::new() };
    let finding = |file: FaultyFile| {
        let what = format!("{}: {}", file.path.display(), file.fault);
        Finding::warning(CHECK, what, "the next start or command may fail", REPAIR)
    };
    let names = files.names();
    // Other checks say what is invalid.
    names
        .iter()
        .filter_map(|name| files.fault_of(name))
        .filter(|file| file.fault != Fault::Invalid)
        .map(finding)
        .collect()
}

/// Says when all files were last read, unless that has failed.
pub fn last_pass(scrub: &ScrubStatus) -> Option<Finding> {
    if scrub.problem.is_some() {
        return None;
    }
    let Some(at_ms) = scrub.complete_ms else {
        return Some(Finding::ok(CHECK, "the first monthly read of all files begins a day after the first start"));
    };
    let time = Timestamp::from_unix_ms(at_ms).to_string();
    Some(Finding::ok(CHECK, format!("all files were last read {}", ago(Some(&time)))))
}
