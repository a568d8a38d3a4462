//! Detects a proxy or firewall that inspects TLS. Such a proxy terminates TLS and expects HTTP, so Pulsar's protocol
//! cannot pass, even if the gateway trusts its CA.
//!
//! The probe accepts any certificate, and therefore sends no credential.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;

use super::finding::Finding;
use tidegate_common::security::tls::crypto_provider;
use tidegate_pulsar::wire::{Address, Connector, frame, requests};

/// Time limit for the whole probe.
const PROBE_MAX: Duration = Duration::from_secs(4);

const WHY: &str =
    "the broker's protocol is not HTTP and cannot pass an inspection, even if you trust the inspecting CA";

/// What came back through TLS in response to Pulsar's handshake.
enum Answer {
    Http,
    Nothing,
    /// A frame of Pulsar, or a TLS alert of a broker that requires a client certificate.
    Other,
}

/// Returns a finding if something other than Pulsar ends the TLS connections to `address`.
pub async fn check(connector: &Connector, address: &Address) -> Option<Finding> {
    let (issuer, answer) = probe(connector, address).await?;
    let broker = address.authority();
    let (suspect, evidence) = match (answer, connector.proxy.proxy_for(&address.host)) {
        (Answer::Http, Some(proxy)) => (format!("the proxy {proxy} inspects TLS"), "the answer is HTTP"),
        (Answer::Http, None) => ("a firewall inspects TLS, or a web server answers".to_owned(), "the answer is HTTP"),
        (Answer::Nothing, Some(proxy)) => (format!("the proxy {proxy} may inspect TLS"), "the broker does not answer"),
        (Answer::Nothing, None) | (Answer::Other, _) => return None,
    };
    let what = format!("{suspect}: the certificate for {broker} is issued by {issuer:?}, and {evidence}");
    let remedy = format!(
        "ask the network's administrator to exempt {broker} from TLS inspection (\"SSL bypass\", or \
         \"ssl_bump splice\" in Squid). If that is the issuer of your own certificate, check that this is the broker's \
         binary port"
    );
    Some(Finding::error("inspection", what, WHY, remedy))
}

/// Returns the issuer of the server's certificate and the answer, or `None` if the TLS handshake fails.
async fn probe(connector: &Connector, address: &Address) -> Option<(String, Answer)> {
    let deadline = Instant::now() + PROBE_MAX;
    let config = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()
        .ok()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate))
        .with_no_client_auth();
    let name = ServerName::try_from(address.host.clone()).ok()?;
    let connecting = async {
        let stream = connector.proxy.dial(&address.host, address.port, &connector.traffic, PROBE_MAX).await.ok()?;
        TlsConnector::from(Arc::new(config)).connect(name, stream).await.ok()
    };
    let mut stream = timeout_at(deadline, connecting).await.ok()??;
    let certificate = stream.get_ref().1.peer_certificates()?.first()?;
    let issuer = x509_parser::parse_x509_certificate(certificate).ok()?.1.issuer().to_string();
    let mut request = BytesMut::new();
    let mut start = [0; 5];
    frame::command(&mut request, &requests::probe());
    let exchange = async {
        stream.write_all(&request).await?;
        stream.flush().await?;
        stream.read_exact(&mut start).await
    };
    let answer = match timeout_at(deadline, exchange).await {
        Ok(Ok(_)) if &start == b"HTTP/" => Answer::Http,
        Ok(Ok(_)) => Answer::Other,
        Ok(Err(e)) if e.kind() == io::ErrorKind::InvalidData => Answer::Other,
        Ok(Err(_)) | Err(_) => Answer::Nothing,
    };
    Some((issuer, answer))
}

#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}
