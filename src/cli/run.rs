//! Entry points of `edge`, `cloud`, `broker` and `provision`: load the configuration, run, and map errors to exit codes.

use super::{CliError, embedded, print_warnings};
use tidegate_common::observe::logs::Logs;
use tidegate_common::sys::run::AppError;
use tidegate_config::{ConfigErrors, Env};

#[cfg(feature = "edge")]
pub const AFTER_EDGE: &str = "\
First steps, without a configuration file or a broker:
  tidegate edge &                     listens on 127.0.0.1:8800, buffers in ./tidegate-data
  curl -i -H 'content-type: application/json' -d '{\"temperature\":21.5}' \\
       http://127.0.0.1:8800/v1/devices/sensor-1/events
  tidegate outbox status              shows the events that wait for a broker
  tidegate doctor                     finds problems and suggests fixes
  tidegate command send sensor-1 reboot --wait 30s

With a Pulsar cluster (config/edge.toml explains every key):
  tidegate edge --config edge.toml

To accept devices from the network:
  tidegate keys server --name gw.plant.example --ip 192.168.1.5 --dir tls
  tidegate devices add press-7 --file devices.toml

Every key of a [section] can also be set as an environment variable, such as TIDEGATE_NODE_ID or TIDEGATE_UPLINK_TOKEN.

Exit codes: 0 clean shutdown; 64 invalid command line or configuration; 70 internal error; 75 temporary failure.";

#[cfg(feature = "cloud")]
pub const AFTER_CLOUD: &str = "\
First steps (config/cloud.toml explains every key):
  tidegate provision --config cloud.toml      creates the topics in Pulsar
  tidegate cloud --config cloud.toml &
  tidegate tail --config cloud.toml           follows events as they arrive
  tidegate nodes --config cloud.toml          lists the gateways

With service = \"embedded\" in [pulsar], it runs and provisions its own broker, and needs no Pulsar.

Every key of a [section] can also be set as an environment variable, such as TIDEGATE_HTTP_LISTEN.

Exit codes: 0 clean shutdown; 64 invalid command line or configuration; 70 internal error; 75 temporary failure.";

#[cfg(feature = "cloud")]
pub const AFTER_BROKER: &str = "\
The section [broker] of cloud.toml configures it (see docs/reference/broker.md):
  tidegate broker        listens on 127.0.0.1:6650, stores in ./tidegate-broker

Its service URL is pulsar://127.0.0.1:6650, its admin URL http://127.0.0.1:6650.
Every key can also be set as an environment variable, such as TIDEGATE_BROKER_DIR.
Exit codes: 0 clean shutdown; 64 invalid command line or configuration; 70 internal error; 75 temporary failure.";

#[cfg(feature = "edge")]
pub fn edge(args: &EdgeArgs) -> Result<(), CliError> {
    use tidegate_config::LocalConfig;
    use tidegate_edge::agents::startup::ConfigInput;
    use tidegate_edge::app;

    let file = args.config.config.clone();
    let again = move || LocalConfig::load(file.as_deref(), Env::of_process());
    let local = again().map_err(config_error)?;
    print_warnings(local.warnings());
    let log = &local.config().log;
    let logs = Logs::start(log.format, &log.level).map_err(CliError::usage)?;
    let source = ConfigInput { local, reload: Box::new(again), ignore_pushed: args.ignore_pushed };
    app::edge(source, logs).map_err(CliError::from)
}

/// Maps configuration errors to an exit code. After exit code 64 the service manager does not restart the process, so
/// transient errors use 75.
pub fn config_error(errors: ConfigErrors) -> CliError {
    if errors.is_transient() { CliError::temporary(errors) } else { CliError::usage(errors) }
}

#[cfg(feature = "cloud")]
pub fn cloud(args: &super::ConfigArgs) -> Result<(), CliError> {
    let mut config = load_and_start_logs(args)?;
    embedded::authorize(&mut config)?;
    super::server::run(&config)
}

#[cfg(feature = "cloud")]
pub fn broker(args: &super::ConfigArgs) -> Result<(), CliError> {
    tidegate_broker::run(&load_and_start_logs(args)?).map_err(CliError::from)
}

#[cfg(feature = "cloud")]
fn load_and_start_logs(args: &super::ConfigArgs) -> Result<tidegate_config::CloudConfig, CliError> {
    let loaded = tidegate_config::CloudConfig::load(args.config.as_deref(), &Env::of_process());
    let (config, warnings) = loaded.map_err(config_error)?;
    print_warnings(&warnings);
    Logs::start(config.log.format, &config.log.level).map_err(CliError::usage)?;
    Ok(config)
}

/// Loads the configuration and provisions its clusters, with the progress on standard output.
pub(crate) fn load_and_run(args: &ProvisionArgs) -> Result<(), CliError> {
    let config = embedded::load_cloud_config(args.config.as_deref())?;
    run(args, &config, &mut std::io::stdout())
        .map_err(|e| CliError { code: e.exit_code(), message: e.to_string() })
}

impl From<AppError> for CliError {
    fn from(e: AppError) -> Self {
        match e {
            AppError::Setup(_) => Self::usage(e),
            AppError::Unavailable(_) => Self::temporary(e),
            AppError::Failed(_) => Self::internal(e),
        }
    }
}
