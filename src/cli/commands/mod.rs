//! The commands, with one file or folder each. A command parses its options, calls the code that does the work, and
//! prints the result.

#[cfg(feature = "cloud")]
mod alerts;
#[cfg(feature = "cloud")]
mod audit;
#[cfg(feature = "cloud")]
mod backup;
#[cfg(feature = "cloud")]
pub mod broker;
#[cfg(feature = "cloud")]
mod cloud;
mod config;
mod devices;
#[cfg(feature = "edge")]
mod diagnostics;
mod doctor;
#[cfg(feature = "edge")]
mod edge;
#[cfg(feature = "cloud")]
mod export;
#[cfg(feature = "cloud")]
mod gateways;
mod help;
#[cfg(feature = "cloud")]
mod init;
#[cfg(feature = "edge")]
mod join;
mod keys;
mod model;
#[cfg(feature = "cloud")]
mod operators;
mod outbox;
#[cfg(feature = "cloud")]
mod release;
#[cfg(feature = "cloud")]
mod rollout;
#[cfg(all(feature = "edge", feature = "cloud"))]
mod standalone;
#[cfg(feature = "cloud")]
mod tail;

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{FromArgMatches as _, Parser, Subcommand};

#[cfg(feature = "cloud")]
use crate::terminal::args::ConfigArgs;
use crate::terminal::error::{EXIT_USAGE, exit_code};
#[cfg(feature = "cloud")]
use crate::terminal::output::print;

const ABOUT: &str = "Delivers every reading from your devices to your server, once and in order";

/// Description for the main manual page. `tidegate --help` shows only the overview of commands.
const LONG_ABOUT: &str = "\
Every reading from your devices reaches your server, once and in order, through outages and power cuts. Tidegate runs \
on a small Linux gateway at each site (`tidegate edge`), and on one server (`tidegate cloud`). There you see charts, \
get alerts, and send configuration, machine learning models and upgrades to the gateways. It is one program, and needs \
no database or cluster. A large fleet can run it on Apache Pulsar.";

const AFTER: &str = "\
To get started, run \"tidegate standalone\". For a real site, see \"tidegate init --help\".

Exit codes: 0 success; 64 invalid command line or configuration; 70 internal error; 75 temporary failure (try again).";

/// The text of a `release::Build`. It must be one literal, because `release publish` looks for it in the program.
#[cfg(feature = "inference")]
const BUILD: &str = concat!(env!("CARGO_PKG_VERSION"), " with inference");
#[cfg(not(feature = "inference"))]
const BUILD: &str = env!("CARGO_PKG_VERSION");

#[derive(Parser)]
#[command(name = "tidegate", version = BUILD, about = ABOUT, long_about = LONG_ABOUT, after_long_help = AFTER)]
#[command(arg_required_else_help = true, args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    generate: help::GenerateArgs,
}

