//! Loads and validates the token for Pulsar, from the configuration or from a file that may be replaced at any time.
//!
//! The uplink, the cloud and the admin client all apply the same rules.

use std::io;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tokio::io::AsyncReadExt;

use tidegate_common::sys::files;
use tidegate_config::edge;
use tidegate_config::edge::Secret;

/// Maximum token length in bytes. A typical JWT is a few hundred bytes long, and Pulsar frames are limited to 5 MiB.
pub const TOKEN_BYTES_MAX: u64 = 64 << 10;

/// The source of the token that authenticates this process to Pulsar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// Connect without a token.
    None,
    /// A fixed token from the configuration.
    Token(Secret),
    /// A token file, which is read again on every connect.
    File(PathBuf),
}

/// An error loading the Pulsar token. It never contains the token itself.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error("cannot read the token file {}: {reason}", path.display())]
    Read { path: PathBuf, reason: io::Error },
    #[error("the token file {} does not contain a valid token: {reason}", path.display())]
    Content { path: PathBuf, reason: TokenTextError },
    #[error("the configured token is invalid: {reason}")]
    Configured { reason: TokenTextError },
}

impl CredentialsError {
    /// Returns the configuration key that the token comes from, for use in error messages.
    pub fn key(&self) -> &'static str {
        match self {
            Self::Configured { .. } => "token",
            Self::Read { .. } | Self::Content { .. } => "token_file",
        }
    }
}

impl From<&edge::Uplink> for Credentials {
    fn from(uplink: &edge::Uplink) -> Self {
        Self::of(uplink.token_file.as_ref(), uplink.token.as_ref())
    }
}

impl Credentials {
    /// Chooses the token source. A token file takes precedence over an inline token.
    pub fn of(file: Option<&PathBuf>, token: Option<&Secret>) -> Self {
        match (file, token) {
            (Some(path), _) => Self::File(path.clone()),
            (None, Some(token)) => Self::Token(token.clone()),
            (None, None) => Self::None,
        }
    }

    /// Returns the current token, reading the token file if there is one.
    pub async fn token(&self) -> Result<Option<Secret>, CredentialsError> {
        match self {
            Self::File(path) => self.parse(&read(path).await.map_err(|e| read_error(path, e))?).map(Some),
            given => given.token_blocking(),
        }
    }

    /// The blocking version of [`Self::token`].
    pub fn token_blocking(&self) -> Result<Option<Secret>, CredentialsError> {
        match self {
            Self::None => Ok(None),
            Self::Token(token) => self.parse(token.reveal().as_bytes()).map(Some),
            Self::File(path) => self.parse(&read_blocking(path).map_err(|e| read_error(path, e))?).map(Some),
        }
    }

    pub(super) fn invalid_token(&self, reason: TokenTextError) -> CredentialsError {
        match self {
            Self::File(path) => CredentialsError::Content { path: path.clone(), reason },
            Self::None | Self::Token(_) => CredentialsError::Configured { reason },
        }
    }

    fn parse(&self, content: &[u8]) -> Result<Secret, CredentialsError> {
        parse(content).map_err(|reason| self.invalid_token(reason))
    }
}

/// Returns the `exp` claim of a JWT in Unix seconds, without verifying the token.
pub fn expires_at_s(token: &Secret) -> Option<i64> {
    claim(token, "exp")?.as_i64()
}

/// Returns the `sub` claim of a JWT, which is normally its role, without verifying the token.
pub fn subject(token: &Secret) -> Option<String> {
    Some(claim(token, "sub")?.as_str()?.to_owned())
}

fn claim(token: &Secret, name: &str) -> Option<serde_json::Value> {
    claims(token)?.get(name).cloned()
}

/// Returns the claims of a JWT without verifying it, or `None` for any other kind of token.
pub fn claims(token: &Secret) -> Option<serde_json::Value> {
    let claims = URL_SAFE_NO_PAD.decode(token.reveal().split('.').nth(1)?).ok()?;
    serde_json::from_slice(&claims).ok().filter(serde_json::Value::is_object)
}

fn read_error(path: &Path, reason: io::Error) -> CredentialsError {
    CredentialsError::Read { path: path.to_owned(), reason }
}

