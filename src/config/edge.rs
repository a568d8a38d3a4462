//! Defines the keys of `edge.toml` and loads the file.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use super::devices::{
    Bridge, BridgeVersion, CONNECTION_BYTES, CertificateName, ClientCertificates, Commands, Identity, IdentityMode,
    Mapping, Mqtt, Payload, Precision, RetainedPolicy, SESSION_BYTES, Tls, TlsVersion, UnmappedPolicy,
};
pub use super::inference::Inference;
use super::joined::Joined;
pub use super::link::Hours;
use super::link::{HoursOfDay, Rate};
pub use super::log::{Log, LogFormat};
pub use super::modbus::Modbus;
pub use super::models::{Model, Models};
use super::names::{GATEWAY_ID, HOST_NAME, LANE_NAME, PULSAR_NAME, TopicFilter, TypePattern};
use super::reader::ConfigReader;
pub use super::secret::Secret;
use super::standby::StandbyUrl;
pub use super::standby::{Cluster, Standby};
pub use super::state::State;
use super::table::{Section, changes, key, section};
pub use super::trace::Trace;
use super::units::{GIB, KIB, MIB, TIB, format_duration};
use super::urls::{DirectHost, ProxyUrl, SERVICE_URL, ServerPattern};
use super::value_types::{
    Address, Count, FilePath, Flag, List, OneOf, Optional, OrOff, SecretText, Size, Text, Time, TokenFile,
};
use tidegate_common::net::proxy::Proxy;

/// Valid range of the bandwidth limits, in bytes per second.
const RATE: Rate = Rate(1000, 10 * GIB);
/// Valid range of the daily and monthly data limits.
const QUOTA: Size = Size(MIB, 64 * TIB);
/// Valid range of `linger`. The alert for a stalled uplink fires after 15 minutes without a receipt.
const LINGER: Time = Time(Duration::ZERO, Duration::from_secs(600));
/// Valid range of the times between reports. A gateway checks once a minute, and the cloud waits for at most two hours.
const REPORT_INTERVAL: Time = Time(Duration::from_secs(60), Duration::from_secs(3600));

/// Gateway name used if neither `gateway.id` nor a host name is available.
const GATEWAY_NAME_FALLBACK: &str = "edge";

/// A type pattern that matches no event, because event types are never empty.
pub(super) const MATCHES_NOTHING: &str = "";

pub(super) const SECTIONS: [&str; 19] = [
    "gateway",
    "http",
    "mqtt",
    "tls",
    "identity",
    "mapping",
    "bridge",
    "modbus",
    "inference",
    "commands",
    "state",
    "outbox",
    "lane",
    "uplink",
    "downlink",
    "models",
    "model",
    "trace",
    "log",
];

/// The complete configuration of a gateway (`edge.toml`).
#[derive(Clone, Debug, PartialEq)]
pub struct EdgeConfig {
    pub gateway: Gateway,
    pub http: Http,
    pub mqtt: Mqtt,
    pub tls: Tls,
    pub identity: Identity,
    /// The `[[mapping]]` tables in file order, which is the order in which they are matched. Presets are expanded.
    pub mappings: Vec<Mapping>,
    pub bridges: Vec<Bridge>,
    pub modbus: Vec<Modbus>,
    /// The `[[inference]]` tables in file order, which is the order in which they are matched.
    pub inferences: Vec<Inference>,
    pub commands: Commands,
    pub state: State,
    pub outbox: Outbox,
    /// The `[[lane]]` tables in file order. The last lane receives the events that no other lane matches.
    pub lanes: Vec<Lane>,
    pub uplink: Uplink,
    pub downlink: Downlink,
    pub models: Models,
    pub model: Vec<Model>,
    pub trace: Trace,
    pub log: Log,
    /// `None` unless the gateway has joined a fleet, or is about to.
    pub joined: Option<Joined>,
}

/// Upper limit of `uplink.retry_min`.
pub const RETRY_MIN_MAX: Duration = Duration::from_secs(300);

