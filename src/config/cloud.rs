//! Defines the keys of `cloud.toml` and loads the file.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::edge::Tls;
use super::history::{AlertRule, History, Receiver};
use super::log::Log;
use super::names::{ACCESS_KEY, HOST_NAME, LANE_NAME, PULSAR_NAME, REGION, TABLE_NAME};
use super::reader::{ConfigReader, TableReader};
use super::secret::Secret;
use super::table::{Key, Section, changes, key, section};
use super::units::{GIB, MIB, TIB};
use super::urls::{
    ADMIN_URL, BucketUrl, CLICKHOUSE_URL, COLLECTOR_URL, EMBEDDED, PostgresUrl, SERVICE_URL, ServiceOrEmbedded,
    SourceUrl,
};
use super::value_types::{
    Address, Count, FilePath, Flag, List, OneOf, Optional, OrOff, SecretText, Size, Text, Time, TokenFile,
};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);

pub(super) const SECTIONS: [&str; 15] = [
    "pulsar", "broker", "cluster", "http", "tls", "lane", "sink", "history", "alert", "notify", "control", "join",
    "models", "trace", "log",
];

/// The complete configuration of a cloud process (`cloud.toml`).
#[derive(Clone, Debug)]
pub struct CloudConfig {
    pub pulsar: Pulsar,
    /// Whether `pulsar.service` was `"embedded"`. The URLs in `pulsar` are then those of `broker.listen`.
    pub is_embedded: bool,
    pub broker: Broker,
    /// The addresses of all clusters that replicate the topics. Empty if there is only one cluster.
    pub clusters: Vec<Cluster>,
    pub http: Http,
    /// TLS settings of the operator API. If a certificate is set, the API serves only HTTPS.
    pub tls: Tls,
    pub lanes: Vec<Lane>,
    pub sinks: Vec<Sink>,
    pub history: History,
    /// The `[[alert]]` tables. See [`CloudConfig::alert_rules`].
    pub alerts: Vec<AlertRule>,
    pub receivers: Vec<Receiver>,
    pub control: Control,
    pub join: Join,
    pub models: Models,
    pub trace: Trace,
    pub log: Log,
}

section! {
    /// `[pulsar]`: the Pulsar cluster that this process consumes events from and manages gateways through.
    "pulsar" => Pulsar {
        /// Service URL of the Pulsar cluster, `pulsar://` or `pulsar+ssl://`. With "embedded", this process runs and
        /// provisions the broker of `[broker]` instead, and needs no Pulsar. See docs/how-to/standalone.md.
        service: String = "pulsar://127.0.0.1:6650".into(), key(ServiceOrEmbedded);
        /// URL of Pulsar's admin API, `http://` or `https://`. Used by `tidegate broker provision`, and to read
        /// subscription positions that a broker does not report over the binary protocol.
        admin: String = "http://127.0.0.1:8080".into(), key(ADMIN_URL);
        /// Pulsar tenant that holds all of Tidegate's namespaces and topics. Must match `uplink.tenant` on the
        /// gateways.
        tenant: String = "tidegate".into(), key(PULSAR_NAME);
        /// Names of the Pulsar clusters that the tenant may use. Its topics exist in all of them.
        clusters: Vec<String> = vec!["standalone".into()], key(List(PULSAR_NAME, 16));
        /// Name of the Pulsar subscription from which the cloud processes consume events. The default sink, "files",
        /// uses this name as is. Other sinks use `<subscription>-<sink name>`.
        subscription: String = "tidegate-cloud".into(), key(PULSAR_NAME);
        /// Authentication token for Pulsar. Prefer `token_file`, which keeps the secret out of this file.
        token: Option<Secret> = None, key(Optional(SecretText)).example("\"…\"");
        /// File that contains the authentication token for Pulsar. It is reread for every connection, so the token can
        /// be rotated without a restart.
        token_file: Option<PathBuf> = None, key(Optional(TokenFile)).example("\"/etc/tidegate/token\"");
        /// PEM file with the CA certificates used to verify Pulsar's TLS certificate. If not set, the system's CAs are
        /// trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
        /// How long Pulsar retains events after they have been consumed, which limits how far back a replay can go.
        retention: Duration = 7 * DAY, key(Time(Duration::from_secs(60), 3650 * DAY));
        /// Maximum size of the consumed events that Pulsar retains per topic.
        retention_bytes: u64 = 10 * GIB, key(Size(MIB, 1024 * TIB));
    }
}

