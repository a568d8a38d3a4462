//! Server-side TLS for the listeners. The certificate, key and client CA certificates are reloaded without a restart.
//!
//! Open connections keep the settings they were accepted with. TLS sessions from before a reload cannot be resumed,
//! because their client certificates were verified against the old CA certificates.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::gauge::Gauge;
use rustls::server::{NoClientAuth, ServerSessionMemoryCache, WebPkiClientVerifier, danger::ClientCertVerifier};
use rustls::{HandshakeKind, ServerConfig, version};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::certificates::{self, Expiry};
use super::clock_skew::SkewTolerantClientVerifier;
use super::tls;
use crate::observe::metrics::Metrics;
use crate::sys::clock::Clock;
use crate::sys::file_watch::{self, FileWatcher, ReloadTrigger};
use crate::sys::tasks::Tasks;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tls {
    /// PEM file with the server certificate followed by any intermediate certificates.
    pub certificate_file: Option<PathBuf>,
    /// PEM file with the server's private key.
    pub key_file: Option<PathBuf>,
    /// PEM file with the CA certificates that client certificates are verified against.
    pub client_ca_file: Option<PathBuf>,
    pub client_certificates: ClientCertificates,
    /// Minimum TLS version that clients may use.
    pub min_version: TlsVersion,
    /// How many sessions to keep in memory for resumption. With `None`, each client keeps its session in a ticket. That
    /// needs no memory here, but the session and the client's certificates cross the link in every handshake.
    pub stored_sessions: Option<usize>,
}

/// Whether TLS clients are asked or required to present a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientCertificates {
    #[default]
    Off,
    Optional,
    Required,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsVersion {
    #[default]
    V12,
    V13,
}

#[derive(Debug, thiserror::Error)]
#[error("{}", self.describe("tls"))]
pub enum ServerTlsError {
    NotConfigured,
    /// The file named by the configuration key `key` is unreadable or invalid.
    File {
        key: &'static str,
        path: PathBuf,
        reason: String,
    },
    KeyMismatch {
        certificate: PathBuf,
        key: PathBuf,
    },
    ClientCa(tls::TlsError),
    Setup(String),
    Signal(io::Error),
}

impl ServerTlsError {
    /// Returns the message for files that are configured in `section`.
    pub fn describe(&self, section: &str) -> String {
        match self {
            Self::NotConfigured => format!(
                "no TLS certificate is configured; set {section}.certificate_file and {section}.key_file (\"tidegate \
                 keys server\" creates both)"
            ),
            Self::File { key, path, reason } => format!("cannot use {section}.{key} {}: {reason}", path.display()),
            Self::KeyMismatch { certificate, key } => format!(
                "{section}.key_file {} does not match the certificate {}; copy both again, or create a new pair with \
                 \"tidegate keys server\"",
                key.display(),
                certificate.display()
            ),
            Self::ClientCa(error) => format!("invalid {section}.client_ca_file: {error}"),
            Self::Setup(reason) => format!("cannot set up TLS: {reason}"),
            Self::Signal(error) => format!("cannot install the SIGHUP handler: {error}"),
        }
    }
}

#[derive(Debug, Default)]
struct LoadedTls {
    /// The rustls configuration, or `None` if no valid certificate has been loaded yet.
    server: Option<Arc<ServerConfig>>,
    expiries: Vec<Expiry>,
}

#[derive(Debug)]
struct TlsState {
    config: Tls,
    clock: Clock,
    current: RwLock<Arc<LoadedTls>>,
    reload_error: Mutex<Option<String>>,
}

/// TLS acceptor for one listener. Clones are cheap and share the certificate.
#[derive(Clone, Debug)]
pub struct ServerTls {
    shared: Arc<TlsState>,
    protocols: &'static [&'static [u8]],
}

/// The TLS section of the status page.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct TlsStatus {
    pub certificates: Vec<CertificateStatus>,
    /// The reason the last reload of the TLS files failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Expiry of one certificate file, for the status page.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct CertificateStatus {
    pub file: PathBuf,
    /// The earliest expiry of a certificate in the file, in seconds since the Unix epoch.
    pub expires_unix_s: i64,
    /// Whole days until expiry, negative after expiry.
    pub days_left: i64,
}

