//! The `tidegate` command line, with one module per command.

/// Shadows the standard macro in this crate and escapes control characters in every message.
macro_rules! eprintln {
    ($($argument:tt)+) => { $crate::terminal::print_error(&(format!($($argument)+) + "\n")) };
}

mod access;
mod audit;
mod check;
mod cloud_client;
mod command;
mod config;
mod devices;
mod doctor;
mod effective_config;
mod embedded;
mod endpoint;
mod help;
mod http_agent;
mod interrupt;
mod keys;
mod local_process;
#[cfg(feature = "cloud")]
mod migrate;
mod model;
mod nodes;
mod operator_log;
mod outbox;
pub mod provision;
mod replay;
mod rollout;
mod run;
#[cfg(feature = "cloud")]
mod server;
#[cfg(all(feature = "edge", feature = "cloud"))]
mod standalone;
mod standalone_files;
mod support;
mod tail;
mod terminal;
mod text;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, FromArgMatches as _, Parser, Subcommand};

use self::terminal::print;
use tidegate_config::{Env, Mode, Warning};
use tidegate_storage::service_user::{self, UserGuard};

/// Exit code for an invalid command line or configuration (`EX_USAGE` in sysexits.h).
pub const EXIT_USAGE: u8 = 64;
/// Exit code for a bug in Tidegate or corrupt stored data (`EX_SOFTWARE`).
pub const EXIT_INTERNAL: u8 = 70;
/// Exit code for an external failure; the same command may succeed later (`EX_TEMPFAIL`).
pub const EXIT_TEMPORARY: u8 = 75;

const ABOUT: &str = "Delivers device events to Apache Pulsar, once and in order";

/// Description for the main manual page. `tidegate --help` shows only the overview of commands.
const LONG_ABOUT: &str = "\
Tidegate sits between devices and Apache Pulsar. On a gateway (`tidegate edge`), it accepts events over HTTP and MQTT, \
stores them on disk before it responds, and delivers each one to Pulsar once and in order, despite link, power and \
broker failures. In the cloud (`tidegate cloud`), it stores the events, removes duplicates, and reports missing ones.";

const AFTER: &str = "\
To get started, run \"tidegate standalone\". For a real site, see \"tidegate edge --help\" and \"tidegate cloud --help\".

Exit codes: 0 success; 64 invalid command line or configuration; 70 internal error; 75 temporary failure (try again).";

#[derive(Parser)]
#[command(name = "tidegate", version, about = ABOUT, long_about = LONG_ABOUT, after_long_help = AFTER)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