impl Pulsar {
    /// Returns `false` if only `service` is set. The default of `admin` may then belong to an unrelated server, which
    /// must not see the token.
    pub fn has_admin(&self) -> bool {
        let unset = Self::default();
        self.admin != unset.admin || self.service == unset.service
    }
}

section! {
    /// `[broker]`: the embedded broker, which replaces a Pulsar cluster on a single server. See
    /// docs/reference/broker.md.
    "broker" => Broker {
        /// Address and port for Pulsar clients and the admin API, without TLS. An address that other machines can
        /// reach requires `secret_file`.
        listen: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 6650)), key(Address);
        /// Address and port for the same with TLS. Requires `certificate_file` and `key_file`.
        tls_listen: Option<SocketAddr> = None, key(OrOff(Address)).default_note("\"off\"").example("\"0.0.0.0:6651\"");
        /// PEM file with the broker's certificate, followed by any intermediate certificates. `tidegate keys server`
        /// can create one.
        certificate_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/server.pem\"");
        /// PEM file with the unencrypted private key for `certificate_file`.
        key_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/server.key\"");
        /// PEM file with the CA certificates used to verify client certificates. A client with such a certificate
        /// needs no token, and the certificate's common name is its role.
        client_ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/clients-ca.pem\"");
        /// Directory for the messages, topics and subscriptions.
        dir: PathBuf = "./tidegate-broker".into(), key(FilePath);
        /// File with the key that signs tokens (HS256), at least 32 random bytes. If set, every client needs a token
        /// and permissions for its role. If not set, any program on this machine may do everything.
        secret_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/broker.secret\"");
        /// Roles that may use every topic and the admin API.
        superusers: Vec<String> = vec!["admin".into()], key(List(Text(256), 64));
        /// Role of clients without a token, if `secret_file` is set. If not set, such clients are refused.
        anonymous_role: Option<String> = None, key(Optional(Text(256))).example("\"anonymous\"");
        /// Service URL to which lookups send the clients that use its scheme. If not set, clients keep using the
        /// address that they connected to, which also works behind a proxy or NAT.
        advertise: Option<String> = None, key(Optional(SERVICE_URL)).example("\"pulsar+ssl://server.plant.example:6651\"");
        /// Whether the first producer or consumer creates a missing topic. A namespace's own policy takes precedence.
        auto_topics: bool = true, key(Flag);
        /// Maximum size of all messages on disk. Near this limit, the oldest acknowledged messages are deleted before
        /// their retention time ends. At the limit, producers are refused until consumers catch up.
        disk_max: u64 = 50 * GIB, key(Size(MIB, 1024 * TIB));
        /// Maximum size of a message or batch.
        message_max: u64 = 5 * MIB, key(Size(1 << 10, 64 * MIB));
        /// Idle time after which the broker pings a client. It closes the connection after twice this time. For a
        /// gateway, the time starts once its own ping is overdue (`uplink.keep_alive`).
        keep_alive: Duration = 30 * SECOND, key(Time(SECOND, 3600 * SECOND));
    }
}

section! {
    /// `[[cluster]]`: the addresses of one Pulsar cluster. For geo-replication, add one table for each name in
    /// `pulsar.clusters`.
    "cluster" => Cluster {
        /// Name of the cluster as configured in Pulsar.
        name: String = String::new(), key(PULSAR_NAME).required().example("\"east\"");
        /// Service URL under which the other clusters reach this cluster.
        service: String = String::new(), key(SERVICE_URL).required().example("\"pulsar://east.example:6650\"");
        /// URL of this cluster's admin API.
        admin: String = String::new(), key(ADMIN_URL).required().example("\"http://east.example:8080\"");
    }
}

