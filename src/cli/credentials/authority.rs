//! A private certificate authority in a directory, which issues and renews certificates.

use std::io;
use std::path::{Path, PathBuf};

use jiff::civil::Date;
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use crate::terminal::error::CliError;
use crate::terminal::files::replace;
use tidegate_common::security::certificates::Expiry;
use tidegate_common::security::clock_skew::AUTHORITY_NAME;
use tidegate_common::sys::clock::{Clock, MIN_PLAUSIBLE_MS};
use tidegate_common::sys::{files, random};
use tidegate_storage::service_user;

pub const CA_FILE: &str = "ca.pem";
pub const CA_KEY_FILE: &str = "ca.key";

/// Validity of the private CA, chosen to outlast the machines that trust it.
pub const CA_DAYS: i64 = 20 * 365;

/// Default validity of a certificate. Apple's TLS stack rejects certificates from a private CA that are valid for
/// longer.
pub const DAYS_DEFAULT: i64 = 825;

/// Maximum validity of a certificate: ten years, for devices that cannot be serviced.
pub const DAYS_MAX: i64 = 3650;

/// The files of a certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl CertificateFiles {
    /// Returns `{name}.pem` and `{name}.key` in `dir`.
    pub fn named(dir: &Path, name: &str) -> Self {
        Self { certificate: dir.join(format!("{name}.pem")), key: dir.join(format!("{name}.key")) }
    }
}

/// Describes a server's certificate for host names and IP addresses. The first one is also the common name.
pub fn server_params(hosts: &[String]) -> Result<CertificateParams, CliError> {
    let mut params = CertificateParams::new(hosts)
        .map_err(|e| CliError::usage(format!("invalid --name {}: {e}; use DNS host names", hosts.join(" "))))?;
    params.distinguished_name.push(DnType::CommonName, hosts.first().map_or("", String::as_str));
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    Ok(params)
}

/// Returns whether the key of `authority` has signed `certificate`.
pub fn is_issued_by(certificate: &[u8], authority: &[u8]) -> bool {
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let Ok((_, authority)) = x509_parser::parse_x509_certificate(authority) else { return false };
    certificate.verify_signature(Some(authority.public_key())).is_ok()
}

/// Returns the time from which a new certificate is valid.
pub fn now(clock: &Clock) -> Result<Timestamp, CliError> {
    let now = Timestamp::from_millisecond(clock.unix_ms()).unwrap_or_default();
    // A clock that was never set would issue certificates that have already expired.
    if now.as_second() < MIN_PLAUSIBLE_MS / 1000 {
        let now = now.strftime("%Y-%m-%d %H:%M:%S%.f UTC");
        return Err(CliError::temporary(format!(
            "the system clock reads {now}, so the certificate would be invalid; set the clock first"
        )));
    }
    Ok(now)
}

/// Makes the certificate valid for `days` days from now. Validity starts yesterday, to tolerate clocks that are behind.
fn set_validity(params: &mut CertificateParams, now: Timestamp, days: i64) {
    let midnight =
        |date: Date| date_time_ymd(date.year().into(), date.month().unsigned_abs(), date.day().unsigned_abs());
    params.not_before = midnight(date_after(now, -1));
    params.not_after = midnight(date_after(now, days));
}

/// Returns the date in UTC that is `days` days after `now`.
fn date_after(now: Timestamp, days: i64) -> Date {
    Offset::UTC.to_datetime(now).date().saturating_add(SignedDuration::from_hours(24 * days))
}

/// The private certificate authority stored in a key directory (`ca.pem` and `ca.key`).
pub struct CertificateAuthority {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    expiry: Expiry,
}

