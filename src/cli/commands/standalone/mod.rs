//! `tidegate standalone`: runs the embedded broker, the cloud side and a gateway in one process.
//!
//! The parts read an ordinary `edge.toml` and `cloud.toml`, so the same files can later run as separate processes.

mod joining;
mod signing_keys;

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;

use crate::commands::diagnostics;
use crate::installation::config_file::process_env;
use crate::installation::embedded;
use crate::installation::endpoint;
use crate::installation::fleet_state;
use crate::installation::standalone_files;
use crate::server::original_server;
use crate::server::process::{Server, heal_config, lock_data_dir};
use crate::terminal::error::{CliError, config_error};
use crate::terminal::output::{print, print_warnings};
use tidegate_cloud_config::{CloudConfig, Sink};
use tidegate_common::observe::logs::Logs;
use tidegate_common::sys::files::{self, LockHolder};
use tidegate_common::sys::random;
use tidegate_common::sys::run::{self, AppError, StopSignals, exit_result, unavailable};
use tidegate_common::sys::service::Service;
use tidegate_config::log::Log;
use tidegate_config::{CONFIG_DIR, EdgeConfig, LocalConfig, Mode, local_url};
use tidegate_edge::agents::startup::ConfigInput;
use tidegate_edge::run::PreparedGateway;
use tidegate_ingest::http::paths;

pub const AFTER: &str = "\
It needs no Pulsar and no configuration file. It listens on 127.0.0.1: 8800 (HTTP), 1883 (MQTT), 6650 (broker) and 8900
(console). The first start creates ./tidegate-data, with signing keys and with an edge.toml and a cloud.toml that you
can edit.

Run the other commands from the same directory:
  tidegate tail                        follows events as they arrive
  tidegate audit                       checks that no event is missing
  tidegate config push FILE --all      changes the running gateway's configuration
  tidegate doctor                      finds problems and suggests fixes
  tidegate broker access token admin   prints a token for your own Pulsar client

TIDEGATE_* variables override both files. A variable that both have, such as TIDEGATE_HTTP_LISTEN, sets the gateway's
key, and TIDEGATE_CLOUD_HTTP_LISTEN sets the server's. See docs/how-to/standalone.md.

Exit codes: 0 clean shutdown; 64 invalid command line or configuration; 70 internal error; 75 temporary failure.";

/// The file in the data directory that the generated `cloud.toml` names as `broker.secret_file`.
const SECRET_FILE: &str = "broker.secret";

#[derive(Args, Clone, Debug)]
pub struct StandaloneArgs {
    /// Configuration file of the gateway [default: edge.toml in the data directory, created if missing]
    #[arg(long, value_name = "FILE")]
    edge_config: Option<PathBuf>,
    /// Configuration file of the server and the broker [default: cloud.toml in the data directory, created if
    /// missing]
    #[arg(long, value_name = "FILE")]
    cloud_config: Option<PathBuf>,
    /// Use only the gateway's local configuration for this run, and ignore any pushed configuration
    #[arg(long)]
    ignore_pushed: bool,
}

