//! The sections of `cloud.toml` that describe the broker: `[pulsar]`, `[broker]` and `[[cluster]]`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::{Cloud, CloudConfig};
use crate::urls::{EMBEDDED, ServiceOrEmbedded};
use tidegate_config::shared::rules::first_duplicate;
use tidegate_config::syntax::env::Env;
use tidegate_config::syntax::names::PULSAR_NAME;
use tidegate_config::syntax::reader::{ConfigReader, KeyPath};
use tidegate_config::syntax::secret::Secret;
use tidegate_config::syntax::table::{key, section};
use tidegate_config::syntax::units::{DAY, GIB, MIB, SECOND, TIB};
use tidegate_config::syntax::urls::{ADMIN_URL, SERVICE_URL, local_url};
use tidegate_config::syntax::value_types::{
    Address, FilePath, Flag, List, Optional, OrOff, SecretText, Size, Text, Time, TokenFile,
};
use tidegate_pulsar::admin::Admin;
use tidegate_pulsar::admin_error::AdminError;
use tidegate_pulsar::credentials::Credentials;

section! {
    /// `[pulsar]`: the Pulsar cluster that this process consumes events from and manages gateways through.
    "pulsar" => Pulsar {
        /// Service URL of the Pulsar cluster, `pulsar://` or `pulsar+ssl://`. With "embedded", this process runs and
        /// provisions the broker of `[broker]` instead, and needs no Pulsar. See docs/how-to/standalone.md.
        service: String = "pulsar://127.0.0.1:6650".into(), key(ServiceOrEmbedded);
        /// URL of Pulsar's admin API, `http://` or `https://`. Used by `tidegate broker provision`, and to read
        /// subscription positions that a broker does not report over the binary protocol.
        admin: String = "http://127.0.0.1:8080".into(), key(ADMIN_URL);
        /// Tenant that holds all of Tidegate's namespaces and topics. Must match `uplink.tenant` on the
        /// gateways.
        tenant: String = "tidegate".into(), key(PULSAR_NAME);
        /// Names of the Pulsar clusters that the tenant may use. Its topics exist in all of them.
        clusters: Vec<String> = vec!["standalone".into()], key(List(PULSAR_NAME, 16));
        /// Name of the subscription from which the server and its workers read events. The default sink, "files",
        /// uses this name as is. Other sinks use `<subscription>-<sink name>`.
        subscription: String = "tidegate-cloud".into(), key(PULSAR_NAME);
        /// Authentication token for the broker. Prefer `token_file`, which keeps the secret out of this file.
        token: Option<Secret> = None, key(Optional(SecretText)).example("\"…\"");
        /// File that contains the authentication token for the broker. It is reread for every connection, so the token
        /// can be rotated without a restart.
        token_file: Option<PathBuf> = None, key(Optional(TokenFile)).example("\"/etc/tidegate/token\"");
        /// PEM file with the CA certificates used to verify the broker's TLS certificate. If not set, the system's CAs
        /// are trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
        /// How long the broker retains events after they have been consumed, which limits how far back a replay can go.
        retention: Duration = 7 * DAY, key(Time(Duration::from_secs(60), 3650 * DAY));
        /// Maximum size of the consumed events that the broker retains per topic.
        retention_bytes: u64 = 10 * GIB, key(Size(MIB, 1024 * TIB));
    }
}

impl From<&Pulsar> for Credentials {
    fn from(pulsar: &Pulsar) -> Self {
        Self::of(pulsar.token_file.as_ref(), pulsar.token.as_ref())
    }
}

impl Pulsar {
    /// Creates a client for `admin`, without connecting.
    pub fn admin_client(&self) -> Result<Admin, AdminError> {
        Admin::new(&self.admin, &Credentials::from(self), self.ca_file.as_deref())
    }

    /// Returns whether `admin` can be trusted to belong to the cluster of `service`.
    ///
    /// It cannot if `service` was changed and `admin` still has its default. An unrelated server may listen there, and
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
        dir: PathBuf = Cloud::default().broker_dir(),
            key(FilePath).default_note("`broker` in `cloud.data_dir`").example("\"/srv/broker\"");
        /// File with the key that signs tokens (HS256), at least 32 random bytes. If set, every client needs a token
        /// and permissions for its role. If not set, any program on this machine may do everything.
        secret_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/broker.secret\"");
        /// Roles that may use every topic and the admin API.
        superusers: Vec<String> = vec!["admin".into()], key(List(Text(256), 64));
        /// Role of clients without a token, if `secret_file` is set. If not set, such clients are refused.
        anonymous_role: Option<String> = None, key(Optional(Text(256))).example("\"anonymous\"");
        /// Service URL that the broker gives to clients in answer to a lookup. It applies only to clients that use the
        /// same scheme. If not set, clients keep using the address that they connected to, which also works behind a
        /// proxy or NAT.
        advertise: Option<String> = None,
            key(Optional(SERVICE_URL)).example("\"pulsar+ssl://server.plant.example:6651\"");
        /// Whether the first producer or consumer creates a missing topic. A namespace's own policy takes precedence.
        auto_topics: bool = true, key(Flag);
        /// Maximum size of all messages on disk. Near this limit, the oldest acknowledged messages are deleted before
        /// their retention time ends. At the limit, producers are refused until consumers catch up.
        disk_max: u64 = 50 * GIB, key(Size(MIB, 1024 * TIB));
        /// Idle time after which the broker pings a client. It closes the connection after twice this time. A gateway
        /// sends pings itself, so for a gateway the idle time starts only after its `uplink.keep_alive`.
        keep_alive: Duration = 30 * SECOND, key(Time(SECOND, 3600 * SECOND));
    }
}