section! {
    /// `[gateway]`: the gateway's name and data directory.
    "gateway" => Gateway {
        /// Name of the gateway, unique within the Pulsar tenant: 1 to 64 letters, digits, `-` or `_`. Set it before the
        /// first event is delivered and do not change it. Events that are still buffered at a change keep the old
        /// name. A gateway that has joined keeps the name that the cloud knows.
        id: String = GATEWAY_NAME_FALLBACK.into(),
            key(GATEWAY_ID).default_note("the host name up to its first dot").example("\"press-7\"");
        /// Directory for all persistent data, such as the outbox, MQTT sessions, commands and models.
        data_dir: PathBuf = "./tidegate-data".into(), key(FilePath);
        /// File with a join token. The gateway joins by itself, and then deletes the file if it may. A file named
        /// `join-token` in `data_dir` needs no key. See docs/reference/joining.md.
        join_token_file: Option<PathBuf> = None, key(Optional(TokenFile)).example("\"/boot/firmware/tidegate-token\"");
        /// ID of this machine, by which the cloud tells the clones of a disk apart. Set it where none is found, as in
        /// containers, and never in an image that is copied.
        hardware_id: Option<String> = None,
            key(Optional(GATEWAY_ID)).default_note("a hash of the board's serial number or MAC address").example("\"rack-3\"");
    }
}

section! {
    /// `[http]`: the HTTP server that accepts events and serves the status page.
    "http" => Http {
        /// Address and port for plain HTTP.
        listen: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 8800)), key(Address);
        /// Address and port for HTTPS. Requires a certificate in `[tls]`.
        tls_listen: Option<SocketAddr> = None, key(OrOff(Address)).default_note("\"off\"").example("\"0.0.0.0:8843\"");
        /// DNS names under which browsers may use this server over plain HTTP without a credential. IP addresses, names
        /// without a dot and names in .local or .internal need no entry. Once a name is listed, programs without a
        /// credential must also use a listed name to read anything but health and metrics. See
        /// docs/reference/security.md.
        allowed_hosts: Vec<String> = Vec::new(), key(List(HOST_NAME, 64)).example("[\"*.plant.example\"]");
        /// Maximum number of concurrent HTTP connections. Further connections wait in the kernel's listen queue.
        max_connections: usize = 10_240, key(Count(1, 1_000_000));
        /// Timeout for receiving the headers of a request. It is also the idle timeout: a client keeps its connection
        /// if it sends a request at least this often.
        header_timeout: Duration = Duration::from_secs(10),
            key(Time(Duration::from_millis(100), Duration::from_secs(3600)));
        /// Timeout for receiving the body of a request.
        body_timeout: Duration = Duration::from_secs(30),
            key(Time(Duration::from_millis(100), Duration::from_secs(3600)));
        /// Maximum size of a request body as sent, before decompression.
        max_body: u64 = 16 * MIB, key(Size(KIB, GIB));
        /// Maximum size of a request body after decompression.
        max_inflated: u64 = 64 * MIB, key(Size(KIB, GIB));
        /// Maximum number of events in one request.
        max_batch: usize = 10_000, key(Count(1, 1_000_000));
        /// Maximum memory for all request bodies being processed. Further requests are rejected with status 503. One
        /// sender's concurrent requests cannot use more than seven eighths of it.
        max_memory: u64 = 64 * MIB, key(Size(MIB, 64 * GIB));
        /// Names of the Dapr pub/sub components that programs may publish to. An empty list allows any name. See
        /// docs/reference/dapr.md.
        dapr_pubsubs: Vec<String> = Vec::new(), key(List(Text(256), 64)).example("[\"pubsub\"]");
    }
}

