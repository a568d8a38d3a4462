//! TLS client configuration. A client trusts either only the CA certificates in a given file, or those of the system.
//!
//! rustls keeps the sessions that it can resume in the configuration. One configuration is therefore used for as long
//! as its files stay the same.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use super::certificates;
use super::clock_skew::SkewTolerantServerVerifier;

/// Maximum number of configurations that are kept: enough for the uplink and all bridges or sinks.
const CLIENTS_MAX: usize = 64;

/// How long the system's CA certificates are used before a new connection reads them again. They are about 150 files.
const SYSTEM_CAS_AGE_MAX: Duration = Duration::from_secs(600);

type Certificates = Arc<[CertificateDer<'static>]>;

/// The most recently used configuration is the last.
static CLIENTS: Mutex<Vec<CachedClient>> = Mutex::new(Vec::new());

static SYSTEM_CAS: Mutex<Option<(Instant, Certificates)>> = Mutex::new(None);

/// Who has chosen the CA certificates that a client trusts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaSource {
    Configuration,
    /// See [`SkewTolerantServerVerifier::of_bundle`].
    TrustBundle,
}

struct CachedClient {
    /// The files with the CA certificates, the client certificate and the key.
    paths: [Option<PathBuf>; 3],
    source: CaSource,
    authorities: Certificates,
    identity: Option<Identity>,
    config: Arc<ClientConfig>,
}

type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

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

/// Returns a client configuration that trusts only the CA certificates in `ca_file`, or the system's if no file is
/// given. On a system without any, it trusts the public CAs that are built in.
///
/// Call this for every connection attempt, so that a replaced file takes effect. Until then, it returns the same `Arc`.
pub fn client(ca_file: Option<&Path>) -> Result<Arc<ClientConfig>, TlsError> {
    client_as(ca_file, None)
}

/// Like [`client`], but with an optional client certificate, given as the paths of the certificate chain and the
/// private key.
pub fn client_as(ca_file: Option<&Path>, identity: Option<(&Path, &Path)>) -> Result<Arc<ClientConfig>, TlsError> {
    client_trusting(CaSource::Configuration, ca_file, identity)
}

/// Like [`client_as`], for CA certificates from any `source`.
pub fn client_trusting(
    source: CaSource,
    ca_file: Option<&Path>,
    identity: Option<(&Path, &Path)>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let (certificate_file, key_file) = identity.unzip();
    let paths = [ca_file, certificate_file, key_file].map(|path| path.map(Path::to_owned));
    let authorities = authorities(ca_file)?;
    let identity = identity.map(|(certificate, key)| read_identity(certificate, key)).transpose()?;
    let mut clients = CLIENTS.lock();
    let position = clients.iter().position(|client| client.paths == paths && client.source == source);
    let cached = position.map(|index| clients.remove(index));
    let config = match cached {
        Some(cached) if cached.authorities == authorities && cached.identity == identity => cached.config,
        _ => Arc::new(build(source, &authorities, identity.as_ref())?),
    };
    if clients.len() == CLIENTS_MAX {
        clients.remove(0);
    }
    clients.push(CachedClient { paths, source, authorities, identity, config: config.clone() });
    Ok(config)
}

/// Returns the algorithms of all TLS connections, which are those of ring.
#[expect(deprecated, reason = "ring has no post-quantum key exchange; docs/reference/security.md says so")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Like [`client`], but returns a configuration for ureq, which builds its own rustls client.
pub fn web(ca_file: Option<&Path>) -> Result<TlsConfig, TlsError> {
    // Without a crypto provider, ureq panics on the first HTTPS request.
    let provider = Arc::new(crypto_provider());
    Ok(TlsConfig::builder().root_certs(web_roots(ca_file)?).unversioned_rustls_crypto_provider(provider).build())
}

/// Returns the CA certificates of [`web`]. They are validated here, because ureq skips those that it cannot parse.
pub fn web_roots(ca_file: Option<&Path>) -> Result<RootCerts, TlsError> {
    let all: Vec<_> = authorities(ca_file)?.iter().map(|der| Certificate::from_der(der).to_owned()).collect();
    Ok(if all.is_empty() { RootCerts::WebPki } else { all.into() })
}