section! {
    /// `[http]`: the operator API and web console. If `[tls]` has a certificate, only HTTPS is served.
    "http" => Http {
        /// Address and port on which the operator API listens.
        listen: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 8900)), key(Address);
        /// Maximum number of concurrent subscribers to the live event stream. A low open file limit reduces it.
        max_listeners: usize = 100_000, key(Count(1, 1_000_000));
        /// Whether events, gateways, metrics and the audit can be read without a token. `true` allows it to anyone who
        /// can reach the port, so use it only on a closed network. `false` allows it to nobody. If not set, only
        /// programs on this machine need no token. See docs/reference/operators.md.
        anonymous_view: Option<bool> = None, key(Optional(Flag)).example("false");
        /// DNS names under which browsers may use this server over plain HTTP without a credential. IP addresses, names
        /// without a dot and names in .local or .internal need no entry. Once a name is listed, programs without a
        /// credential must also use a listed name to read anything but health and metrics. See
        /// docs/reference/security.md.
        allowed_hosts: Vec<String> = Vec::new(), key(List(HOST_NAME, 64)).example("[\"cloud.plant.example\"]");
        /// Maximum number of API requests per second from one client address. 0 means no limit.
        max_requests: u32 = 1000, key(Count(0, 1_000_000));
    }
}

section! {
    /// `[[lane]]`: a lane whose events this process consumes. List the same lanes as on the gateways.
    "lane" => Lane {
        /// Name of the lane, as configured on the gateways.
        name: String = "telemetry".into(), key(LANE_NAME).required();
        /// Number of partitions of the lane's Pulsar topic. It can be increased later, but never decreased.
        partitions: u32 = 4, key(Count(1, 1024));
    }
}

/// A `[[sink]]` table: a destination where events are stored permanently.
#[derive(Clone, Debug)]
pub enum Sink {
    /// `kind = "files"`: compressed NDJSON files.
    Files(FilesSink),
    /// `kind = "postgres"`: a PostgreSQL table.
    Postgres(PostgresSink),
    /// `kind = "clickhouse"`: a ClickHouse table.
    ClickHouse(ClickHouseSink),
}

impl Sink {
    pub fn name(&self) -> &str {
        match self {
            Self::Files(sink) => &sink.name,
            Self::Postgres(sink) => &sink.name,
            Self::ClickHouse(sink) => &sink.name,
        }
    }
}

section! {
    /// `[[sink]]`: a destination where events are stored permanently. You can configure several sinks. Each one
    /// receives every event, and a slow sink does not delay the others.
    "sink" => FilesSink {
        /// Unique name of the sink. A renamed sink gets a new subscription and starts over with the events that Pulsar
        /// still retains.
        name: String = FILES.into(), key(LANE_NAME);
        /// Directory for the event files. Each lane gets its own subdirectory.
        dir: PathBuf = "./tidegate-events".into(), key(FilePath);
        /// Age at which completed files are deleted. If neither this nor `max_bytes` is set, nothing is ever deleted.
        keep_for: Option<Duration> = None, key(Optional(Time(SECOND, 7300 * DAY))).example("\"365d\"");
        /// Maximum size of the files of all lanes. Beyond it, the oldest are deleted.
        max_bytes: Option<u64> = None, key(Optional(Size(MIB, 1024 * TIB))).example("\"20GiB\"");
        /// Compressed size at which a file is closed and a new one is started.
        rotate_bytes: u64 = 128 * MIB, key(Size(64 << 10, TIB));
        /// Age at which a file is closed and a new one is started, even if it is smaller than `rotate_bytes`.
        rotate_after: Duration = Duration::from_secs(3600), key(Time(SECOND, 30 * DAY));
        /// Maximum time from receiving an event until it is synced to disk and acknowledged to Pulsar.
        commit_after: Duration = Duration::from_millis(500), key(Time(Duration::from_millis(1), 60 * SECOND));
        /// Zstandard compression level. Higher levels produce smaller files and use more CPU.
        level: i32 = 3, key(Count(1, 19));
        /// URL of an S3 or S3-compatible bucket, made of the server, the bucket name and an optional key prefix.
        /// Completed files are uploaded there and then deleted locally. See docs/reference/sinks.md.
        bucket: Option<String> = None,
            key(Optional(BucketUrl)).example("\"https://s3.eu-central-1.amazonaws.com/plant-events/tidegate\"");
        /// Whether several cloud processes share this sink through its `bucket`, which then also holds the checkpoint.
        /// Each commit becomes one object, after `rotate_after` or at most 30 s. The server must support conditional
        /// writes. See docs/reference/sinks.md.
        shared: bool = false, key(Flag);
        /// AWS region of the bucket. Most S3-compatible servers accept any value.
        region: String = "us-east-1".into(), key(REGION);
        /// Access key ID for the bucket. If not set, the environment variable AWS_ACCESS_KEY_ID is used.
        access_key: Option<String> = None, key(Optional(ACCESS_KEY)).example("\"AKIAIOSFODNN7EXAMPLE\"");
        /// File that contains the secret access key. If not set, the environment variable AWS_SECRET_ACCESS_KEY is
        /// used.
        secret_key_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/s3\"");
        /// PEM file with the CA certificates used to verify the S3 server. If not set, the system's CAs are trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
    }
}

