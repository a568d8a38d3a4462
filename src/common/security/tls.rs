//! TLS client configuration. A client trusts either only the CA certificates in a given file, or the public roots.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use super::certificates;
use super::clock_skew::SkewTolerantServerVerifier;

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read the CA file {}: {reason}", path.display())]
    Read { path: PathBuf, reason: rustls_pki_types::pem::Error },
    #[error("certificate {number} in the CA file {} is invalid: {reason}", path.display())]
    Certificate {
        path: PathBuf,
        /// Position of the certificate in the file, starting at 1.
        number: usize,
        reason: rustls::Error,
    },
    #[error("CA file {} has no certificate (a PEM block \"BEGIN CERTIFICATE\")", path.display())]
    Empty { path: PathBuf },
    /// The client certificate or its private key is not a readable PEM file.
    #[error("cannot read the client certificate or key {}: {reason}", path.display())]
    Identity { path: PathBuf, reason: rustls_pki_types::pem::Error },
    #[error("cannot build the TLS certificate verifier: {0}")]
    Trust(#[from] rustls::client::VerifierBuilderError),
    #[error("cannot set up TLS: {0}")]
    Setup(#[from] rustls::Error),
}

/// Builds a client configuration that trusts only the CA certificates in `ca_file`, or the public roots if no file is
/// given.
///
/// Call this for every connection attempt, so that a replaced file takes effect.
pub fn client(ca_file: Option<&Path>) -> Result<Arc<ClientConfig>, TlsError> {
    client_as(ca_file, None)
}

/// Like [`client`], but with an optional client certificate, given as the paths of the certificate chain and the
/// private key.
pub fn client_as(ca_file: Option<&Path>, identity: Option<(&Path, &Path)>) -> Result<Arc<ClientConfig>, TlsError> {
    let roots = match ca_file {
        Some(path) => private_roots(path)?.1,
        None => RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() },
    };
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = SkewTolerantServerVerifier::new(roots, provider.clone())?;
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous() // required for any custom verifier; this one only adjusts the time
        .with_custom_certificate_verifier(Arc::new(verifier));
    let Some((certificate, key)) = identity else { return Ok(Arc::new(config.with_no_client_auth())) };
    let failed = |path: &Path, reason| TlsError::Identity { path: path.to_owned(), reason };
    let chain = certificates::read(certificate).map_err(|e| failed(certificate, e))?;
    let private = PrivateKeyDer::from_pem_file(key).map_err(|e| failed(key, e))?;
    Ok(Arc::new(config.with_client_auth_cert(chain, private)?))
}

/// Like [`client`], but returns a configuration for ureq, which builds its own rustls client.
pub fn web(ca_file: Option<&Path>) -> Result<TlsConfig, TlsError> {
    let roots = match ca_file {
        None => RootCerts::WebPki,
        // Validate the certificates here, because ureq silently skips those it cannot parse.
        Some(path) => {
            let all = ca_certificates(path)?;
            all.iter().map(|der| Certificate::from_der(der).to_owned()).collect::<Vec<_>>().into()
        }
    };
    // Without a crypto provider, ureq panics on the first HTTPS request.
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    Ok(TlsConfig::builder().root_certs(roots).unversioned_rustls_crypto_provider(provider).build())
}

/// Reads the CA certificates in `ca_file`. Fails if there are none or if rustls rejects one of them.
pub fn ca_certificates(ca_file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    private_roots(ca_file).map(|(certificates, _)| certificates)
}

pub(super) fn private_roots(path: &Path) -> Result<(Vec<CertificateDer<'static>>, RootCertStore), TlsError> {
    let failed = |reason| TlsError::Read { path: path.to_owned(), reason };
    let (mut certificates, mut roots) = (Vec::new(), RootCertStore::empty());
    for certificate in CertificateDer::pem_file_iter(path).map_err(failed)? {
        let certificate = certificate.map_err(failed)?;
        let number = certificates.len() + 1;
        roots.add(certificate.clone()).map_err(|reason| TlsError::Certificate {
            path: path.to_owned(),
            number,
            reason,
        })?;
        certificates.push(certificate);
    }
    if certificates.is_empty() {
        return Err(TlsError::Empty { path: path.to_owned() });
    }
    Ok((certificates, roots))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_ca_is_loaded_and_bad_ca_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ca.pem");
        assert!(client(Some(&path)).unwrap_err().to_string().contains("ca.pem"));
        std::fs::write(&path, "not PEM").unwrap();
        assert!(client(Some(&path)).unwrap_err().to_string().contains("BEGIN CERTIFICATE"));
        let authority = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        std::fs::write(&path, authority.cert.pem()).unwrap();
        assert_eq!(ca_certificates(&path).unwrap(), [authority.cert.der().clone()]);
        client(Some(&path)).unwrap();
        client(None).unwrap();
    }
}