// The first paragraph of each doc comment appears in `tidegate --help` and has at most eight words. A new command also
// needs a place in the `GROUPS` table of the help module.
#[derive(Subcommand)]
enum Command {
    /// Run gateway, broker, storage and console together
    #[cfg(all(feature = "edge", feature = "cloud"))]
    #[command(after_long_help = standalone::AFTER)]
    Standalone(standalone::StandaloneArgs),
    /// Accept device events and deliver them to Pulsar
    #[cfg(feature = "edge")]
    #[command(after_long_help = run::AFTER_EDGE)]
    Edge(EdgeArgs),
    /// Store, audit and stream the events from Pulsar
    #[cfg(feature = "cloud")]
    #[command(after_long_help = run::AFTER_CLOUD)]
    Cloud(ConfigArgs),
    /// Run only the embedded Pulsar-compatible broker
    #[cfg(feature = "cloud")]
    #[command(after_long_help = run::AFTER_BROKER)]
    Broker(ConfigArgs),
    /// Validate a configuration file and list all errors
    Check(CheckArgs),
    /// Diagnose this gateway or cloud, and suggest fixes
    Doctor(doctor::DoctorArgs),
    /// Collect diagnostics into one archive, without secrets
    SupportBundle(support::SupportArgs),
    /// Sign, push and roll back gateway configuration
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Publish models and roll them out to gateways
    #[command(subcommand)]
    Model(model::ModelCommand),
    /// Show, pause, resume, approve or abort rollouts
    #[command(subcommand)]
    Rollout(rollout::RolloutCommand),
    /// List the gateways and what each one runs
    #[command(after_long_help = nodes::AFTER)]
    Nodes(nodes::NodesArgs),
    /// Check that no acknowledged event is missing
    #[command(after_long_help = audit::AFTER)]
    Audit(audit::AuditArgs),
    /// Show who changed what in the cloud
    #[command(after_long_help = operator_log::AFTER)]
    OperatorLog(operator_log::OperatorLogArgs),
    /// Create the tenant, namespaces and topics in Pulsar
    #[command(after_long_help = provision::AFTER)]
    Provision(provision::ProvisionArgs),
    /// Move from the embedded broker to Pulsar
    #[cfg(feature = "cloud")]
    #[command(after_long_help = migrate::AFTER)]
    Migrate(migrate::MigrateArgs),
    /// Grant or revoke a gateway's permissions in Pulsar
    #[command(subcommand)]
    Access(access::AccessCommand),
    /// Inspect, export or import a gateway's buffered events
    #[command(subcommand)]
    Outbox(outbox::OutboxCommand),
    /// Manage devices and their credentials
    #[command(subcommand)]
    Devices(devices::DevicesCommand),
    /// Create TLS certificates, signing keys and encryption keys
    #[command(subcommand)]
    Keys(keys::KeysCommand),
    /// Send, list or cancel commands for devices
    #[command(subcommand, name = "command")]
    ToDevice(command::Action),
    /// Follow events as they arrive in the cloud
    #[command(after_long_help = tail::AFTER)]
    Tail(tail::TailArgs),
    /// Print, count or copy events that Pulsar retains
    #[command(subcommand)]
    Replay(replay::ReplayCommand),
    /// Print a shell completion script
    Completions(help::CompletionsArgs),
    /// Print or install the manual pages
    Man(help::ManArgs),
}

#[derive(Args, Clone, Debug)]
struct CheckArgs {
    /// Configuration file to check; variables from edge.env or cloud.env in the same directory apply [default: the
    /// built-in defaults and TIDEGATE_* variables]
    #[arg(env = "TIDEGATE_CONFIG")]
    file: Option<PathBuf>,
    #[command(flatten)]
    mode: ModeArgs,
}

#[derive(Args, Clone, Debug)]
struct ModeArgs {
    /// Treat the file as an edge configuration if its sections are ambiguous
    #[arg(long, conflicts_with = "cloud")]
    edge: bool,
    /// Treat the file as a cloud configuration if its sections are ambiguous
    #[arg(long)]
    cloud: bool,
}

impl ModeArgs {
    fn given(&self) -> Option<Mode> {
        match (self.edge, self.cloud) {
            (true, _) => Some(Mode::Edge),
            (_, true) => Some(Mode::Cloud),
            _ => None,
        }
    }
}

#[cfg(feature = "edge")]
#[derive(Args, Clone, Debug)]
pub struct EdgeArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Use only the local configuration for this run, and ignore any configuration pushed from the cloud, now or
    /// earlier
    #[arg(long)]
    ignore_pushed: bool,
}

#[derive(Args, Clone, Debug)]
pub struct ConfigArgs {
    /// Configuration file; without one, the defaults and TIDEGATE_* variables apply
    #[arg(short, long, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    pub config: Option<PathBuf>,
}

/// A failed command: a message for the operator and the exit code.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct CliError {
    /// One of the `EXIT_…` constants.
    pub code: u8,
    /// Text for stderr, with the cause of the failure and its remedy.
    pub message: String,
}

impl CliError {
    pub fn usage(message: impl ToString) -> Self {
        Self { code: EXIT_USAGE, message: message.to_string() }
    }

    pub fn internal(message: impl ToString) -> Self {
        Self { code: EXIT_INTERNAL, message: message.to_string() }
    }