section! {
    /// `[[sink]]`: stores events in a PostgreSQL table, which is created on the first start. See
    /// docs/reference/sinks.md.
    "sink" => PostgresSink {
        /// Unique name of the sink. A renamed sink starts over with the events that Pulsar still retains.
        name: String = "postgres".into(), key(LANE_NAME);
        /// Connection URL of the database, without a password. For a remote host, TLS with certificate verification is
        /// the default. Append `?sslmode=disable` to turn TLS off, or `?sslmode=require` to turn it on, also with
        /// verification.
        url: String = String::new(), key(PostgresUrl).required().example("\"postgres://tidegate@127.0.0.1/tidegate\"");
        /// File that contains the database password, reread for every connection. If not set, the environment variable
        /// PGPASSWORD is used.
        password_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/postgres\"");
        /// PEM file with the CA certificates used to verify the database server. If not set, the system's CAs are
        /// trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
        /// Name of the events table. Events that the database rejects go to `<table>_rejected`, and `<table>_streams`
        /// records what has arrived from each gateway.
        table: String = "events".into(), key(TABLE_NAME);
        /// Age at which rows are deleted, counted from the later of their `time` and `received_at`. If not set, nothing
        /// is ever deleted.
        keep_for: Option<Duration> = None, key(Optional(Time(SECOND, 7300 * DAY))).example("\"365d\"");
        /// Number of buffered rows that triggers a write. Batches grow larger while the previous write is still
        /// running.
        batch: u32 = 5000, key(Count(1, 50_000));
        /// Maximum time from receiving an event until it is written and acknowledged to Pulsar. It can take longer
        /// while the previous write is still running.
        commit_after: Duration = Duration::from_millis(500), key(Time(Duration::from_millis(1), 60 * SECOND));
    }
}

section! {
    /// `[[sink]]`: stores events in a ClickHouse table, using ClickHouse's HTTP interface.
    "sink" => ClickHouseSink {
        /// Unique name of the sink. A renamed sink starts over with the events that Pulsar still retains.
        name: String = "clickhouse".into(), key(LANE_NAME);
        /// URL of the ClickHouse server's HTTP interface, `http://` or `https://`.
        url: String = String::new(), key(CLICKHOUSE_URL).required().example("\"http://127.0.0.1:8123\"");
        /// Name of the ClickHouse database, which must already exist.
        database: String = "default".into(), key(TABLE_NAME);
        /// User name for logging in to ClickHouse.
        user: String = "default".into(), key(TABLE_NAME);
        /// File that contains the ClickHouse password, reread for every connection.
        password_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/clickhouse\"");
        /// PEM file with the CA certificates used to verify the ClickHouse server. If not set, the system's CAs are
        /// trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
        /// Name of the events table. Events that ClickHouse rejects go to `<table>_rejected`, and `<table>_streams`
        /// records what has arrived from each gateway.
        table: String = "events".into(), key(TABLE_NAME);
        /// Number of buffered rows that triggers an insert. ClickHouse performs best with few, large inserts.
        batch: u32 = 100_000, key(Count(1, 1_000_000));
        /// Maximum time from receiving an event until it is inserted and acknowledged to Pulsar.
        commit_after: Duration = Duration::from_secs(2), key(Time(Duration::from_millis(1), 60 * SECOND));
    }
}

/// Default name of the file sink.
///
/// This sink's name is not appended to the Pulsar subscription name.
const FILES: &str = "files";

