//! `tidegate backup repair`: reads and heals all files of the server and of its backup, whether it runs or not.

use std::fs::{self, TryLockError};
use std::io::{self, IsTerminal as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;

use crate::client::cloud::CloudArgs;
use crate::installation::embedded;
use crate::installation::fleet_state;
use crate::installation::service::act_as_service;
use crate::server::process;
use crate::terminal::error::CliError;
use crate::terminal::output::{confirm, print};
use tidegate_api::damage::{self, Damage, RepairRequest, ScrubStatus};
use tidegate_api::routes::Operation;
use tidegate_api::status::Status;
use tidegate_cloud::scrub::Scrubber;
use tidegate_cloud::scrub::config_files::{ConfigFiles, Fault, FaultyFile};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks;

pub const AFTER: &str = "\
The server does this by itself once a month, and heals damage as soon as it meets it. Run this command to check now, or
if the server does not start. It needs no passphrase. It also undoes a deletion or an invalid edit of cloud.toml.

  sudo tidegate backup repair
  sudo tidegate backup repair --accept-loss     go on without what no copy has, or behind the backup

Exit codes: 0 nothing is missing; 1 something is; 64 invalid configuration; 75 not everything could be read.";

const INSTALLED_CONFIG: &str = "/etc/tidegate/cloud.toml";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Args, Clone, Debug)]
pub struct RepairArgs {
    /// Give up what cannot be healed, for good, which ends its alert
    #[arg(long)]
    accept_loss: bool,
    /// Server configuration file [default: the installed one]
    #[arg(short, long, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    config: Option<PathBuf>,
}

struct Outcome {
    damage: Vec<Damage>,
    /// Why not everything could be read.
    problem: Option<String>,
}

pub fn run(args: &RepairArgs) -> Result<(), CliError> {
    let request = RepairRequest { accept_loss: args.accept_loss };
    // The installed file may be the one that is missing.
    let file = embedded::cloud_config_file(args.config.as_deref()).unwrap_or_else(|| INSTALLED_CONFIG.into());
    let result = heal_config(&file, request);
    let shown = damage::list();
    shown.iter().for_each(show);
    result?;

    let config = embedded::load_cloud_config(Some(&file))?;
    if config.cloud.is_worker() {
        return Err(CliError::usage("a worker keeps no data; run this command beside the control process"));
    }
    fleet_state::ensure_present(&config)?;
    let outcome = match repair_stopped(&config, request)? {
        Some(outcome) => outcome,
        None => repair_running(file, request)?,
    };
    outcome.damage.iter().filter(|damage| !shown.contains(damage)).for_each(show);
    let unread = outcome.problem.map(|problem| format!("not everything could be read: {problem}"));
    let count = outcome.damage.iter().filter(|damage| !damage.is_healed).count();
    match (count, unread) {
        (0, None) => {
            print("Nothing is missing.\n");
            Ok(())
        }
        (0, Some(unread)) => Err(CliError::temporary(unread)),
        (_, None) => Err(CliError::failed(format!("{count} file(s) could not be healed"))),
        (_, Some(unread)) => Err(CliError::failed(format!("{count} file(s) could not be healed, and {unread}"))),
    }
}

fn show(Damage { file, text, remedy, is_healed }: &Damage) {
    let state = if *is_healed { "healed" } else { "damaged" };
    print(&format!("{state} {file}: {text}; {remedy}\n"));
}

/// Works with this user's rights, because the service may not write most of these files.
fn heal_config(config_file: &Path, request: RepairRequest) -> Result<(), CliError> {
    let Some(files) = ConfigFiles::load(config_file) else { return Ok(()) };
    let user = rustix::process::geteuid().as_raw();
    // A service that was broken into can put anything into its copy.
    let asks = !fs::symlink_metadata(files.copy_path()).is_ok_and(|copy| copy.uid() == user);
    for file in files.names().iter().filter_map(|name| files.fault_of(name)) {
        if request.accept_loss && file.is_optional && file.fault == Fault::Missing {
            continue;
        }
        let failed = |error| CliError::cannot_write(&file.path, &error);
        let _owner = process::act_as_path_owner(files.dir(), &file.path).map_err(failed)?;
        show_returning_lines(&file);
        if asks && !io::stdin().is_terminal() {
            return Err(CliError::failed(format!(
                "{}: {}; the service can write its second copy, so run this command in a terminal to confirm that copy",
                file.path.display(),
                file.fault
            )));
        }
        if !asks || confirm(&format!("{}: {}. Take its second copy?", file.path.display(), file.fault))? {
            file.put_back().map_err(failed)?;
        }
    }
    Ok(())
}

/// Shows the settings and operators that come back. Somebody may have removed them since the server made its copy.
fn show_returning_lines(file: &FaultyFile) {
    if file.path.extension().is_none_or(|extension| extension != "toml") {
        return;
    }
    let current = fs::read(&file.path).unwrap_or_default();
    let current = String::from_utf8_lossy(&current);
    let mut out = String::new();
    for line in String::from_utf8_lossy(&file.good_content()).lines() {
        if !current.lines().any(|kept| kept == line) {
            out += &format!("  {line}\n");
        }
    }
    if !out.is_empty() {
        print(&format!("These lines return to {}. Remove those that you no longer want:\n{out}", file.path.display()));
    }
}

/// Returns `None` if the server runs. One that starts meanwhile waits for the lock.
fn repair_stopped(config: &CloudConfig, request: RepairRequest) -> Result<Option<Outcome>, CliError> {
    let dir = &config.cloud.data_dir;
    fs::metadata(dir).map_err(|error| CliError::cannot_read(dir, &error))?;
    let _service = act_as_service(dir)?;
    let lock = process::open_lock_file(dir).map_err(|error| CliError::cannot_write(dir, &error))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(None),
        Err(TryLockError::Error(error)) => return Err(CliError::cannot_write(dir, &error)),
    }
    print("The server is stopped. It checks and heals the fleet's state when you start it.\n");
    let scrubber = Scrubber::open(config, &Clock::system());
    let repairing = scrubber.clone();
    // A new thread has the rights of this one.
    let thread = tasks::thread("repair", move || repairing.repair(request)).map_err(CliError::temporary)?;
    let mut shown_at = Instant::now();
    while !thread.is_finished() {
        pause(&scrubber.status(), &mut shown_at);
    }
    thread.join().map_err(|panic| CliError::internal(tasks::panic_message(&*panic)))?;
    Ok(Some(Outcome { damage: damage::list(), problem: scrubber.status().problem }))
}

fn repair_running(config_file: PathBuf, request: RepairRequest) -> Result<Outcome, CliError> {
    let cloud = CloudArgs::new(None, Some(config_file), None).client()?;
    let number = cloud.post::<ScrubStatus>(Operation::StartRepair, &request)?.repairs_requested;
    let mut shown_at = Instant::now();
    loop {
        let Status { damage, scrub, .. } = cloud.get(Operation::GetStatus)?;
        let Some(scrub) = scrub.filter(|scrub| scrub.repairs_requested >= number) else {
            return Err(CliError::temporary("the server has restarted; run this command again"));
        };
        if scrub.repairs_done >= number {
            return Ok(Outcome { damage, problem: scrub.problem });
        }
        pause(&scrub, &mut shown_at);
    }
}

fn pause(scrub: &ScrubStatus, shown_at: &mut Instant) {
    if shown_at.elapsed() >= PROGRESS_INTERVAL {
        *shown_at = Instant::now();
        eprintln!("{} MiB read …", scrub.read_bytes >> 20);
    }
    std::thread::sleep(POLL_INTERVAL);
}
