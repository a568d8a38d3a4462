//! Finds the configuration of the local process that a command works on.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use super::config_file::{self, LoadedConfig, process_env};
use super::installed;
use super::standalone_files;
use tidegate_config::{ConfigErrors, Env, Mode, Warning};

/// The configuration of a process, with its environment variables.
pub struct Target {
    /// The configuration file, or `None` for the defaults.
    pub file: Option<PathBuf>,
    /// Environment variables of this process and of the service.
    pub env: Env,
    mode: Option<Mode>,
    /// The installed configuration file that was not checked. Set only if it is unclear whether this machine is a
    /// gateway or a cloud server.
    other: Option<PathBuf>,
    /// The error to report if the configuration file or the service's environment file is unreadable.
    pub read_failure: Option<ReadFailure>,
}

pub enum ReadFailure {
    /// This user may not read the configuration file.
    Config(PathBuf),
    /// The service's environment file is unreadable, for this reason.
    ServiceEnv(String),
}

impl Target {
    /// Uses the `given` file, or else that of a standalone in this directory, or else the installed one.
    pub fn resolve(given: Option<&Path>, mode: Option<Mode>) -> Self {
        let sibling = |file| standalone_files::sibling(file, mode?);
        let named = given.map(|file| (sibling(file).unwrap_or_else(|| file.to_owned()), None));
        let standalone = || Some((standalone_files::find(mode.unwrap_or(Mode::Edge))?, None));
        let (file, other) = named.or_else(standalone).or_else(|| installed::find(Path::new("/"), mode)).unzip();
        let mut env = process_env();
        let mut read_failure = None;
        if let Some(path) = file.as_deref()
            && File::open(path).is_err_and(|e| e.kind() == io::ErrorKind::PermissionDenied)
        {
            read_failure = Some(ReadFailure::Config(path.to_owned()));
        } else if let Some(Err(what)) = file.as_deref().map(|file| env.add_service_of(file)) {
            read_failure = Some(ReadFailure::ServiceEnv(what.to_string()));
        }
        if let Some(file) = &file {
            env = standalone_files::env_for(file, env);
        }
        Self { file, env, mode, other: other.flatten(), read_failure }
    }

    /// Uses the `file` and the variables with which this process runs.
    #[cfg(feature = "edge")]
    pub fn of_this_process(file: Option<PathBuf>, mode: Mode) -> Self {
        let env = file.iter().fold(process_env(), |env, file| standalone_files::env_for(file, env));
        Self { file, env, mode: Some(mode), other: None, read_failure: None }
    }

    pub fn load(&self) -> Result<(LoadedConfig, Vec<Warning>), ConfigErrors> {
        let Some(path) = self.file.as_deref() else {
            return config_file::load_as(None, self.mode.unwrap_or(Mode::Edge), &self.env);
        };
        match config_file::load(path, self.mode, &self.env)? {
            Some(loaded) => Ok(loaded),
            // A file that is valid in both modes sets almost nothing, so either mode will do.
            None => config_file::load_as(Some(path), Mode::Edge, &self.env),
        }
    }

    /// Returns a note for the user if both an edge and a cloud configuration are installed and only one of them was
    /// checked.
    pub fn note(&self) -> Option<String> {
        let other = self.other.as_ref()?.display();
        Some(format!("{other} is also installed; select it with --config {other}"))
    }

    pub fn name(&self) -> String {
        self.file.as_ref().map_or_else(|| "defaults (no configuration file)".to_owned(), |f| f.display().to_string())
    }
}