section! {
    /// `[control]`: settings for pushing configuration to gateways. Only a process that has `controller_key` sends
    /// configuration. The others still show the state of the fleet and accept operator requests.
    "control" => Control {
        /// File with the private key used to sign configuration and model updates for gateways. Create it with
        /// `tidegate keys signing FILE`. The trust bundle lists its public key, and all other signing keys.
        controller_key: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/controller.key\"");
        /// File with a Rego policy that can reject a configuration document even if its signature is valid. See
        /// config/policy.rego for an example.
        policy: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/policy.rego\"");
        /// File that lists the operators who may make changes. It is reread for every request. Each line is either
        /// `name = "SHA-256 of the token"` or `name = { role = "operator", token = "…" }`; see
        /// docs/reference/operators.md.
        /// If not set, changes require the token in the file `local.token` in `models.dir`, which root and the service
        /// user can read. The `tidegate` CLI on this machine uses it automatically, and the operator's name is recorded
        /// as unverified.
        operators_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/operators.toml\"");
        /// How long a gateway counts as online after its last status report. This is extended to twice the gateway's
        /// announced report interval if that is longer.
        present_for: Duration = Duration::from_secs(180), key(Time(Duration::from_secs(1), DAY));
        /// How long a rollout waits for an offline gateway before continuing without it, measured from the gateway's
        /// last report. This applies to a gateway that was already offline when its wave started, and it rejoins the
        /// rollout when it is back. A gateway that goes offline after receiving the change is always waited for,
        /// because the change may be the cause.
        absent_after: Duration = Duration::from_secs(900), key(Time(Duration::from_secs(1), 30 * DAY));
    }
}

section! {
    /// `[join]`: lets gateways join with a token, and renews their credentials. `tidegate init` writes this section.
    /// See docs/reference/joining.md.
    "join" => Join {
        /// File with the trust bundle, which tells gateways the fleet's addresses, CAs and signing keys. It is signed
        /// by a root key, and reread when it changes. If not set, no gateway can join.
        bundle_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/bundle.json\"");
        /// File with at least 32 random bytes, the same for all cloud processes. With it, a cloud that was restored from
        /// a backup recognizes the gateways that joined later. A new one replaces all tag secrets. Required with
        /// `bundle_file`.
        secret_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/join.secret\"");
        /// Whether only joined gateways may deliver events. Everything else is then dead-lettered,
        /// including the events of gateways on their own and of your own producers.
        required: bool = false, key(Flag);
        /// File with the key that signs the gateways' tokens for a Pulsar cluster: the broker's `tokenSecretKey`, or the
        /// PEM private key for its `tokenPublicKey`. Whoever can read it can also create superuser tokens; use
        /// `token_command` to keep it elsewhere. The embedded broker uses `broker.secret_file`.
        token_key_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/pulsar.key\"");
        /// Program and arguments that print a token for Pulsar, instead of `token_key_file`. The role and the lifetime
        /// in seconds are appended as arguments. The program needs an absolute path and runs without a shell.
        token_command: Vec<String> = Vec::new(), key(List(Text(4096), 64)).example("[\"/usr/local/bin/pulsar-token\"]");
        /// How long a gateway's token for the broker is valid. A gateway renews it after a third of this time, so
        /// delivery to Pulsar continues for at least two thirds of it without a cloud process.
        token_lifetime: Duration = 30 * DAY, key(Time(3 * SECOND, 365 * DAY));
    }
}

section! {
    /// `[models]`: publishing machine learning models to gateways.
    "models" => Models {
        /// Directory that holds models while they are uploaded and verified. These temporary files are unnamed and
        /// disappear when the process exits. Allow space for `uploads_max` plus four models of `max_bytes` each. If
        /// `control.operators_file` is not set, the file `local.token` is stored here too. So is a snapshot of the
        /// gateways' reports, which speeds up a start and may be deleted.
        dir: PathBuf = "./tidegate-models".into(), key(FilePath);
        /// Maximum size of a model file. Larger models are rejected.
        max_bytes: u64 = GIB, key(Size(1, GIB));
        /// Allowed URL prefixes for downloading model files, each ending with a slash. If the list is empty, downloads
        /// are disabled and every update must contain the model file.
        sources: Vec<String> = Vec::new(),
            key(List(SourceUrl, 64)).example("[\"https://models.example/anomaly/\", \"file:///srv/models/\"]");
        /// PEM file with the CA certificates used to verify the servers in `sources`. If not set, the system's CAs are
        /// trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
        /// Maximum number of concurrent model uploads over HTTP. Further uploads are told to retry later.
        uploads_max: u32 = 4, key(Count(1, 64));
    }
}

