//! Creates the gateways' tokens for the broker.

use std::time::Duration;

use tokio::sync::Semaphore;

use crate::topics::SetupError;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::command::{self, CommandError};
use tidegate_fleet::join::Fingerprint;
use tidegate_pulsar::token::{SigningKey, TokenKeyError};

/// Time limit for `join.token_command`, and for waiting until it can start.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(10);

/// Number of token commands that run at the same time. Pulsar's own tool starts a JVM.
const COMMANDS_MAX: usize = 4;

pub enum BrokerTokens {
    Key(Box<SigningKey>),
    Command(Vec<String>, Semaphore),
}

/// The reason why no token was created. It is for the log, and never contains a token.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error(transparent)]
    Sign(#[from] TokenKeyError),
    #[error("join.token_command is already running {COMMANDS_MAX} times")]
    Busy,
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error("join.token_command did not print a token; let it print one word, and nothing else")]
    NoToken,
}

impl BrokerTokens {
    /// Returns `None` if the broker uses no tokens.
    pub fn of(config: &CloudConfig) -> Result<Option<Self>, SetupError> {
        if !config.join.token_command.is_empty() {
            return Ok(Some(Self::Command(config.join.token_command.clone(), Semaphore::new(COMMANDS_MAX))));
        }
        let (key, path, loaded) = match (&config.join.token_key_file, &config.broker.secret_file) {
            (Some(path), _) => ("join.token_key_file", path, SigningKey::read(path)),
            (None, Some(path)) if config.is_embedded => ("broker.secret_file", path, SigningKey::read_secret(path)),
            _ => return Ok(None),
        };
        Ok(Some(Self::Key(Box::new(loaded.map_err(|e| SetupError::file(key, path, e))?))))
    }

    /// Returns `None` if a command creates the tokens.
    pub fn key_fingerprint(&self) -> Option<Fingerprint> {
        match self {
            Self::Key(key) => Some(Fingerprint::of(&key.id())),
            Self::Command(..) => None,
        }
    }

    pub async fn create(&self, role: &str, lifetime: Duration, now_ms: u64) -> Result<String, TokenError> {
        let (program, running) = match self {
            Self::Key(key) => {
                let expires = Duration::from_millis(now_ms) + lifetime;
                return Ok(key.sign(role, Some(expires))?);
            }
            Self::Command(program, running) => (program, running),
        };
        let _running = tokio::time::timeout(COMMAND_TIME_MAX, running.acquire()).await.map_err(|_| TokenError::Busy)?;
        let arguments = [&program[..], &[role.to_owned(), lifetime.as_secs().to_string()]].concat();
        let output = command::secret_output(&arguments, COMMAND_TIME_MAX, "join.token_command").await?;
        match std::str::from_utf8(output.trim_ascii()) {
            Ok(token) if !token.is_empty() && token.bytes().all(|c| c.is_ascii_graphic()) => Ok(token.to_owned()),
            _ => Err(TokenError::NoToken),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn create(script: &str) -> Result<String, TokenError> {
        let mut config = CloudConfig::default();
        config.join.token_command = ["/bin/sh", "-c", script, "sh"].map(str::to_owned).to_vec();
        BrokerTokens::of(&config).unwrap().unwrap().create("gw.a.1", Duration::from_secs(60), 0).await
    }

    #[tokio::test]
    async fn token_command_gets_role_and_lifetime_and_its_output_stays_out_of_errors() {
        assert_eq!(create("echo $1-$2").await.unwrap(), "gw.a.1-60");
        for script in ["echo hush; exit 1", "echo hush hush", "true", "yes hush | tr -d '\\n' | head -c 100000"] {
            let error = create(script).await.unwrap_err().to_string();
            assert!(!error.contains("hush"), "{error}");
        }
        assert!(create("echo locked >&2; exit 1").await.unwrap_err().to_string().contains("locked"));
    }
}