/// Returns the valid certificates to trust. The list is empty only if there is no file and the system has none.
fn authorities(ca_file: Option<&Path>) -> Result<Certificates, TlsError> {
    if let Some(path) = ca_file {
        return Ok(private_roots(path)?.0.into());
    }
    let mut cached = SYSTEM_CAS.lock();
    cached.take_if(|(read, _)| read.elapsed() > SYSTEM_CAS_AGE_MAX);
    let (_, certificates) = cached.get_or_insert_with(|| {
        // A damaged file costs only its own certificates.
        let found = rustls_native_certs::load_native_certs().certs.into_iter();
        (Instant::now(), found.filter(|der| RootCertStore::empty().add(der.clone()).is_ok()).collect())
    });
    Ok(certificates.clone())
}

fn read_identity(certificate: &Path, key: &Path) -> Result<Identity, TlsError> {
    let failed = |path: &Path, reason| TlsError::Identity { path: path.to_owned(), reason };
    let chain = certificates::read(certificate).map_err(|e| failed(certificate, e))?;
    Ok((chain, PrivateKeyDer::from_pem_file(key).map_err(|e| failed(key, e))?))
}

fn build(
    source: CaSource,
    authorities: &[CertificateDer<'static>],
    identity: Option<&Identity>,
) -> Result<ClientConfig, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities.iter().cloned());
    if authorities.is_empty() {
        roots.roots = webpki_roots::TLS_SERVER_ROOTS.to_vec();
    }
    let provider = Arc::new(crypto_provider());
    let verifier = match source {
        CaSource::Configuration => SkewTolerantServerVerifier::new(roots, provider.clone())?,
        CaSource::TrustBundle => SkewTolerantServerVerifier::of_bundle(authorities, provider.clone())?,
    };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous() // required for any custom verifier; this one only adjusts the time
        .with_custom_certificate_verifier(Arc::new(verifier));
    Ok(match identity {
        Some((chain, key)) => config.with_client_auth_cert(chain.clone(), key.clone_key())?,
        None => config.with_no_client_auth(),
    })
}

/// Reads the CA certificates in `ca_file`. Fails if there are none or if rustls rejects one of them.
pub(super) fn private_roots(path: &Path) -> Result<(Vec<CertificateDer<'static>>, RootCertStore), TlsError> {
    let failed = |reason| TlsError::Read { path: path.to_owned(), reason };
    let mut certificates = Vec::new();
    let mut roots = RootCertStore::empty();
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
        assert_eq!(*authorities(Some(&path)).unwrap(), [authority.cert.der().clone()]);
        client(Some(&path)).unwrap();
        client(None).unwrap();
    }

    #[test]
    fn tls_client_configuration_stays_the_same_until_one_of_its_files_changes() {
        let dir = tempfile::tempdir().unwrap();
        let [ca, certificate, key] = ["ca.pem", "me.pem", "me.key"].map(|file| dir.path().join(file));
        let renew = |certificate: &Path, key: &Path| {
            let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
            std::fs::write(certificate, made.cert.pem()).unwrap();
            std::fs::write(key, made.signing_key.serialize_pem()).unwrap();
        };
        let load = || client_as(Some(&ca), Some((&certificate, &key))).unwrap();
        renew(&ca, &dir.path().join("ca.key"));
        renew(&certificate, &key);
        let first = load();
        assert!(!Arc::ptr_eq(&first, &client(Some(&ca)).unwrap()));
        assert!(Arc::ptr_eq(&first, &load()));
        renew(&certificate, &key);
        let second = load();
        assert!(!Arc::ptr_eq(&first, &second));
        renew(&ca, &dir.path().join("ca.key"));
        assert!(!Arc::ptr_eq(&second, &load()));
        assert!(Arc::ptr_eq(&client(None).unwrap(), &client(None).unwrap()));
    }

    #[test]
    fn tls_client_has_built_in_roots_on_a_system_without_ca_certificates() {
        // rustls refuses to build a verifier without roots.
        build(CaSource::Configuration, &[], None).unwrap();
    }
}