pub fn run(args: &StandaloneArgs) -> Result<(), CliError> {
    let Setup { edge_file, cloud_file, gateway, cloud, joins } = Setup::load(args)?;
    let edge = gateway.local.config().clone();
    let log = if edge.log == Log::default() { &cloud.log } else { &edge.log };
    let logs = Logs::start(log.format, &log.level).map_err(CliError::usage)?;
    let _lock = lock_data_dir(&cloud);
    original_server::ensure_gone(&cloud)?;
    let listener = tidegate_cloud::api::bind(&cloud.http).map_err(unavailable).map_err(in_file(&cloud_file))?;
    let mut gateway = PreparedGateway::new(gateway, logs).map_err(in_file(&edge_file))?;
    Ok(run::run(async {
        let stop = StopSignals::listen()?;
        let stop_during_restart = StopSignals::listen()?;
        let server = Server::start(&cloud, listener).await.map_err(in_file(&cloud_file))?;
        if joins {
            gateway.set_own_cloud(Arc::new(joining::OwnCloud(server.cloud.control.clone())));
        }
        let gateway = gateway.start().await.map_err(in_file(&edge_file))?;
        let post = local_url("http", gateway.http) + &paths::DEVICE_EVENTS.replace("{device}", "sensor-1");
        let look = local_url(endpoint::cloud_scheme(&cloud), server.cloud.http);
        print(&format!(
            "Post:  curl -H 'content-type: application/json' -d '{{\"temperature\":21.5}}' \
             {post}\nLook:  {look}/#/devices\nData:  {}\n{}Stop:  Ctrl-C\n",
            data_dirs(&edge, &cloud),
            token_line(&cloud, &cloud_file).unwrap_or_default()
        ));
        let tasks = [gateway.tasks().to_vec(), server.tasks()].concat();
        let of_gateway = gateway.status_line();
        let of_cloud = server.cloud.status_line();
        let status = move || format!("{}; {}", of_gateway(), of_cloud());
        let is_restart = tokio::select! {
            () = stop.requested(&tasks, Service::ready(&server.cloud.tasks, status)) => false,
            () = gateway.restart_requested() => true,
            () = server.cloud.restart_requested() => true,
        };
        // The gateway stops first, while the broker can still confirm its last events.
        exit_result(&tasks, gateway.stop().await & server.stop().await)?;
        if is_restart && !stop_during_restart.has_arrived() { Err(run::restart()) } else { Ok(()) }
    })?)
}

/// The validated configuration of all parts.
struct Setup {
    edge_file: PathBuf,
    cloud_file: PathBuf,
    gateway: ConfigInput,
    cloud: CloudConfig,
    /// Whether the gateway joins this cloud, or has joined it.
    joins: bool,
}

impl Setup {
    fn load(args: &StandaloneArgs) -> Result<Self, CliError> {
        let dir = standalone_files::default_data_dir();
        let sibling = || standalone_files::sibling(args.cloud_config.as_deref()?, Mode::Edge);
        let given = args.edge_config.clone().or_else(sibling);
        let edge_file = given_or_created(given.as_deref(), &dir, Mode::Edge, first_edge_toml)?;
        let (edge, _) = EdgeConfig::load(Some(&edge_file), &process_env()).map_err(config_error)?;
        let dir = &edge.gateway.data_dir;
        check_not_running(dir)?;
        let cloud_file = given_or_created(args.cloud_config.as_deref(), dir, Mode::Cloud, || first_cloud_toml(&edge))?;
        heal_config(&cloud_file)?;
        let env = process_env().for_standalone_cloud();
        let load_cloud = || CloudConfig::load(Some(&cloud_file), &env).map_err(config_error);
        let (mut cloud, mut warnings) = load_cloud()?;
        if cloud.cloud.is_worker() {
            let file = cloud_file.display();
            return Err(CliError::usage(format!("{file} is that of a worker; run it with \"tidegate cloud\"")));
        }
        fleet_state::ensure_present(&cloud)?;
        match signing_keys::add_if_missing(&edge, &edge_file, &cloud, &cloud_file) {
            Ok(true) => (cloud, warnings) = load_cloud()?,
            Ok(false) => {}
            // Events flow without these keys.
            Err(e) => eprintln!("tidegate: warning: nothing can be pushed without signing keys: {e}"),
        }
        if edge.joined.is_some() {
            signing_keys::use_earlier(&mut cloud, dir);
        }
        let joins = cloud.join.bundle_file.is_some()
            && standalone_files::delivers_to(
                &LocalConfig::load(Some(&edge_file), process_env()).map_err(config_error)?,
                &cloud,
            );
        if joins && edge.joined.is_none() {
            joining::store_token(&edge, &cloud)?;
        }
        create_missing_secret(&cloud, &cloud_file)?;
        embedded::authorize(&mut cloud)?;
        if let Some(lane) = edge.lanes.iter().find(|lane| cloud.lanes.iter().all(|known| known.name != lane.name)) {
            let lane = &lane.name;
            let file = cloud_file.display();
            return Err(CliError::usage(format!(
                "the gateway has the lane {lane:?}, but {file} does not, so its events would never be stored; add a \
                 [[lane]] with name = {lane:?} to that file"
            )));
        }
        let file = edge_file.clone();
        let broker = cloud.clone();
        let reload =
            move || LocalConfig::load(Some(&file), standalone_files::gateway_env(&file, process_env(), &broker)?);
        let local = reload().map_err(config_error)?;
        // Both parts warn about an unknown variable.
        warnings.retain(|warning| !local.warnings().contains(warning));
        print_warnings(&[local.warnings(), &warnings].concat());
        let diagnostics = Some(diagnostics::of(Some(edge_file.clone())));
        let gateway = ConfigInput {
            local,
            reload: Box::new(reload),
            ignore_pushed: args.ignore_pushed,
            has_launcher: false,
            diagnostics,
        };
        Ok(Self { edge_file, cloud_file, gateway, cloud, joins })
    }
}

