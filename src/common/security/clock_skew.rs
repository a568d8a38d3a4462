//! Verifies server and client certificates on a machine whose clock may be far behind. A board without an RTC battery
//! starts in 1970 until its clock is set.
//!
//! Verification is delegated to rustls, but with an adjusted time: the latest of the system clock, [`EARLIEST_S`] and
//! the newest `notBefore` in the chain. A CA's signature on a certificate shows that its `notBefore` has passed. A
//! certificate is therefore never rejected as *not yet* valid. An expired one is accepted only while the clock is
//! wrong, and only if it expired between the adjusted time and the real time.
//!
//! A gateway ignores all dates of its fleet's server, if Tidegate made the CA. A clock that is ahead would otherwise
//! cut it off from the only server that can tell it the time. The trust bundle ends the trust in that CA.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{VerifierBuilderError, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::sys::clock::{Clock, EARLIEST_S};

/// The start of the common name of each CA that Tidegate makes.
pub const AUTHORITY_NAME: &str = "Tidegate authority ";

/// Server certificate verifier that tolerates a system clock that is behind.
#[derive(Debug)]
pub struct SkewTolerantServerVerifier {
    verifier: Arc<WebPkiServerVerifier>,
    /// Has only the CAs whose certificates are valid at any date.
    undated: Option<Arc<WebPkiServerVerifier>>,
}

impl SkewTolerantServerVerifier {
    pub fn new(roots: RootCertStore, provider: Arc<CryptoProvider>) -> Result<Self, VerifierBuilderError> {
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
        Ok(Self { verifier, undated: None })
    }

    /// Returns a verifier for the CAs of a trust bundle. It ignores the dates from those that Tidegate made.
    pub fn of_bundle(cas: &[CertificateDer<'_>], provider: Arc<CryptoProvider>) -> Result<Self, VerifierBuilderError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(cas.iter().cloned());
        let mut undated_roots = RootCertStore::empty();
        undated_roots.add_parsable_certificates(cas.iter().filter(|ca| is_made_by_tidegate(ca)).cloned());
        // This fails without a CA.
        let undated = Self::new(undated_roots, provider.clone()).ok().map(|undated| undated.verifier);
        Ok(Self { undated, ..Self::new(roots, provider)? })
    }
}

fn is_made_by_tidegate(ca: &CertificateDer<'_>) -> bool {
    let Ok((_, ca)) = x509_parser::parse_x509_certificate(ca) else { return false };
    ca.subject().iter_common_name().any(|name| name.as_str().is_ok_and(|name| name.starts_with(AUTHORITY_NAME)))
}

/// Returns the time from which `certificate` is valid.
fn not_before(certificate: &CertificateDer<'_>) -> Option<UnixTime> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let unix_s = u64::try_from(certificate.validity().not_before.timestamp()).ok()?;
    Some(UnixTime::since_unix_epoch(Duration::from_secs(unix_s)))
}

/// Client certificate verifier that tolerates a system clock that is behind, and prefers a trusted time to it.
#[derive(Debug)]
pub struct SkewTolerantClientVerifier {
    verifier: Arc<dyn ClientCertVerifier>,
    clock: Clock,
    /// Whether the clock warning has been logged, so that it is not repeated for every device.
    warned: AtomicBool,
}

impl SkewTolerantClientVerifier {
    pub fn new(verifier: Arc<dyn ClientCertVerifier>, clock: Clock) -> Self {
        Self { verifier, clock, warned: AtomicBool::new(false) }
    }
}

fn warn_clock_behind(adjusted: UnixTime, now: UnixTime) {
    let behind_s = adjusted.as_secs() - now.as_secs();
    tracing::warn!(
        behind_s,
        "this machine's clock is behind, so expired certificates might be accepted; set the \
         clock"
    );
}

/// Returns the time at which to validate `chain`: the latest of `now`, [`EARLIEST_S`] and every `notBefore` in the
/// chain.
fn validation_time<'c>(now: UnixTime, chain: impl Iterator<Item = &'c CertificateDer<'c>>) -> UnixTime {
    let begins = chain.filter_map(not_before).map(|time| time.as_secs());
    UnixTime::since_unix_epoch(Duration::from_secs(begins.fold(now.as_secs().max(EARLIEST_S), u64::max)))
}

