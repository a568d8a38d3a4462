//! Shows the damage in the server's files and in its backup.

use std::path::Path;

use super::check::Check;
use super::finding::Finding;
use crate::installation::fleet_state;
use crate::terminal::text::ago;
use tidegate_api::damage::{Damage, REPAIR, ScrubStatus};
use tidegate_api::status::Status;
use tidegate_cloud::scrub::config_files::{ConfigFiles, Fault, FaultyFile};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::event::Timestamp;

const CHECK: &str = "damage";

pub fn findings(status: &Status) -> Vec<Finding> {
    status.damage.iter().map(of_file).chain(status.scrub.as_ref().map(of_scrubber)).collect()
}

/// Says why a server whose data disk is not mounted does not start.
pub fn missing_state(config: CloudConfig) -> Check {
    Check::blocking(CHECK, move || match fleet_state::ensure_present(&config) {
        Ok(()) => Vec::new(),
        Err(error) => vec![Finding::from_error(CHECK, &error, "the server does not start", "")],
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

fn of_file(Damage { file, text, remedy, is_healed }: &Damage) -> Finding {
    if *is_healed {
        Finding::warning(CHECK, format!("healed {file}: {text}"), "more damage may follow", remedy)
    } else {
        Finding::error(CHECK, format!("{file}: {text}"), "the server works without the damaged part", remedy)
    }
}

fn of_scrubber(scrub: &ScrubStatus) -> Finding {
    match (&scrub.problem, scrub.complete_ms) {
        (Some(problem), _) => {
            let what = format!("not every file could be read: {problem}");
            Finding::warning(CHECK, what, "damage may go unnoticed", format!("fix that, and {REPAIR}"))
        }
        (None, Some(at_ms)) => {
            let time = Timestamp::from_unix_ms(at_ms).to_string();
            Finding::ok(CHECK, format!("all files were last read {}", ago(Some(&time))))
        }
        (None, None) => Finding::ok(CHECK, "the first monthly read of all files begins a day after the first start"),
    }
}
