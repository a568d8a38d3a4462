//! Creates and verifies tokens (JWT with HS256, as in Pulsar's token authentication), and finds a client's role.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pulsar::message::proto::ServerError;
use serde::Deserialize;

use crate::refusal::Refusal;
use tidegate_common::security::jwt::{Algorithm, VerifyingKey};
use tidegate_common::sys::clock::Clock;
use tidegate_pulsar::token::{SigningKey, TokenKeyError};

#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error("broker.secret_file is not set, so the broker uses no tokens; set it to a file with 32 random bytes")]
    NoSecret,
    #[error(
        "cannot use broker.secret_file {}: {reason}; name a readable file with at least 32 random bytes, such as \
         the output of `head -c 32 /dev/urandom`",
        path.display()
    )]
    Secret { path: PathBuf, reason: TokenKeyError },
    #[error("{0}")]
    Signing(TokenKeyError),
}

#[derive(Deserialize)]
struct Claims {
    sub: String,
    exp: Option<u64>,
    nbf: Option<u64>,
}

/// Creates a token for `role`, signed with `broker.secret_file`. Without a `lifetime` it never expires.
pub fn token(
    settings: &tidegate_cloud_config::Broker,
    role: &str,
    lifetime: Option<Duration>,
    clock: &Clock,
) -> Result<String, TokenError> {
    let secret = read_secret(settings.secret_file.as_deref().ok_or(TokenError::NoSecret)?)?;
    let expires = lifetime.map(|lifetime| Duration::from_millis(clock.unix_ms_or_zero()).saturating_add(lifetime));
    SigningKey::of_secret(&secret).sign(role, expires).map_err(TokenError::Signing)
}

fn read_secret(path: &Path) -> Result<Vec<u8>, TokenError> {
    tidegate_pulsar::token::read_secret(path).map_err(|reason| TokenError::Secret { path: path.to_owned(), reason })
}

/// An authenticated client.
#[derive(Clone, Debug)]
pub struct Identity {
    pub role: String,
    /// Time for which the client's token stays valid.
    pub valid_for: Option<Duration>,
}

pub struct Authenticator {
    /// `None` if the broker uses no tokens.
    key: Option<VerifyingKey>,
    anonymous_role: Option<String>,
    clock: Clock,
}

#[derive(Debug, thiserror::Error)]
enum LoginError {
    #[error("the token is malformed or signed with another key")]
    Invalid,
    #[error("the token is not valid yet")]
    NotYetValid,
    #[error("the token has expired")]
    Expired,
    #[error("the broker requires a token")]
    Missing,
}

impl Authenticator {
    pub fn new(settings: &tidegate_cloud_config::Broker, clock: &Clock) -> Result<Self, TokenError> {
        let secret = settings.secret_file.as_deref().map(read_secret).transpose()?;
        let key = secret.map(|secret| VerifyingKey::new(Algorithm::HS256, &secret));
        Ok(Self { key, anonymous_role: settings.anonymous_role.clone(), clock: clock.clone() })
    }

    pub fn is_enabled(&self) -> bool {
        self.key.is_some()
    }

    /// Identifies a client by its token, or else by its verified certificate (DER).
    pub fn authenticate(&self, token: Option<&[u8]>, certificate: Option<&[u8]>) -> Result<Identity, Refusal> {
        let Some(key) = &self.key else { return Ok(Identity { role: String::new(), valid_for: None }) };
        let identity = match token {
            Some(token) => self.verify(key, token),
            None => {
                let role = certificate.and_then(common_name).or_else(|| self.anonymous_role.clone());
                role.map(|role| Identity { role, valid_for: None }).ok_or(LoginError::Missing)
            }
        };
        identity.map_err(|reason| {
            Refusal::new(ServerError::AuthenticationError, format!("Failed to authenticate: {reason}"))
        })
    }

    fn verify(&self, key: &VerifyingKey, token: &[u8]) -> Result<Identity, LoginError> {
        let token = std::str::from_utf8(token).map_err(|_| LoginError::Invalid)?;
        let claims: Claims = key.verify(token).ok_or(LoginError::Invalid)?;
        let now = Duration::from_millis(u64::try_from(self.clock.own_ms()).unwrap_or(0));
        if claims.nbf.is_some_and(|nbf| now.as_secs() < nbf) {
            return Err(LoginError::NotYetValid);
        }
        match claims.exp.map(|exp| Duration::from_secs(exp).saturating_sub(now)) {
            Some(Duration::ZERO) => Err(LoginError::Expired),
            valid_for => Ok(Identity { role: claims.sub, valid_for }),
        }
    }
}

fn common_name(certificate: &[u8]) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let name = certificate.subject().iter_common_name().next()?.as_str().ok()?;
    Some(name.to_owned())
}