    /// Creates an error for an external failure that a retry may resolve.
    pub fn temporary(message: impl ToString) -> Self {
        Self { code: EXIT_TEMPORARY, message: message.to_string() }
    }

    fn cannot_read(path: &Path, error: &std::io::Error) -> Self {
        Self::usage(format!("cannot read {}: {error}", path.display()))
    }

    fn cannot_write(path: &Path, error: &std::io::Error) -> Self {
        Self::temporary(format!("cannot write {}: {error}", path.display()))
    }
}

/// Parses the process's arguments, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    // Use ring for all TLS. Installing it twice in one process, as tests do, is harmless.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let parsed = without_empty_variables(help::command())
        .try_get_matches()
        .and_then(|mut found| Cli::from_arg_matches_mut(&mut found));
    let cli = match parsed {
        Ok(cli) => cli,
        Err(e) => {
            // clap reports --help and --version as errors, but they must exit with 0.
            let code = if e.use_stderr() { EXIT_USAGE } else { 0 };
            let _ = e.print();
            return ExitCode::from(code);
        }
    };
    let done = match cli.command {
        #[cfg(all(feature = "edge", feature = "cloud"))]
        Command::Standalone(args) => standalone::run(&args),
        #[cfg(feature = "edge")]
        Command::Edge(args) => run::edge(&args),
        #[cfg(feature = "cloud")]
        Command::Cloud(args) => run::cloud(&args),
        #[cfg(feature = "cloud")]
        Command::Broker(args) => run::broker(&args),
        Command::Check(args) => return check::run(args.file.as_deref(), args.mode.given()),
        Command::Doctor(args) => return doctor::run(&args),
        Command::SupportBundle(args) => support::run(&args),
        Command::Config(command) => config::run(&command),
        Command::Model(command) => model::run(&command),
        Command::Rollout(command) => rollout::run(&command).map(|out| print(&out)),
        Command::Nodes(args) => nodes::run(&args).map(|out| print(&out)),
        Command::Audit(args) => audit::run(&args),
        Command::OperatorLog(args) => operator_log::run(&args).map(|out| print(&out)),
        Command::Provision(args) => run::provision(&args),
        #[cfg(feature = "cloud")]
        Command::Migrate(args) => migrate::run(&args),
        Command::Access(command) => access::run(&command),
        Command::Outbox(command) => outbox::run(&command),
        Command::Devices(command) => devices::run(&command),
        Command::Keys(command) => keys::run(&command),
        Command::ToDevice(command) => return command::run(&command),
        Command::Tail(args) => tail::run(&args),
        Command::Replay(command) => replay::run(&command),
        Command::Completions(args) => {
            help::completions(&args);
            Ok(())
        }
        Command::Man(args) => help::man(&args),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("tidegate: {}", e.message);
            ExitCode::from(e.code)
        }
    }
}

/// Treats empty environment variables as unset, as the configuration does. `${CLOUD:-}` in a Compose file yields an
/// empty one.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty = |arg: &clap::Arg| arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    let command = command.mut_args(|arg| if is_empty(&arg) { arg.env(None::<&'static str>) } else { arg });
    command.mut_subcommands(without_empty_variables)
}

const SERVICE_ENV_HINT: &str = "run this command with sudo to include the service's environment variables";

/// Returns this process's environment variables, plus those in the service's environment file, such as `edge.env`.
fn service_env(config: Option<&Path>) -> Env {
    let mut env = Env::of_process();
    if let Some(Err(e)) = config.map(|config| env.add_service_of(config)) {
        eprintln!("tidegate: warning: {e}; {SERVICE_ENV_HINT}");
    }
    env
}