section! {
    /// `[outbox]`: the disk queue that holds events until Pulsar has confirmed them.
    "outbox" => Outbox {
        /// Maximum disk space for all lanes together. Each lane's `on_full` decides what happens when it is used up.
        max_bytes: u64 = 2 * GIB, key(Size(16 * MIB, 64 * TIB));
        /// When an event is acknowledged to its sender.
        /// "disk": after fdatasync has returned. Acknowledged events survive a power cut.
        /// "os": once the operating system has the data. Events survive kill -9 but not a power cut. Because the real
        /// loss is then unknown, up to 200,000 events are reported as lost for each lane that received events since
        /// startup.
        durability: Durability = Durability::Disk,
            key(OneOf(&[("disk", Durability::Disk), ("os", Durability::Os)]));
        /// Maximum size of one event as stored on disk. Pulsar accepts messages of up to 5 MiB by default. If its
        /// `maxMessageSize` is lower, events that exceed it become dead letters.
        max_event: u64 = 4 * MIB, key(Size(KIB, 4 * MIB));
        /// Compress events on disk with zstd. Similar readings shrink to a fifth or less, which also reduces flash
        /// wear. Once this key or `key_file` has been used, Tidegate versions without that feature can no longer open
        /// the outbox.
        compress: bool = false, key(Flag);
        /// File with the keys for encrypting events on disk (ChaCha20-Poly1305). `tidegate keys outbox FILE` creates
        /// the file or adds a key. Keep a backup: the events cannot be read without it. See docs/how-to/operations.md
        /// for what is encrypted.
        key_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/outbox.key\"");
        /// How long a commit waits for more events before it writes to disk. Every commit writes several disk blocks,
        /// so if events arrive one at a time, a wait of one second avoids most of the wear on an SD card.
        /// Acknowledgments to devices are delayed by the same time. It also applies to MQTT sessions and retained
        /// messages. See docs/explanation/sizing.md.
        commit_wait: Duration = Duration::ZERO, key(Time(Duration::ZERO, Duration::from_secs(10)));
        /// How long duplicates are detected. An event with the same subject, source, ID and content as an earlier one
        /// is not stored again, and gets the same response. "0s" disables deduplication.
        dedup_window: Duration = Duration::from_secs(600), key(Time(Duration::ZERO, Duration::from_secs(86_400)));
        /// Maximum disk space for dead letters, in addition to `max_bytes`. Dead letters are events that Pulsar will
        /// never accept, for example because they are too large. The oldest is deleted when the space is used up. Use
        /// `tidegate outbox dead-letters` to list and retry them.
        max_dead_letter_bytes: u64 = 16 * MIB, key(Size(MIB, 64 * GIB));
    }
}

/// The point at which an event is acknowledged to its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// After fdatasync has returned. The event survives a power cut.
    Disk,
    /// Once the operating system has the data. The event survives kill -9 but not a power cut.
    Os,
}

/// A lane's behavior when the disk budget is used up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFull {
    /// Reject new events and keep all stored ones.
    #[default]
    Refuse,
    /// Evict the oldest events.
    DropOldest,
    /// Downsample old events by deleting every other event of each device.
    Thin,
}

