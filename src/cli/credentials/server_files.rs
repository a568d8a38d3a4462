//! Finds what `tidegate init` and a standalone create beside `cloud.toml`, so that commands need no options for it.

use std::io;
use std::path::{Path, PathBuf};

use rustls_pki_types::{CertificateDer, ServerName};
use ureq::tls::{Certificate, RootCerts, TlsConfig, TlsConfigBuilder};

use super::authority::{CA_FILE, is_issued_by};
use crate::installation::endpoint::TokenError;
use crate::terminal::error::CliError;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::security::certificates;
use tidegate_config::local_url;
use tidegate_fleet::artifact::CaCertificate;
use tidegate_fleet::artifact::bundle::split_address;
use tidegate_storage::service_user;

/// The directory beside `cloud.toml` with the signing keys that no running process needs.
pub const OFFLINE_DIR: &str = "offline-keys";

pub const ARTIFACT_KEY: &str = "artifact.key";
pub const RELEASE_KEY: &str = "release.key";

/// The first key is for use. The second is a spare, which can revoke the first. `init` only prints the spare.
#[cfg(feature = "cloud")]
pub const ROOT_KEYS: [&str; 2] = ["root-1.key", "root-2.key"];

/// The file beside `control.operators_file` with the token that commands on the server use.
pub const ADMIN_TOKEN: &str = "admin.token";

/// Returns the path of the key `name` in [`OFFLINE_DIR`], if it is there and this user can see it.
pub fn offline_key(config_file: &Path, name: &str) -> Option<PathBuf> {
    Some(config_file.with_file_name(OFFLINE_DIR).join(name)).filter(|key| key.exists())
}

/// Reads [`ADMIN_TOKEN`], if it exists.
pub fn admin_token(config: &CloudConfig) -> Result<Option<String>, TokenError> {
    let Some(operators) = &config.control.operators_file else { return Ok(None) };
    let file = operators.with_file_name(ADMIN_TOKEN);
    match service_user::open(&file).and_then(io::read_to_string) {
        Ok(text) => Ok(Some(text.trim().to_owned())),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(TokenError::AdminTokenUnreadable { file, error: error.into() }),
    }
}

/// Returns the first certificate in `file`.
pub fn first_certificate(file: &Path) -> Option<CertificateDer<'static>> {
    certificates::read(file).ok()?.into_iter().next()
}

pub fn read_cas(file: &Path) -> Result<Vec<CaCertificate>, CliError> {
    let found = certificates::read(file).ok().filter(|found| !found.is_empty());
    let wrong = || CliError::usage(format!("cannot read a certificate from {}; name a PEM file", file.display()));
    Ok(found.ok_or_else(wrong)?.iter().map(|der| CaCertificate(der.to_vec())).collect())
}

/// Returns the CA in `ca.pem` beside `certificate_file`, if it has issued that certificate.
pub fn issuer_of(certificate_file: &Path) -> Option<CaCertificate> {
    let authority = first_certificate(&certificate_file.with_file_name(CA_FILE))?;
    is_issued_by(&first_certificate(certificate_file)?, &authority).then(|| CaCertificate(authority.to_vec()))
}

/// Returns whether `certificate` is for the host of `address`, which is `host:port`.
pub fn covers(certificate: &CertificateDer<'_>, address: &str) -> bool {
    let name = split_address(address).and_then(|(host, _)| ServerName::try_from(host).ok());
    let parsed = rustls::server::ParsedCertificate::try_from(certificate).ok();
    parsed.zip(name).is_some_and(|(parsed, name)| rustls::client::verify_server_name(&parsed, &name).is_ok())
}

pub fn trusting(authorities: &[CaCertificate]) -> TlsConfigBuilder {
    let all: Vec<_> = authorities.iter().map(|ca| Certificate::from_der(&ca.0).to_owned()).collect();
    TlsConfig::builder().root_certs(RootCerts::from(all))
}

/// Returns how to verify the cloud process of `config`, whose address must be one of this machine.
///
/// The certificate from `tidegate init` names the loopback address. One that names only the public host cannot be
/// verified at a local address, and is accepted unchecked, like a local port without TLS.
pub fn local_trust(config: &CloudConfig) -> TlsConfigBuilder {
    let url = local_url("https", config.http.listen);
    let names_address = |file: &&Path| {
        first_certificate(file).is_some_and(|certificate| covers(&certificate, &url["https://".len()..]))
    };
    match config.tls.certificate_file.as_deref().filter(names_address).and_then(issuer_of) {
        Some(authority) => trusting(&[authority]),
        None => TlsConfig::builder().disable_verification(true),
    }
}