fn check_not_running(data_dir: &Path) -> Result<(), CliError> {
    // Other errors are reported when the gateway opens the directory.
    let Ok(LockHolder::Process(pid)) = LockHolder::of(data_dir) else { return Ok(()) };
    let process = pid.map(|pid| format!(" (process {pid})")).unwrap_or_default();
    Err(CliError::temporary(format!(
        "another tidegate{process} is already running with the data in {}; use that one, or stop it first",
        data_dir.display()
    )))
}

/// Returns `given`, or else the file in `data_dir`, which is created from `text` if it is missing.
fn given_or_created(
    given: Option<&Path>,
    data_dir: &Path,
    mode: Mode,
    text: impl FnOnce() -> String,
) -> Result<PathBuf, CliError> {
    if let Some(given) = given {
        return Ok(given.to_owned());
    }
    let file = standalone_files::path(data_dir, mode);
    check_owner(data_dir, rustix::process::geteuid().as_raw())?;
    if !file.exists() {
        let written = files::create_data_dir(data_dir).and_then(|()| files::replace(&file, text().as_bytes()));
        written.map_err(|e| {
            let remedy = "start in a directory that this user may write to, or set TIDEGATE_GATEWAY_DATA_DIR";
            CliError::temporary(format!("cannot write {}: {e}; {remedy}", file.display()))
        })?;
    }
    Ok(file)
}

/// Fails if `dir` or an entry in it belongs to someone other than `user` and root.
///
/// That user could otherwise choose the configuration, which can send any of this user's files to any server, or plant
/// a link where this process writes.
fn check_owner(dir: &Path, user: u32) -> Result<(), CliError> {
    // Other errors are reported when the files are opened. The path with `.` leads through a link to the directory.
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    for path in [dir.components().collect(), dir.join(".")].into_iter().chain(entries) {
        if let Some(owner) = path.symlink_metadata().ok().map(|entry| entry.uid()).filter(|o| ![user, 0].contains(o)) {
            return Err(CliError::usage(format!(
                "{} belongs to user {owner}, who could use it to read this user's files; run this command as that \
                 user (sudo -u '#{owner}'), or start in another directory",
                path.display()
            )));
        }
    }
    Ok(())
}

/// Creates the broker's token secret if `cloud.toml` names the default file and that file does not exist.
///
/// An operator can thus invalidate all tokens by deleting the file.
fn create_missing_secret(cloud: &CloudConfig, cloud_file: &Path) -> Result<(), CliError> {
    let absolute = |file: &Path| std::path::absolute(file).ok();
    let file = cloud_file.with_file_name(SECRET_FILE);
    if file.exists() || cloud.broker.secret_file.as_deref().and_then(absolute) != absolute(&file) {
        return Ok(());
    }
    files::replace_private(&file, &random::bytes::<32>(), 0o600).map_err(|e| CliError::cannot_write(&file, &e))
}

/// Returns the line that says how to get a token, if the embedded broker requires one.
fn token_line(cloud: &CloudConfig, cloud_file: &Path) -> Option<String> {
    let role = cloud.broker.superusers.first().filter(|_| cloud.is_embedded && cloud.broker.secret_file.is_some())?;
    let file = cloud_file.display();
    let broker = &cloud.pulsar.service;
    Some(format!("Token: tidegate broker access token {role} --config {file}  # for your own clients of {broker}\n"))
}