section! {
    /// `[[lane]]`: an ordered queue of events with its own sequence numbers, Pulsar topic and limits. Each event goes
    /// to the first lane that matches its type. The last lane must have no `types` and receives all remaining events.
    "lane" => Lane {
        /// Name of the lane, also used in its Pulsar topic: 1 to 32 lower-case letters, digits or `-`.
        name: String = "telemetry".into(), key(LANE_NAME).required();
        /// Event types that go to this lane. `*` matches any sequence of characters. An empty list matches all
        /// remaining events.
        types: Vec<String> = Vec::new(), key(List(TypePattern, 256)).example("[\"*.alarm\"]");
        /// MQTT topic filters whose messages go to this lane regardless of their type. A lane with `mqtt` but no
        /// `types` receives only these messages.
        mqtt: Vec<String> = Vec::new(), key(List(TopicFilter, 256)).example("[\"+/alarm\"]");
        /// Behavior when the disk budget is used up.
        /// "refuse": reject new events (HTTP 503) and keep all accepted ones.
        /// "drop-oldest": evict the oldest events.
        /// "thin": evict every second event of each device from the older half, repeatedly, so that a long outage
        /// reduces resolution before it leaves gaps.
        /// Eviction starts with the devices that use the most space. Evicted events are counted and reported to the
        /// cloud.
        on_full: OnFull = OnFull::Refuse,
            key(OneOf(&[("refuse", OnFull::Refuse), ("drop-oldest", OnFull::DropOldest), ("thin", OnFull::Thin)]));
        /// Priority of the lane, where 1 is the highest. New events of higher-priority lanes are sent to Pulsar first,
        /// and priority 1 is exempt from the uplink's `max_per_day`, `max_per_month` and `quiet_hours`. When the shared
        /// disk budget is used up, lower-priority lanes are evicted first if their `on_full` allows it. See
        /// docs/reference/link.md.
        priority: u32 = 5, key(Count(1, 9));
        /// Relative share of the bandwidth among lanes of the same priority, and among lanes that are sending a
        /// backlog.
        weight: u32 = 1, key(Count(1, 100));
        /// How long this lane's events may wait on disk to be sent together. Lanes with `priority = 1` never wait.
        linger: Option<Duration> = None, key(Optional(LINGER)).default_note("`uplink.linger`").example("\"10s\"");
        /// Bandwidth limit for this lane. `uplink.max_rate` also applies.
        max_rate: Option<u64> = None, key(Optional(RATE)).example("\"64kbit/s\"");
        /// Maximum IP bytes of this lane per day. `uplink.max_per_day` also applies.
        max_per_day: Option<u64> = None, key(Optional(QUOTA)).example("\"20MB\"");
        /// Maximum IP bytes of this lane per calendar month. `uplink.max_per_month` also applies.
        max_per_month: Option<u64> = None, key(Optional(QUOTA)).example("\"500MB\"");
        /// Local times of day during which this lane sends nothing, in addition to `uplink.quiet_hours`.
        quiet_hours: Vec<Hours> = Vec::new(), key(List(HoursOfDay, 8)).example("[\"06:00-18:00\"]");
        /// Maximum disk space for this lane, within `outbox.max_bytes`. `on_full` applies when it is reached. Values
        /// below 24MiB count as 24MiB, because events are stored in segments of 8 MiB. Segments are smaller if
        /// `outbox.max_bytes` is less than 64 MiB per lane.
        max_bytes: Option<u64> = None, key(Optional(Size(8 * MIB, 64 * TIB))).example("\"256MiB\"");
    }
}

