//! The `[mqtt]` section: the gateway's MQTT broker.

use std::net::SocketAddr;
use std::time::Duration;

use super::Outbox;
use crate::syntax::names::NameRule;
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::{key, section};
use crate::syntax::units::{DAY, GIB, KIB, MIB, SECOND, format_size};
use crate::syntax::value_types::{Address, Count, OneOf, Optional, OrOff, Size, Text, Time};

const TOPIC_LEVEL: NameRule = NameRule {
    max_len: 128,
    allowed: |c| !c.is_control() && !matches!(c, '/' | '+' | '#'),
    rule: "1 to 128 characters without /, + and #",
    reserved: |_| None,
};

section! {
    /// `[mqtt]`: the built-in MQTT broker (3.1, 3.1.1 and 5.0). It turns messages into events and also delivers them to
    /// local subscribers.
    "mqtt" => Mqtt {
        /// Address and port for MQTT over plain TCP, or "off".
        listen: Option<SocketAddr> = Some(SocketAddr::from(([127, 0, 0, 1], 1883))), key(OrOff(Address));
        /// Address and port for MQTT over TLS. Requires a certificate in `[tls]`.
        tls_listen: Option<SocketAddr> = None, key(OrOff(Address)).default_note("\"off\"").example("\"0.0.0.0:8883\"");
        /// Address and port for MQTT over WebSocket. Any URL path is accepted.
        ws_listen: Option<SocketAddr> = None, key(OrOff(Address)).default_note("\"off\"").example("\"127.0.0.1:9001\"");
        /// Address and port for MQTT over WebSocket with TLS. Requires a certificate in `[tls]`.
        wss_listen: Option<SocketAddr> = None, key(OrOff(Address)).default_note("\"off\"").example("\"0.0.0.0:9443\"");
        /// Maximum number of concurrent connections across all MQTT listeners. Further connections wait in the kernel's
        /// listen queue.
        max_connections: usize = 10_240, key(Count(1, 1_000_000));
        /// Time that a new client has to complete the TLS handshake and WebSocket upgrade and to send CONNECT.
        connect_timeout: Duration = Duration::from_secs(10), key(Time(Duration::from_millis(100), DAY));
        /// Maximum keep-alive interval. An MQTT 5.0 client that requests a longer one, or none, is told to use this
        /// value.
        keep_alive_max: Duration = Duration::from_secs(600), key(Time(SECOND, Duration::from_secs(65_535)));
        /// Maximum size of an MQTT packet. A larger message is dropped and logged, but still acknowledged (with reason
        /// code 0x97 in MQTT 5.0).
        max_packet: u64 = 4 * MIB, key(Size(KIB, 16 * MIB));
        /// Receive Maximum: how many unacknowledged QoS 1 and 2 messages a client may have in flight to the gateway.
        /// Further QoS 1 messages are delayed, not rejected.
        receive_max: u16 = 100, key(Count(1, 65_535));
        /// Maximum time for which a session is kept after its client disconnects. Choose more than the site's longest
        /// shutdown.
        session_expiry_max: Duration = Duration::from_secs(90 * 86_400), key(Time(Duration::ZERO, DAY * 3650));
        /// Maximum number of MQTT sessions, connected or not. At the limit, the broker picks the device with the most
        /// sessions and removes its longest-disconnected session.
        max_sessions: usize = 20_480, key(Count(1, 1_000_000));
        /// Maximum number of messages queued for one session.
        max_queued: usize = 1000, key(Count(1, 65_535));
        /// Maximum size of the messages queued for one session. Use at least twice `max_packet`, or one large message
        /// can push the others out.
        max_queued_bytes: u64 = 8 * MIB, key(Size(KIB, GIB));
        /// Maximum size of the messages queued for all sessions together, in addition to 8 KiB guaranteed to each
        /// connection.
        /// On disk, the session store needs up to four times this sum: `max_total_bytes` + `max_retained_bytes` +
        /// `max_state_bytes` + 8 KiB per `max_connections` + 1 KiB per `max_sessions`. `tidegate config check` prints
        /// the total.
        max_total_bytes: u64 = 64 * MIB, key(Size(64 * KIB, 64 * GIB));
        /// Maximum memory for the remaining state of all sessions: subscriptions, wills, unfinished QoS 2 exchanges and
        /// topic aliases. Each session gets another 1 KiB. This is the only limit on subscriptions: 32 MiB holds about
        /// 35,000, and one device may use three quarters of it.
        max_state_bytes: u64 = 32 * MIB, key(Size(64 * KIB, STATE_BYTES_MAX));
        /// Maximum total size of all retained messages, counting about 250 bytes of overhead for each.
        max_retained_bytes: u64 = 16 * MIB, key(Size(0, 64 * GIB));
        /// Handling of messages whose topic matches no `[[mapping]]` and no lane's `mqtt` list. "upstream" also sends
        /// them to the server; "local" delivers them only to local subscribers.
        unmapped: UnmappedPolicy = UnmappedPolicy::Upstream,
            key(OneOf(&[("upstream", UnmappedPolicy::Upstream), ("local", UnmappedPolicy::Local)]));
        /// MQTT topic on which events received over HTTP are also published to local subscribers. {device} and {type}
        /// are replaced with the event's values.
        http_topic: Option<String> = None, key(Optional(Text(1024))).example("\"http/{device}/{type}\"");
        /// Host ID under which the gateway is a Sparkplug primary host application. Set it if edge nodes wait for that
        /// host's STATE before they send. No other application may use the same ID.
        sparkplug_host: Option<String> = None, key(Optional(TOPIC_LEVEL)).example("\"tidegate\"");
        /// Interval at which the broker publishes its statistics under $SYS. "0s" disables them.
        sys_interval: Duration = Duration::from_secs(10), key(Time(Duration::ZERO, DAY));
    }
}

