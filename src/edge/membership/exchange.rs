//! The TLS connection on which a gateway gets a greeting and sends one request.
//!
//! The handshake proves only that the server has the key of its certificate. Whether that certificate is the cloud's
//! is checked after the greeting, whose trust bundle may name a new CA. Only a [`TrustedConnection`] can send a
//! request.
//!
//! A cloud on the same machine may do without TLS, and one in the same process needs no socket.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Fuse};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Method, Request, header};
use hyper_util::rt::TokioIo;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::state::State;
use super::store::StoreError;
use tidegate_common::net::{ByteCounter, DialError, DialedAddress, Progress};
use tidegate_common::security::clock_skew::SkewTolerantServerVerifier;
use tidegate_common::security::tls::crypto_provider;
use tidegate_common::sys::BoxError;
use tidegate_config::edge::Uplink;
use tidegate_fleet::artifact::CaCertificate;
use tidegate_fleet::artifact::bundle::{is_loopback, split_address};
use tidegate_fleet::join::{Greeting, JoinReply, MESSAGE_BYTES_MAX, PATH};

/// Time limit for one request with its response. The cloud may first have to create topics and permissions.
const REQUEST_MAX: Duration = Duration::from_secs(60);

/// An attempt that got no answer from the cloud.
#[derive(Clone, Debug)]
pub struct ContactError {
    /// The problem and its remedy.
    pub text: String,
    /// Whether the server is not the one that the token or the trust bundle names.
    pub is_untrusted: bool,
    /// The server's `Retry-After`, or zero.
    pub retry_after: Duration,
}

impl ContactError {
    pub fn new(problem: impl ToString) -> Self {
        Self { text: problem.to_string(), is_untrusted: false, retry_after: Duration::ZERO }
    }

    pub fn untrusted(problem: impl ToString) -> Self {
        Self { is_untrusted: true, ..Self::new(problem) }
    }
}

impl From<StoreError> for ContactError {
    fn from(error: StoreError) -> Self {
        Self::new(error)
    }
}

/// The reason why no CA vouches for a server's certificate.
#[derive(Debug, thiserror::Error)]
enum CertificateError {
    #[error("it has none")]
    Missing,
    #[error(transparent)]
    UnusableCas(BoxError),
    #[error(transparent)]
    Rejected(#[from] rustls::Error),
}

/// The cloud of `tidegate standalone`. Its gateway reaches it even after its address or its certificate has changed.
pub trait InProcessCloud: Send + Sync {
    fn greet(&self, version: &str) -> Result<Greeting, ContactError>;

    fn join(&self, request: String) -> BoxFuture<'_, Result<JoinReply, ContactError>>;
}

/// A connection to a server that may be anybody.
pub enum Connection {
    Tls { http: Http, name: ServerName<'static>, chain: Vec<CertificateDer<'static>>, dialed: Option<DialedAddress> },
    Loopback(Http),
    InProcess(Arc<dyn InProcessCloud>),
}

pub struct Http {
    address: String,
    progress: Progress,
    sender: SendRequest<Full<Bytes>>,
    /// hyper's future that moves the bytes. No task runs it, so each call must poll it.
    driver: Fuse<BoxFuture<'static, ()>>,
}

/// A connection to a server that the trust bundle vouches for.
pub struct TrustedConnection(Connection);

impl Connection {
    /// Connects to the server at `address` in the way that `state` expects, unless the cloud is in this process.
    pub async fn to_cloud(
        address: &str,
        state: &State,
        own_cloud: Option<&Arc<dyn InProcessCloud>>,
        uplink: &Uplink,
        traffic: &ByteCounter,
    ) -> Result<Self, ContactError> {
        match own_cloud {
            Some(cloud) => Ok(Self::InProcess(cloud.clone())),
            None if state.expects_tls() => Self::open(address, uplink, traffic).await,
            None => Self::open_loopback(address).await,
        }
    }

