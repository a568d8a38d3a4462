//! The smaller sections of `cloud.toml`. `rules` has the rules between their keys.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::urls::{CONSOLE_URL, SourceUrl};
use tidegate_config::syntax::names::{HOST_NAME, LANE_NAME};
use tidegate_config::syntax::table::{key, section};
use tidegate_config::syntax::units::{DAY, GIB, SECOND};
use tidegate_config::syntax::value_types::{Address, Count, FilePath, Flag, List, Optional, Size, Text, Time};

section! {
    /// `[http]`: the operator API and web console. If `[tls]` has a certificate, only HTTPS is served.
    "http" => Http {
        /// Address and port on which the operator API listens.
        listen: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 8900)), key(Address);
        /// Address of the console for the links in notifications. Set it behind a proxy. If not set, links have the
        /// name under which gateways reach this server, and the port of `listen`.
        public_url: Option<String> = None, key(Optional(CONSOLE_URL)).example("\"https://cloud.plant.example:443\"");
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
        /// Number of partitions of the lane's topic. It can be increased later, but never decreased.
        partitions: u32 = 4, key(Count(1, 1024));
    }
}

section! {
    /// `[control]`: settings for pushing configuration to gateways. Without `controller_key`, nothing is sent. A
    /// worker needs only `operators_file`.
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
        /// If not set, changes require the token in the file `local.token` in `cloud.data_dir`, which root and the
        /// service user can read. The `tidegate` CLI on this machine uses it automatically, and the operator's name is
        /// recorded as unverified.
        operators_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/operators.toml\"");
        /// How long a rollout waits for an offline gateway before continuing without it, measured from the gateway's
        /// last report. This applies only to a gateway that was already offline when its wave started. Such a gateway
        /// rejoins the rollout when it is back. A rollout always waits for a gateway that goes offline after receiving
        /// the change, because the change may be the cause.
        /// After a report, a gateway counts as online for three minutes, or for this time if it is shorter. It always
        /// counts as online for at least twice its announced report interval.
        absent_after: Duration = Duration::from_secs(900), key(Time(Duration::from_secs(1), 30 * DAY));
    }
}

impl Control {
    /// Returns how long a gateway counts as online after its last report, unless it reports less often than that.
    pub fn present_for(&self) -> Duration {
        /// A gateway checks once a minute whether to report, so this allows for two reports that are lost or late.
        const PRESENT_FOR: Duration = Duration::from_secs(180);
        // A gateway must not be both online and absent.
        PRESENT_FOR.min(self.absent_after)
    }
}

section! {
    /// `[join]`: lets gateways join with a token, and renews their credentials. `tidegate init` writes this section.
    /// See docs/reference/joining.md.
    "join" => Join {
        /// File with the trust bundle, which tells gateways the fleet's addresses, CAs and signing keys. It is signed
        /// by a root key, and reread when it changes. If not set, no gateway can join.
        bundle_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/bundle.json\"");
        /// File with at least 32 random bytes, the same for all workers. With it, a server that was restored
        /// from a backup recognizes the gateways that joined after that backup. Changing the bytes replaces the secrets
        /// with which gateways tag their batches. Required with `bundle_file`.
        secret_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/join.secret\"");
        /// Whether only joined gateways may deliver events. Everything else is then dead-lettered,
        /// including the events of gateways on their own and of your own producers.
        required: bool = false, key(Flag);
        /// File with the key that signs the gateways' tokens for a Pulsar cluster: the broker's `tokenSecretKey`, or
        /// the PEM private key for its `tokenPublicKey`. Whoever can read it can also create superuser tokens; use
        /// `token_command` to keep it elsewhere. The embedded broker uses `broker.secret_file`.
        token_key_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/pulsar.key\"");
        /// Program and arguments that print a token for the broker, instead of `token_key_file`. The role and the
        /// lifetime in seconds are appended as arguments. The program needs an absolute path and runs without a shell.
        /// The token must name that role. If it expires earlier, the gateway renews it earlier.
        token_command: Vec<String> = Vec::new(), key(List(Text(4096), 64)).example("[\"/usr/local/bin/pulsar-token\"]");
        /// How long a gateway's token for the broker is valid. A gateway renews it after a third of this time, so
        /// delivery to the broker continues for at least two thirds of it without a server process.
        token_lifetime: Duration = 30 * DAY, key(Time(3 * SECOND, 365 * DAY));
    }
}

section! {
    /// `[models]`: publishing machine learning models to gateways.
    "models" => Models {
        /// Maximum size of a model file. Larger models are rejected.
        max_bytes: u64 = GIB, key(Size(1, GIB));
        /// Allowed URL prefixes for downloading model files, each ending with a slash. If the list is empty, downloads
        /// are disabled and every update must contain the model file.
        sources: Vec<String> = Vec::new(),
            key(List(SourceUrl, 64)).example("[\"https://models.example/anomaly/\", \"file:///srv/models/\"]");
        /// PEM file with the CA certificates used to verify the servers in `sources`. If not set, the system's CAs are
        /// trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
    }
}
