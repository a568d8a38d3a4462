//! The listeners of `[http]` and `[mqtt]`, and their rules: ports, certificates, authentication, and what a pushed
//! document may change.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use super::{EdgeConfig, Http, Identity, IdentityMode, Mqtt};
use crate::syntax::reader::{ConfigReader, KeyPath};

/// A listener that is turned on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listener {
    pub protocol: Protocol,
    pub address: SocketAddr,
}

/// The protocol of a listener. Each has one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    Http,
    Https,
    Mqtt,
    Mqtts,
    Ws,
    Wss,
}

impl Protocol {
    pub fn name(self) -> &'static str {
        match self {
            Self::Http => "HTTP",
            Self::Https => "HTTPS",
            Self::Mqtt => "MQTT",
            Self::Mqtts => "MQTT over TLS",
            Self::Ws => "MQTT over WebSocket",
            Self::Wss => "MQTT over WebSocket and TLS",
        }
    }

    /// Returns the key that sets the address, such as `mqtt.listen`.
    pub fn key(self) -> String {
        self.key_path().to_string()
    }

    pub fn is_http(self) -> bool {
        matches!(self, Self::Http | Self::Https)
    }

    pub fn has_tls(self) -> bool {
        self.with_tls() == self
    }

    fn with_tls(self) -> Self {
        match self {
            Self::Http | Self::Https => Self::Https,
            Self::Mqtt | Self::Mqtts => Self::Mqtts,
            Self::Ws | Self::Wss => Self::Wss,
        }
    }

    fn key_path(self) -> KeyPath {
        match self {
            Self::Http => KeyPath::of::<Http>("listen"),
            Self::Https => KeyPath::of::<Http>("tls_listen"),
            Self::Mqtt => KeyPath::of::<Mqtt>("listen"),
            Self::Mqtts => KeyPath::of::<Mqtt>("tls_listen"),
            Self::Ws => KeyPath::of::<Mqtt>("ws_listen"),
            Self::Wss => KeyPath::of::<Mqtt>("wss_listen"),
        }
    }
}

impl Listener {
    /// Returns where a program on this machine reaches the listener.
    pub fn local_address(&self) -> SocketAddr {
        let mut address = self.address;
        if address.ip().is_unspecified() {
            address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
        }
        address
    }

    fn is_exposed(&self) -> bool {
        !self.address.ip().is_loopback()
    }

    /// Returns whether this listener also accepts the clients of `other`. On Linux, `[::]` includes IPv4.
    pub(super) fn includes(&self, other: &Self) -> bool {
        let ip = self.address.ip();
        let includes_ip = ip == other.address.ip() || ip.is_unspecified() && (ip.is_ipv6() || other.address.is_ipv4());
        self.protocol == other.protocol && self.address.port() == other.address.port() && includes_ip
    }
}

/// Returns the listeners that the keys name, in file order.
pub(super) fn listeners(config: &EdgeConfig) -> Vec<Listener> {
    let EdgeConfig { http, mqtt, .. } = config;
    let all = [
        (Protocol::Http, Some(http.listen)),
        (Protocol::Https, http.tls_listen),
        (Protocol::Mqtt, mqtt.listen),
        (Protocol::Mqtts, mqtt.tls_listen),
        (Protocol::Ws, mqtt.ws_listen),
        (Protocol::Wss, mqtt.wss_listen),
    ];
    all.into_iter().filter_map(|(protocol, address)| Some(Listener { protocol, address: address? })).collect()
}

/// Rejects each listener that a document opens to the network, unless the document also says who may connect.
///
/// A local `identity.mode = "open"` is not enough. It was written for the local listeners, and no policy sees it.
pub(crate) fn check_pushed(
    overlaid: &EdgeConfig,
    local: &EdgeConfig,
    has_pushed_mode: bool,
    reader: &mut ConfigReader<'_>,
) {
    if has_pushed_mode {
        return;
    }
    let local_listeners = listeners(local);
    for listener in listeners(overlaid) {
        if listener.is_exposed() && !local_listeners.contains(&listener) {
            let text = format!(
                "{} can be reached by other machines; also push identity.mode = \"required\", or \"open\" on a \
                 closed network",
                listener.address
            );
            reader.error(listener.protocol.key_path(), text);
        }
    }
}

