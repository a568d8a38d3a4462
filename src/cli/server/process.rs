//! Runs the cloud side. With `pulsar.service = "embedded"`, it first starts and provisions the embedded broker.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use crate::credentials::server_certificate::Renewal;
use crate::installation::config_file::process_env;
use crate::installation::fleet_state::{self, LOCK_FILE};
use crate::terminal::args::ConfigArgs;
use crate::terminal::error::{CliError, EXIT_USAGE, config_error, provision_exit_code};
use crate::terminal::output::print_warnings;
use tidegate_api::damage::REPAIR;
use tidegate_broker::{RunningBroker, SharedPort};
use tidegate_cloud::api;
use tidegate_cloud::run::RunningCloud;
use tidegate_cloud::scrub::config_files::{ConfigFiles, Fault};
use tidegate_cloud_config::CloudConfig;
use tidegate_cloud_migrations::data_format;
use tidegate_common::observe::logs::Logs;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::run::{self, AppError, StopSignals, exit_result, setup, unavailable};
use tidegate_common::sys::service::Service;
use tidegate_common::sys::tasks::Tasks;
use tidegate_common::sys::{files, sd_notify};
use tidegate_provision::desired::ClusterEndpoint;
use tidegate_provision::{Progress, ProvisionPlan, Step};
use tidegate_pulsar::admin_error::AdminError;
use tidegate_storage::service_user::{self, UserGuard};

/// Runs `tidegate cloud` until shutdown is requested. It restarts itself to change to another cluster.
pub fn run(config: &CloudConfig) -> Result<(), CliError> {
    fleet_state::ensure_present(config)?;
    let _lock = lock_data_dir(config);
    super::original_server::ensure_gone(config)?;
    let listener = api::bind(&config.http).map_err(unavailable)?;
    Ok(run::run(async {
        let mut stop = StopSignals::listen()?;
        let stop_during_restart = StopSignals::listen()?;
        let server = tokio::select! {
            server = Server::start(config, listener) => server?,
            // The start may wait at the fence. An embedded broker must start whole, so that it can stop in order.
            () = stop.next(), if !config.is_embedded => return exit_result(&[], true),
        };
        let tasks = server.tasks();
        let is_restart = tokio::select! {
            () = stop.requested(&tasks, Service::ready(&server.cloud.tasks, server.cloud.status_line())) => false,
            () = server.cloud.restart_requested() => true,
        };
        exit_result(&tasks, server.stop().await)?;
        if is_restart && !stop_during_restart.has_arrived() { Err(run::restart()) } else { Ok(()) }
    })?)
}

/// Heals `config_file` and the files beside it, before anything reads them. Fails if one stays damaged.
pub fn heal_config(config_file: &Path) -> Result<(), CliError> {
    let Some(files) = ConfigFiles::load(config_file) else { return Ok(()) };
    for file in files.names().iter().filter_map(|name| files.fault_of(name)) {
        let what = format!("{}: {}", file.path.display(), file.fault);
        if matches!(file.fault, Fault::Missing | Fault::Invalid) {
            eprintln!("tidegate: warning: {what}; to get its last good version back, {REPAIR}");
        } else {
            let failed =
                |error| CliError::usage(format!("{what}, and it cannot be replaced: {error}; {REPAIR}, as root"));
            let _owner = act_as_path_owner(files.dir(), &file.path).map_err(failed)?;
            file.put_back().map_err(failed)?;
            eprintln!("tidegate: warning: {what}; it is back from its second copy");
        }
    }
    Ok(())
}

/// Takes the rights of the user who can decide where `file` in `config_dir` leads, if that is not root.
///
/// A look for links is not enough, because a directory's owner can replace a subdirectory by one at any time.
pub fn act_as_path_owner(config_dir: &Path, file: &Path) -> io::Result<UserGuard> {
    let above_parent: Vec<&Path> = file.ancestors().skip(2).take_while(|dir| dir.starts_with(config_dir)).collect();
    match above_parent.into_iter().rev().find(|dir| dir.metadata().is_ok_and(|found| found.uid() != 0)) {
        Some(dir) => service_user::act_as_owner(dir),
        None => service_user::act_as_link_owner(file),
    }
}

/// Blocks while another control process has the data directory, and then keeps it until the result is dropped.
///
/// Call it before binding a port, because the other control process may still listen on that port. Drop the result just
/// before the exit, because the threads of history and backup may write until then. The exit itself frees no lock while
/// a thread waits for a backup disk that hangs.
pub fn lock_data_dir(config: &CloudConfig) -> Option<File> {
    if config.cloud.is_worker() {
        return None;
    }
    let dir = &config.cloud.data_dir;
    // A full or read-only disk must not keep events from a database, or its own alert from being sent.
    wait_for_lock(dir)
        .inspect(|_| data_format::mark(dir))
        .inspect_err(
            |error| tracing::warn!(dir = %dir.display(), %error, "cannot lock cloud.data_dir; starting anyway"),
        )
        .ok()
}