// The first paragraph of each doc comment appears in `tidegate --help` and has at most eight words. A new command also
// needs a place in the `GROUPS` table of the help module.
#[derive(Subcommand)]
enum Command {
    /// Run a gateway and a server together
    #[cfg(all(feature = "edge", feature = "cloud"))]
    #[command(after_long_help = standalone::AFTER)]
    Standalone(standalone::StandaloneArgs),
    /// Run a gateway, which delivers its devices' events
    #[cfg(feature = "edge")]
    #[command(after_long_help = edge::AFTER)]
    Edge(edge::EdgeArgs),
    /// Make this machine a gateway of a fleet
    #[cfg(feature = "edge")]
    #[command(after_long_help = join::AFTER)]
    Join(join::JoinArgs),
    /// Run the server: storage, charts, alerts and changes
    #[cfg(feature = "cloud")]
    #[command(after_long_help = cloud::AFTER)]
    Cloud(ConfigArgs),
    /// Set up a server for production
    #[cfg(feature = "cloud")]
    #[command(after_long_help = init::AFTER)]
    Init(Box<init::InitArgs>),
    /// Set up a server from its backup
    #[cfg(feature = "cloud")]
    #[command(after_long_help = init::restore::AFTER)]
    Restore(init::restore::RestoreArgs),
    /// Check the server's backup
    #[cfg(feature = "cloud")]
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Diagnose this gateway or server, and suggest fixes
    Doctor(doctor::DoctorArgs),
    /// Publish releases of Tidegate, and upgrade gateways
    #[cfg(feature = "cloud")]
    #[command(subcommand)]
    Release(release::ReleaseCommand),
    #[cfg_attr(feature = "cloud", doc = "Sign, push and roll back gateway configuration")]
    #[cfg_attr(not(feature = "cloud"), doc = "Show, check, sign and compare gateway configuration")]
    #[command(subcommand)]
    Config(config::ConfigCommand),
    #[cfg_attr(feature = "cloud", doc = "Publish models and roll them out to gateways")]
    #[cfg_attr(not(feature = "cloud"), doc = "Show or roll back the models of this gateway, or sign one")]
    #[command(subcommand)]
    Model(model::ModelCommand),
    /// Show, pause, resume, promote or abort rollouts
    #[cfg(feature = "cloud")]
    #[command(subcommand)]
    Rollout(rollout::RolloutCommand),
    /// Check that no acknowledged event is missing
    #[cfg(feature = "cloud")]
    #[command(after_long_help = audit::AFTER)]
    Audit(audit::AuditArgs),
    /// Inspect, export or import a gateway's buffered events
    #[command(subcommand)]
    Outbox(outbox::OutboxCommand),
    /// Manage devices, and send them commands
    #[command(subcommand)]
    Devices(devices::DevicesCommand),
    /// Create TLS certificates, signing keys and encryption keys
    #[command(subcommand)]
    Keys(keys::KeysCommand),
    /// Follow events as they arrive on the server
    #[cfg(feature = "cloud")]
    #[command(after_long_help = tail::AFTER)]
    Tail(tail::TailArgs),
    /// Write stored events as CSV, Parquet or NDJSON
    #[cfg(feature = "cloud")]
    #[command(after_long_help = export::AFTER)]
    Export(export::ExportArgs),
    /// List alerts, and set their rules and receivers
    #[cfg(feature = "cloud")]
    #[command(after_long_help = alerts::AFTER)]
    Alerts(alerts::AlertsArgs),
    /// List, admit, restart, revoke or replace gateways
    #[cfg(feature = "cloud")]
    #[command(subcommand)]
    Gateways(gateways::GatewaysCommand),
    /// Manage operators, log in, read their log
    #[cfg(feature = "cloud")]
    #[command(subcommand, after_long_help = help::CONNECTION_OPTIONS)]
    Operators(operators::OperatorsCommand),
    /// Run, provision, replay or migrate the broker
    #[cfg(feature = "cloud")]
    #[command(subcommand)]
    Broker(broker::BrokerCommand),
}

/// Parses the process's arguments, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    // Use ring for all TLS. Installing it twice in one process, as tests do, is harmless.
    let _ = tidegate_common::security::tls::crypto_provider().install_default();
    let parsed = without_empty_variables(help::command())
        .try_get_matches()
        .and_then(|mut found| Cli::from_arg_matches_mut(&mut found));
    let cli = match parsed {
        Ok(cli) => cli,
        Err(e) => {
            // clap reports --help and --version as errors, but they must exit with 0.
            let code = if e.use_stderr() { EXIT_USAGE } else { 0 };
            let _ = e.print();
            if !cfg!(feature = "cloud") && e.kind() == ErrorKind::InvalidSubcommand {
                eprintln!(
                    "This is the program for gateways. To manage a fleet, use the full program, as on the server."
                );
            }
            return ExitCode::from(code);
        }
    };
    match cli.command {
        Some(command) => run(command),
        None => exit_code(help::generate(&cli.generate)),
    }
}