/// Returns the loopback listeners that stay open although a document has moved `http.listen` or `mqtt.listen`.
///
/// Commands on the gateway, and the installed program that watches an upgrade, know only the `local` addresses.
pub(crate) fn kept(overlaid: &EdgeConfig, local: &EdgeConfig, reader: &mut ConfigReader<'_>) -> Vec<Listener> {
    let overlaid_listeners = listeners(overlaid);
    let mut kept = Vec::new();
    for listener in listeners(local) {
        let needed = Listener { address: listener.local_address(), ..listener };
        let is_needed = matches!(listener.protocol, Protocol::Http | Protocol::Mqtt);
        if !is_needed || overlaid_listeners.iter().any(|other| other.includes(&needed)) {
            continue;
        }
        if needed.is_exposed() {
            let text = format!(
                "would close {}, where programs on the gateway look for it; change the gateway's local configuration",
                needed.address
            );
            reader.error(listener.protocol.key_path(), text);
        } else {
            kept.push(needed);
        }
    }
    kept
}

pub(super) fn check(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    check_ports(config, reader);
    check_certificates(config, reader);
    check_identity_mode(config, reader);
    warn_of_unencrypted_credentials(config, reader);
}

fn check_ports(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    let all = listeners(config);
    for (index, listener) in all.iter().enumerate() {
        let collides = |other: &&Listener| {
            collide(listener.address, other.address) && !reader.has_error(other.protocol.key_path())
        };
        if let Some(other) = all[..index].iter().find(collides) {
            let text = format!("uses the same port as {} ({}); choose another", other.protocol.key(), other.address);
            reader.error(listener.protocol.key_path(), text);
        }
    }
}

fn check_certificates(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    crate::shared::tls::check(&config.tls, reader);
    for Listener { protocol, .. } in listeners(config) {
        if protocol.has_tls() && config.tls.certificate_file.is_none() {
            reader.error(
                protocol.key_path(),
                "needs tls.certificate_file and tls.key_file; \"tidegate keys\" creates both",
            );
        }
    }
}

/// Requires an explicit `identity.mode` if any listener is reachable from other machines.
fn check_identity_mode(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    if config.identity.mode.is_some() || reader.has_error(KeyPath::of::<Identity>("mode")) {
        return;
    }
    if let Some(Listener { protocol, address }) = listeners(config).into_iter().find(Listener::is_exposed)
        && !reader.has_error(protocol.key_path())
    {
        let text = format!(
            "{address} can be reached by other machines; set identity.mode = \"required\", or \"open\" \
             on a closed network"
        );
        reader.error(protocol.key_path(), text);
    }
}

/// Warns about each listener on which other machines would send their credentials unencrypted.
fn warn_of_unencrypted_credentials(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    let identity = &config.identity;
    let has_credentials = identity.devices_file.is_some() || identity.jwt_key_file.is_some();
    if identity.mode != Some(IdentityMode::Required) && !has_credentials {
        return;
    }
    for Listener { protocol, address } in listeners(config).into_iter().filter(Listener::is_exposed) {
        let key = protocol.key_path();
        if !protocol.has_tls() && !reader.has_error(key) {
            let tls_key = protocol.with_tls().key();
            let text = format!(
                "{address} has no TLS, so tokens and passwords cross the network unencrypted; let devices use \
                 {tls_key}, and write 127.0.0.1:{} here",
                address.port()
            );
            reader.warn(key, text);
        }
    }
}

/// Returns whether two listen addresses conflict. Port 0 never conflicts, because the OS picks a free port.
fn collide(a: SocketAddr, b: SocketAddr) -> bool {
    let same_address = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() != 0 && a.port() == b.port() && same_address
}