impl ServerTls {
    /// Loads the files named in `[tls]`. An expired certificate is logged as an error but does not fail the load.
    ///
    /// A gateway that is restarted after years, or whose clock is wrong, must still serve its listeners without TLS.
    pub fn load(config: impl Into<Tls>, clock: &Clock) -> Result<Self, ServerTlsError> {
        let config = config.into();
        let current = read(&config, clock)?;
        for error in current.validity_errors(clock) {
            tracing::error!("clients will reject the TLS certificate: {error}");
        }
        Ok(Self::with(current, config, clock))
    }

    /// Like [`Self::load`], but also tolerates invalid files, which a power cut can leave behind. TLS connections fail
    /// until [`ServerTls::watch`] finds valid files.
    pub fn load_or_wait(config: impl Into<Tls>, clock: &Clock) -> Self {
        let config = config.into();
        Self::load(config.clone(), clock).unwrap_or_else(|error| {
            tracing::error!(
                %error,
                "started without a certificate; TLS connections will fail until the certificate and key files \
                 configured in [tls] are valid"
            );
            Self::with(LoadedTls::default(), config, clock)
        })
    }

    fn with(current: LoadedTls, config: Tls, clock: &Clock) -> Self {
        let shared = TlsState {
            config,
            clock: clock.clone(),
            current: RwLock::new(Arc::new(current)),
            reload_error: Mutex::default(),
        };
        Self { shared: Arc::new(shared), protocols: &[] }
    }

    /// Returns an acceptor that negotiates one of `protocols` with ALPN (RFC 7301).
    ///
    /// A client that offers only other protocols is rejected, which prevents cross-protocol attacks. A client that does
    /// not use ALPN is accepted.
    #[must_use]
    pub fn with_alpn(&self, protocols: &'static [&'static [u8]]) -> Self {
        Self { shared: self.shared.clone(), protocols }
    }

    /// Watches the TLS files until `tasks` stops, and exports their expiry times. Valid changes apply to new
    /// connections within seconds; invalid files are ignored.
    pub fn watch(&self, tasks: &Tasks, metrics: &Metrics) -> Result<(), ServerTlsError> {
        let gauges = TlsMetrics::new(metrics);
        let mut watcher =
            Watcher { shared: self.shared.clone(), files: watched(&self.shared.config), gauges, logged_urgency: 0 };
        // Pick up any change made since the initial load.
        watcher.poll(ReloadTrigger::Requested);
        file_watch::start(tasks, "TLS files", move |trigger| watcher.poll(trigger)).map_err(ServerTlsError::Signal)
    }

    /// Performs the TLS handshake within `timeout`. Returns the stream and the verified client certificate, if one was
    /// presented.
    ///
    /// Dropping the future closes the connection.
    pub async fn accept<S>(
        &self,
        stream: S,
        timeout: Duration,
    ) -> io::Result<(TlsStream<S>, Option<CertificateDer<'static>>)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let server = self.shared.current().server.clone();
        let mut server = server
            .ok_or_else(|| io::Error::other("no TLS certificate is loaded because the files in [tls] are invalid"))?;
        if !self.protocols.is_empty() {
            Arc::make_mut(&mut server).alpn_protocols = self.protocols.iter().map(|p| p.to_vec()).collect();
        }
        let stream = tokio::time::timeout(timeout, TlsAcceptor::from(server).accept(stream))
            .await
            .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake timed out"))??;
        let connection = stream.get_ref().1;
        let chain = connection.peer_certificates().unwrap_or_default();
        // A resumed session is not verified again, and yields a ticket for the next one, so it could last for ever.
        let has_expired = connection.handshake_kind() == Some(HandshakeKind::Resumed)
            && Expiry::of(Path::new(""), chain).is_some_and(|e| e.not_after_s < self.shared.clock.unix_ms() / 1000);
        if has_expired && self.shared.config.client_certificates == ClientCertificates::Required {
            return Err(io::Error::other("the client certificate has expired"));
        }
        let leaf = chain.first().filter(|_| !has_expired).map(|certificate| certificate.clone().into_owned());
        Ok((stream, leaf))
    }

    /// Returns the certificate expiry times and the last reload error, for the status page.
    pub fn status(&self) -> TlsStatus {
        let now_s = self.shared.clock.unix_ms() / 1000;
        let current = self.shared.current();
        let certificates = current.expiries.iter().map(|expiry| CertificateStatus {
            file: expiry.file.clone(),
            expires_unix_s: expiry.not_after_s,
            days_left: expiry.days_left(now_s),
        });
        let error = self.shared.reload_error.lock().clone();
        TlsStatus { certificates: certificates.collect(), error }
    }
}

