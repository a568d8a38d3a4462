//! Finds the address and the local token of the gateway or cloud process on this machine, from its configuration.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ureq::http::Uri;

use super::config_file::LoadedConfig;
use super::effective_config;
use super::service::{act_as_service, load_error};
use super::target::Target;
use crate::terminal::error::CliError;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::net::proxy::is_loopback_host;
use tidegate_common::security::local_token::{self, FILE};
use tidegate_config::{Mode, local_url};

const REMEDY: &str = "run this command with sudo or as the service's user, pass the process's configuration with \
     --config, or pass a token with --token-file";

/// The reason why a command has no token from this machine. It is shown only if the process requires a token.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TokenError {
    #[error("{0}; {REMEDY}")]
    Config(CliError),
    #[error("the local token belongs to the process at {owner}, not to {url}; {REMEDY}")]
    OtherProcess { owner: String, url: String },
    #[error(transparent)]
    ServiceUser(CliError),
    #[error("no local token found in {}; {REMEDY}", file.display())]
    Missing { file: PathBuf },
    #[error("cannot read {}: {error}; {REMEDY}", file.display())]
    Unreadable { file: PathBuf, error: Arc<io::Error> },
    #[error("cannot read {}: {error}; run this command with sudo, or pass --token-file", file.display())]
    AdminTokenUnreadable { file: PathBuf, error: Arc<io::Error> },
}

/// Address and token location of a gateway or cloud process on this machine.
struct LocalProcess {
    url: String,
    port: u16,
    /// Directory where the process stores its API token for local CLI use, or `None` if it uses operator credentials
    /// instead.
    token_dir: Option<PathBuf>,
}

impl LocalProcess {
    fn from_config(file: Option<&Path>, mode: Mode) -> Result<Self, CliError> {
        let (loaded, _) = Target::resolve(file, Some(mode)).load().map_err(|errors| {
            let first = errors.problems().first().map_or_else(|| errors.to_string(), ToString::to_string);
            load_error(file, mode, first)
        })?;
        Ok(match loaded {
            LoadedConfig::Edge(local) => {
                let http = &local.config().http;
                let data_dir = &local.config().gateway.data_dir;
                // A pushed document may turn on authentication.
                let names_operators = effective_config::load(&local).config.identity.mode.is_some();
                Self::new("http", http.listen, (!names_operators).then_some(data_dir))
            }
            LoadedConfig::Cloud(config) => {
                let names_operators = config.control.operators_file.is_some();
                Self::new(
                    cloud_scheme(&config),
                    config.http.listen,
                    (!names_operators).then_some(&config.cloud.data_dir),
                )
            }
        })
    }

    fn new(scheme: &str, listen: SocketAddr, token_dir: Option<&PathBuf>) -> Self {
        Self { url: local_url(scheme, listen), port: listen.port(), token_dir: token_dir.cloned() }
    }
}

pub fn cloud_scheme(config: &CloudConfig) -> &'static str {
    if config.tls.certificate_file.is_some() { "https" } else { "http" }
}

/// Returns whether `listen` is an address of this machine. A configuration may have been copied from another one.
pub fn is_own_address(listen: SocketAddr) -> bool {
    UdpSocket::bind((listen.ip(), 0)).is_ok()
}

/// Loads the `config` file, or else the installed one, if it configures a cloud process on this machine.
pub fn local_cloud(config: Option<&Path>) -> Option<CloudConfig> {
    match Target::resolve(config, Some(Mode::Cloud)).load().ok()?.0 {
        LoadedConfig::Cloud(config) if is_own_address(config.http.listen) => Some(*config),
        _ => None,
    }
}

/// Returns the API URL to connect to. Tries `given` first, then the `config` file, then the installed configuration.
pub fn url(given: Option<&str>, config: Option<&Path>, mode: Mode) -> Result<String, CliError> {
    let url = match (given, config) {
        (Some(url), _) => url.to_owned(),
        (None, Some(file)) => LocalProcess::from_config(Some(file), mode)?.url,
        // Users who may not read the installed configuration get the default address.
        (None, None) => {
            LocalProcess::from_config(None, mode).map_or_else(|_| default_url(mode).to_owned(), |process| process.url)
        }
    };
    Ok(url.trim_end_matches('/').to_owned())
}

fn default_url(mode: Mode) -> &'static str {
    match mode {
        Mode::Edge => "http://127.0.0.1:8800",
        Mode::Cloud => "http://127.0.0.1:8900",
    }
}