fn first_edge_toml() -> String {
    // The name is written down, because the audit needs it to stay the same when the host is renamed.
    let id = EdgeConfig::load(None, &process_env()).map_or_else(|_| "standalone".into(), |(edge, _)| edge.gateway.id);
    format!(
        "# The gateway of \"tidegate standalone\". Tidegate's config/edge.toml explains every key.\n\
         # Without uplink.pulsar, the gateway delivers to the broker of cloud.toml.\n\
         # {CONFIG_DIR} is the directory of this file.\n\n\
         [gateway]\nid = \"{id}\"\ndata_dir = \"{CONFIG_DIR}\"\n\n\
         [http]\n#listen = \"127.0.0.1:8800\"\nmax_connections = 4096\n\n\
         [mqtt]\n#listen = \"127.0.0.1:1883\"\nmax_connections = 4096\n\n\
         [log]\nlevel = \"warn\"\n"
    )
}

fn first_cloud_toml(edge: &EdgeConfig) -> String {
    let lanes: String = edge.lanes.iter().flat_map(|lane| ["[[lane]]\nname = \"", &lane.name, "\"\n\n"]).collect();
    format!(
        "# The broker, storage and console of \"tidegate standalone\". Tidegate's config/cloud.toml \
         explains every key.\n\n\
         [pulsar]\nservice = \"embedded\"\n\n\
         [broker]\n#listen = \"127.0.0.1:6650\"\ndir = \"{CONFIG_DIR}/broker\"\n\
         secret_file = \"{CONFIG_DIR}/{SECRET_FILE}\"\n\n\
         [http]\n#listen = \"127.0.0.1:8900\"\n\n\
         {lanes}[[sink]]\nkind = \"files\"\ndir = \"{CONFIG_DIR}/events\"\n\n\
         [cloud]\ndata_dir = \"{CONFIG_DIR}/cloud\"\n"
    )
}

/// Lists the data directory, and the directories with events that are outside of it.
fn data_dirs(edge: &EdgeConfig, cloud: &CloudConfig) -> String {
    let data_dir = &edge.gateway.data_dir;
    let sinks =
        cloud.sinks.iter().filter_map(|sink| if let Sink::Files(files) = sink { Some(&files.dir) } else { None });
    let others = sinks.chain(cloud.is_embedded.then_some(&cloud.broker.dir)).filter(|dir| !dir.starts_with(data_dir));
    let all: Vec<String> = [data_dir].into_iter().chain(others).map(|dir| dir.display().to_string()).collect();
    all.join(", ")
}

/// Names the configuration file in a startup error, because both files have keys such as `http.listen`.
fn in_file(file: &Path) -> impl Fn(AppError) -> AppError {
    move |mut error| {
        let (AppError::Setup(text) | AppError::Unavailable(text) | AppError::Failed(text)) = &mut error;
        *text = format!("{}: {text}", file.display());
        error
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{lchown, symlink};

    use super::*;

    /// Root gives one entry away. Any other user cannot, and checks its own directory on behalf of someone else.
    #[test]
    fn standalone_rejects_paths_owned_by_another_user() {
        let user = rustix::process::geteuid().as_raw();
        for entry in ["link", "data", "data/edge.toml", "data/events"] {
            let dir = tempfile::tempdir().unwrap();
            let at = |name: &str| dir.path().join(name);
            std::fs::create_dir(at("data")).unwrap();
            std::fs::write(at("data/edge.toml"), "").unwrap();
            symlink("/", at("data/events")).unwrap();
            symlink("data", at("link")).unwrap();
            assert!(check_owner(&at("link/"), user).is_ok());
            if user == 0 {
                lchown(at(entry), Some(10_001), None).unwrap();
            }
            let error = check_owner(&at("link/"), if user == 0 { 0 } else { user + 1 }).unwrap_err();
            assert!(error.message.contains("belongs to user"), "{entry}: {}", error.message);
        }
    }
}