impl CertificateAuthority {
    /// Creates a CA in `dir`, and overwrites one that is there.
    pub fn create(dir: &Path, now: Timestamp) -> Result<Self, CliError> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // Use a random name: two CAs with the same name confuse clients that trust both.
        params.distinguished_name.push(DnType::CommonName, format!("{AUTHORITY_NAME}{}", &random::hex16()[..8]));
        set_validity(&mut params, now, CA_DAYS);
        let key = new_key()?;
        let made = params.self_signed(&key).map_err(CliError::internal)?;
        let _link_owner = service_user::act_as_link_owner(dir).map_err(CliError::usage)?;
        files::create_dir_durable(dir).map_err(|e| CliError::cannot_write(dir, &e))?;
        // Write the key first: a certificate without its key is useless and would block the next run.
        replace(&dir.join(CA_KEY_FILE), key.serialize_pem().as_bytes(), 0o600)?;
        replace(&dir.join(CA_FILE), made.pem().as_bytes(), 0o644)?;
        let missing = || CliError::internal("cannot find the CA files that were just created");
        Self::load(dir)?.ok_or_else(missing)
    }

    /// Loads the CA from `dir`. Returns `None` if there is no `ca.pem`.
    pub fn load(dir: &Path) -> Result<Option<Self>, CliError> {
        let certificate_file = dir.join(CA_FILE);
        let key_file = dir.join(CA_KEY_FILE);
        let (certificate, key) = match (read(&certificate_file)?, read(&key_file)?) {
            (None, _) => return Ok(None),
            (Some(_), None) => {
                let key = key_file.display();
                let pem = certificate_file.display();
                return Err(CliError::usage(format!(
                    "{key} is missing, so the CA {pem} cannot sign; restore it, or create a new CA with --force"
                )));
            }
            (Some(certificate), Some(key)) => (certificate, key),
        };
        let bad = |path: &Path, e: &dyn std::fmt::Display| {
            CliError::usage(format!("{}: {e}; create a new CA with --force", path.display()))
        };
        let der = CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(|e| bad(&certificate_file, &e))?;
        let key = KeyPair::from_pem(&key).map_err(|e| bad(&key_file, &e))?;
        if public_key(&der).is_none_or(|public| public != key.public_key_raw()) {
            return Err(bad(
                &key_file,
                &format!("the key does not match the certificate {}", certificate_file.display()),
            ));
        }
        let expiry = Expiry::of(&certificate_file, std::slice::from_ref(&der));
        let expiry = expiry.ok_or_else(|| bad(&certificate_file, &"cannot parse the certificate"))?;
        let issuer = Issuer::from_ca_cert_der(&der, key).map_err(|e| bad(&certificate_file, &e))?;
        Ok(Some(Self { certificate: der, issuer, expiry }))
    }

    /// Creates or renews a certificate, and returns its expiry date as text. Files that this CA did not issue are
    /// overwritten only with `force`.
    ///
    /// An existing key is kept, so that a new certificate is never paired with an old key, even briefly.
    pub fn sign(
        &self,
        files: &CertificateFiles,
        mut params: CertificateParams,
        days: i64,
        force: bool,
        now: Timestamp,
    ) -> Result<String, CliError> {
        if let Some(problem) = self.expiry.validity_error(now.as_second()) {
            return Err(CliError::usage(format!(
                "{problem} (to replace the CA, create one in another directory and give its ca.pem to all devices)"
            )));
        }
        let CertificateFiles { certificate: certificate_file, key: key_file } = files;
        let ours = match (read(certificate_file)?, read(key_file)?) {
            (Some(certificate), Some(key)) => self.issued_key(&certificate, &key),
            _ => None,
        };
        if ours.is_none()
            && !force
            && let Some(file) = [certificate_file, key_file].into_iter().find(|file| file.exists())
        {
            let file = file.display();
            return Err(CliError::usage(format!(
                "{file} already exists and was not issued by this CA; move it away, or overwrite it with --force"
            )));
        }
        // A certificate must not outlive its CA.
        let days = days.min(self.expiry.days_left(now.as_second()));
        set_validity(&mut params, now, days);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        let kept = ours.is_some();
        let key = ours.map_or_else(new_key, Ok)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(CliError::internal)?;
        if !kept {
            replace(key_file, key.serialize_pem().as_bytes(), 0o600)?;
        }
        replace(certificate_file, certificate.pem().as_bytes(), 0o644)?;
        Ok(format!("{} ({days} days)", date_after(now, days)))
    }

    /// Returns the key if it matches the certificate and this CA signed the certificate.
    fn issued_key(&self, certificate: &str, key: &str) -> Option<KeyPair> {
        let der = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
        let key = KeyPair::from_pem(key).ok()?;
        let is_ours = is_issued_by(&der, &self.certificate) && public_key(&der)? == key.public_key_raw();
        is_ours.then_some(key)
    }
}

/// Uses P-256, the curve that TLS requires of every client (RFC 8446 §9.1). rcgen's default is P-384, which small devices
/// may lack.
fn new_key() -> Result<KeyPair, CliError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(CliError::internal)
}

fn public_key(der: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    Some(certificate.public_key().subject_public_key.data.to_vec())
}

fn read(path: &Path) -> Result<Option<String>, CliError> {
    match service_user::open(path).and_then(io::read_to_string) {
        Ok(text) => Ok(Some(text)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(CliError::cannot_read(path, &e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_keys_are_on_the_curve_that_every_tls_client_has() {
        assert_eq!(new_key().unwrap().algorithm(), &PKCS_ECDSA_P256_SHA256);
    }
}
