//! Verifies the certificate of a PostgreSQL server, also one that was made as PostgreSQL's manual describes.
//!
//! Those certificates have the host only in their common name. They are either their own CA, or of X.509 version 1.
//! rustls refuses all three traits, while libpq accepts them with `sslmode=verify-full`. So [`Verifier`] checks such a
//! certificate itself, against the CAs in `ca_file` and never against the system's. Any other one is left to rustls.

use std::error::Error as _;
use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::x509::X509Version;

use tidegate_common::observe::diagnosis::Diagnosis;
use tidegate_common::security::certificates;
use tidegate_common::security::clock_skew::SkewTolerantServerVerifier;
use tidegate_common::security::tls::{self, TlsError};

/// Maximum number of CAs between the server's certificate and a trusted one, as in rustls.
const INTERMEDIATES_MAX: usize = 6;

#[derive(Debug)]
struct Verifier {
    standard: SkewTolerantServerVerifier,
    trusted: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Returns a configuration that trusts the certificates in `ca_file`, or else the system's CAs.
pub fn client(ca_file: Option<&Path>) -> Result<ClientConfig, TlsError> {
    let mut config = Arc::unwrap_or_clone(tls::client(ca_file)?);
    if let Some(path) = ca_file {
        let trusted = certificates::read(path).map_err(|reason| TlsError::Read { path: path.to_owned(), reason })?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let provider = config.crypto_provider().clone();
        let algorithms = provider.signature_verification_algorithms;
        let standard = SkewTolerantServerVerifier::new(roots, provider)?;
        config.dangerous().set_certificate_verifier(Arc::new(Verifier { standard, trusted, algorithms }));
    }
    Ok(config)
}

/// Returns the cause and the remedy if a connection has failed because of the server's certificate.
pub fn diagnose(error: &tokio_postgres::Error, ca_file: Option<&Path>) -> Option<Diagnosis> {
    use CertificateError as Fault;
    const SET_CA_FILE: &str = "set ca_file in the [[sink]] to the certificate of the CA that has signed it, or to the \
        server's certificate if that is self-signed";
    let cause = error.source()?.downcast_ref::<io::Error>()?.get_ref()?;
    let Error::InvalidCertificate(fault) = cause.downcast_ref()? else { return None };
    Some(match (fault, ca_file) {
        (Fault::NotValidForName | Fault::NotValidForNameContext { .. }, _) => {
            Diagnosis::new(fault.to_string(), "use a host in url that the server's certificate names")
        }
        (Fault::Expired | Fault::ExpiredContext { .. }, _) => {
            Diagnosis::new("the server's certificate or its CA has expired", "renew it, or set this machine's clock")
        }
        (Fault::UnknownIssuer | Fault::BadSignature, Some(path)) => Diagnosis::new(
            format!("no CA in {} has signed the server's certificate, or may do so", path.display()),
            SET_CA_FILE,
        ),
        // rustls refuses the manual's certificates before it looks for their CA. No public CA issues such a one.
        (Fault::UnknownIssuer | Fault::BadSignature | Fault::Other(_), None) => {
            Diagnosis::new("no CA of this system vouches for the server's certificate", SET_CA_FILE)
        }
        _ => Diagnosis::new(
            format!("the server's certificate is not acceptable ({fault})"),
            "give the server a certificate for TLS servers that has a subjectAltName",
        ),
    })
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = parse(end_entity)?;
        let has_alternative_names = !matches!(certificate.subject_alternative_name(), Ok(None));
        if has_alternative_names && !certificate.is_ca() {
            return self.standard.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);
        }
        check_use(&certificate, now)?;
        if !self.trusted.contains(end_entity) {
            self.check_issuers(&certificate, intermediates, now)?;
        }
        if has_alternative_names {
            rustls::client::verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
        } else {
            check_common_name(&certificate, server_name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    /// rustls has no function that takes a bare key for this version.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = parse(cert)?;
        if certificate.version() != X509Version::V1 {
            return self.standard.verify_tls12_signature(message, cert, dss);
        }
        let key = &certificate.public_key().subject_public_key.data;
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == dss.scheme);
        let mut algorithms = of_scheme.flat_map(|(_, algorithms)| *algorithms);
        if algorithms.any(|algorithm| algorithm.verify_signature(key, message, dss.signature()).is_ok()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &parse(cert)?.public_key().raw.into(), dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}

impl Verifier {
    /// Follows the `intermediates`, in the order in which the server has sent them, up to a trusted CA.
    fn check_issuers(
        &self,
        certificate: &X509Certificate<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let trusted: Vec<_> = self.trusted.iter().filter_map(|der| parse(der).ok()).collect();
        let mut subject = certificate.clone();
        let mut intermediates = intermediates.iter().take(INTERMEDIATES_MAX);
        let mut cas_below = 0;
        loop {
            // A trusted certificate of version 1 cannot say that it is a CA.
            let mut cas = trusted.iter().filter(|ca| ca.version() == X509Version::V1 || may_sign(ca, cas_below));
            if let Some(ca) = cas.find(|ca| has_signed(ca, &subject)) {
                // As in rustls, the dates of a trusted CA do not count.
                return check_extensions(ca);
            }
            let issuer = parse(intermediates.next().ok_or(CertificateError::UnknownIssuer)?)?;
            if !may_sign(&issuer, cas_below) || !has_signed(&issuer, &subject) {
                return Err(CertificateError::UnknownIssuer);
            }
            check_use(&issuer, now)?;
            subject = issuer;
            cas_below += 1;
        }
    }
}

fn parse<'c>(der: &'c CertificateDer<'_>) -> Result<X509Certificate<'c>, CertificateError> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?;
    Ok(certificate)
}

fn may_sign(ca: &X509Certificate<'_>, cas_below: u32) -> bool {
    let Ok(Some(constraints)) = ca.basic_constraints() else { return false };
    constraints.value.ca
        && constraints.value.path_len_constraint.is_none_or(|max| cas_below <= max)
        && ca.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
}

fn has_signed(issuer: &X509Certificate<'_>, subject: &X509Certificate<'_>) -> bool {
    let is_forgeable = [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(&subject.signature_algorithm.algorithm);
    !is_forgeable && issuer.subject() == subject.issuer() && subject.verify_signature(Some(issuer.public_key())).is_ok()
}

/// Like [`SkewTolerantServerVerifier`], this refuses no certificate as not yet valid.
fn check_use(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    if certificate.validity().not_after.timestamp() < now.as_secs().cast_signed() {
        return Err(CertificateError::Expired);
    }
    check_extensions(certificate)
}

/// Refuses a certificate that is not for servers, or that has a restriction which this module does not apply.
fn check_extensions(certificate: &X509Certificate<'_>) -> Result<(), CertificateError> {
    for extension in certificate.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::ExtendedKeyUsage(usage) if !usage.server_auth => {
                return Err(CertificateError::InvalidPurpose);
            }
            ParsedExtension::BasicConstraints(_)
            | ParsedExtension::ExtendedKeyUsage(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::SubjectAlternativeName(_) => {}
            ParsedExtension::NameConstraints(_) => return Err(CertificateError::UnhandledCriticalExtension),
            ParsedExtension::ParseError { .. } => return Err(CertificateError::BadEncoding),
            _ if extension.critical => return Err(CertificateError::UnhandledCriticalExtension),
            _ => {}
        }
    }
    Ok(())
}

fn check_common_name(certificate: &X509Certificate<'_>, host: &ServerName<'_>) -> Result<(), CertificateError> {
    let name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    if name.is_some_and(|name| name.eq_ignore_ascii_case(&host.to_str())) {
        return Ok(());
    }
    let presented = name.map(str::to_owned).into_iter().collect();
    Err(CertificateError::NotValidForNameContext { expected: host.to_owned(), presented })
}