/// Validates the files named in `[tls]`. Returns a warning for each certificate that has expired or is not valid yet,
/// which would not prevent startup.
pub fn check(config: impl Into<Tls>, clock: &Clock) -> Result<Vec<String>, ServerTlsError> {
    Ok(read(&config.into(), clock)?.validity_errors(clock))
}

impl TlsState {
    fn current(&self) -> Arc<LoadedTls> {
        self.current.read().clone()
    }
}

impl LoadedTls {
    fn validity_errors(&self, clock: &Clock) -> Vec<String> {
        let now_s = clock.unix_ms() / 1000;
        self.expiries.iter().filter_map(|expiry| expiry.validity_error(now_s)).map(|error| error.to_string()).collect()
    }
}

fn watched(config: &Tls) -> FileWatcher {
    let files = [&config.certificate_file, &config.key_file, &config.client_ca_file];
    FileWatcher::new(files.into_iter().flatten().cloned())
}

struct Watcher {
    shared: Arc<TlsState>,
    files: FileWatcher,
    gauges: TlsMetrics,
    /// Highest certificate expiry warning level logged so far. Each level is logged only once.
    logged_urgency: usize,
}

impl Watcher {
    fn poll(&mut self, trigger: ReloadTrigger) {
        if self.files.is_due(trigger) {
            self.load();
        }
        let current = self.shared.current();
        let now_s = self.shared.clock.unix_ms() / 1000;
        let urgency = current.expiries.iter().map(|expiry| expiry.urgency(now_s)).max().unwrap_or(0);
        if urgency > self.logged_urgency {
            for expiry in current.expiries.iter().filter(|expiry| expiry.urgency(now_s) > self.logged_urgency) {
                let file = expiry.file.display();
                let days = expiry.days_left(now_s);
                tracing::warn!(%file, days_left = days, "a TLS certificate expires soon or has expired; replace it");
            }
        }
        self.logged_urgency = urgency;
    }

    fn load(&mut self) {
        let read = read(&self.shared.config, &self.shared.clock).map_err(|e| e.to_string()).and_then(|new| {
            let current = self.shared.current();
            // Do not replace a valid certificate with one that has expired or is not valid yet.
            match (new.validity_errors(&self.shared.clock), current.validity_errors(&self.shared.clock)) {
                (bad, old) if !bad.is_empty() && old.is_empty() && current.server.is_some() => Err(bad.join("; ")),
                _ => Ok(new),
            }
        });
        let mut reload_error = self.shared.reload_error.lock();
        self.gauges.bad.set(i64::from(read.is_err()));
        let is_new_error = self.files.record_result(read.as_ref().err().map(String::as_str));
        match read {
            Ok(new) => {
                certificates::export(&self.gauges.expiry, &new.expiries);
                *reload_error = None;
                *self.shared.current.write() = Arc::new(new);
                tracing::info!("loaded the TLS certificate; new connections use it");
            }
            Err(reason) => {
                if is_new_error {
                    tracing::error!(reason, "cannot load the changed TLS files; keeping the previous certificate");
                }
                *reload_error = Some(reason);
            }
        }
    }
}

crate::metrics! {
    struct TlsMetrics {
        expiry: certificates::ExpiryGauges = "tls_certificate_expiry_timestamp_seconds",
            "Unix time at which the first certificate in the file expires";
        bad: Gauge = "tls_files_bad", "1 while the changed TLS files are invalid and therefore not in use";
    }
}