/// Bytes of message queue reserved for each connected MQTT client, enough for about fifty small messages or one
/// command.
pub const CONNECTION_BYTES: u64 = 8 * KIB;

/// Bytes of memory reserved for each MQTT session, enough for its names, a few topic filters and a small will message.
pub const SESSION_BYTES: u64 = KIB;

/// Upper bound for `mqtt.max_state_bytes`, so that any MQTT session fits into one journal record of 32 MiB.
///
/// One session may use 3/4 of the limit, which is 48 MiB. Memory has three copies of each topic filter, but the record
/// has one. Filters therefore take at most 48 MiB / 3 = 16 MiB of the record, and leave 16 MiB for everything else.
const STATE_BYTES_MAX: u64 = 64 * MIB;

/// Ratio of the disk space of the session store to [`Mqtt::live_bytes_max`].
///
/// The journal gives 1/3 of its space to the log, and keeps the rest for compaction. Live data may fill 3/4 of the log,
/// which leaves room for changes during a compaction. So live data gets 1/3 * 3/4 = 1/4 of the space.
const DISK_FACTOR: u64 = 4;

impl Mqtt {
    /// Returns the maximum size of the broker state that is kept across restarts.
    pub fn live_bytes_max(&self) -> u64 {
        let connections = CONNECTION_BYTES.saturating_mul(self.max_connections as u64);
        let sessions = SESSION_BYTES.saturating_mul(self.max_sessions as u64).saturating_add(self.max_state_bytes);
        // A single message is admitted even if it exceeds the total queue budget.
        let queues = self.max_total_bytes.max(self.max_packet);
        let parts = [queues, self.max_retained_bytes, connections, sessions];
        parts.into_iter().fold(0, u64::saturating_add)
    }

    /// Returns the maximum disk space of the MQTT session store.
    pub fn disk_bytes_max(&self) -> u64 {
        self.live_bytes_max().saturating_mul(DISK_FACTOR)
    }
}

/// The destination of MQTT messages that match no mapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnmappedPolicy {
    /// Send them to Pulsar as well as to local subscribers.
    Upstream,
    /// Deliver them only to local subscribers.
    Local,
}

/// Warns if MQTT messages could be too large to be stored as events, or could be stored twice because deduplication is
/// off.
pub(super) fn check(mqtt: &Mqtt, outbox: &Outbox, reader: &mut ConfigReader<'_>) {
    if mqtt.max_packet > outbox.max_event {
        let packet = format_size(mqtt.max_packet);
        let event = format_size(outbox.max_event);
        let text = format!(
            "{packet} is more than outbox.max_event ({event}): larger messages reach local subscribers but not the \
             server"
        );
        reader.warn(KeyPath::of::<Mqtt>("max_packet"), text);
    }
    if outbox.dedup_window.is_zero() {
        let text = "is 0, so a QoS 2 message that is resent after a crash may be stored twice";
        reader.warn(KeyPath::of::<Outbox>("dedup_window"), text);
    }
}