fn run(command: Command) -> ExitCode {
    let done = match command {
        #[cfg(all(feature = "edge", feature = "cloud"))]
        Command::Standalone(args) => standalone::run(&args),
        #[cfg(feature = "edge")]
        Command::Edge(args) => edge::run(&args),
        #[cfg(feature = "edge")]
        Command::Join(args) => join::run(&args),
        #[cfg(feature = "cloud")]
        Command::Cloud(args) => cloud::run(&args),
        #[cfg(feature = "cloud")]
        Command::Init(args) => init::run(&args),
        #[cfg(feature = "cloud")]
        Command::Restore(args) => init::restore::run(&args),
        #[cfg(feature = "cloud")]
        Command::Backup(command) => backup::run(&command),
        Command::Doctor(args) => return doctor::run(&args),
        #[cfg(feature = "cloud")]
        Command::Release(command) => release::run(&command).map(|out| print(&out)),
        Command::Config(command) => return config::run(&command),
        Command::Model(command) => model::run(&command),
        #[cfg(feature = "cloud")]
        Command::Rollout(command) => rollout::run(&command).map(|out| print(&out)),
        #[cfg(feature = "cloud")]
        Command::Audit(args) => audit::run(&args),
        Command::Outbox(command) => outbox::run(&command),
        Command::Devices(command) => return devices::run(&command),
        Command::Keys(command) => keys::run(&command),
        #[cfg(feature = "cloud")]
        Command::Tail(args) => tail::run(&args),
        #[cfg(feature = "cloud")]
        Command::Export(args) => export::run(&args),
        #[cfg(feature = "cloud")]
        Command::Alerts(args) => alerts::run(&args),
        #[cfg(feature = "cloud")]
        Command::Gateways(command) => gateways::run(&command),
        #[cfg(feature = "cloud")]
        Command::Operators(command) => operators::run(&command),
        #[cfg(feature = "cloud")]
        Command::Broker(command) => broker::run(&command),
    };
    exit_code(done)
}

/// Treats empty environment variables as unset, as the configuration does. `${CLOUD:-}` in a Compose file yields an
/// empty one.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty = |arg: &clap::Arg| arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    let command = command.mut_args(|arg| if is_empty(&arg) { arg.env(None::<&'static str>) } else { arg });
    command.mut_subcommands(without_empty_variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Commands that contact a running process but also need its files, so they work only on its machine.
    const ON_THIS_MACHINE: [&str; 2] = ["doctor support-bundle", "model rollback"];

    /// Commands that do not look for a running edge or cloud. An entry also covers its subcommands.
    const STANDALONE: &[&str] = &[
        "standalone",
        "edge",
        "join",
        "cloud",
        "init",
        "restore",
        "backup",
        "keys",
        "broker run",
        "broker provision",
        "broker promote",
        "broker migrate",
        "broker access",
        "operators login",
        "devices add",
        "devices credentials",
        "devices disable",
        "devices enable",
        "devices remove",
        "devices rotate",
        "config check",
        "config sign",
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

    /// Clap checks this only with debug assertions, and otherwise lets one option hide the other.
    #[test]
    fn no_command_has_two_options_of_the_same_name() {
        let mut commands = vec![help::command()];
        while let Some(command) = commands.pop() {
            let mut names = std::collections::BTreeSet::new();
            for name in command.get_arguments().filter_map(clap::Arg::get_long) {
                assert!(names.insert(name), "{} has --{name} twice", command.get_name());
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn cloud_url_without_scheme_is_rejected_with_hint() {
        for command in [
            "gateways list --cloud",
            "tail --cloud",
            "devices command list press-7 --url",
            "devices command send a b --cloud",
        ] {
            let with = |url| format!("tidegate {command} {url}");
            let parsed = |line: String| help::command().try_get_matches_from(line.split(' '));
            let error = parsed(with("gw.example:8800")).unwrap_err().to_string();
            assert!(error.contains("must start with http://"), "{error}");
            parsed(with("https://gw.example:8800")).unwrap();
        }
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
