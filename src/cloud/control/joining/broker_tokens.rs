//! Creates the gateways' tokens for the broker.

use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Semaphore;

use crate::topics::SetupError;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::command::{self, CommandError};
use tidegate_config::secret::Secret;
use tidegate_fleet::join::Fingerprint;
use tidegate_pulsar::credentials;
use tidegate_pulsar::token::{SigningKey, TokenKeyError};

/// Time limit for `join.token_command`, and for waiting until it can start.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(10);

/// Number of token commands that run at the same time. Pulsar's own tool starts a JVM.
const COMMANDS_MAX: usize = 4;

/// A gateway renews its token after this part of the lifetime, so that two renewals may fail.
pub(super) const RENEWALS_PER_LIFETIME: u32 = 3;

/// The shortest time after which a gateway is told to renew.
const RENEW_MIN: Duration = Duration::from_secs(1);

/// The assumed lifetime of a new token that has expired by this server's clock. That clock is probably wrong.
const UNKNOWN_LIFETIME: Duration = Duration::from_secs(60);

pub enum BrokerTokens {
    Key(Box<SigningKey>),
    Command(TokenCommand),
}

/// The program in `join.token_command`.
pub struct TokenCommand {
    program: Vec<String>,
    running: Semaphore,
    /// Why its last run gave no token, for the server's status.
    problem: Mutex<Option<String>>,
}

pub struct BrokerToken {
    pub secret: Secret,
    /// The time after which the gateway should get a new token.
    pub renew_in: Duration,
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
    #[error(
        "join.token_command printed a token for the subject {subject:?}, which lacks the permissions of the role \
         {role}; let it use the role that it gets as the token's subject"
    )]
    OtherRole { role: String, subject: String },
}

