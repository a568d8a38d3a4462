//! The device-facing sections of `edge.toml`: `[mqtt]`, `[tls]`, `[identity]`, `[[mapping]]`, `[[bridge]]` and
//! `[commands]`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::inference::Pointer;
use super::names::{LANE_NAME, NameRule, TopicFilter};
use super::secret::Secret;
use super::table::{key, section};
use super::units::{GIB, KIB, MIB};
use super::urls::MQTT_URL;
use super::value_types::{
    Address, Count, FilePath, Flag, List, OneOf, OneOrList, Optional, OrOff, SecretText, Size, Text, Time, TokenFile,
};
use tidegate_common::security::server;
pub use tidegate_common::security::server::{ClientCertificates, TlsVersion};

const TOPIC_LEVEL: NameRule = NameRule {
    max_len: 128,
    allowed: |c| !c.is_control() && !matches!(c, '/' | '+' | '#'),
    rule: "1 to 128 characters without /, + and #",
    reserved: |_| None,
};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);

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
        /// Maximum number of topic aliases per client in each direction (MQTT 5.0). 0 disables aliases.
        topic_alias_max: u16 = 16, key(Count(0, 65_535));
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
        /// connection. On disk, the session store needs up to four times the sum of this value, those 8 KiB,
        /// `max_retained_bytes`, `max_state_bytes` and 1 KiB per `max_sessions`. `tidegate doctor config` prints the
        /// total.
        max_total_bytes: u64 = 64 * MIB, key(Size(64 * KIB, 64 * GIB));
        /// Maximum memory for the remaining state of all sessions: subscriptions, wills, unfinished QoS 2 exchanges and
        /// topic aliases. Each session gets another 1 KiB. This is the only limit on subscriptions: 32 MiB holds about
        /// 35,000, and one device may use three quarters of it.
        max_state_bytes: u64 = 32 * MIB, key(Size(64 * KIB, STATE_BYTES_MAX));
        /// Maximum number of retained messages. `max_retained_bytes` is usually reached first.
        max_retained: usize = 100_000, key(Count(0, 10_000_000));
        /// Maximum total size of all retained messages.
        max_retained_bytes: u64 = 16 * MIB, key(Size(0, 64 * GIB));
        /// Handling of messages whose topic matches no `[[mapping]]` and no lane's `mqtt` list. "upstream" also sends
        /// them to Pulsar; "local" delivers them only to local subscribers.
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

/// Upper bound for `mqtt.max_state_bytes`. It ensures that any MQTT session fits into a 32 MiB record on disk.
///
/// A session can use three quarters of the limit, and a third of that can be topic filter text.
const STATE_BYTES_MAX: u64 = 64 * MIB;

/// Ratio of the disk space reserved for MQTT sessions to the size of their data. The extra space is needed for
/// compaction.
///
/// Live data must fit into a third of the space, and a quarter of that third stays free for changes during compaction.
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
        /// further failure doubles the lockout, up to `lockout_max`. Valid tokens, JWTs and certificates always work.
        lockout_after: u32 = 5, key(Count(1, 1000));
        /// Maximum time for which a user name is locked out at one address after failed logins.
        lockout_max: Duration = Duration::from_secs(300), key(Time(SECOND, DAY));
        /// Maximum disk space for the audit log of denied access, which is stored in gateway.data_dir/audit.
        audit_bytes: u64 = 4 * MIB, key(Size(64 * KIB, GIB));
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

