//! `tidegate edge`: runs a gateway.

use clap::Args;

use crate::commands::diagnostics;
use crate::installation::config_file::process_env;
use crate::terminal::args::ConfigArgs;
use crate::terminal::error::{CliError, config_error};
use crate::terminal::output::print_warnings;
use tidegate_common::observe::logs::Logs;
use tidegate_common::sys::run::defer_reloads;
use tidegate_config::LocalConfig;
use tidegate_edge::agents::startup::ConfigInput;
use tidegate_edge::upgrade;

pub const AFTER: &str = "\
First steps, without a configuration file or a broker:
  tidegate edge &                     listens on 127.0.0.1:8800, buffers in ./tidegate-data
  curl -i -H 'content-type: application/json' -d '{\"temperature\":21.5}' \\
       http://127.0.0.1:8800/v1/devices/sensor-1/events
  tidegate outbox status              shows the events that wait for a broker
  tidegate doctor                     finds problems and suggests fixes
  tidegate devices command send sensor-1 reboot --wait 30s

To deliver to a server that was set up with \"tidegate init\":
  tidegate join TOKEN

With a Pulsar cluster (config/edge.toml explains every key):
  tidegate edge --config edge.toml

To accept devices from the network:
  tidegate keys server --name gw.plant.example --name 192.168.1.5 --dir tls
  tidegate devices add press-7 --file devices.toml

Every key of a [section] can also be set as an environment variable, such as TIDEGATE_GATEWAY_ID or
TIDEGATE_UPLINK_TOKEN.

Exit codes: 0 clean shutdown; 64 invalid command line or configuration; 70 internal error; 75 temporary failure.";

#[derive(Args, Clone, Debug)]
pub struct EdgeArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Use only the local configuration for this run, and ignore any configuration pushed from the server, now or
    /// earlier
    #[arg(long)]
    ignore_pushed: bool,
}

pub fn run(args: &EdgeArgs) -> Result<(), CliError> {
    defer_reloads();
    tidegate_storage::tune_allocator();
    let file = args.config.config.clone();
    upgrade::launcher::launch(file.as_deref());
    let diagnostics = Some(diagnostics::of(file.clone()));
    let again = move || LocalConfig::load(file.as_deref(), process_env());
    let local = again().map_err(config_error)?;
    print_warnings(local.warnings());
    let log = &local.config().log;
    let logs = Logs::start(log.format, &log.level).map_err(CliError::usage)?;
    let source = ConfigInput {
        local,
        reload: Box::new(again),
        ignore_pushed: args.ignore_pushed,
        has_launcher: true,
        diagnostics,
    };
    tidegate_edge::run::edge(source, logs).map_err(CliError::from)
}
