//! The `[tls]` section, shared by `edge.toml` and `cloud.toml`.

use std::path::PathBuf;

use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::{key, section};
use crate::syntax::value_types::{FilePath, OneOf, Optional};
use tidegate_common::security::server;
pub use tidegate_common::security::server::{ClientCertificates, TlsVersion};

section! {
    /// `[tls]`: the server certificate for all TLS listeners, and the verification of client certificates. Replaced
    /// files take effect within seconds, without a restart.
    "tls" => Tls {
        /// PEM file with the server certificate, followed by any intermediate certificates. `tidegate keys` can create
        /// one to get started.
        certificate_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/server.pem\"");
        /// PEM file with the unencrypted private key for `certificate_file`.
        key_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/server.key\"");
        /// PEM file with the CA certificates used to verify client certificates.
        client_ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/clients-ca.pem\"");
        /// Whether clients authenticate with a TLS certificate. "optional" verifies a certificate if the client
        /// presents one; "required" rejects clients without one. Both need `client_ca_file`.
        client_certificates: ClientCertificates = ClientCertificates::Off,
            key(OneOf(&[
                ("off", ClientCertificates::Off),
                ("optional", ClientCertificates::Optional),
                ("required", ClientCertificates::Required),
            ]));
        /// Minimum TLS version that clients may use.
        min_version: TlsVersion = TlsVersion::V12, key(OneOf(&[("1.2", TlsVersion::V12), ("1.3", TlsVersion::V13)]));
    }
}

impl From<&Tls> for server::Tls {
    fn from(tls: &Tls) -> Self {
        let Tls { certificate_file, key_file, client_ca_file, client_certificates, min_version } = tls.clone();
        Self { certificate_file, key_file, client_ca_file, client_certificates, min_version, stored_sessions: None }
    }
}

/// Checks that the keys of `[tls]` that depend on each other are set together.
pub fn check(tls: &Tls, reader: &mut ConfigReader<'_>) {
    let key = KeyPath::of::<Tls>;
    if tls.certificate_file.is_some() && tls.key_file.is_none() {
        reader.error(key("certificate_file"), "needs tls.key_file as well; \"tidegate keys\" creates both".to_owned());
    }
    if tls.key_file.is_some() && tls.certificate_file.is_none() {
        reader.error(key("key_file"), "needs tls.certificate_file as well; \"tidegate keys\" creates both".to_owned());
    }
    if tls.client_certificates != ClientCertificates::Off && tls.client_ca_file.is_none() {
        let text = "needs tls.client_ca_file: the CA certificates that client certificates are verified against";
        reader.error(key("client_certificates"), text);
    }
}
