//! The `[uplink]` section: how events reach the broker.

pub(super) mod limits;
pub(super) mod profile;
pub(super) mod proxy;
pub(super) mod rules;
mod standby;

use std::path::PathBuf;
use std::time::Duration;

pub use self::limits::Hours;
use self::limits::{HoursOfDay, Rate};
use self::standby::StandbyUrl;
pub use self::standby::{Cluster, Standby};
use super::Lane;
use crate::syntax::names::PULSAR_NAME;
use crate::syntax::secret::Secret;
use crate::syntax::table::{key, section};
use crate::syntax::units::{GIB, KIB, MIB, TIB};
use crate::syntax::urls::{DirectHost, ProxyUrl, SERVICE_URL};
use crate::syntax::value_types::{Count, FilePath, List, OneOf, Optional, OrOff, SecretText, Size, Time, TokenFile};
use tidegate_common::net::proxy::Proxy;

/// Valid range of the bandwidth limits, in bytes per second.
pub(super) const RATE: Rate = Rate(1000, 10 * GIB);
/// Valid range of the daily and monthly data limits.
pub(super) const QUOTA: Size = Size(MIB, 64 * TIB);
/// Valid range of `linger`. The alert for a stalled uplink fires after 15 minutes without a receipt.
pub(super) const LINGER: Time = Time(Duration::ZERO, Duration::from_secs(600));
/// Valid range of the times between reports. A gateway checks once a minute, and the cloud waits for at most two hours.
const REPORT_INTERVAL: Time = Time(Duration::from_secs(60), Duration::from_secs(3600));

/// The smallest and the largest value of [`Uplink::retry_min`].
const RETRY_MIN_MIN: Duration = Duration::from_millis(800);
pub const RETRY_MIN_MAX: Duration = Duration::from_secs(300);