section! {
    /// `[uplink]`: the connection that delivers events to Pulsar. A gateway that has joined gets the addresses, tenant,
    /// cluster, token and CAs from the cloud, unless they are set here.
    "uplink" => Uplink {
        /// Service URLs of the Pulsar cluster (`pulsar://` or `pulsar+ssl://`), tried in turn. If the list is empty,
        /// events are only buffered on disk.
        pulsar: Vec<String> = Vec::new(), key(List(SERVICE_URL, 16)).example("[\"pulsar://127.0.0.1:6650\"]");
        /// Pulsar tenant that events are delivered to. Must match `pulsar.tenant` in cloud.toml.
        tenant: String = "tidegate".into(), key(PULSAR_NAME);
        /// Name of the Pulsar cluster. It is part of the producer name, so do not change it while events are waiting
        /// for delivery.
        cluster: String = "standalone".into(), key(PULSAR_NAME);
        /// Standby clusters for failover, in order of preference. Each item is a cluster name, a space and a service
        /// URL; repeat a name to give a cluster several URLs. All clusters must have the same tenant, topics and
        /// credentials. Events and the control link move to the next cluster after `fail_over_after`. See
        /// docs/reference/link.md.
        standby: Vec<Standby> = Vec::new(), key(List(StandbyUrl, 32)).example("[\"west pulsar+ssl://west.example:6651\"]");
        /// How long the current cluster may fail to accept events before the gateway switches to the next standby
        /// cluster.
        fail_over_after: Duration = Duration::from_secs(600),
            key(Time(Duration::from_secs(1), Duration::from_secs(7 * 86_400)));
        /// How long a more preferred cluster must be reachable again before the gateway switches back to it.
        fail_back_after: Duration = Duration::from_secs(600),
            key(Time(Duration::from_secs(1), Duration::from_secs(7 * 86_400)));
        /// Replay window after a failover. Events that the failed cluster confirmed within this window are sent again,
        /// because they may not have been consumed or replicated. Only used with `standby`. Takes up to 64 MiB of
        /// outbox space per lane.
        failover_resend: Duration = Duration::from_secs(60),
            key(Time(Duration::ZERO, Duration::from_secs(3600)));
        /// Authentication token for Pulsar. Prefer `token_file`, which keeps the secret out of this file.
        token: Option<Secret> = None, key(Optional(SecretText)).example("\"…\"");
        /// File that contains the authentication token for Pulsar. It is reread for every connection, so the token can
        /// be rotated without a restart.
        token_file: Option<PathBuf> = None, key(Optional(TokenFile)).example("\"/etc/tidegate/token\"");
        /// PEM file with the CA certificates used to verify `pulsar+ssl://` brokers. If not set, the system's CAs are
        /// trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
        /// PEM file with the gateway's TLS client certificate, followed by any intermediate certificates. If no token
        /// is set, the name in the certificate is the gateway's role in Pulsar. The file is reread for every
        /// connection.
        certificate_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/gateway.pem\"");
        /// PEM file with the private key for `certificate_file`.
        key_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/gateway.key\"");
        /// HTTP proxy for the connections to Pulsar, to bridged brokers and to the trace collector. "off" ignores the
        /// variables. A pushed document cannot set the proxy or its login. See docs/how-to/proxy.md.
        proxy: Option<Proxy> = None,
            key(OrOff(ProxyUrl)).default_note("the variable HTTPS_PROXY").example("\"http://proxy.plant.example:3128\"");
        /// User name for logging in to the proxy (Basic authentication).
        proxy_user: Option<String> = None, key(Optional(Text(256))).example("\"press-7\"");
        /// File that contains the password for the proxy, reread for every connection.
        proxy_password_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/proxy-password\"");
        /// Hosts that are reached without the proxy, in addition to those in the variable NO_PROXY: domains with their
        /// subdomains, addresses and address ranges.
        no_proxy: Vec<String> = Vec::new(), key(List(DirectHost, 64)).example("[\"plant.example\", \"192.168.0.0/16\"]");
        /// "metered" suits a link that is paid by the byte. It changes the defaults of `linger` to 1min, `keep_alive`
        /// to 200s, `retry_max` to 15min, and `heartbeat_interval` and `progress_interval` to 30min. See
        /// docs/reference/link.md.
        profile: Profile = Profile::Default,
            key(OneOf(&[("default", Profile::Default), ("metered", Profile::Metered)]));
        /// How long events may wait on disk to be sent together, which takes far fewer bytes. Devices are acknowledged
        /// at once. A lane can set its own `linger`, and lanes with `priority = 1` never wait.
        linger: Duration = Duration::ZERO, key(LINGER);
        /// Maximum time between two reports to the cloud while nothing changes. The cloud shows the gateway as offline
        /// after twice this time without a report.
        heartbeat_interval: Duration = Duration::from_secs(300), key(REPORT_INTERVAL);
        /// Maximum time until the audit learns how many events the gateway has acknowledged and delivered. Losses are
        /// always reported within a minute.
        progress_interval: Duration = Duration::from_secs(60), key(REPORT_INTERVAL);
        /// Maximum number of events in one Pulsar batch.
        batch_events: usize = 1000, key(Count(1, 100_000));
        /// Maximum size of one Pulsar batch before compression.
        batch_bytes: u64 = 128 * KIB, key(Size(KIB, 4 * MIB));
        /// Maximum amount of data per lane that is sent but not yet confirmed. A larger event is sent once nothing else
        /// is in flight.
        window: u64 = 4 * MIB, key(Size(64 * KIB, GIB));
        /// Percentage of the bandwidth guaranteed to the backlog of older events, for example after an outage. New
        /// events are sent first and may use the rest.
        backlog_share: u32 = 30, key(Count(5, 90));
        /// Bandwidth limit for all lanes together, counting IP packets in both directions. This key, `max_per_day`,
        /// `max_per_month` and `quiet_hours` can be changed without interrupting delivery.
        max_rate: Option<u64> = None, key(Optional(RATE)).example("\"1Mbit/s\"");
        /// Maximum IP bytes per day in both directions, for lanes, control link and model downloads, including failed
        /// attempts. The last 5% (at most 2 MiB) are a reserve for the control link. Lanes with `priority = 1` count
        /// toward the limit but keep sending when it is reached.
        max_per_day: Option<u64> = None, key(Optional(QUOTA)).example("\"100MB\"");
        /// Like `max_per_day`, per calendar month. The reserve is at most 62 MiB.
        max_per_month: Option<u64> = None, key(Optional(QUOTA)).example("\"2GB\"");
        /// Times of day, in the gateway's time zone, during which only the control link and lanes with
        /// `priority = 1` send.
        quiet_hours: Vec<Hours> = Vec::new(), key(List(HoursOfDay, 8)).example("[\"06:00-18:00\"]");
        /// Compression of Pulsar batches. Every Pulsar client can read all choices. "zstd" shrinks typical readings to
        /// a ninth; "lz4" shrinks them to a fifth and needs a third less CPU time. See docs/reference/link.md.
        compression: Compression = Compression::Zstd,
            key(OneOf(&[("none", Compression::None), ("lz4", Compression::Lz4), ("zstd", Compression::Zstd)]));
        /// Timeout for connecting to a broker, including the TLS handshake.
        connect_timeout: Duration = Duration::from_secs(10),
            key(Time(Duration::from_millis(100), Duration::from_secs(300)));
        /// How long to wait for the broker to confirm a batch. After that, the gateway closes the connection and
        /// reconnects.
        receipt_timeout: Duration = Duration::from_secs(30),
            key(Time(Duration::from_secs(1), Duration::from_secs(600)));
        /// How long the gateway waits while another connection uses its producer name. After that, it assumes a cloned
        /// disk and takes a new name. Keep it above twice the brokers' `keepAliveIntervalSeconds`.
        busy_timeout: Duration = Duration::from_secs(90),
            key(Time(Duration::from_secs(1), Duration::from_secs(3600)));
        /// Time over which the first attempt to reconnect is spread, and the shortest delay between attempts. A gateway
        /// that has joined gets about 1 s per 1,000 gateways from its cloud. A change of the network ends the delay.
        retry_min: Duration = Duration::from_millis(800), key(Time(Duration::from_millis(800), RETRY_MIN_MAX));
        /// Maximum delay between connection attempts. Below it, the delay is at most a tenth of the outage so far.
        retry_max: Duration = Duration::from_secs(300),
            key(Time(Duration::from_millis(10), Duration::from_secs(3600)));
        /// Idle time after which the gateway pings the broker. Keep it below the time after which your carrier or
        /// firewall forgets a connection.
        keep_alive: Duration = Duration::from_secs(60),
            key(Time(Duration::from_secs(1), Duration::from_secs(1800)));
    }
}