impl ServerCertVerifier for SkewTolerantServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(undated) = &self.undated
            && let Some(begin) = not_before(end_entity)
            && let Ok(verified) = undated.verify_server_cert(end_entity, &[], server_name, ocsp_response, begin)
        {
            return Ok(verified);
        }
        let adjusted = validation_time(now, std::iter::once(end_entity).chain(intermediates));
        let verified =
            self.verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, adjusted)?;
        if adjusted > now {
            warn_clock_behind(adjusted, now);
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

impl ClientCertVerifier for SkewTolerantClientVerifier {
    fn offer_client_auth(&self) -> bool {
        self.verifier.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.verifier.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let trusted_ms = self.clock.trusted_ms().and_then(|trusted_ms| u64::try_from(trusted_ms).ok());
        let now = trusted_ms.map_or(now, |trusted_ms| UnixTime::since_unix_epoch(Duration::from_millis(trusted_ms)));
        let adjusted = validation_time(now, std::iter::once(end_entity).chain(intermediates));
        let verified = self.verifier.verify_client_cert(end_entity, intermediates, adjusted)?;
        if adjusted > now && !self.warned.swap(true, Ordering::Relaxed) {
            warn_clock_behind(adjusted, now);
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
    use rustls::CertificateError;

    use super::*;
    use crate::security::tls::crypto_provider;

    /// Issues a server certificate that is valid from the year `from` to the year `until`.
    fn server(authority: &CertifiedIssuer<'_, KeyPair>, from: i32, until: i32) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(vec!["pulsar.example".to_owned()]).unwrap();
        (params.not_before, params.not_after) = (date_time_ymd(from, 1, 1), date_time_ymd(until, 1, 1));
        params.signed_by(&KeyPair::generate().unwrap(), authority).unwrap().der().clone()
    }

    fn authority() -> CertifiedIssuer<'static, KeyPair> {
        authority_named("an authority")
    }

    fn authority_named(name: &str) -> CertifiedIssuer<'static, KeyPair> {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2090, 1, 1));
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    }

    #[test]
    fn dates_are_ignored_only_for_a_ca_that_tidegate_made_and_the_bundle_names() {
        let name = format!("{AUTHORITY_NAME}1");
        let [ours, impostor, public] = [name.as_str(), name.as_str(), "a public authority"].map(authority_named);
        let cas = [&ours, &public].map(|ca| ca.as_ref().der().clone());
        let provider = Arc::new(crypto_provider());
        let of_bundle = SkewTolerantServerVerifier::of_bundle(&cas, provider.clone()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(cas);
        let of_file = SkewTolerantServerVerifier::new(roots, provider).unwrap();
        let accepts = |verifier: &SkewTolerantServerVerifier, ca, host: &'static str| {
            let in_2100 = UnixTime::since_unix_epoch(Duration::from_secs(130 * 31_556_952));
            let host = ServerName::try_from(host).unwrap();
            verifier.verify_server_cert(&server(ca, 2030, 2031), &[], &host, &[], in_2100).is_ok()
        };
        assert!(accepts(&of_bundle, &ours, "pulsar.example"));
        assert!(!accepts(&of_bundle, &ours, "other.example"));
        assert!(!accepts(&of_bundle, &impostor, "pulsar.example"));
        assert!(!accepts(&of_bundle, &public, "pulsar.example"));
        assert!(!accepts(&of_file, &ours, "pulsar.example"));
    }

    #[test]
    fn tls_verifier_accepts_not_yet_valid_certificates_but_not_expired_or_forged() {
        let ours = authority();
        let mut roots = RootCertStore::empty();
        roots.add(ours.as_ref().der().clone()).unwrap();
        let verifier = SkewTolerantServerVerifier::new(roots, Arc::new(crypto_provider())).unwrap();
        let judge = |certificate: &CertificateDer<'_>, year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 31_556_952));
            let name = ServerName::try_from("pulsar.example").unwrap();
            match verifier.verify_server_cert(certificate, &[], &name, &[], now) {
                Ok(_) => "fine",
                Err(Error::InvalidCertificate(CertificateError::ExpiredContext { .. })) => "expired",
                // The other CA has the same name, so the signature check is what fails.
                Err(Error::InvalidCertificate(CertificateError::BadSignature)) => "forged",
                Err(e) => panic!("{e}"),
            }
        };
        let good = server(&ours, 2030, 2040);
        assert_eq!([1970, 2026, 2035, 2041].map(|year| judge(&good, year)), ["fine", "fine", "fine", "expired"]);
        let old = server(&ours, 2021, 2024);
        assert_eq!([1970, 2026].map(|year| judge(&old, year)), ["expired", "expired"]);
        let strange = server(&authority(), 2030, 2040);
        assert_eq!([1970, 2035].map(|year| judge(&strange, year)), ["forged", "forged"]);
    }
}