section! {
    /// `[uplink]`: the connection that delivers events to the broker. A gateway that has joined gets the addresses,
    /// tenant, cluster, token and CAs from the server, unless they are set here.
    "uplink" => Uplink {
        /// Service URLs of the Pulsar cluster (`pulsar://` or `pulsar+ssl://`), tried in turn. If the list is empty,
        /// events are only buffered on disk.
        pulsar: Vec<String> = Vec::new(), key(List(SERVICE_URL, 16)).example("[\"pulsar://127.0.0.1:6650\"]");
        /// Tenant that events are delivered to. Must match `pulsar.tenant` in cloud.toml.
        tenant: String = "tidegate".into(), key(PULSAR_NAME);
        /// Name of the Pulsar cluster. It is part of the producer name, so do not change it while events are waiting
        /// for delivery.
        cluster: String = "standalone".into(), key(PULSAR_NAME);
        /// Standby clusters for failover, in order of preference. Each item is a cluster name, a space and a service
        /// URL; repeat a name to give a cluster several URLs. All clusters must have the same tenant, topics and
        /// credentials. Events and the control link move to the next cluster after `fail_over_after`. See
        /// docs/reference/link.md.
        standby: Vec<Standby> = Vec::new(),
            key(List(StandbyUrl, 32)).example("[\"west pulsar+ssl://west.example:6651\"]");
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
        /// Authentication token for the broker. Prefer `token_file`, which keeps the secret out of this file.
        token: Option<Secret> = None, key(Optional(SecretText)).example("\"…\"");
        /// File that contains the authentication token for the broker. It is reread for every connection, so the token
        /// can be rotated without a restart.
        token_file: Option<PathBuf> = None, key(Optional(TokenFile)).example("\"/etc/tidegate/token\"");
        /// PEM file with the CA certificates used to verify `pulsar+ssl://` brokers. If not set, the system's CAs are
        /// trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
        /// PEM file with the gateway's TLS client certificate, followed by any intermediate certificates. If no token
        /// is set, the name in the certificate is the gateway's role in the broker. The file is reread for every
        /// connection.
        certificate_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/gateway.pem\"");
        /// PEM file with the private key for `certificate_file`.
        key_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/gateway.key\"");
        /// HTTP proxy for the connections to the broker and to bridged MQTT brokers. "off"
        /// ignores environment variables such as HTTPS_PROXY. For a login (Basic authentication), write
        /// `http://USER@host:port` and set `proxy_password_file`.
        /// A pushed document cannot set the proxy or its login. See docs/how-to/proxy.md.
        proxy: Option<Proxy> = None,
            key(OrOff(ProxyUrl)).default_note("the variable HTTPS_PROXY")
                .example("\"http://proxy.plant.example:3128\"");
        /// File that contains the password for the proxy, reread for every connection.
        proxy_password_file: Option<PathBuf> = None,
            key(Optional(FilePath)).example("\"/etc/tidegate/proxy-password\"");
        /// Hosts that are reached without the proxy, in addition to those in the variable NO_PROXY: domains with their
        /// subdomains, addresses and address ranges.
        no_proxy: Vec<String> = Vec::new(),
            key(List(DirectHost, 64)).example("[\"plant.example\", \"192.168.0.0/16\"]");
        /// "metered" suits a link that is paid by the byte. It changes the defaults of `linger` to 1min, `keep_alive`
        /// to 200s, `retry_max` to 15min, and `heartbeat_interval` to 30min. The audit then learns of new events every
        /// 30 minutes instead of every minute. See docs/reference/link.md.
        profile: Profile = Profile::Default,
            key(OneOf(&[("default", Profile::Default), ("metered", Profile::Metered)]));
        /// How long events may wait on disk to be sent together, which takes far fewer bytes. Devices are acknowledged
        /// at once. A lane can set its own `linger`, and lanes with `priority = 1` never wait.
        linger: Duration = Duration::ZERO, key(LINGER);
        /// Maximum time between two reports to the server while nothing changes. The server shows the gateway as
        /// offline after twice this time without a report.
        heartbeat_interval: Duration = Duration::from_secs(300), key(REPORT_INTERVAL);
        /// Maximum number of events in one batch.
        batch_events: usize = 1000, key(Count(1, 100_000));
        /// Maximum size of one batch before compression.
        batch_bytes: u64 = 128 * KIB, key(Size(KIB, 4 * MIB));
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
        /// How long the gateway waits while another connection uses its producer name. After that, it assumes a cloned
        /// disk and takes a new name. Keep it above twice the brokers' `keepAliveIntervalSeconds`.
        busy_timeout: Duration = Duration::from_secs(90),
            key(Time(Duration::from_secs(1), Duration::from_secs(3600)));
        /// Maximum delay between connection attempts. The delay is also at most a tenth of the outage so far.
        retry_max: Duration = Duration::from_secs(300),
            key(Time(Duration::from_millis(10), Duration::from_secs(3600)));
        /// Idle time after which the gateway pings the broker. Keep it below the time after which your carrier or
        /// firewall forgets a connection.
        keep_alive: Duration = Duration::from_secs(60),
            key(Time(Duration::from_secs(1), Duration::from_secs(1800)));
    }
    // This field is not a key. Joining fills it.
    joined {
        /// The server's value for [`Uplink::retry_min`], or 0 if it has given none.
        retry_min_ms: u64;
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
    /// Time limit for connecting to a server, including the TLS handshake. That takes three round trips, so it suffices
    /// for a satellite link, and the next address is still tried soon.
    pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

    /// Returns the shortest delay between attempts to reconnect. The first attempt comes at a random moment within this
    /// time, so that a fleet does not reconnect all at once. The cloud sets about 1 s per 1,000 gateways.
    pub fn retry_min(&self) -> Duration {
        Duration::from_millis(self.retry_min_ms).clamp(RETRY_MIN_MIN, RETRY_MIN_MAX)
    }

    /// Returns the maximum time until the audit learns how many events the gateway has acknowledged and delivered.
    /// Losses are always reported within a minute.
    pub fn progress_interval(&self) -> Duration {
        match self.profile {
            Profile::Default => Duration::from_secs(60),
            Profile::Metered => Duration::from_secs(1800),
        }
    }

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