section! {
    /// `[downlink]`: what the cloud may change on this gateway, and how a new configuration is tested before it is
    /// kept. Only a gateway that has joined takes instructions, and its trust bundle names the signing keys.
    "downlink" => Downlink {
        /// Whether `tidegate release rollout` may replace the running program with a signed release.
        upgrades: bool = false, key(Flag).default_note("true after `tidegate join`, otherwise false").example("true");
        /// How long a new release must run, deliver an event and serve devices before the upgrade is committed.
        upgrade_trial: Duration = Duration::from_secs(600),
            key(Time(Duration::from_secs(1), Duration::from_secs(86_400)));
        /// Further files that a pushed document may name. Without an entry here, a key in a document can name only the
        /// file that the same key names in this configuration. Whoever signs documents can make the gateway read them.
        allowed_files: Vec<PathBuf> = Vec::new(), key(List(FilePath, 256)).example("[\"/etc/tidegate/next-ca.pem\"]");
        /// Further servers to which a pushed document may send this gateway's tokens and passwords. Without an entry
        /// here, each goes only to the addresses that this configuration uses it for. Scheme and port must match, and
        /// `*.` stands for all subdomains.
        allowed_servers: Vec<String> = Vec::new(),
            key(List(ServerPattern, 256)).example("[\"pulsar+ssl://*.example.com\"]");
        /// Time limit for testing a configuration pushed from the cloud. It is reverted unless the gateway connects to
        /// Pulsar and gets an event confirmed within this time.
        trial_timeout: Duration = Duration::from_secs(85),
            key(Time(Duration::from_secs(1), Duration::from_secs(3600)));
        /// How long the cloud may be unreachable before the gateway tries older Pulsar settings. Applies only while a
        /// pushed configuration is running. The gateway tries the previous configuration's settings, then this file's,
        /// each for `trial_timeout`. If that fails, the wait doubles, up to one day. The connection for control
        /// messages keeps the settings with which it finds the gateway's assignment.
        lost_after: Duration = Duration::from_secs(3600), key(Time(Duration::from_secs(5), Duration::from_secs(86_400)));
        /// Program and arguments of a health check that must exit with code 0 before a pushed configuration is kept.
        /// The program needs an absolute path and runs without a shell. It is retried every 5 s while it fails.
        health_command: Vec<String> = Vec::new(),
            key(List(Text(4096), 64)).example("[\"/usr/local/bin/plant-check\", \"--quick\"]");
        /// Timeout for one run of `health_command`. The program and its child processes are then killed, and the run
        /// counts as failed.
        health_timeout: Duration = Duration::from_secs(20),
            key(Time(Duration::from_millis(100), Duration::from_secs(600)));
    }
    joined {
        /// The public keys of the trust bundle, by role.
        root_keys: Vec<String>;
        artifact_keys: Vec<String>;
        controller_keys: Vec<String>;
        release_keys: Vec<String>;
        /// The IDs of the keys that it revokes.
        revoked: Vec<String>;
        /// The digests of the manifests that it keeps valid.
        kept_manifests: Vec<String>;
        epoch: u64;
        bundle_version: Option<String>;
    }
}