/// Reads the API token that the process at `url` keeps on disk for CLI use. Returns `None` if the URL is remote or the
/// process has no such token.
pub fn token(url: &str, config: Option<&Path>, mode: Mode) -> Result<Option<String>, TokenError> {
    let process = LocalProcess::from_config(config, mode);
    // A process that listens on one network address cannot be reached through a loopback address.
    let listen_port = || process.as_ref().ok().filter(|process| process.url == url).map(|process| process.port);
    let Some(port) = local_port(url).or_else(listen_port) else { return Ok(None) };
    let process = process.map_err(TokenError::Config)?;
    let Some(dir) = process.token_dir else { return Ok(None) };
    // A different port may be a tunnel to another process, which must not receive this token.
    if process.port != port {
        return Err(TokenError::OtherProcess { owner: process.url, url: url.to_owned() });
    }
    let file = dir.join(FILE);
    let _service = act_as_service(&dir).map_err(TokenError::ServiceUser)?;
    match local_token::read(&dir) {
        Ok(Some(token)) => Ok(Some(token)),
        Ok(None) => Err(TokenError::Missing { file }),
        Err(error) => Err(TokenError::Unreadable { file, error: error.into() }),
    }
}

/// Returns the port of `url` if its host is a loopback address or `localhost`.
fn local_port(url: &str) -> Option<u16> {
    let url: Uri = url.parse().ok()?;
    let host = url.host()?.trim_matches(['[', ']']);
    let default = if url.scheme_str() == Some("https") { 443 } else { 80 };
    is_loopback_host(host).then(|| url.port_u16().unwrap_or(default))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use tidegate_common::security::local_token::LocalToken;

    #[test]
    fn cli_sends_local_token_only_to_configured_port_on_loopback() {
        let dir = tempfile::tempdir().unwrap();
        let (file, data_dir) = (dir.path().join("edge.toml"), dir.path().join("data"));
        let write = |more: &str| {
            fs::write(
                &file,
                format!("[http]\nlisten = \"127.0.0.1:8811\"\n[gateway]\ndata_dir = {data_dir:?}\n{more}"),
            )
            .unwrap();
        };
        let of = |url: &str| token(url, Some(&file), Mode::Edge);
        write("");
        assert!(of("http://127.0.0.1:8811").unwrap_err().to_string().contains("no local token found in"));
        LocalToken::load(&data_dir);
        let token = local_token::read(&data_dir).unwrap();
        assert!(token.is_some());
        for local in ["http://127.0.0.1:8811", "http://localhost:8811/", "http://[::1]:8811"] {
            assert_eq!(of(local).unwrap(), token, "{local}");
        }
        for other in ["http://gateway.example:8811", "http://192.0.2.1:8811", "http://127.0.0.1.example:8811"] {
            assert_eq!(of(other).unwrap(), None, "{other}");
        }
        assert!(
            of("http://localhost:9000").unwrap_err().to_string().contains("not to http://localhost:9000"),
            "a tunnel"
        );
        write("[identity]\nmode = \"required\"\n");
        assert_eq!(of("http://127.0.0.1:8811").unwrap(), None, "operators have tokens of their own");
    }

    #[test]
    fn cli_derives_endpoint_url_from_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cloud.toml");
        let lane = "[[lane]]\nname = \"telemetry\"\n[[sink]]\nkind = \"files\"\n";
        fs::write(&file, format!("[http]\nlisten = \"0.0.0.0:8911\"\n{lane}")).unwrap();
        let of = |given: Option<&str>, config: Option<&Path>| url(given, config, Mode::Cloud);
        assert_eq!(of(None, Some(&file)).unwrap(), "http://127.0.0.1:8911");
        assert_eq!(of(Some("https://cloud.example/"), Some(&file)).unwrap(), "https://cloud.example");
        assert_eq!(of(None, None).unwrap(), "http://127.0.0.1:8900");
        assert!(of(None, Some(&dir.path().join("none"))).is_err());
    }

    #[test]
    fn local_token_is_sent_to_configured_cloud_listen_address() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cloud.toml");
        fs::write(&file, format!("[http]\nlisten = \"192.0.2.1:8911\"\n[cloud]\ndata_dir = {:?}\n", dir.path()))
            .unwrap();
        LocalToken::load(dir.path());
        assert!(token("http://192.0.2.1:8911", Some(&file), Mode::Cloud).unwrap().is_some());
        assert_eq!(token("http://192.0.2.2:8911", Some(&file), Mode::Cloud).unwrap(), None);
    }
}
