//! Lets a command use the service's environment variables and user, and explains errors in its configuration.

use std::path::Path;

use super::config_file::{self, LoadedConfig, process_env};
use crate::terminal::error::CliError;
use tidegate_config::Env;
use tidegate_storage::service_user::{self, UserGuard};

pub const SERVICE_ENV_HINT: &str = "run this command with sudo to include the service's environment variables";

/// Returns this process's environment variables, plus those in the service's environment file, such as `edge.env`.
pub fn service_env(config: Option<&Path>) -> Env {
    let mut env = process_env();
    if let Some(Err(e)) = config.map(|config| env.add_service_of(config)) {
        eprintln!("tidegate: warning: {e}; {SERVICE_ENV_HINT}");
    }
    env
}

/// Returns `error`, or a clearer one if `file` is an `edge.toml` given as `cloud.toml`, or the reverse.
pub fn load_error(file: Option<&Path>, mode: tidegate_config::Mode, error: impl std::fmt::Display) -> CliError {
    use tidegate_config::Mode;

    let Some(file) = file.filter(|file| file.is_file()) else { return CliError::usage(error) };
    let (has, needs) = match (config_file::load(file, None, &process_env()), mode) {
        (Ok(Some((LoadedConfig::Edge(_), _))), Mode::Cloud) => ("a gateway", "cloud.toml"),
        (Ok(Some((LoadedConfig::Cloud(_), _))), Mode::Edge) => ("the server", "edge.toml"),
        _ => return CliError::usage(error),
    };
    CliError::usage(format!("{} configures {has}; this command needs {needs} as --config", file.display()))
}

/// When run as root, accesses files as the owner of `data_dir` until the guard is dropped.
pub fn act_as_service(data_dir: &Path) -> Result<UserGuard, CliError> {
    let dir = data_dir.display();
    let guard = service_user::act_as_owner(data_dir).map_err(|e| CliError::usage(format!("{dir}: {e}")))?;
    match data_dir.try_exists() {
        Err(e) if guard.is_active() && e.kind() == std::io::ErrorKind::PermissionDenied => Err(CliError::usage(
            format!("root uses {dir} as its owner, who cannot reach it; mount it in another place with mount --bind"),
        )),
        _ => Ok(guard),
    }
}