/// The kind of link for which the defaults of `[uplink]` are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    Default,
    /// A link that is paid by the byte.
    Metered,
}

/// Compression algorithm for batches sent to Pulsar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    None,
    Lz4,
    Zstd,
}

impl Uplink {
    /// Returns how long the events of `lane` may wait for others.
    pub fn linger_of(&self, lane: &Lane) -> Duration {
        if lane.priority == 1 { Duration::ZERO } else { lane.linger.unwrap_or(self.linger) }
    }

    /// Returns how far back already confirmed events are resent after a failover, or zero if there are no standby
    /// clusters.
    pub fn resend_window(&self) -> Duration {
        if self.standby.is_empty() { Duration::ZERO } else { self.failover_resend }
    }

    /// Returns the primary cluster followed by the standby clusters, in order of preference.
    pub fn clusters(&self) -> Vec<Cluster> {
        let mut clusters = vec![Cluster { name: self.cluster.clone(), urls: self.pulsar.clone() }];
        for Standby { cluster, url } in &self.standby {
            match clusters.iter_mut().find(|known| known.name == *cluster) {
                Some(known) => known.urls.push(url.clone()),
                None => clusters.push(Cluster { name: cluster.clone(), urls: vec![url.clone()] }),
            }
        }
        clusters
    }
}

impl Default for EdgeConfig {
    fn default() -> Self {
        Self {
            gateway: Gateway::default(),
            http: Http::default(),
            mqtt: Mqtt::default(),
            tls: Tls::default(),
            identity: Identity::default(),
            mappings: Vec::new(),
            bridges: Vec::new(),
            modbus: Vec::new(),
            inferences: Vec::new(),
            commands: Commands::default(),
            state: State::default(),
            outbox: Outbox::default(),
            lanes: vec![Lane::default()],
            uplink: Uplink::default(),
            downlink: Downlink::default(),
            models: Models::default(),
            model: Vec::new(),
            trace: Trace::default(),
            log: Log::default(),
            joined: None,
        }
    }
}

impl EdgeConfig {
    /// Parses each key on its own. Opens no file.
    pub(super) fn read_keys(reader: &mut ConfigReader<'_>) -> Self {
        Self {
            gateway: reader.section(),
            http: reader.section(),
            mqtt: reader.section(),
            tls: reader.section(),
            identity: reader.section(),
            mappings: reader.tables(Mapping::NAME, |fields| Some(Mapping::read(fields))).unwrap_or_default(),
            bridges: reader.tables(Bridge::NAME, |fields| Some(Bridge::read(fields))).unwrap_or_default(),
            modbus: reader.tables(Modbus::NAME, |fields| Some(Modbus::read(fields))).unwrap_or_default(),
            inferences: reader.tables(Inference::NAME, |fields| Some(Inference::read(fields))).unwrap_or_default(),
            commands: reader.section(),
            state: reader.section(),
            outbox: reader.section(),
            lanes: read_lanes(reader),
            uplink: reader.section(),
            downlink: reader.section(),
            models: reader.section(),
            model: reader.tables(Model::NAME, |fields| Some(Model::read(fields))).unwrap_or_default(),
            trace: reader.section(),
            log: reader.section(),
            joined: reader.joined().cloned(),
        }
    }

