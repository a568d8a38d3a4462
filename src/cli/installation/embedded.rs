//! Gives commands access to the embedded broker, for a `cloud.toml` with `pulsar.service = "embedded"`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::installed;
use super::service::{load_error, service_env};
use super::standalone_files;
use crate::terminal::error::CliError;
use crate::terminal::output::print_warnings;
use tidegate_cloud_config::CloudConfig;
use tidegate_config::Mode;
use tidegate_config::secret::Secret;

/// Returns `given`, or else the `cloud.toml` of a standalone in this directory, or else the installed one.
pub fn cloud_config_file(given: Option<&Path>) -> Option<PathBuf> {
    let installed = || Some(installed::find(Path::new("/"), Some(Mode::Cloud))?.0);
    standalone_files::given_or_found(given, Mode::Cloud).or_else(installed)
}

/// Loads the cloud configuration for a command that connects to the broker, be it Pulsar or the embedded one.
pub fn load_cloud_config(given: Option<&Path>) -> Result<CloudConfig, CliError> {
    let file = cloud_config_file(given);
    let mut env = service_env(file.as_deref());
    if let Some(file) = &file {
        env = standalone_files::env_for(file, env);
    }
    let loaded = CloudConfig::load(file.as_deref(), &env);
    let (mut config, warnings) = loaded.map_err(|e| load_error(file.as_deref(), Mode::Cloud, e))?;
    print_warnings(&warnings);
    authorize(&mut config)?;
    Ok(config)
}

/// Sets `pulsar.token` to a superuser's token, if the embedded broker requires a token and none is configured.
///
/// The token never expires. It is only kept in memory, and only sent to the broker on this machine.
pub fn authorize(config: &mut CloudConfig) -> Result<(), CliError> {
    let has_token = config.pulsar.token.is_some() || config.pulsar.token_file.is_some();
    if !config.is_embedded || config.broker.secret_file.is_none() || has_token {
        return Ok(());
    }
    let missing = || CliError::usage("broker.superusers is empty; list a role for Tidegate itself, such as \"admin\"");
    let role = config.broker.superusers.first().ok_or_else(missing)?;
    config.pulsar.token = Some(Secret::new(token(config, role, None)?));
    Ok(())
}

/// Runs `work` while the embedded broker, if `config` has one, listens on a port that no gateway knows. `work` gets the
/// configuration with that port.
#[cfg(feature = "cloud")]
pub fn with_private_broker<T>(
    config: &CloudConfig,
    work: impl FnOnce(&CloudConfig, &tokio::runtime::Runtime) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(CliError::temporary)?;
    if !config.is_embedded {
        return work(config, &runtime);
    }
    let mut config = config.clone();
    config.broker.listen = (std::net::Ipv4Addr::LOCALHOST, 0).into();
    config.broker.tls_listen = None;
    config.broker.advertise = None;
    let clock = tidegate_common::sys::clock::Clock::system();
    let broker = runtime.block_on(Box::pin(tidegate_broker::start(&config, &clock)))?;
    config.pulsar.service = format!("pulsar://{}", broker.address);
    config.pulsar.admin = format!("http://{}", broker.address);
    let result = work(&config, &runtime);
    runtime.block_on(broker.stop());
    result
}

/// Creates a token for `role`. Without a `lifetime`, it never expires.
#[cfg(feature = "cloud")]
pub fn token(config: &CloudConfig, role: &str, lifetime: Option<Duration>) -> Result<String, CliError> {
    let clock = tidegate_common::sys::clock::Clock::system();
    tidegate_broker::token(&config.broker, role, lifetime, &clock).map_err(CliError::usage)
}

#[cfg(not(feature = "cloud"))]
pub fn token(_: &CloudConfig, _: &str, _: Option<Duration>) -> Result<String, CliError> {
    Err(CliError::usage("this binary is for gateways only and has no embedded broker; use the server's binary"))
}
