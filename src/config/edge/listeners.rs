//! The rules for the listeners of `[http]` and `[mqtt]`: their ports, certificates and authentication.

use std::net::SocketAddr;

use super::{EdgeConfig, Http, Identity, IdentityMode, Mqtt};
use crate::syntax::reader::{ConfigReader, KeyPath};

/// A listener that is turned on.
#[derive(Clone, Copy)]
pub(super) struct Listener {
    key: KeyPath,
    address: SocketAddr,
    /// For a listener without TLS, the key of its counterpart with TLS.
    tls_key: Option<&'static str>,
}

impl Listener {
    fn is_exposed(&self) -> bool {
        !self.address.ip().is_loopback()
    }
}

/// Returns the listeners in file order.
fn listeners(config: &EdgeConfig) -> Vec<Listener> {
    let EdgeConfig { http, mqtt, .. } = config;
    // Each row has the key, its address if the listener is on, and the `tls_key`.
    let all = [
        (KeyPath::of::<Http>("listen"), Some(http.listen), Some("http.tls_listen")),
        (KeyPath::of::<Http>("tls_listen"), http.tls_listen, None),
        (KeyPath::of::<Mqtt>("listen"), mqtt.listen, Some("mqtt.tls_listen")),
        (KeyPath::of::<Mqtt>("tls_listen"), mqtt.tls_listen, None),
        (KeyPath::of::<Mqtt>("ws_listen"), mqtt.ws_listen, Some("mqtt.wss_listen")),
        (KeyPath::of::<Mqtt>("wss_listen"), mqtt.wss_listen, None),
    ];
    all.into_iter().filter_map(|(key, address, tls_key)| Some(Listener { key, address: address?, tls_key })).collect()
}

/// Returns the first listener that other machines can reach.
pub(super) fn first_exposed(config: &EdgeConfig) -> Option<Listener> {
    listeners(config).into_iter().find(Listener::is_exposed)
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
        let collides = |other: &&Listener| collide(listener.address, other.address) && !reader.has_error(other.key);
        if let Some(other) = all[..index].iter().find(collides) {
            let text = format!("uses the same port as {} ({}); choose another", other.key, other.address);
            reader.error(listener.key, text);
        }
    }
}

fn check_certificates(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    crate::shared::tls::check(&config.tls, reader);
    for listener in listeners(config) {
        let has_tls = listener.tls_key.is_none();
        if has_tls && config.tls.certificate_file.is_none() {
            reader.error(listener.key, "needs tls.certificate_file and tls.key_file; \"tidegate keys\" creates both");
        }
    }
}

/// Requires an explicit `identity.mode` if any listener is reachable from other machines.
fn check_identity_mode(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    if config.identity.mode.is_some() || reader.has_error(KeyPath::of::<Identity>("mode")) {
        return;
    }
    if let Some(Listener { key, address, .. }) = first_exposed(config)
        && !reader.has_error(key)
    {
        let text = format!(
            "{address} can be reached by other machines; set identity.mode = \"required\", or \"open\" \
             on a closed network"
        );
        reader.error(key, text);
    }
}

/// Warns about each listener on which other machines would send their credentials unencrypted.
fn warn_of_unencrypted_credentials(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    let identity = &config.identity;
    let has_credentials = identity.devices_file.is_some() || identity.jwt_key_file.is_some();
    if identity.mode != Some(IdentityMode::Required) && !has_credentials {
        return;
    }
    for Listener { key, address, tls_key } in listeners(config).into_iter().filter(Listener::is_exposed) {
        if let Some(tls_key) = tls_key
            && !reader.has_error(key)
        {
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
