//! The `[[bridge]]` tables, which connect to existing MQTT brokers, and their rules.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::{Listener, Protocol};
use crate::shared::rules::check_unique_names;
use crate::syntax::names::{LANE_NAME, TopicFilter};
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::secret::Secret;
use crate::syntax::table::{key, section};
use crate::syntax::urls::{MQTT_URL, is_loopback};
use crate::syntax::value_types::{Count, FilePath, Flag, List, OneOf, Optional, SecretText, Text, Time, TokenFile};

section! {
    /// `[[bridge]]`: a connection to an existing MQTT broker, whose messages are handled like those of local clients.
    /// That broker must queue the messages while this gateway is down or full, or the network is slow. Mosquitto drops
    /// messages beyond `max_queued_messages` (1000 by default), so raise that setting there.
    "bridge" => Bridge {
        /// Unique name of the bridge: 1 to 32 lower-case letters, digits or `-`.
        name: String = "bridge".into(), key(LANE_NAME).required().example("\"old-broker\"");
        /// Address of the remote broker: `mqtt://host:port`, or `mqtts://host:port` for TLS.
        url: String = "mqtt://127.0.0.1:1883".into(), key(MQTT_URL).required().example("\"mqtt://192.168.1.5:1883\"");
        /// Topic filters to subscribe to on the remote broker.
        topics: Vec<String> = vec!["#".into()], key(List(TopicFilter, 64));
        /// Maximum QoS of the subscriptions. QoS 2 prevents duplicates while the gateway runs, but not after a crash or
        /// power cut. Prefer 1 with mosquitto before 2.0.13 (Debian 12 ships 2.0.11): with QoS 2 and tens of thousands
        /// of queued messages, it may send nothing for a minute.
        qos: u8 = 1, key(Count(1, 2));
        /// MQTT protocol version used to connect to the remote broker.
        version: BridgeVersion = BridgeVersion::V311,
            key(OneOf(&[("3.1.1", BridgeVersion::V311), ("5.0", BridgeVersion::V5)]));
        /// Client ID on the remote broker. Do not change it, or the messages that the broker has queued for this
        /// gateway are lost.
        client_id: Option<String> = None,
            key(Optional(Text(256))).default_note("tidegate-{gateway.id}-{name}").example("\"tidegate-press-7\"");
        /// User name for logging in to the remote broker.
        user_name: Option<String> = None, key(Optional(Text(1024))).example("\"tidegate\"");
        /// Password for the remote broker. Prefer `password_file`, which keeps the secret out of this file.
        password: Option<Secret> = None, key(Optional(SecretText)).example("\"…\"");
        /// File that contains the password for the remote broker, reread for every connection.
        password_file: Option<PathBuf> = None, key(Optional(TokenFile)).example("\"/etc/tidegate/bridge-password\"");
        /// PEM file with the CA certificates used to verify an `mqtts://` broker. If not set, the system's CAs are
        /// trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/bridge-ca.pem\"");
        /// PEM file with the TLS client certificate to present to the remote broker.
        certificate_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/bridge.pem\"");
        /// PEM file with the private key for `certificate_file`.
        key_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/bridge.key\"");
        /// MQTT keep-alive interval of the connection to the remote broker.
        keep_alive: Duration = Duration::from_secs(30), key(Time(Duration::from_secs(5), Duration::from_secs(65_535)));
        /// Maximum number of messages received from the remote broker but not yet stored on disk.
        in_flight: u16 = 100, key(Count(1, 65_535));
        /// Also publish the bridged messages to local subscribers. If the remote broker has its own MQTT 5.0 bridge to
        /// this gateway, set `version` to "5.0" too, or messages will loop.
        local: bool = false, key(Flag);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BridgeVersion {
    V311,
    V5,
}

impl Bridge {
    /// Returns the bridge's line for `tidegate config check`.
    pub(super) fn describe(&self) -> String {
        format!("bridge {}: {} from {}", self.name, self.topics.join(", "), self.url)
    }
}

pub(super) fn check(bridges: &[Bridge], listeners: &[Listener], reader: &mut ConfigReader<'_>) {
    if reader.has_error_in::<Bridge>() {
        return;
    }
    check_unique_names::<Bridge>(bridges.iter().map(|bridge| bridge.name.as_str()), reader);
    for (index, bridge) in bridges.iter().enumerate() {
        let key = |name| KeyPath::in_table::<Bridge>(index, name);
        check_credentials(bridge, index, reader);
        for Listener { protocol, address } in listeners {
            if matches!(protocol, Protocol::Mqtt | Protocol::Mqtts) && is_own_listener(&bridge.url, *address) {
                let listener = protocol.key();
                let text =
                    format!("is this gateway's own {listener}: messages would loop forever; name another broker");
                reader.error(key("url"), text);
                break;
            }
        }
        if bridge.topics.is_empty() {
            reader.error(key("topics"), "is empty; name at least one topic, or leave this [[bridge]] out");
        }
        let is_same_client = |other: &Bridge| other.url == bridge.url && other.client_id == bridge.client_id;
        if bridge.client_id.is_some() && bridges[..index].iter().any(is_same_client) {
            let text = "is already used by an earlier [[bridge]] to the same broker, so they would disconnect each \
                        other; choose another";
            reader.error(key("client_id"), text);
        }
    }
}

fn check_credentials(bridge: &Bridge, index: usize, reader: &mut ConfigReader<'_>) {
    let key = |name| KeyPath::in_table::<Bridge>(index, name);
    let is_plain = bridge.url.starts_with("mqtt://");
    if bridge.password.is_some() && bridge.password_file.is_some() {
        reader.error(key("password"), "is given twice, with password_file; keep one");
    }
    if bridge.password.is_some() || bridge.password_file.is_some() {
        let password = key(if bridge.password.is_some() { "password" } else { "password_file" });
        if bridge.user_name.is_none() {
            // MQTT 3.1.1 §3.1.2.9.
            reader.error(password, "needs user_name as well: MQTT 3.1.1 does not allow a password without one");
        }
        if is_plain && !is_loopback(&bridge.url) {
            reader.warn(password, format!("goes to {} unencrypted; write mqtts:// to use TLS", bridge.url));
        }
    }
    if bridge.certificate_file.is_some() != bridge.key_file.is_some() {
        let given = if bridge.key_file.is_some() { "key_file" } else { "certificate_file" };
        reader.error(key(given), "certificate_file and key_file belong together; write both");
    }
    if is_plain && (bridge.ca_file.is_some() || bridge.certificate_file.is_some()) {
        reader.error(key("url"), "has no TLS, but files for it are given; write mqtts://");
    }
}

/// Returns whether `url` points at the gateway's own `listener`. Host names are not resolved.
fn is_own_listener(url: &str, listener: SocketAddr) -> bool {
    let authority = url.split_once("://").map_or(url, |(_, rest)| rest);
    let Some((host, port)) = authority.rsplit_once(':') else { return false };
    if listener.port() == 0 || port.parse() != Ok(listener.port()) {
        return false;
    }
    let ip = listener.ip();
    // A listener on all interfaces is also reached through a loopback address.
    let takes_loopback = ip.is_unspecified() || ip.is_loopback();
    host.trim_matches(['[', ']']).parse() == Ok(ip) || (takes_loopback && is_loopback(url))
}