    /// Connects to a cloud on this machine, without TLS and without a proxy.
    pub async fn open_loopback(address: &str) -> Result<Self, ContactError> {
        if !is_loopback(address) {
            let text = format!("{address} is on the network, but has no CA; set up TLS there, and create a new token");
            return Err(ContactError::untrusted(text));
        }
        let connect = async {
            let stream = timeout(Uplink::CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
            Ok::<_, BoxError>(Http::over(stream, address, Progress::default()).await?)
        };
        match connect.await {
            Ok(http) => Ok(Self::Loopback(http)),
            Err(reason) => Err(ContactError::new(format!(
                "cannot connect to {address}: {reason}; check that the server runs there"
            ))),
        }
    }

    /// Connects to `address` (`host:port`) with the proxy of `uplink`.
    pub async fn open(address: &str, uplink: &Uplink, traffic: &ByteCounter) -> Result<Self, ContactError> {
        let (host, port) = split_address(address).ok_or_else(|| unreachable(address, "invalid address"))?;
        let name = ServerName::try_from(host.to_owned()).map_err(|e| unreachable(address, e))?;
        let connector = TlsConnector::from(client_config().map_err(|e| unreachable(address, e))?);
        let limit = Uplink::CONNECT_TIMEOUT;
        let mut stream = match uplink.pulsar_proxy_rule().dial(host, port, traffic, limit).await {
            Ok(stream) => stream,
            Err(DialError::Proxy(error)) => return Err(ContactError::new(error)),
            Err(error) => return Err(unreachable(address, error)),
        };
        let progress = stream.progress();
        let dialed = stream.dialed.take();
        let secured = progress.timeout(limit, connector.connect(name.clone(), stream)).await;
        let stream = secured.map_err(|e| unreachable(address, e))?.map_err(|error| {
            ContactError::new(format!(
                "TLS handshake with {address} failed: {error}; check that this is the server's port"
            ))
        })?;
        let (_, session) = stream.get_ref();
        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        let http = Http::over(stream, address, progress).await.map_err(|e| unreachable(address, e))?;
        Ok(Self::Tls { http, name, chain, dialed })
    }

    /// Requests a challenge, and the trust bundles unless the newest has this `version`.
    pub async fn greet(&mut self, version: &str) -> Result<Greeting, ContactError> {
        match self {
            Self::Tls { http, .. } | Self::Loopback(http) => {
                http.call(Method::GET, &format!("{PATH}?bundle={version}"), String::new()).await
            }
            Self::InProcess(cloud) => cloud.greet(version),
        }
    }

    /// Checks the server's certificate and host name against `cas`.
    pub fn verify(self, cas: &[CaCertificate]) -> Result<TrustedConnection, ContactError> {
        let (address, verified) = match &self {
            Self::Tls { http, name, chain, .. } => (&http.address, verify_certificate(chain, name, cas)),
            Self::Loopback(http) if !cas.is_empty() => (&http.address, Err(CertificateError::Missing)),
            Self::Loopback(_) | Self::InProcess(_) => return Ok(TrustedConnection(self)),
        };
        match verified {
            Ok(()) => {
                if let Self::Tls { dialed: Some(dialed), .. } = &self {
                    dialed.clone().remember();
                }
                Ok(TrustedConnection(self))
            }
            Err(reason) => Err(ContactError::untrusted(format!(
                "the fleet's CA does not vouch for the certificate of {address}: {reason}; check this machine's clock, \
                 the server's certificate, and that no proxy inspects TLS"
            ))),
        }
    }
}

fn unreachable(address: &str, reason: impl std::fmt::Display) -> ContactError {
    ContactError::new(format!(
        "cannot connect to {address}: {reason}; check that the server runs there, or set uplink.proxy"
    ))
}

fn verify_certificate(
    chain: &[CertificateDer<'_>],
    name: &ServerName<'_>,
    cas: &[CaCertificate],
) -> Result<(), CertificateError> {
    let cas: Vec<_> = cas.iter().map(|ca| CertificateDer::from(ca.0.as_slice())).collect();
    let provider = Arc::new(crypto_provider());
    let verifier =
        SkewTolerantServerVerifier::of_bundle(&cas, provider).map_err(|e| CertificateError::UnusableCas(e.into()))?;
    let (server, intermediates) = chain.split_first().ok_or(CertificateError::Missing)?;
    verifier.verify_server_cert(server, intermediates, name, &[], UnixTime::now())?;
    Ok(())
}

impl Http {
    async fn over(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        address: &str,
        progress: Progress,
    ) -> hyper::Result<Self> {
        let handshake = http1::Builder::new().max_buf_size(MESSAGE_BYTES_MAX).handshake(TokioIo::new(stream));
        let (sender, driver) = handshake.await?;
        Ok(Self { address: address.to_owned(), progress, sender, driver: driver.map(drop).boxed().fuse() })
    }

    async fn call<T: DeserializeOwned>(&mut self, method: Method, path: &str, body: String) -> Result<T, ContactError> {
        let Self { address, progress, sender, driver } = self;
        let request = Request::builder().method(method).uri(path).header(header::HOST, address.as_str());
        let request = request.header(header::CONTENT_TYPE, "application/json").body(Full::from(body));
        let exchange = async {
            sender.ready().await?;
            let (head, body) = sender.send_request(request?).await?.into_parts();
            let body = Limited::new(body, MESSAGE_BYTES_MAX).collect().await?.to_bytes();
            Ok::<_, BoxError>((head, body))
        };
        let driven = async {
            let mut exchange = std::pin::pin!(exchange);
            tokio::select! {
                result = &mut exchange => result,
                // The connection has ended, but the response may have arrived before that.
                () = driver => exchange.await,
            }
        };
        let unanswered =
            |reason: &str| ContactError::new(format!("{address} did not answer: {reason}; check the server's log"));
        let answer = progress.timeout(REQUEST_MAX, driven).await.map_err(|_| unanswered("timeout"))?;
        let (head, body) = answer.map_err(|e| unanswered(&e.to_string()))?;
        serde_json::from_slice(&body).map_err(|_| unexpected_response(address, &head, &body))
    }
}

/// Describes a response that is not the expected message, such as a problem with status 503.
fn unexpected_response(address: &str, head: &hyper::http::response::Parts, body: &[u8]) -> ContactError {
    let retry_after_s = head.headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let problem = serde_json::from_slice::<serde_json::Value>(body).unwrap_or_default();
    let detail = problem["detail"].as_str().unwrap_or("no explanation; check that a Tidegate server runs there");
    let text = format!("{address} responded with {}: {detail:.300}", head.status);
    ContactError { retry_after: Duration::from_secs(retry_after_s.unwrap_or(0)), ..ContactError::new(text) }
}

impl TrustedConnection {
    pub fn into_inner(self) -> Connection {
        self.0
    }

    pub async fn send(self, request: String) -> Result<JoinReply, ContactError> {
        match self.0 {
            Connection::Tls { mut http, .. } | Connection::Loopback(mut http) => {
                http.call(Method::POST, PATH, request).await
            }
            Connection::InProcess(cloud) => cloud.join(request).await,
        }
    }
}

/// Each connection gets its own configuration, so that no session is resumed without a certificate.
fn client_config() -> Result<Arc<ClientConfig>, rustls::Error> {
    let provider = Arc::new(crypto_provider());
    let verifier = Arc::new(DeferredVerifier(provider.signature_verification_algorithms));
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(Arc::new(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth()))
}

/// Verifies the handshake's signature, and leaves the certificate to [`Connection::verify`].
#[derive(Debug)]
struct DeferredVerifier(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for DeferredVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