section! {
    /// `[trace]`: export of OpenTelemetry spans, available in builds with the "otlp" feature. This process adds a span
    /// when it stores a traced event. Events keep their W3C Trace Context even without this section. See
    /// docs/reference/observability.md.
    "trace" => Trace {
        /// URL of an OpenTelemetry collector that accepts OTLP over HTTP. If not set, no spans are exported.
        otlp: Option<String> = None, key(Optional(COLLECTOR_URL)).example("\"http://127.0.0.1:4318\"");
        /// File that contains a bearer token for the collector, or a complete `Authorization` value such as `Basic …`.
        /// It is reread for every request.
        token_file: Option<PathBuf> = None, key(Optional(TokenFile)).example("\"/etc/tidegate/collector-token\"");
        /// PEM file with the CA certificates used to verify the collector. If not set, the system's CAs are trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
    }
}

const SINK_KINDS: OneOf<SinkKind> =
    OneOf(&[(FILES, SinkKind::Files), ("postgres", SinkKind::Postgres), ("clickhouse", SinkKind::ClickHouse)]);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SinkKind {
    Files,
    Postgres,
    ClickHouse,
}

impl Default for CloudConfig {
    fn default() -> Self {
        Self {
            pulsar: Pulsar::default(),
            is_embedded: false,
            broker: Broker::default(),
            clusters: Vec::new(),
            http: Http::default(),
            tls: Tls::default(),
            lanes: vec![Lane::default()],
            sinks: vec![Sink::Files(FilesSink::default())],
            history: History::default(),
            alerts: Vec::new(),
            receivers: Vec::new(),
            control: Control::default(),
            join: Join::default(),
            models: Models::default(),
            trace: Trace::default(),
            log: Log::default(),
        }
    }
}

impl CloudConfig {
    /// Parses each key on its own. Opens no file.
    pub(super) fn read_keys(reader: &mut ConfigReader<'_>) -> Self {
        let default = Self::default();
        Self {
            pulsar: reader.section(),
            is_embedded: false,
            broker: reader.section(),
            clusters: reader.tables(Cluster::NAME, |fields| Some(Cluster::read(fields))).unwrap_or_default(),
            http: reader.section(),
            tls: reader.section(),
            lanes: non_empty(reader.tables(Lane::NAME, |fields| Some(Lane::read(fields))), default.lanes),
            sinks: non_empty(reader.tables(FilesSink::NAME, read_sink), default.sinks),
            history: reader.section(),
            alerts: reader.tables(AlertRule::NAME, |fields| Some(AlertRule::read(fields))).unwrap_or_default(),
            receivers: reader.tables(Receiver::NAME, |fields| Some(Receiver::read(fields))).unwrap_or_default(),
            control: reader.section(),
            join: reader.section(),
            models: reader.section(),
            trace: reader.section(),
            log: reader.section(),
        }
    }

    /// Returns the name of the Pulsar subscription for `sink`. Each sink has its own, with an independent position and
    /// backlog.
    pub fn subscription(&self, sink: &Sink) -> String {
        match sink.name() {
            FILES => self.pulsar.subscription.clone(),
            name => format!("{}-{name}", self.pulsar.subscription),
        }
    }