impl BrokerTokens {
    /// Returns `None` if the broker uses no tokens.
    pub fn of(config: &CloudConfig) -> Result<Option<Self>, SetupError> {
        if !config.join.token_command.is_empty() {
            return Ok(Some(Self::Command(TokenCommand::new(config.join.token_command.clone()))));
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

    /// Says why gateways get no tokens, if the last attempt has failed.
    pub fn problem(&self) -> Option<String> {
        match self {
            Self::Key(_) => None,
            Self::Command(command) => command.problem.lock().clone(),
        }
    }

    /// Returns a token for `role`. A command may give it a shorter lifetime than `lifetime`.
    pub async fn create(&self, role: &str, lifetime: Duration, now_ms: u64) -> Result<BrokerToken, TokenError> {
        let now = Duration::from_millis(now_ms);
        let (secret, lifetime) = match self {
            Self::Key(key) => (Secret::new(key.sign(role, Some(now + lifetime))?), lifetime),
            Self::Command(command) => {
                let secret = command.create(role, lifetime).await?;
                let own_lifetime = credentials::claims(&secret).and_then(|claims| lifetime_of(&claims, now));
                (secret, own_lifetime.map_or(lifetime, |given| given.min(lifetime)))
            }
        };
        Ok(BrokerToken { secret, renew_in: (lifetime / RENEWALS_PER_LIFETIME).max(RENEW_MIN) })
    }
}

impl TokenCommand {
    fn new(program: Vec<String>) -> Self {
        Self { program, running: Semaphore::new(COMMANDS_MAX), problem: Mutex::default() }
    }

    async fn create(&self, role: &str, lifetime: Duration) -> Result<Secret, TokenError> {
        let waiting = tokio::time::timeout(COMMAND_TIME_MAX, self.running.acquire());
        let _running = waiting.await.map_err(|_| TokenError::Busy)?;
        let result = self.run(role, lifetime).await;
        let reason = match &result {
            Ok(_) => None,
            // The error quotes the program, and every viewer can read the status.
            Err(TokenError::Command(_)) => Some("join.token_command fails; see the server's log".to_owned()),
            Err(error) => Some(error.to_string()),
        };
        *self.problem.lock() = reason.map(|reason| format!("gateways cannot join or renew, because {reason}"));
        result
    }

    async fn run(&self, role: &str, lifetime: Duration) -> Result<Secret, TokenError> {
        let arguments = [&self.program[..], &[role.to_owned(), lifetime.as_secs().to_string()]].concat();
        let output = command::secret_output(&arguments, COMMAND_TIME_MAX, "join.token_command").await?;
        let token = match std::str::from_utf8(output.trim_ascii()) {
            Ok(token) if !token.is_empty() && token.bytes().all(|c| c.is_ascii_graphic()) => {
                Secret::new(token.to_owned())
            }
            _ => return Err(TokenError::NoToken),
        };
        // A broker can take the role from any claim (`tokenAuthClaim`).
        if credentials::claims(&token).is_some_and(|claims| !has_text(&claims, role)) {
            let subject = credentials::subject(&token).unwrap_or_default();
            return Err(TokenError::OtherRole { role: role.to_owned(), subject });
        }
        Ok(token)
    }
}

/// Returns how long a JWT with these claims lasts from `now`, a time since 1970, or `None` if it never expires.
///
/// The time from `iat` to `exp` needs no clock. The time that is left is shorter if the issuer hands out a token twice.
fn lifetime_of(claims: &Value, now: Duration) -> Option<Duration> {
    let time = |name: &str| Duration::try_from_secs_f64(claims.get(name)?.as_f64()?).ok();
    let expires = time("exp")?;
    let whole = time("iat").and_then(|issued| expires.checked_sub(issued));
    let left = expires.checked_sub(now);
    Some(whole.into_iter().chain(left).min().unwrap_or(UNKNOWN_LIFETIME))
}

fn has_text(value: &Value, text: &str) -> bool {
    match value {
        Value::Object(fields) => fields.values().any(|field| has_text(field, text)),
        Value::Array(items) => items.iter().any(|item| has_text(item, text)),
        other => other.as_str() == Some(text),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::json;
    use tidegate_common::security::jwt::issuer::sign_hs256;

    use super::*;

    const NOW_S: u64 = 1_800_000_000;

    async fn create(script: &str) -> Result<BrokerToken, TokenError> {
        let mut config = CloudConfig::default();
        config.join.token_command = ["/bin/sh", "-c", script, "sh"].map(str::to_owned).to_vec();
        BrokerTokens::of(&config).unwrap().unwrap().create("gw.a.1", Duration::from_secs(9000), NOW_S * 1000).await
    }

    async fn create_with(claims: &Value) -> Result<BrokerToken, TokenError> {
        create(&format!("echo {}", sign_hs256(b"key", claims))).await
    }

    #[tokio::test]
    async fn token_command_gets_role_and_lifetime_and_its_output_stays_out_of_errors() {
        assert_eq!(create("echo $1-$2").await.unwrap().secret.reveal(), "gw.a.1-9000");
        for script in ["echo hush; exit 1", "echo hush hush", "true", "yes hush | tr -d '\\n' | head -c 100000"] {
            let error = create(script).await.err().unwrap().to_string();
            assert!(!error.contains("hush"), "{error}");
        }
        assert!(create("echo locked >&2; exit 1").await.err().unwrap().to_string().contains("locked"));
    }

    #[tokio::test]
    async fn token_is_renewed_by_its_own_lifetime_also_with_a_wrong_clock() {
        const HOUR_S: u64 = 3600;
        for (mut claims, renew_in_s) in [
            (json!({ "exp": NOW_S + 90 }), 30),
            (json!({ "iat": NOW_S - 600, "exp": NOW_S + 90 }), 30),
            (json!({ "iat": NOW_S + HOUR_S, "exp": NOW_S + HOUR_S + 90 }), 30),
            (json!({ "iat": NOW_S - HOUR_S, "exp": NOW_S - HOUR_S + 90 }), 30),
            (json!({ "exp": NOW_S - HOUR_S }), 20),
            (json!({ "exp": NOW_S }), 1),
            (json!({ "exp": NOW_S + 24 * HOUR_S }), 3000),
            (json!({}), 3000),
        ] {
            claims["sub"] = json!("gw.a.1");
            assert_eq!(create_with(&claims).await.unwrap().renew_in.as_secs(), renew_in_s, "{claims}");
        }
    }

    #[tokio::test]
    async fn token_must_name_the_role_in_some_claim() {
        assert!(create_with(&json!({ "sub": "client-7", "roles": ["gw.a.1"] })).await.is_ok());
        let error = create_with(&json!({ "sub": "client-7" })).await.err().unwrap();
        assert_matches!(error, TokenError::OtherRole { subject, .. } if subject == "client-7");
    }
}
