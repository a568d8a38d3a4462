//! Sends a message as an e-mail over SMTP. Only a server on this machine may take it without TLS.

use hyper::Uri;
use lettre::address::{AddressError, Envelope};
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, CertificateStore, Tls, TlsParameters};
use lettre::transport::smtp::{self, SUBMISSION_PORT, SUBMISSIONS_PORT};
use lettre::{SmtpTransport, Transport as _};
use percent_encoding::percent_decode_str;
use ureq::tls::RootCerts;

use super::message::Message;
use super::receiver::{Failure, TIMEOUT};
use tidegate_common::net::proxy::is_loopback_host;
use tidegate_common::security::tls;
use tidegate_common::sys::random;
use tidegate_common::sys::text::{escape, shorten};
use tidegate_config::receivers::Receiver;

/// Replies of RFC 5321, 4.2.3.
const TOO_MUCH_DATA: u16 = 552;
const TRANSACTION_FAILED: u16 = 554;
const REPLY_BYTES_MAX: usize = 300;

#[derive(Debug, thiserror::Error)]
pub enum EmailError {
    #[error("its url is invalid; write smtp://USER@HOST:PORT or smtps://USER@HOST:PORT")]
    Url,
    #[error("an address in its from or to is invalid: {0}")]
    Address(#[from] AddressError),
    #[error("cannot build the e-mail: {0}")]
    Build(#[from] lettre::error::Error),
    #[error("cannot send the e-mail: {}", shorten(&escape(&.0.to_string()), REPLY_BYTES_MAX))]
    Smtp(#[from] smtp::Error),
    #[error("its server takes no e-mail for {}, and the others have it; correct its to", .0.join(", "))]
    Recipients(Vec<String>),
}

impl EmailError {
    pub fn failure(&self) -> Failure {
        match self {
            Self::Smtp(error) => match error.status().map(u16::from) {
                Some(TOO_MUCH_DATA | TRANSACTION_FAILED) => Failure::Unclear,
                _ => Failure::Unavailable(None),
            },
            Self::Recipients(_) => Failure::Partial,
            _ => Failure::Unavailable(None),
        }
    }
}

/// Blocks until the server has answered.
pub fn send(receiver: &Receiver, message: Message) -> Result<(), EmailError> {
    let from: Mailbox = receiver.from.as_deref().unwrap_or_default().parse()?;
    let mut builder = lettre::Message::builder()
        .message_id(Some(format!("<{}@{}>", random::hex16(), from.email.domain())))
        .from(from)
        .subject(message.subject)
        .header(ContentType::TEXT_PLAIN);
    for recipient in &receiver.to {
        builder = builder.to(recipient.parse()?);
    }
    let email = builder.body(message.body)?;
    let transport = transport(receiver)?;
    match transport.send(&email) {
        Ok(_) => Ok(()),
        Err(error) if error.is_permanent() && receiver.to.len() > 1 => send_singly(&transport, &email, error),
        Err(error) => Err(error.into()),
    }
}

/// Tries each recipient alone, so that a closed mailbox keeps the e-mail from nobody else.
fn send_singly(transport: &SmtpTransport, email: &lettre::Message, error: smtp::Error) -> Result<(), EmailError> {
    let all = email.envelope();
    let mut rejected = Vec::new();
    for recipient in all.to() {
        let envelope = Envelope::new(all.from().cloned(), vec![recipient.clone()])?;
        match transport.send_raw(&envelope, &email.formatted()) {
            Ok(_) => {}
            Err(error) if error.is_permanent() => rejected.push(recipient.to_string()),
            Err(error) => return Err(error.into()),
        }
    }
    match rejected.len() {
        0 => Ok(()),
        count if count == all.to().len() => Err(error.into()),
        _ => Err(EmailError::Recipients(rejected)),
    }
}

fn transport(receiver: &Receiver) -> Result<SmtpTransport, EmailError> {
    let url: Uri = receiver.url.parse().map_err(|_| EmailError::Url)?;
    let authority = url.authority().ok_or(EmailError::Url)?;
    let host = authority.host().trim_matches(['[', ']']);
    let (security, default_port) = match url.scheme_str() {
        Some("smtps") => (Tls::Wrapper(tls_parameters(receiver, host)?), SUBMISSIONS_PORT),
        // A local relay often offers STARTTLS with a certificate that nobody can verify.
        Some("smtp") if is_loopback_host(host) && receiver.ca.is_none() => (Tls::None, SUBMISSION_PORT),
        Some("smtp") => (Tls::Required(tls_parameters(receiver, host)?), SUBMISSION_PORT),
        _ => return Err(EmailError::Url),
    };
    let port = authority.port_u16().unwrap_or(default_port);
    let mut builder = SmtpTransport::builder_dangerous(host).port(port).tls(security).timeout(Some(TIMEOUT));
    if let Some((user, _)) = authority.as_str().rsplit_once('@') {
        let user = percent_decode_str(user).decode_utf8_lossy().into_owned();
        builder = builder.credentials(Credentials::new(user, receiver.token.clone().unwrap_or_default()));
    }
    Ok(builder.build())
}

fn tls_parameters(receiver: &Receiver, host: &str) -> Result<TlsParameters, smtp::Error> {
    let builder = TlsParameters::builder(host.to_owned());
    let builder = match &receiver.ca {
        Some(pem) => builder
            .certificate_store(CertificateStore::None)
            .add_root_certificate(Certificate::from_pem(pem.as_bytes())?),
        None if matches!(tls::web_roots(None), Ok(RootCerts::WebPki)) => {
            builder.certificate_store(CertificateStore::WebpkiRoots)
        }
        None => builder,
    };
    builder.build()
}