fn read(config: &Tls, clock: &Clock) -> Result<LoadedTls, ServerTlsError> {
    let (Some(certificate_file), Some(key_file)) = (&config.certificate_file, &config.key_file) else {
        return Err(ServerTlsError::NotConfigured);
    };
    let chain = chain(certificate_file)?;
    let key = PrivateKeyDer::from_pem_file(key_file).map_err(|e| ServerTlsError::File {
        key: "key_file",
        path: key_file.clone(),
        reason: format!(
            "the file contains no usable private key: {e}; provide an unencrypted PEM block (PKCS#8, PKCS#1 or SEC1)"
        ),
    })?;
    let mut expiries: Vec<Expiry> = Expiry::of(certificate_file, &chain).into_iter().collect();
    let verifier = verifier(config, clock, &mut expiries)?;
    let versions: &[&rustls::SupportedProtocolVersion] = match config.min_version {
        TlsVersion::V12 => &[&version::TLS13, &version::TLS12],
        TlsVersion::V13 => &[&version::TLS13],
    };
    let setup = |e: rustls::Error| ServerTlsError::Setup(e.to_string());
    let mut server = ServerConfig::builder_with_provider(Arc::new(tls::crypto_provider()))
        .with_protocol_versions(versions)
        .map_err(setup)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(|e| match e {
            rustls::Error::InconsistentKeys(_) => {
                ServerTlsError::KeyMismatch { certificate: certificate_file.clone(), key: key_file.clone() }
            }
            other => setup(other),
        })?;
    match config.stored_sessions {
        None => server.ticketer = rustls::crypto::ring::Ticketer::new().map_err(setup)?,
        Some(sessions) => {
            server.session_storage = ServerSessionMemoryCache::new(sessions);
            // Each handshake uses up one ticket. Spare ones would push other clients' sessions out of the cache.
            server.send_tls13_tickets = 1;
        }
    }
    Ok(LoadedTls { server: Some(Arc::new(server)), expiries })
}

fn chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, ServerTlsError> {
    let failed = |reason: String| ServerTlsError::File { key: "certificate_file", path: path.to_owned(), reason };
    let read = certificates::read(path);
    let chain: Vec<CertificateDer<'static>> = read.map_err(|e| failed(format!("the file cannot be read: {e}")))?;
    if chain.is_empty() {
        return Err(failed("the file has no certificate (a PEM block \"BEGIN CERTIFICATE\")".to_owned()));
    }
    Ok(chain)
}