    /// Returns one line for each setting that differs from its default. Secrets are hidden.
    pub fn effective(&self) -> Vec<String> {
        let default = Self::default();
        let embedded = Pulsar { service: EMBEDDED.into(), admin: default.pulsar.admin.clone(), ..self.pulsar.clone() };
        let mut lines = changes(if self.is_embedded { &embedded } else { &self.pulsar }, &default.pulsar);
        lines.extend(changes(&self.broker, &default.broker));
        lines.extend(self.clusters.iter().map(|c| format!("cluster {}: {}, {}", c.name, c.service, c.admin)));
        lines.extend(changes(&self.http, &default.http));
        lines.extend(changes(&self.tls, &default.tls));
        lines.extend(self.lanes.iter().map(|l| format!("lane {}: {} partitions", l.name, l.partitions)));
        for sink in &self.sinks {
            match sink {
                Sink::Files(files) => {
                    lines.push(format!("sink {}: {}", files.name, files.dir.display()));
                    let same = FilesSink { name: files.name.clone(), dir: files.dir.clone(), ..FilesSink::default() };
                    lines.extend(changes(files, &same));
                }
                Sink::ClickHouse(table) => {
                    lines.push(format!("sink {}: table {} at {}", table.name, table.table, table.url));
                    let same = ClickHouseSink {
                        name: table.name.clone(),
                        url: table.url.clone(),
                        table: table.table.clone(),
                        ..ClickHouseSink::default()
                    };
                    lines.extend(changes(table, &same));
                }
                Sink::Postgres(table) => {
                    lines.push(format!("sink {}: table {} at {}", table.name, table.table, table.url));
                    let same = PostgresSink {
                        name: table.name.clone(),
                        url: table.url.clone(),
                        table: table.table.clone(),
                        ..PostgresSink::default()
                    };
                    lines.extend(changes(table, &same));
                }
            }
        }
        lines.extend(changes(&self.history, &default.history));
        let rules = self.alerts.iter().map(|rule| (rule, if rule.enabled { rule.describe() } else { "off".into() }));
        lines.extend(rules.map(|(rule, condition)| format!("alert {}: {condition}", rule.name)));
        lines.extend(self.receivers.iter().map(|receiver| format!("notify {}", receiver.name)));
        lines.extend(changes(&self.control, &default.control));
        lines.extend(changes(&self.join, &default.join));
        lines.extend(changes(&self.models, &default.models));
        lines.extend(changes(&self.trace, &default.trace));
        lines.extend(changes(&self.log, &default.log));
        lines
    }
}

fn non_empty<T>(read: Option<Vec<T>>, default: Vec<T>) -> Vec<T> {
    read.filter(|tables| !tables.is_empty()).unwrap_or(default)
}

/// Reads one `[[sink]]` table. Returns `None`, without checking the other keys, if `kind` is missing or invalid.
fn read_sink(fields: &mut TableReader<'_, '_>) -> Option<Sink> {
    Some(match fields.take("kind", &key(SINK_KINDS).required())? {
        SinkKind::Files => Sink::Files(FilesSink::read(fields)),
        SinkKind::Postgres => Sink::Postgres(PostgresSink::read(fields)),
        SinkKind::ClickHouse => Sink::ClickHouse(ClickHouseSink::read(fields)),
    })
}

/// Returns the documentation of the file sink's keys, used to generate the sample `cloud.toml`.
pub(super) fn files_keys() -> Vec<Key> {
    sink_keys::<FilesSink>(
        SinkKind::Files,
        vec![" Type of the sink. \"files\" writes events to compressed NDJSON files."],
    )
}

pub(super) fn postgres_keys() -> Vec<Key> {
    sink_keys::<PostgresSink>(SinkKind::Postgres, vec![" Type of the sink."])
}

pub(super) fn clickhouse_keys() -> Vec<Key> {
    sink_keys::<ClickHouseSink>(SinkKind::ClickHouse, vec![" Type of the sink."])
}

fn sink_keys<S: Section>(kind: SinkKind, doc: Vec<&'static str>) -> Vec<Key> {
    let kind = Key::new("kind", doc, &key(SINK_KINDS).required(), Some(&kind));
    std::iter::once(kind).chain(S::keys()).collect()
}

/// Returns the names of all environment variables that override keys of `cloud.toml`.
pub(super) fn variables() -> Vec<String> {
    use super::table::variables_of;
    [
        variables_of::<Pulsar>(),
        variables_of::<Broker>(),
        variables_of::<Http>(),
        variables_of::<Tls>(),
        variables_of::<History>(),
        variables_of::<Control>(),
        variables_of::<Join>(),
        variables_of::<Models>(),
        variables_of::<Trace>(),
        variables_of::<Log>(),
    ]
    .concat()
}