// Both readers stop one byte past the limit, so that an endless file such as a device cannot exhaust memory.

async fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    tokio::fs::File::open(path).await?.take(TOKEN_BYTES_MAX + 1).read_to_end(&mut content).await?;
    Ok(content)
}

fn read_blocking(path: &Path) -> io::Result<Vec<u8>> {
    files::read_prefix(path, TOKEN_BYTES_MAX + 1)
}

/// The reason why a text is not a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenTextError {
    #[error("it exceeds 7 KiB, the limit of Pulsar's web server")]
    TooLargeForHttp,
    #[error("it contains invalid characters")]
    InvalidCharacter,
    #[error("it exceeds 64 KiB")]
    TooLarge,
    #[error("it is empty")]
    Empty,
    #[error("it has more than one word")]
    SeveralWords,
}

/// Validates a token: a single word of visible ASCII, so that it fits both an HTTP header and a protocol frame.
fn parse(content: &[u8]) -> Result<Secret, TokenTextError> {
    if content.len() as u64 > TOKEN_BYTES_MAX {
        return Err(TokenTextError::TooLarge);
    }

    match std::str::from_utf8(content).map_err(|_| TokenTextError::InvalidCharacter)?.trim() {
        "" => Err(TokenTextError::Empty),
        token if token.contains(char::is_whitespace) => Err(TokenTextError::SeveralWords),
        token if !token.bytes().all(|b| b.is_ascii_graphic()) => Err(TokenTextError::InvalidCharacter),
        token => Ok(Secret::new(token)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads the token both asynchronously and blocking, and asserts that the results match.
    async fn both(credentials: &Credentials) -> Result<String, CredentialsError> {
        let waited = credentials.token().await;
        let text = |result: &Result<Option<Secret>, CredentialsError>| match result {
            Ok(token) => token.as_ref().unwrap().reveal().to_owned(),
            Err(error) => format!("error: {error}"),
        };
        assert_eq!(text(&waited), text(&credentials.token_blocking()));
        waited.map(|token| token.unwrap().reveal().to_owned())
    }

    #[tokio::test]
    async fn pulsar_credentials_return_new_token_after_token_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let credentials = Credentials::File(path.clone());
        assert!(both(&credentials).await.unwrap_err().to_string().contains("token: No such file"));
        for token in ["one", "two"] {
            std::fs::write(&path, format!("{token}\n")).unwrap();
            assert_eq!(both(&credentials).await.unwrap(), token);
        }
    }

    #[tokio::test]
    async fn malformed_pulsar_token_is_rejected_without_revealing_its_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let long = "x".repeat(TOKEN_BYTES_MAX as usize + 1);
        for (content, why) in [
            (" \n", "empty"),
            ("sec ret", "one word"),
            ("sec\nret", "one word"),
            ("sec\u{7f}ret", "characters"),
            ("\u{feff}secret", "characters"),
            (long.as_str(), "64 KiB"),
        ] {
            std::fs::write(&path, content).unwrap();
            let error = both(&Credentials::File(path.clone())).await.unwrap_err().to_string();
            assert!(error.contains(why) && error.contains(path.to_str().unwrap()), "{error}");
            let error = error.replace(path.to_str().unwrap(), "");
            assert!(!error.contains("sec") && !error.contains("ret"), "{error}");
            let error = both(&Credentials::Token(Secret::new(content))).await.unwrap_err().to_string();
            assert!(error.contains(why) && !error.contains("ret"), "{error}");
        }
        std::fs::write(&path, b"\xff\xfe").unwrap();
        assert!(both(&Credentials::File(path)).await.unwrap_err().to_string().contains("characters"));
        assert!(
            both(&Credentials::File("/dev/zero".into())).await.unwrap_err().to_string().contains("64 KiB"),
            "has no end"
        );
        assert_eq!(both(&Credentials::Token(Secret::new("secret\n"))).await.unwrap(), "secret");
    }

    #[test]
    fn credentials_debug_output_hides_the_token() {
        assert_eq!(format!("{:?}", Credentials::Token(Secret::new("abc"))), "Token((secret))");
    }
}