fn verifier(
    config: &Tls,
    clock: &Clock,
    expiries: &mut Vec<Expiry>,
) -> Result<Arc<dyn ClientCertVerifier>, ServerTlsError> {
    let (Some(path), mode) = (&config.client_ca_file, config.client_certificates) else {
        return Ok(Arc::new(NoClientAuth));
    };
    if mode == ClientCertificates::Off {
        return Ok(Arc::new(NoClientAuth));
    }
    let (ca_certificates, roots) = tls::private_roots(path).map_err(ServerTlsError::ClientCa)?;
    expiries.extend(Expiry::of(path, &ca_certificates));
    let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::new(tls::crypto_provider()));
    let builder = if mode == ClientCertificates::Optional { builder.allow_unauthenticated() } else { builder };
    let verifier = builder.build().map_err(|e| ServerTlsError::Setup(e.to_string()))?;
    Ok(Arc::new(SkewTolerantClientVerifier::new(verifier, clock.clone())))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
    use rustls_pki_types::ServerName;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_rustls::TlsConnector;

    use super::*;

    #[test]
    fn not_yet_valid_server_certificate_is_loaded_once_it_becomes_valid() {
        let dir = tempfile::tempdir().unwrap();
        let [certificate, key] = ["server.pem", "server.key"].map(|file| dir.path().join(file));
        let pair = KeyPair::generate().unwrap();
        std::fs::write(&key, pair.serialize_pem()).unwrap();
        let issue = |from: i32| {
            let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
            (params.not_before, params.not_after) = (date_time_ymd(from, 1, 1), date_time_ymd(from + 10, 1, 1));
            std::fs::write(&certificate, params.self_signed(&pair).unwrap().pem()).unwrap();
        };
        issue(2025);
        let config = Tls { certificate_file: Some(certificate.clone()), key_file: Some(key), ..Tls::default() };
        let (clock, hand) = Clock::set_to(1_800_000_000_000); // 2027
        let tls = ServerTls::load(config.clone(), &clock).unwrap();
        let gauges = TlsMetrics::new(&Metrics::default());
        let mut watcher = Watcher { shared: tls.shared.clone(), files: watched(&config), gauges, logged_urgency: 0 };
        issue(2030);
        watcher.poll(ReloadTrigger::Requested);
        assert!(tls.status().error.unwrap().contains("not valid yet"));
        hand.store(1_900_000_000_000, Ordering::Relaxed); // 2030
        (0..100).for_each(|_| watcher.poll(ReloadTrigger::Interval));
        let status = tls.status();
        assert_eq!((status.error, status.certificates[0].expires_unix_s), (None, 2_208_988_800));
    }

    /// Returns a server's settings, and a client whose certificate is valid from the year `client_from` to 2090.
    fn server_and_client(dir: &Path, client_from: i32) -> (Tls, Arc<rustls::ClientConfig>) {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, "an authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let ca = dir.join("ca.pem");
        std::fs::write(&ca, authority.as_ref().pem()).unwrap();
        let issue = |name: &str, from: i32| {
            let (mut params, pair) =
                (CertificateParams::new(vec![name.to_owned()]).unwrap(), KeyPair::generate().unwrap());
            (params.not_before, params.not_after) = (date_time_ymd(from, 1, 1), date_time_ymd(2090, 1, 1));
            let files = ["pem", "key"].map(|end| dir.join(format!("{name}.{end}")));
            std::fs::write(&files[0], params.signed_by(&pair, &authority).unwrap().pem()).unwrap();
            std::fs::write(&files[1], pair.serialize_pem()).unwrap();
            files
        };
        let [certificate_file, key_file] = issue("localhost", 2020).map(Some);
        let (client_ca_file, client_certificates) = (Some(ca.clone()), ClientCertificates::Optional);
        let config = Tls { certificate_file, key_file, client_ca_file, client_certificates, ..Tls::default() };
        let [certificate, key] = issue("press-7", client_from);
        (config, tls::client_as(Some(&ca), Some((&certificate, &key))).unwrap())
    }

    /// Connects once. Returns whether the session was resumed, and whether the client has a certificate.
    async fn connect(server: &ServerTls, client: &Arc<rustls::ClientConfig>) -> io::Result<(bool, bool)> {
        let (here, there) = tokio::io::duplex(1 << 16);
        let connecting = TlsConnector::from(client.clone()).connect(ServerName::try_from("localhost").unwrap(), there);
        let (accepted, connected) = tokio::join!(server.accept(here, Duration::from_secs(10)), connecting);
        let (mut stream, certificate) = accepted?;
        // The client gets its ticket when it first reads.
        stream.write_u8(1).await?;
        stream.flush().await?;
        connected?.read_u8().await?;
        Ok((stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed), certificate.is_some()))
    }

    /// With the clock at 1970, no certificate is valid yet. A certificate that starts in 2080 simulates this.
    #[tokio::test]
    async fn tls_server_accepts_device_certificate_that_is_not_yet_valid() {
        let dir = tempfile::tempdir().unwrap();
        let (config, device) = server_and_client(dir.path(), 2080);
        let server = ServerTls::load(config, &Clock::system()).unwrap();
        assert_eq!(connect(&server, &device).await.unwrap(), (false, true));
    }

    #[tokio::test]
    async fn resumed_tls_session_outlasts_neither_a_reload_nor_its_client_certificate() {
        use ClientCertificates::{Optional, Required};
        for (stored_sessions, client_certificates) in [(Some(8), Optional), (None, Required)] {
            let dir = tempfile::tempdir().unwrap();
            let (config, client) = server_and_client(dir.path(), 2020);
            let config = Tls { stored_sessions, client_certificates, ..config };
            let (clock, hand) = Clock::set_to(1_800_000_000_000); // 2027
            let server = ServerTls::load(config.clone(), &clock).unwrap();
            let gauges = TlsMetrics::new(&Metrics::default());
            let mut watcher =
                Watcher { shared: server.shared.clone(), files: watched(&config), gauges, logged_urgency: 0 };
            for is_resumed in [false, true, true] {
                assert_eq!(connect(&server, &client).await.unwrap(), (is_resumed, true));
            }
            watcher.load();
            assert_eq!(connect(&server, &client).await.unwrap(), (false, true));
            hand.store(4_000_000_000_000, Ordering::Relaxed); // 2096
            let expired = connect(&server, &client).await.ok();
            assert_eq!(expired, (client_certificates == Optional).then_some((true, false)));
        }
    }
}
