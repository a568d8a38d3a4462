//! The `[identity]` section: who may connect to a gateway, and what they may do.

use std::path::PathBuf;

use crate::syntax::names::TopicFilter;
use crate::syntax::table::{key, section};
use crate::syntax::units::GIB;
use crate::syntax::value_types::{Count, FilePath, Flag, List, OneOf, Optional, Size, Text};

section! {
    /// `[identity]`: authentication, permissions and rate limits of devices, for both HTTP and MQTT.
    "identity" => Identity {
        /// Whether devices must authenticate. "required" admits only known devices. "open" admits any client with the
        /// permissions in `publish` and `subscribe`, and is meant for closed networks.
        /// Must be set if any listener is reachable from other machines. If not set, any local program may act as a
        /// device, and sending commands to devices requires the token in the file `local.token` in `gateway.data_dir`.
        mode: Option<IdentityMode> = None,
            key(Optional(OneOf(&[("open", IdentityMode::Open), ("required", IdentityMode::Required)])))
                .default_note("\"open\" while everything listens on this machine only").example("\"required\"");
        /// File that lists the devices with their hashed tokens and passwords, certificates and permissions. Manage it
        /// with `tidegate devices`. Changes take effect without a restart.
        devices_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/devices.toml\"");
        /// PEM file with the public key used to verify JSON Web Tokens from devices (RS256, ES256 or EdDSA).
        jwt_key_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/jwt.pem\"");
        /// Issuer (`iss` claim) that a device's JWT must have.
        jwt_issuer: Option<String> = None, key(Optional(Text(1024))).example("\"https://id.example.com\"");
        /// Audience (`aud` claim) that a device's JWT must have.
        jwt_audience: Option<String> = None, key(Optional(Text(1024))).example("\"tidegate\"");
        /// JWT claim that contains the device name.
        jwt_claim: String = "sub".into(), key(Text(64));
        /// Field of a client certificate that contains the device name: the common name, the first DNS name or the
        /// first URI.
        certificate_name: CertificateName = CertificateName::CommonName,
            key(OneOf(&[
                ("common-name", CertificateName::CommonName),
                ("dns", CertificateName::Dns),
                ("uri", CertificateName::Uri),
            ]));
        /// Topic filters that a device may publish to, unless the devices file overrides them. {device} stands for the
        /// device name. In open mode the default is "#". Command and configuration topics are always reserved for the
        /// gateway and operators.
        publish: Vec<String> = vec!["devices/{device}/#".into()], key(List(TopicFilter, 64));
        /// Topic filters that a device may subscribe to, unless the devices file overrides them. In open mode the
        /// default is "#".
        subscribe: Vec<String> = vec!["devices/{device}/#".into(), "site/#".into()], key(List(TopicFilter, 64));
        /// Topic filters that no client may subscribe to, even in open mode. Broader subscriptions are accepted but
        /// receive no messages from these topics.
        deny_subscribe: Vec<String> = Vec::new(), key(List(TopicFilter, 64)).example("[\"secret/#\"]");
        /// Whether a device may join any shared subscription on topics that it may read, and so take messages from the
        /// other members. If false, it needs an entry such as "$share/workers/site/jobs" in its `subscribe` list in the
        /// devices file, except on its own topics. Has no effect in open mode.
        join_any_group: bool = true, key(Flag);
        /// Maximum number of concurrent connections per device, HTTP and MQTT together.
        max_connections: usize = 16, key(Count(1, 1_000_000));
        /// Maximum number of events per second from one device. 0 means no limit. Above the limit, HTTP requests get
        /// status 429 and MQTT connections are read more slowly. MQTT 5.0 messages that would wait more than 2 s are
        /// rejected with reason code 0x97.
        max_events_per_second: u64 = 0, key(Count(0, 10_000_000));
        /// Maximum number of bytes per second from one device. 0 means no limit.
        max_bytes_per_second: u64 = 0, key(Size(0, 64 * GIB));
        /// Maximum number of events per second from all devices together. 0 means no limit.
        total_events_per_second: u64 = 0, key(Count(0, 10_000_000));
        /// Maximum number of bytes per second from all devices together. 0 means no limit.
        total_bytes_per_second: u64 = 0, key(Size(0, 64 * GIB));
        /// Number of failed logins after which a user name is locked out at one client address for one second. Each
        /// further failure doubles the lockout, up to five minutes. Valid tokens, JWTs and certificates always work.
        lockout_after: u32 = 5, key(Count(1, 1000));
    }
}

/// Whether clients must authenticate (`identity.mode`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdentityMode {
    /// Clients are admitted without credentials.
    Open,
    /// Only clients with valid credentials are admitted.
    Required,
}

/// The field of a client certificate that contains the device name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateName {
    CommonName,
    Dns,
    Uri,
}