    /// Returns one line for each setting that differs from its default. Secrets are hidden.
    pub fn effective(&self) -> Vec<String> {
        let default = Self::default();
        let mut lines = changes(&self.gateway, &default.gateway);
        lines.extend(changes(&self.http, &default.http));
        lines.extend(changes(&self.mqtt, &default.mqtt));
        lines.extend(changes(&self.tls, &default.tls));
        lines.extend(changes(&self.identity, &default.identity));
        let only_lane = self.lanes.first().filter(|_| self.lanes.len() == 1).map(|lane| lane.name.as_str());
        lines.extend(self.mappings.iter().map(|mapping| super::presets::describe(mapping, only_lane)));
        lines.extend(self.bridges.iter().map(|b| format!("bridge {}: {} from {}", b.name, b.topics.join(", "), b.url)));
        lines.extend(self.modbus.iter().map(|Modbus { name, url, unit, values, interval, .. }| {
            let values: Vec<_> = values.iter().map(|value| value.name.as_str()).collect();
            format!("modbus {name}: unit {unit} at {url}, every {}: {}", format_duration(*interval), values.join(", "))
        }));
        lines.extend(self.inferences.iter().map(|i| format!("inference {}: scores {}", i.model, i.types.join(", "))));
        lines.extend(changes(&self.commands, &default.commands));
        lines.extend(changes(&self.state, &default.state));
        lines.extend(changes(&self.outbox, &default.outbox));
        lines.extend(self.lanes.iter().map(|lane| {
            let types = lane.types.iter().filter(|t| *t != MATCHES_NOTHING).cloned();
            let topics = lane.mqtt.iter().map(|t| format!("MQTT {t}"));
            let full = match lane.on_full {
                OnFull::Refuse => "",
                OnFull::DropOldest => "; when full the oldest events are evicted",
                OnFull::Thin => "; when full old events are thinned out",
            };
            let linger = match self.uplink.linger_of(lane) {
                Duration::ZERO => String::new(),
                linger => format!("; events linger for up to {}", format_duration(linger)),
            };
            match types.chain(topics).collect::<Vec<_>>().join(", ") {
                takes if takes.is_empty() => {
                    format!("lane {}: takes what no other lane matches{full}{linger}", lane.name)
                }
                takes => format!("lane {}: takes {takes}{full}{linger}", lane.name),
            }
        }));
        lines.extend(changes(&self.uplink, &default.uplink));
        lines.extend(changes(&self.downlink, &default.downlink));
        lines.extend(changes(&self.models, &default.models));
        lines.extend(self.model.iter().map(|model| format!("model {}", model.name)));
        lines.extend(changes(&self.trace, &default.trace));
        lines.extend(changes(&self.log, &default.log));
        lines
    }
}

fn read_lanes(reader: &mut ConfigReader<'_>) -> Vec<Lane> {
    let lanes = reader.tables(Lane::NAME, |fields| {
        let mut lane = Lane::read(fields);
        if fields.has("mqtt") && !fields.has("types") {
            // An empty `types` list would match every event.
            lane.types = vec![MATCHES_NOTHING.to_owned()];
        }
        Some(lane)
    });
    lanes.filter(|lanes| !lanes.is_empty()).unwrap_or_else(|| EdgeConfig::default().lanes)
}

/// Returns the names of all environment variables that override keys of `edge.toml`.
pub(super) fn variables() -> Vec<String> {
    use super::table::variables_of;
    [
        variables_of::<Gateway>(),
        variables_of::<Http>(),
        variables_of::<Mqtt>(),
        variables_of::<Tls>(),
        variables_of::<Identity>(),
        variables_of::<Commands>(),
        variables_of::<State>(),
        variables_of::<Outbox>(),
        variables_of::<Uplink>(),
        variables_of::<Downlink>(),
        variables_of::<Models>(),
        variables_of::<Trace>(),
        variables_of::<Log>(),
    ]
    .concat()
}