section! {
    /// `[[cluster]]`: the addresses of one Pulsar cluster. For geo-replication, add one table for each name in
    /// `pulsar.clusters`. The cluster of `pulsar.service` has the control plane until `tidegate broker promote` moves
    /// it. See docs/how-to/clusters.md.
    "cluster" => Cluster {
        /// Name of the cluster as configured in Pulsar.
        name: String = String::new(), key(PULSAR_NAME).required().example("\"east\"");
        /// Service URL under which the server, the gateways and the other clusters reach this cluster. With a private
        /// CA, their brokers need `brokerClientTrustCertsFilePath` in broker.conf.
        service: String = String::new(), key(SERVICE_URL).required().example("\"pulsar://east.example:6650\"");
        /// URL of this cluster's admin API.
        admin: String = String::new(), key(ADMIN_URL).required().example("\"http://east.example:8080\"");
    }
}

/// Where the control plane is, as a process with several clusters has found it at its start.
#[derive(Clone, Debug, Default)]
pub struct ControlPlane {
    /// Starts at 0, and increases whenever the control plane moves to another cluster.
    pub term: u64,
    pub cluster: String,
    /// Set if the cluster in `[pulsar]` is not in control: the reason why the fleet cannot be changed, and the remedy.
    pub refusal: Option<String>,
}

impl Cluster {
    /// Returns the cluster's line for `tidegate config check`.
    pub(super) fn describe(&self) -> String {
        format!("cluster {}: {}, {}", self.name, self.service, self.admin)
    }
}

/// Replaces `pulsar.service = "embedded"` by the embedded broker's URLs, so that other code sees an ordinary Pulsar.
pub(crate) fn resolve_embedded(config: &mut CloudConfig, reader: &mut ConfigReader<'_>, env: &Env) {
    let service = KeyPath::of::<Pulsar>("service");
    let admin = KeyPath::of::<Pulsar>("admin");
    config.is_embedded = config.pulsar.service == EMBEDDED || (env.is_standalone_cloud() && !reader.is_set(service));
    if !config.is_embedded {
        return;
    }
    config.pulsar.service = local_url("pulsar", config.broker.listen);
    config.pulsar.admin = local_url("http", config.broker.listen);
    if config.broker.listen.port() == 0 {
        reader
            .error(KeyPath::of::<Broker>("listen"), "has port 0, where no client would find the broker; write a port");
    }
    if config.pulsar.clusters.len() > 1 || !config.clusters.is_empty() {
        let text =
            "is \"embedded\", which is a single cluster; remove [[cluster]], and keep one name in pulsar.clusters";
        reader.error(service, text);
    }
    if reader.is_set(admin) {
        reader.warn(admin, "has no effect with the embedded broker, whose admin API is at broker.listen; remove it");
    }
}

/// Checks that the embedded broker has a certificate for TLS, and is not open to other machines.
pub(super) fn check_embedded(broker: &Broker, reader: &mut ConfigReader<'_>) {
    if broker.tls_listen.is_some() && (broker.certificate_file.is_none() || broker.key_file.is_none()) {
        let text = "needs a certificate; set broker.certificate_file and broker.key_file, which \"tidegate keys \
                    server\" creates";
        reader.error(KeyPath::of::<Broker>("tls_listen"), text);
    }
    for (key, address) in [("listen", Some(broker.listen)), ("tls_listen", broker.tls_listen)] {
        let Some(address) = address.filter(|address| !address.ip().to_canonical().is_loopback()) else { continue };
        if broker.secret_file.is_none() {
            let text = format!(
                "{address} can be reached by other machines, which could read and delete all messages; set \
                 broker.secret_file to require tokens, or listen on 127.0.0.1"
            );
            reader.error(KeyPath::of::<Broker>(key), text);
        } else if key == "listen" {
            let text = format!(
                "{address} has no TLS, so tokens and events cross the network unencrypted; use broker.tls_listen for \
                 other machines"
            );
            reader.warn(KeyPath::of::<Broker>(key), text);
        }
    }
}

/// Checks that `pulsar.clusters` and the `[[cluster]]` tables name the same clusters.
pub(super) fn check_clusters(config: &CloudConfig, reader: &mut ConfigReader<'_>) {
    let key = KeyPath::of::<Pulsar>("clusters");
    if reader.has_error(key) || reader.has_error_in::<Cluster>() {
        return;
    }
    let names = &config.pulsar.clusters;
    if names.is_empty() {
        reader.error(key, "is empty; write the name of the cluster, such as [\"standalone\"]");
    }
    if let Some(name) = first_duplicate(names) {
        reader.error(key, format!("names {name:?} twice; write every cluster once"));
    }
    for (index, cluster) in config.clusters.iter().enumerate() {
        let key = KeyPath::in_table::<Cluster>(index, "name");
        if !names.contains(&cluster.name) {
            reader.error(
                key,
                format!("{:?} is not in pulsar.clusters; add it there, or remove this [[cluster]]", cluster.name),
            );
        }
    }
    let is_known = |name: &String| config.clusters.iter().any(|cluster| cluster.name == *name);
    if names.len() > 1
        && let Some(name) = names.iter().find(|name| !is_known(name))
    {
        let text = format!(
            "{name:?} has no [[cluster]] with its addresses; add one, or `tidegate broker provision` cannot register \
             it with the other clusters"
        );
        reader.warn(key, text);
    }
}
