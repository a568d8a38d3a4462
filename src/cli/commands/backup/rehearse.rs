//! `tidegate backup rehearse`: restores into a temporary directory, starts that server, and asks it what it has.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use clap::Args;
use serde::de::DeserializeOwned;
use tokio::runtime::Runtime;

use super::report::{ReadProgress, describe_faults, describe_list, describe_source, describe_time};
use super::sandbox::{self, Original};
use super::verify::{CheckedBackup, VerifyArgs};
use crate::client::local_process::LocalCloud;
use crate::installation::embedded::with_private_broker;
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use crate::terminal::text::{escape_control, pluralize};
use tidegate_api::audit::AuditResponse;
use tidegate_api::history::DevicePage;
use tidegate_api::routes::Operation;
use tidegate_api::rules::{FleetReceivers, FleetRules};
use tidegate_api::status::Status;
use tidegate_api::{ProblemDocument, damage};
use tidegate_backup::restore::OpenBackup;
use tidegate_backup::snapshot::CONFIG_FILE;
use tidegate_cloud::run::RunningCloud;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::run::StopSignals;
use tidegate_common::sys::{files, tasks};

pub const AFTER: &str = "\
Restores the backup into a temporary directory, starts that copy, says what it has, and deletes it. The real server can
go on: the copy notifies nobody, and reaches no gateway, database, Pulsar or backup. The command asks for the
passphrase, or takes it from TIDEGATE_PASSPHRASE.

  sudo tidegate backup rehearse                     the backup in this server's [backup]
  tidegate backup rehearse /mnt/backup/tidegate     on any machine

Exit codes: 0 success; 1 the copy lacks something, or the backup is damaged or has stopped; 64 wrong place, passphrase
or directory; 75 temporary failure.";

/// The copy has failed if it gives the same reason for not being ready for this long.
const STALL_MAX: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which Ctrl-C waits for the copy to stop, before its files are deleted anyway.
const CANCEL_WAIT_MAX: Duration = Duration::from_secs(20);
const NAMES_SHOWN_MAX: usize = 20;

#[derive(Args, Clone, Debug)]
pub struct RehearseArgs {
    #[command(flatten)]
    backup: VerifyArgs,
    /// Directory in which the temporary copy is made
    #[arg(long, value_name = "DIR", env = "TMPDIR", default_value = "/var/tmp")]
    dir: PathBuf,
}

#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{0}")]
struct NotReadyError(String);

pub fn run(args: &RehearseArgs) -> Result<(), CliError> {
    let checked = args.backup.open()?;
    ensure_room(&args.dir, checked.backup.snapshot().bytes())?;
    let progress = ReadProgress::of(&checked.backup);
    let is_canceled = progress.is_canceled.clone();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::temporary)?;
    runtime.block_on(async {
        let mut signals = StopSignals::listen()?;
        // The copy has all secrets of the server.
        let mut builder = tempfile::Builder::new();
        builder.prefix("tidegate-rehearsal-").permissions(Permissions::from_mode(0o700));
        let copy = builder.tempdir_in(&args.dir).map_err(|error| CliError::cannot_write(&args.dir, &error))?;
        let dir = copy.path().to_owned();

        let (sender, mut ended) = tokio::sync::oneshot::channel();
        let work_dir = dir.clone();
        let work = move || drop(sender.send(rehearse(&checked, &work_dir, &progress)));
        let _thread = tasks::thread("rehearsal", work).map_err(CliError::temporary)?;
        let result = tokio::select! {
            result = &mut ended => result.unwrap_or_else(|_| Err(CliError::internal("the rehearsal has crashed"))),
            () = signals.next() => {
                is_canceled.store(true, Ordering::Relaxed);
                let _ = tokio::time::timeout(CANCEL_WAIT_MAX, ended).await;
                Err(CliError::temporary("the rehearsal was stopped"))
            }
        };
        // A thread of the copy that was slow to stop may have added a file during the first attempt.
        if let Err(error) = copy.close().or_else(|_| fs::remove_dir_all(&dir)) {
            eprintln!("tidegate: warning: cannot delete {}: {error}; delete it, because it has secrets", dir.display());
        }
        result
    })
}

/// The real server may have the same disk, so the copy takes at most half of its free space.
fn ensure_room(dir: &Path, bytes: u64) -> Result<(), CliError> {
    let free = files::free_bytes(dir).map_err(|error| CliError::cannot_read(dir, &error))?;
    if free / 2 >= bytes {
        return Ok(());
    }
    Err(CliError::usage(format!(
        "the copy needs {} MiB, which is more than half of the {} MiB that are free in {}; name another disk with --dir",
        bytes.div_ceil(1 << 20),
        free >> 20,
        dir.display()
    )))
}

fn rehearse(checked: &CheckedBackup, dir: &Path, progress: &ReadProgress) -> Result<(), CliError> {
    let backup = &checked.backup;
    let started = Instant::now();
    let content = restore_and_ask(backup, dir, progress).inspect_err(|_| print(&describe_faults(backup)))?;
    let unhealed = damage::list().into_iter().filter(|damage| !damage.is_healed);
    let damage: Vec<String> = unhealed.map(|damage| format!("{}: {}", damage.file, damage.text)).collect();
    print(&format!(
        "The copy of the server as it was at {} ran after {} s. It has:\n{content}{}{}{}",
        describe_time(backup.snapshot().snapshot.at_ms),
        started.elapsed().as_secs(),
        describe_source(backup),
        describe_faults(backup),
        describe_list("The copy reports damage", &damage),
    ));
    checked.verdict()?;
    if !damage.is_empty() {
        return Err(CliError::failed("the copy is damaged; run \"tidegate backup repair\" on the real server"));
    }
    print("The rehearsal has succeeded.\n");
    Ok(())
}