/// Returns `error`, or a clearer one if `file` is an `edge.toml` given as `cloud.toml`, or the reverse.
fn load_error(file: Option<&Path>, mode: tidegate_config::Mode, error: impl std::fmt::Display) -> CliError {
    use tidegate_config::Mode;
    use tidegate_config::mode::{self, LoadedConfig};

    let Some(file) = file.filter(|file| file.is_file()) else { return CliError::usage(error) };
    let (has, needs) = match (mode::load(file, None, &Env::of_process()), mode) {
        (Ok(Some((LoadedConfig::Edge(_), _))), Mode::Cloud) => ("a gateway", "cloud.toml"),
        (Ok(Some((LoadedConfig::Cloud(_), _))), Mode::Edge) => ("the cloud", "edge.toml"),
        _ => return CliError::usage(error),
    };
    CliError::usage(format!("{} configures {has}; this command needs {needs} as --config", file.display()))
}

/// When run as root, accesses files as the owner of `data_dir` until the guard is dropped.
fn act_as_service(data_dir: &Path) -> Result<UserGuard, CliError> {
    let dir = data_dir.display();
    let guard = service_user::act_as_owner(data_dir).map_err(|e| CliError::usage(format!("{dir}: {e}")))?;
    match data_dir.try_exists() {
        Err(e) if guard.is_active() && e.kind() == std::io::ErrorKind::PermissionDenied => Err(CliError::usage(
            format!("root uses {dir} as its owner, who cannot reach it; mount it in another place with mount --bind"),
        )),
        _ => Ok(guard),
    }
}

fn print_warnings(warnings: &[Warning]) {
    for warning in warnings {
        eprintln!("tidegate: warning: {warning}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Commands that contact a running process but also need its files, so they work only on its machine.
    const ON_THIS_MACHINE: [&str; 3] = ["doctor", "support-bundle", "model rollback"];

    /// Commands that never contact a running edge or cloud. An entry also covers its subcommands.
    const STANDALONE: &[&str] = &[
        "standalone",
        "edge",
        "cloud",
        "broker",
        "check",
        "provision",
        "migrate",
        "access",
        "devices",
        "keys",
        "completions",
        "man",
        "config check",
        "config diff",
        "config sign",
        "config verify",
        "model manifest",
        "model status",
        "outbox verify",
        "outbox peek",
        "outbox export",
        "outbox import",
        "outbox dead-letters",
    ];

    /// Returns every runnable command below `parent`, with its path.
    fn leaves(parent: &clap::Command, prefix: &str) -> Vec<(String, clap::Command)> {
        let mut found = Vec::new();
        for command in parent.get_subcommands() {
            let path = format!("{prefix}{}", command.get_name());
            if command.has_subcommands() {
                found.extend(leaves(command, &format!("{path} ")));
            } else {
                found.push((path, command.clone()));
            }
        }
        found
    }

    fn option<'a>(command: &'a clap::Command, long: &str) -> Option<&'a clap::Arg> {
        command.get_arguments().find(|arg| arg.get_long() == Some(long))
    }

    #[test]
    fn every_client_command_accepts_a_configuration_file_or_a_url() {
        let mut clients = 0;
        for (path, command) in leaves(&help::command(), "") {
            if STANDALONE.iter().any(|name| path == *name || path.starts_with(&format!("{name} "))) {
                continue;
            }
            let config = option(&command, "config").unwrap_or_else(|| panic!("{path} has no --config"));
            assert_eq!(config.get_short(), Some('c'), "{path}");
            assert_eq!(config.get_env().and_then(|name| name.to_str()), Some("TIDEGATE_CONFIG"), "{path}");
            if ON_THIS_MACHINE.contains(&path.as_str()) {
                continue;
            }
            let urls: Vec<&clap::Arg> =
                ["cloud", "url"].into_iter().filter_map(|long| option(&command, long)).collect();
            assert!(!urls.is_empty(), "{path} has neither --cloud nor --url");
            for url in urls {
                let is_optional = !url.is_required_set() && url.get_default_values().is_empty();
                assert!(is_optional, "{path}: a required or default URL would override --config");
            }
            assert!(option(&command, "token-file").is_some(), "{path} has no --token-file");
            clients += 1;
        }
        assert!(clients > 30, "found only {clients} client commands");
    }
}
