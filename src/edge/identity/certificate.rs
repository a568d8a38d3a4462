//! Extracts the device name from a client certificate that TLS has already verified against `tls.client_ca_file`.

use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use tidegate_common::sys::clock::EARLIEST_S;
use tidegate_config::edge::CertificateName;
use tidegate_mqtt::permissions::is_valid_name;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateNameError {
    #[error("the client certificate cannot be parsed")]
    Damaged,
    #[error("the certificate has expired; renew it, or check the clocks")]
    Expired,
    #[error(
        "cannot determine the device name because the client certificate has no {0} (see identity.certificate_name)"
    )]
    MissingName(&'static str),
}

/// Returns the device name in the DER-encoded certificate `der`.
///
/// Expiry is checked here because resumed TLS sessions are not verified again. The start of validity is not checked,
/// because a trusted CA signed the certificate and the gateway's clock may be behind.
pub fn name(der: &[u8], field: CertificateName, now_ms: i64) -> Result<String, CertificateNameError> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).map_err(|_| CertificateNameError::Damaged)?;
    if (now_ms / 1000).max(EARLIEST_S as i64) > certificate.validity().not_after.timestamp() {
        return Err(CertificateNameError::Expired);
    }
    let (found, field_name) = match field {
        CertificateName::CommonName => (common_name(&certificate), "common name"),
        // Host names are case-insensitive (RFC 4343).
        CertificateName::Dns => (alternative(&certificate, dns).map(|name| name.to_ascii_lowercase()), "DNS name"),
        CertificateName::Uri => (alternative(&certificate, uri), "URI"),
    };
    found.filter(|name| is_valid_name(name)).ok_or(CertificateNameError::MissingName(field_name))
}

/// Returns the common name if there is exactly one. With several, it is unclear which one the CA has validated.
fn common_name(certificate: &X509Certificate<'_>) -> Option<String> {
    let mut names = certificate.subject().iter_common_name();
    let name = names.next()?.as_str().ok()?.to_owned();
    names.next().is_none().then_some(name)
}

fn alternative(certificate: &X509Certificate<'_>, of: fn(&GeneralName<'_>) -> Option<String>) -> Option<String> {
    let names = certificate.subject_alternative_name().ok()??;
    names.value.general_names.iter().find_map(of)
}

fn dns(name: &GeneralName<'_>) -> Option<String> {
    if let GeneralName::DNSName(name) = name { Some((*name).to_owned()) } else { None }
}

fn uri(name: &GeneralName<'_>) -> Option<String> {
    if let GeneralName::URI(uri) = name { Some((*uri).to_owned()) } else { None }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, SanType, date_time_ymd};

    use super::*;

    const NOW_MS: i64 = 1_700_000_000_000;

    fn certificate(change: impl FnOnce(&mut CertificateParams)) -> Vec<u8> {
        let mut params = CertificateParams::new(vec!["Press-7.plant.example".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, "press-7");
        params.subject_alt_names.push(SanType::URI("spiffe://plant/press-7".try_into().unwrap()));
        change(&mut params);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec()
    }

    #[test]
    fn device_name_is_read_from_certificate_common_name_dns_name_or_uri() {
        let der = certificate(|_| {});
        for (which, expected) in [
            (CertificateName::CommonName, "press-7"),
            (CertificateName::Dns, "press-7.plant.example"),
            (CertificateName::Uri, "spiffe://plant/press-7"),
        ] {
            assert_eq!(name(&der, which, NOW_MS).unwrap(), expected);
        }
    }

    #[test]
    fn device_certificate_check_with_clock_at_1970_accepts_current_and_rejects_expired() {
        let der = certificate(|p| p.not_before = date_time_ymd(2026, 6, 1));
        assert_eq!(name(&der, CertificateName::CommonName, 0).unwrap(), "press-7");
        let der = certificate(|p| p.not_after = date_time_ymd(2025, 6, 1));
        assert_eq!(name(&der, CertificateName::CommonName, 0), Err(CertificateNameError::Expired));
    }

    #[test]
    fn nameless_or_expired_device_certificate_is_rejected() {
        let der = certificate(|p| p.distinguished_name.push(DnType::CommonName, "#"));
        assert_eq!(
            name(&der, CertificateName::CommonName, NOW_MS),
            Err(CertificateNameError::MissingName("common name"))
        );
        let der = certificate(|p| p.subject_alt_names.clear());
        assert_eq!(name(&der, CertificateName::Dns, NOW_MS), Err(CertificateNameError::MissingName("DNS name")));
        let der = certificate(|p| p.not_after = date_time_ymd(2020, 1, 1));
        assert_eq!(name(&der, CertificateName::Dns, NOW_MS), Err(CertificateNameError::Expired));
        assert_eq!(name(&der[..50], CertificateName::Dns, NOW_MS), Err(CertificateNameError::Damaged));
    }
}