section! {
    /// `[[mapping]]`: a rule that turns MQTT messages, from local clients or bridges, into events. The first mapping
    /// whose topic filter matches is used.
    "mapping" => Mapping {
        /// Name of a built-in list of mappings for a product's topics, used instead of `topic`. The other keys of this
        /// table replace those of the preset. `tidegate doctor config` prints the result. See
        /// docs/reference/presets.md.
        preset: Option<&'static str> = None, key(Optional(OneOf(super::presets::NAMES))).example("\"zigbee2mqtt\"");
        /// The first levels of the preset's topics, if the product is configured with other ones than its default.
        base_topic: Option<String> = None, key(Optional(TopicFilter)).example("\"plant-7/zigbee\"");
        /// MQTT topic filter of the mapping. Must be set unless `preset` is. A named level such as {device} matches
        /// like + and can be used in `type` and `subject`. One level may be written {device...} to match one or more
        /// levels.
        /// Messages published through the Dapr API have the topic $dapr/PUBSUB/TOPIC, which only filters
        /// that start with $dapr/ match.
        topic: String = "#".into(), key(TopicFilter).example("\"plants/{plant}/{device}/telemetry\"");
        /// Whether matching messages are sent to Pulsar. If false, they only reach local subscribers.
        upstream: bool = true, key(Flag);
        /// Lane for the resulting events. If not set, the lane is chosen by the lanes' `mqtt` and `types` lists.
        lane: Option<String> = None, key(Optional(LANE_NAME)).example("\"telemetry\"");
        /// Template for the event type. It can contain the named levels of the topic, {topic} for the whole topic with
        /// "." instead of "/", and {client} for the client ID or bridge name. {sender} is the name of the authenticated
        /// device, or else {client}. {user} is like {sender}, but an anonymous client with a user name gets a hash of it.
        r#type: Option<String> = None, key(Optional(Text(1024))).default_note("mqtt.message").example("\"telemetry\"");
        /// Template for the event subject. Events with the same subject stay in order. If not set, the subject is the
        /// {device} level of the topic, or else the name of the sending device, or else the topic.
        subject: Option<String> = None, key(Optional(Text(1024))).example("\"{plant}.{device}\"");
        /// Whether `subject` is checked against the sender's name and `speaks_for`. A subject that the sender may not use
        /// gets its name in front, as in "hub/press-7". If false, every device that may publish to the topic can
        /// speak as any subject that the mapping yields.
        verify_subject: bool = true, key(Flag);
        /// Whether the levels that the topic's # matches are URL-encoded properties, such as "a=1&b=2". They become
        /// attributes of the event.
        topic_properties: bool = false, key(Flag);
        /// Content type of the payload, used if the message has no MQTT 5.0 Content Type property.
        content_type: Option<String> = None, key(Optional(Text(256))).example("\"application/json\"");
        /// Format of the payload. "data" uses it as the event's data. "cloudevents" parses it as a CloudEvent in JSON,
        /// which also happens for any message with the content type application/cloudevents+json. "sparkplug-b"
        /// decodes Sparkplug B into JSON. "influx" turns each line of Influx line protocol into a JSON event.
        /// "json-array" makes one event of each object in a JSON array, and leaves other payloads as they are.
        /// "thingsboard-gateway" makes one event for each reading that a ThingsBoard gateway reports. A payload that
        /// these cannot decode is stored unchanged, with the reason in the attribute `decodeerror`.
        payload: Payload = Payload::Data, key(OneOf(&[
            ("data", Payload::Data),
            ("cloudevents", Payload::CloudEvents),
            ("sparkplug-b", Payload::SparkplugB),
            ("influx", Payload::Influx),
            ("json-array", Payload::JsonArray),
            ("thingsboard-gateway", Payload::ThingsBoardGateway),
        ]));
        /// Unit of the timestamps in Influx lines. Used only with payload = "influx".
        precision: Precision = Precision::NANOSECONDS, key(OneOf(Precision::NAMES));
        /// JSON pointer to the field of the payload that holds the event's time, or a list of alternatives. The field
        /// is Unix time in s, ms, us or ns, or RFC 3339 text with an offset. Any other value is copied to the attribute
        /// `tgsenttime`, and the event gets the time of arrival.
        time_field: Vec<String> = Vec::new(), key(OneOrList(List(Pointer, 4))).example("\"/ts\"");
        /// Handling of retained messages that a broker replays for a new subscription, and whose age is unknown.
        /// "store" stores each value once, with the attribute retained = "true". "skip" does not send them to Pulsar.
        /// Live messages are stored in both cases, even if they have the retain flag.
        retained: RetainedPolicy = RetainedPolicy::Store,
            key(OneOf(&[("store", RetainedPolicy::Store), ("skip", RetainedPolicy::Skip)]));
    }
}

/// The unit of Influx timestamps (`mapping.precision`), in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Precision(pub i64);

impl Precision {
    pub const NANOSECONDS: Self = Self(1);
    pub const NAMES: &'static [(&'static str, Self)] = &[
        ("ns", Self::NANOSECONDS),
        ("us", Self(1_000)),
        ("ms", Self(1_000_000)),
        ("s", Self(1_000_000_000)),
        ("m", Self(60_000_000_000)),
        ("h", Self(3_600_000_000_000)),
    ];
}

/// How to handle retained messages that a broker resends for a new subscription (`mapping.retained`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetainedPolicy {
    Store,
    Skip,
}

/// The format of an MQTT payload (`mapping.payload`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    /// The payload becomes the event's data unchanged.
    Data,
    /// The payload is a CloudEvent in structured JSON mode.
    CloudEvents,
    /// The payload is a Sparkplug B message, which is decoded into JSON.
    SparkplugB,
    /// The payload is Influx line protocol. Each line becomes a JSON event.
    Influx,
    /// If the payload is a JSON array of objects, each becomes an event.
    JsonArray,
    /// The payload is a message of ThingsBoard's gateway API. Each device in it gets an event with its own subject.
    ThingsBoardGateway,
}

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
        client_id: Option<String> = None, key(Optional(Text(256))).default_note("tidegate-{gateway.id}-{name}").example("\"tidegate-press-7\"");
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

section! {
    /// `[commands]`: commands and configuration for devices. The gateway stores them until the device receives them.
    "commands" => Commands {
        /// MQTT topic under which a device receives commands, with one subtopic per command. Must contain the level
        /// {device}.
        topic: String = "devices/{device}/commands".into(), key(TopicFilter);
        /// MQTT topic on which a device's configuration is published as a retained message. Must contain the level
        /// {device}.
        config_topic: String = "devices/{device}/config".into(), key(TopicFilter);
        /// Maximum number of pending commands per device.
        max_waiting: usize = 100, key(Count(1, 10_000));
        /// Maximum size of the pending commands of all devices together. They take up to six times as much disk space
        /// in gateway.data_dir/commands.
        max_bytes: u64 = 16 * MIB, key(Size(64 * KIB, GIB));
        /// Maximum size of one command.
        max_command: u64 = 64 * KIB, key(Size(KIB, 4 * MIB));
        /// Time after which a pending command expires, unless the command sets its own expiry.
        expiry: Duration = Duration::from_secs(7 * 86_400), key(Time(SECOND, DAY * 3650));
        /// Maximum time that an HTTP long poll is held open.
        max_wait: Duration = Duration::from_secs(60), key(Time(SECOND, Duration::from_secs(3600)));
    }
}
