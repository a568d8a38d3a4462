//! Creates the gateways' tokens for the broker.

use std::time::Duration;

use tokio::sync::Semaphore;

use crate::fleet::SetupError;
use tidegate_common::sys::command;
use tidegate_config::CloudConfig;
use tidegate_fleet::join::Fingerprint;
use tidegate_pulsar::token::SigningKey;

/// Time limit for `join.token_command`, and for waiting until it can start.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(10);

/// Number of token commands that run at the same time. Pulsar's own tool starts a JVM.
const COMMANDS_MAX: usize = 4;

pub enum BrokerTokens {
    Key(Box<SigningKey>),
    Command(Vec<String>, Semaphore),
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
        Ok(Some(Self::Key(Box::new(loaded.map_err(|why| SetupError::File {
            key,
            path: path.clone(),
            why: why.to_string(),
        })?))))
    }

    /// Returns `None` if a command creates the tokens.
    pub fn key_fingerprint(&self) -> Option<Fingerprint> {
        match self {
            Self::Key(key) => Some(Fingerprint::of(&key.id())),
            Self::Command(..) => None,
        }
    }

    /// The error is for the log, and never contains a token.
    pub async fn create(&self, role: &str, lifetime: Duration, now_ms: u64) -> Result<String, String> {
        let (program, running) = match self {
            Self::Key(key) => {
                return key.sign(role, Some(Duration::from_millis(now_ms) + lifetime)).map_err(|e| e.to_string());
            }
            Self::Command(program, running) => (program, running),
        };
        let busy = |_| format!("join.token_command is already running {COMMANDS_MAX} times");
        let _running = tokio::time::timeout(COMMAND_TIME_MAX, running.acquire()).await.map_err(busy)?;
        let arguments = [&program[..], &[role.to_owned(), lifetime.as_secs().to_string()]].concat();
        let output = command::secret_output(&arguments, COMMAND_TIME_MAX, "join.token_command")
            .await
            .map_err(|e| e.to_string())?;
        match std::str::from_utf8(output.trim_ascii()) {
            Ok(token) if !token.is_empty() && token.bytes().all(|c| c.is_ascii_graphic()) => Ok(token.to_owned()),
            _ => Err("join.token_command did not print a token; let it print one word, and nothing else".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn create(script: &str) -> Result<String, String> {
        let mut config = CloudConfig::default();
        config.join.token_command = ["/bin/sh", "-c", script, "sh"].map(str::to_owned).to_vec();
        BrokerTokens::of(&config).unwrap().unwrap().create("gw.a.1", Duration::from_secs(60), 0).await
    }

    #[tokio::test]
    async fn token_command_gets_role_and_lifetime_and_its_output_stays_out_of_errors() {
        assert_eq!(create("echo $1-$2").await.as_deref(), Ok("gw.a.1-60"));
        for script in ["echo hush; exit 1", "echo hush hush", "true", "yes hush | tr -d '\\n' | head -c 100000"] {
            let error = create(script).await.unwrap_err();
            assert!(!error.contains("hush"), "{error}");
        }
        assert!(create("echo locked >&2; exit 1").await.unwrap_err().contains("locked"));
    }
}