/// Opens the file that the control process with the data directory `dir` locks.
pub fn open_lock_file(dir: &Path) -> io::Result<File> {
    files::create_data_dir(dir)?;
    File::options().create(true).truncate(false).write(true).open(dir.join(LOCK_FILE))
}

fn wait_for_lock(dir: &Path) -> io::Result<File> {
    const WAITING: &str = "another control process has locked cloud.data_dir; waiting until it ends";
    let file = open_lock_file(dir)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            tracing::warn!(dir = %dir.display(), "{WAITING}");
            sd_notify::status(WAITING);
            file.lock()?;
        }
        Err(TryLockError::Error(error)) => return Err(error),
    }
    Ok(file)
}

/// The cloud side and its embedded broker, if it has one.
pub struct Server {
    pub cloud: RunningCloud,
    broker: Option<RunningBroker>,
}

impl Server {
    /// Starts the broker before the cloud side, whose first connections then succeed without a retry.
    pub async fn start(config: &CloudConfig, mut listener: api::Listener) -> Result<Self, AppError> {
        let config = &Box::pin(tidegate_clusters::place(config)).await.map_err(setup)?;
        let renewal = Renewal::at_start(config);
        // The cloud dates the tokens that the broker judges, so both must count on from the same time in 1970.
        let clock = Clock::system();
        let broker =
            if config.is_embedded { Some(start_broker(config, &clock, listener.share()).await?) } else { None };
        let cloud = RunningCloud::start(config, listener, clock).await?;
        if let Some(broker) = &broker {
            broker.register_metrics(&cloud.metrics);
            cloud.watch_broker(broker.refusal());
            if let Some(scrubber) = &cloud.scrubber {
                let files = broker.files();
                scrubber.watch_broker(Box::new(move |pace| files.check(pace)));
            }
            broker.observe_gateways(Box::new(cloud.control.connection_observer()));
        }
        renewal.watch(&cloud.tasks).map_err(unavailable)?;
        Ok(Self { cloud, broker })
    }

    /// Returns the task groups whose failure must stop the process.
    pub fn tasks(&self) -> Vec<&Tasks> {
        self.broker.iter().map(RunningBroker::tasks).chain([&self.cloud.tasks]).collect()
    }

    /// Stops the broker last, so that it gets the final acknowledgments. Returns `false` if that took too long.
    pub async fn stop(&self) -> bool {
        let in_time = self.cloud.stop().await;
        match &self.broker {
            Some(broker) => broker.stop().await && in_time,
            None => in_time,
        }
    }
}

async fn start_broker(config: &CloudConfig, clock: &Clock, shared: SharedPort) -> Result<RunningBroker, AppError> {
    let broker = tidegate_broker::start_sharing(config, clock, Some(shared)).await?;
    let config = config.clone();
    let provision = move || tidegate_provision::provision(&config, 0, false, Duration::ZERO, &mut ProgressLog);
    let Err(e) = spawn_blocking(provision).await.map_err(unavailable)? else { return Ok(broker) };
    broker.stop().await;
    let text = format!("cannot provision the embedded broker: {e}");
    Err(if provision_exit_code(&e) == EXIT_USAGE { setup(text) } else { unavailable(text) })
}

struct ProgressLog;

impl Progress for ProgressLog {
    fn planned(&mut self, _: &[ClusterEndpoint], plan: &ProvisionPlan) {
        for remark in &plan.warnings {
            tracing::warn!("{remark}");
        }
    }

    fn step_started(&mut self, _: usize, _: usize, _: &str, step: &Step) {
        tracing::debug!(step = step.description, "provisioning the embedded broker");
    }

    fn step_finished(&mut self, _: Duration) {}

    fn retrying(&mut self, _: &str, _: &AdminError) {}
}

pub fn load_and_start_logs(args: &ConfigArgs) -> Result<CloudConfig, CliError> {
    let loaded = CloudConfig::load(args.config.as_deref(), &process_env());
    let (config, warnings) = loaded.map_err(config_error)?;
    print_warnings(&warnings);
    Logs::start(config.log.format, &config.log.level).map_err(CliError::usage)?;
    Ok(config)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt as _, chown, symlink};

    use super::*;

    #[test]
    fn link_that_appears_later_leads_no_write_outside() {
        let root = tempfile::tempdir().unwrap();
        let config_dir = root.path().join("etc");
        let outside = root.path().join("outside");
        fs::create_dir_all(config_dir.join("cloud")).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::set_permissions(&outside, fs::Permissions::from_mode(0o555)).unwrap();
        if rustix::process::geteuid().is_root() {
            chown(config_dir.join("cloud"), Some(10_001), None).unwrap();
        }
        let file = config_dir.join("cloud/more/note");
        let _owner = act_as_path_owner(&config_dir, &file).unwrap();
        {
            let _root = service_user::act_as_root();
            symlink(&outside, config_dir.join("cloud/more")).unwrap();
        }
        assert_eq!(fs::write(&file, "note").unwrap_err().kind(), io::ErrorKind::PermissionDenied);
    }
}
