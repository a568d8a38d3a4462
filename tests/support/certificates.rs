//! Generates a CA and certificates for tests.

use std::path::{Path, PathBuf};
use std::process::Command;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

/// Writes a CA and a server certificate for `names` to `dir`, and returns the paths of the certificate, key and CA.
/// Also writes the client certificate `gateway.pem` with `gateway.key`.
pub fn certificates(dir: &Path, names: &[&str]) -> [PathBuf; 3] {
    let mut authority = CertificateParams::new(Vec::new()).unwrap();
    // OpenSSL treats a certificate as self-signed if its subject equals its issuer.
    authority.distinguished_name.push(DnType::CommonName, "test authority");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority =
        CertifiedIssuer::self_signed(authority, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap();
    let key = server_key();
    let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
    let certificate = CertificateParams::new(names).unwrap().signed_by(&key, &authority).unwrap();
    let files = ["cert.pem", "key.pem", "ca.pem"].map(|f| dir.join(f));
    for (file, content) in files.iter().zip([certificate.pem(), key.serialize_pem(), authority.as_ref().pem()]) {
        std::fs::write(file, content).unwrap();
    }
    let mut gateway = CertificateParams::new(Vec::new()).unwrap();
    gateway.distinguished_name.push(DnType::CommonName, "gateway");
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    std::fs::write(dir.join("gateway.pem"), gateway.signed_by(&key, &authority).unwrap().pem()).unwrap();
    std::fs::write(dir.join("gateway.key"), key.serialize_pem()).unwrap();
    files
}

/// Brokers before 3.3 can load only RSA keys, which rcgen cannot generate.
fn server_key() -> KeyPair {
    if !super::broker::is_older_than(3, 3) {
        return KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    }
    let generated = Command::new("openssl").args(["genpkey", "-algorithm", "RSA"]).output().expect("run openssl");
    KeyPair::from_pem(&String::from_utf8_lossy(&generated.stdout)).unwrap()
}