/// Returns the lines that say what the copy has.
fn restore_and_ask(backup: &OpenBackup, dir: &Path, progress: &ReadProgress) -> Result<String, CliError> {
    eprintln!("Restoring the keys and the fleet to {} …", dir.display());
    let config_dir = dir.join("config");
    let files = backup.restore_config(&config_dir, CONFIG_FILE, false)?;
    let keys = fs::read_to_string(config_dir.join(CONFIG_FILE)).ok().and_then(|text| text.parse().ok());
    let keys = keys.ok_or_else(|| CliError::failed("the backup has no usable cloud.toml; keep a copy yourself"))?;
    let mut topics = backup.snapshot().description.topics.keys();
    let tenant = topics.find_map(|topic| topic.split('/').nth(2)).unwrap_or_default();
    let config = sandbox::config(&Original { keys, tenant, dir: &config_dir, files: &files }, dir)?;

    with_private_broker(&config, |config, runtime| {
        super::fleet::restore_topics(backup, config, runtime, progress)?;
        eprintln!("Restoring the events and the history …");
        backup.restore_data(config, &|bytes| progress.add(bytes))?;
        eprintln!("Starting the copy …");
        start_and_ask(config.clone(), runtime, progress)
    })
}

fn start_and_ask(mut config: CloudConfig, runtime: &Runtime, progress: &ReadProgress) -> Result<String, CliError> {
    let listener = tidegate_cloud::api::bind(&config.http).map_err(CliError::temporary)?;
    config.http.listen = listener.local_addr();
    let starting = Box::pin(RunningCloud::start(&config, listener, Clock::system()));
    let cloud =
        runtime.block_on(starting).map_err(|error| CliError::failed(format!("the copy does not start: {error}")))?;
    let content = wait_for_content(&config, progress);
    runtime.block_on(cloud.stop());
    content
}

fn wait_for_content(config: &CloudConfig, progress: &ReadProgress) -> Result<String, CliError> {
    let mut reasons = Vec::new();
    let mut advanced_at = Instant::now();
    loop {
        progress.ensure_not_canceled().map_err(CliError::temporary)?;
        let reason = match describe_content(config) {
            Ok(content) => return Ok(content),
            Err(reason) => reason,
        };
        progress.show(&reason.0);
        if !reasons.contains(&reason) {
            reasons.push(reason);
            advanced_at = Instant::now();
        } else if advanced_at.elapsed() > STALL_MAX {
            return Err(CliError::failed(format!("the copy does not get ready: {}", escape_control(&reason.0))));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn describe_content(config: &CloudConfig) -> Result<String, NotReadyError> {
    let api = LocalCloud::of(config);
    get::<serde_json::Value>(&api, Operation::CheckReadiness)?;
    let control = get::<Status>(&api, Operation::GetStatus)?.control;
    if control.reading {
        return Err(NotReadyError("reading the fleet's state".to_owned()));
    }
    let history =
        if config.history.enabled { describe_history(&get(&api, Operation::ListDevices)?)? } else { "off".to_owned() };
    let rules = get::<FleetRules>(&api, Operation::ListRules)?.items;
    let receivers = get::<FleetReceivers>(&api, Operation::ListReceivers)?.items;
    let totals = get::<AuditResponse>(&api, Operation::GetAudit)?.totals;
    Ok(format!(
        "  gateways: {}\n  rules: {}\n  receivers: {}\n  events: {} in the audit\n  history: {history}\n",
        control.gateways + control.unreported,
        describe_names(rules.into_iter().map(|status| status.rule.name).collect()),
        describe_names(receivers.into_iter().map(|settings| settings.receiver.name).collect()),
        totals.counters.delivered + totals.without_stream.unwrap_or(0),
    ))
}

fn describe_history(devices: &DevicePage) -> Result<String, NotReadyError> {
    let progress = &devices.progress;
    if let Some(problem) = &progress.problem {
        return Err(NotReadyError(problem.clone()));
    }
    if progress.complete_ms.is_none() {
        return Err(NotReadyError(format!("history has {} MiB of events to read", progress.behind_bytes >> 20)));
    }
    Ok(pluralize(usize::try_from(devices.total).unwrap_or(0), "device"))
}

fn describe_names(mut names: Vec<String>) -> String {
    let count = names.len();
    if count > NAMES_SHOWN_MAX {
        names.truncate(NAMES_SHOWN_MAX);
        names.push("…".to_owned());
    }
    if count == 0 { "0".to_owned() } else { format!("{count} ({})", escape_control(&names.join(", "))) }
}

fn get<T: DeserializeOwned>(api: &LocalCloud, operation: Operation) -> Result<T, NotReadyError> {
    let page = api.get(operation).map_err(|error| NotReadyError(error.to_string()))?;
    if let Ok(problem) = serde_json::from_str::<ProblemDocument>(&page) {
        return Err(NotReadyError(problem.detail));
    }
    serde_json::from_str(&page)
        .map_err(|_| NotReadyError(format!("{} gives an unknown answer", operation.route().path)))
}
