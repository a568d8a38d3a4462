//! The address, token, CAs and path of the signing key that `tidegate operators login` saves for an operator.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use ureq::tls::{TlsConfig, TlsConfigBuilder};

use super::http_agent;
use crate::credentials::server_files;
use crate::terminal::error::CliError;
use crate::terminal::files::replace;
use tidegate_common::sys::files;
use tidegate_fleet::artifact::{BundleChain, CaCertificate, Rejection, TrustBundle};
use tidegate_fleet::join::{Greeting, MESSAGE_BYTES_MAX, PATH};

const FORMAT: u32 = 2;

/// Maximum size of the saved file, enough for the CAs of a whole operating system.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Timeout for asking for a newer trust bundle. Every command waits this long for a server that does not respond.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Serialize, Deserialize)]
pub struct Login {
    format: u32,
    pub url: String,
    pub token: String,
    /// If this is empty, the system's CAs verify the cloud.
    cas: Vec<CaCertificate>,
    /// The bundle that a newer one must follow from. `None` if the operator named the CAs.
    bundle: Option<TrustBundle>,
    /// The absolute path of the operator's artifact key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact_key: Option<PathBuf>,
}

impl Login {
    pub fn with_cas(url: String, token: String, cas: Vec<CaCertificate>) -> Self {
        Self { format: FORMAT, url, token, cas, bundle: None, artifact_key: None }
    }

    /// `bundle` must be verified.
    pub fn with_bundle(url: String, token: String, bundle: TrustBundle) -> Self {
        Self { format: FORMAT, url, token, cas: bundle.cas.clone(), bundle: Some(bundle), artifact_key: None }
    }

    /// Returns `None` if this user has not logged in.
    pub fn load() -> Result<Option<Self>, CliError> {
        let Some(file) = path() else { return Ok(None) };
        let bytes = match files::read_prefix(&file, FILE_BYTES_MAX) {
            Ok(bytes) => bytes,
            // A system user's home directory may be missing, or be that of the user who ran sudo.
            Err(_) if !file.exists() => return Ok(None),
            Err(e) => return Err(CliError::cannot_read(&file, &e)),
        };
        Self::parse(&bytes).map(Some).ok_or_else(|| {
            CliError::usage(format!(
                "{} is not a valid login; run `tidegate operators login` again, or delete it",
                file.display()
            ))
        })
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice::<Self>(bytes).ok().filter(|login| login.format == FORMAT)
    }

    /// Replaces the saved login, and returns its path.
    pub fn save(&self) -> Result<PathBuf, CliError> {
        let file = path().ok_or_else(|| CliError::usage("there is no home directory; set HOME or XDG_CONFIG_HOME"))?;
        let dir = file.parent().ok_or(io::ErrorKind::NotFound.into());
        dir.and_then(files::create_data_dir).map_err(|e| CliError::cannot_write(&file, &e))?;
        replace(&file, &serde_json::to_vec_pretty(self).map_err(CliError::internal)?, 0o600)?;
        Ok(file)
    }

    /// Returns the file of the key that `tidegate init` calls `name`. Other keys lie beside the artifact key.
    pub fn key_file(&self, name: &str) -> Option<PathBuf> {
        let artifact_key = self.artifact_key.as_ref()?;
        if name == server_files::ARTIFACT_KEY {
            return Some(artifact_key.clone());
        }
        Some(artifact_key.with_file_name(name)).filter(|file| file.exists())
    }

    /// Returns how to verify the cloud, or `None` for the system's CAs.
    pub fn trust(&self) -> Option<TlsConfigBuilder> {
        (!self.cas.is_empty()).then(|| server_files::trusting(&self.cas))
    }

    /// Takes over the CAs of a newer trust bundle, if the cloud has one that a known root key has signed.
    pub fn refreshed(self) -> Self {
        let Some(bundle) = self.newer_bundle() else { return self };
        let newer = Self { cas: bundle.cas.clone(), bundle: Some(bundle), ..self };
        if let Err(e) = newer.save() {
            eprintln!("tidegate: warning: {e}");
        }
        newer
    }

    /// Ignores errors, because the command's own request reports them.
    fn newer_bundle(&self) -> Option<TrustBundle> {
        let known = self.bundle.as_ref()?;
        let chain = fetch_bundle(&self.url, &known.full_version(), REFRESH_TIMEOUT).ok()??;
        Some(known.follow(&chain).bundle).filter(|newest| newest != known)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error(transparent)]
    Request(#[from] ureq::Error),
    #[error("it responded with {status} and no trust bundle")]
    NoGreeting { status: ureq::http::StatusCode },
    #[error(transparent)]
    Invalid(#[from] Rejection),
}

/// Fetches the trust bundles from `url`, unless the newest has the version `known`. The server is not verified, so the
/// caller must verify them.
pub fn fetch_bundle(url: &str, known: &str, within: Duration) -> Result<Option<BundleChain>, FetchError> {
    let tls = TlsConfig::builder().disable_verification(true).build();
    let agent = http_agent::builder(url).tls_config(tls).timeout_global(Some(within)).build().new_agent();
    let response = agent.get(format!("{url}{PATH}?bundle={known}")).call()?;
    let status = response.status();
    let body = response.into_body().into_with_config().limit(MESSAGE_BYTES_MAX as u64).read_to_vec();
    let greeting: Greeting = serde_json::from_slice(&body?).map_err(|_| FetchError::NoGreeting { status })?;
    let Some(text) = greeting.bundle else { return Ok(None) };
    Ok(Some(BundleChain::decode(&text)?))
}

/// Returns the login's path according to the XDG Base Directory Specification, which ignores relative paths.
fn path() -> Option<PathBuf> {
    let dir = |variable| std::env::var_os(variable).map(PathBuf::from).filter(|dir| dir.is_absolute());
    let config_dir = dir("XDG_CONFIG_HOME").or_else(|| Some(dir("HOME")?.join(".config")))?;
    Some(config_dir.join("tidegate/login.json"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn login_matches_its_sample_and_later_format_is_refused() {
        let sample = Sample::named("login.json");
        let login = sample.check_json::<Login>(Unknown::FieldsIgnored).remove(0);
        assert!(Login::parse(&sample.bytes()).is_some());
        assert!(Login::parse(&serde_json::to_vec(&Login { format: FORMAT + 1, ..login }).unwrap()).is_none());
    }
}
