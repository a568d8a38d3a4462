//! Locates a gateway's data directory.

use std::path::{Path, PathBuf};

use clap::Args;

use super::installed::status_config;
use super::service::{act_as_service, load_error, service_env};
use super::standalone_files;
use crate::terminal::args::ConfigArgs;
use crate::terminal::error::CliError;
use crate::terminal::output::print_warnings;
use tidegate_config::{EdgeConfig, Mode};
use tidegate_storage::outbox::{Codec, OfflineOutbox};
use tidegate_storage::service_user::UserGuard;

/// Options that locate a gateway's data directory.
#[derive(Args, Clone, Debug)]
pub struct DataDirArgs {
    #[command(flatten)]
    pub config: ConfigArgs,
    /// Data directory of the gateway [default: gateway.data_dir of the configuration]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
}

impl DataDirArgs {
    /// Loads the gateway's configuration and applies `--data-dir` to it.
    pub fn config(&self) -> Result<EdgeConfig, CliError> {
        self.load(self.file().as_deref())
    }

    /// Returns the file that `--config` names. Without it and `--data-dir`, a standalone in this directory is meant.
    fn file(&self) -> Option<PathBuf> {
        let given = self.config.config.as_deref();
        if given.is_none() && self.data_dir.is_some() {
            return None;
        }
        standalone_files::given_or_found(given, Mode::Edge)
    }

    /// Loads the gateway's configuration for a status command. Without `--config`, falls back to the installed file
    /// (see [`status_config`]).
    pub fn config_for_status(&self) -> Result<EdgeConfig, CliError> {
        let file = status_config(Path::new("/"), self.file().as_deref(), self.data_dir.as_deref());
        self.load(file.as_deref())
    }

    fn load(&self, file: Option<&Path>) -> Result<EdgeConfig, CliError> {
        let mut env = service_env(file);
        // The name of a gateway that has joined is in that directory.
        if let Some(dir) = &self.data_dir {
            env.set_default("TIDEGATE_GATEWAY_DATA_DIR", dir);
        }
        let (mut config, warnings) = EdgeConfig::load(file, &env).map_err(|e| load_error(file, Mode::Edge, e))?;
        print_warnings(&warnings);
        if let Some(dir) = &self.data_dir {
            config.gateway.data_dir.clone_from(dir);
        }
        Ok(config)
    }

    /// Opens the outbox of a stopped gateway. No other process can use the outbox while it is open.
    pub fn open_offline(&self) -> Result<(EdgeConfig, OfflineOutbox, UserGuard), CliError> {
        let config = self.config()?;
        let codec = Codec::new(&config.outbox).map_err(CliError::usage)?;
        let service = act_as_service(&config.gateway.data_dir)?;
        let stopped = OfflineOutbox::open(&config.gateway.data_dir, codec).map_err(CliError::temporary)?;
        let stopped = stopped.ok_or_else(|| no_outbox(&config.gateway.data_dir))?;
        Ok((config, stopped, service))
    }
}

pub fn no_outbox(dir: &Path) -> CliError {
    let dir = dir.display();
    CliError::usage(format!("no outbox found in {dir}; pass the gateway's --config or --data-dir"))
}
