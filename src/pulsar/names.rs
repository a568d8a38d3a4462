//! The names that Tidegate uses in Pulsar: namespaces, topics, producers and message properties. `[pure]`

pub use crate::shard::Shard;

/// The Pulsar namespace for the topics to which gateways send device events.
pub const TELEMETRY: &str = "telemetry";

/// The Pulsar namespace for configuration updates and device commands, written by the cloud and read by gateways. A
/// large fleet has one per [`Shard`].
pub const CONTROL: &str = "control";

/// The Pulsar namespace for status reports that gateways send to the cloud.
///
/// It is separate because reports expire after a few days, while other control data is kept forever.
pub const REPORTS: &str = "reports";

/// The Pulsar namespace for the rollout log and the signed configurations. Only the cloud may access it.
///
/// It is separate because it must never be trimmed, and write access would give control of the whole fleet.
pub const ROLLOUTS: &str = "rollouts";

/// The namespace for ML model files, which gateways download, and for updates from training pipelines. It is retained
/// forever, because it holds the only copy of each model version.
pub const MODELS: &str = "models";

/// The namespace into which operators copy replays. Tidegate reads nothing there by itself.
pub const REPLAYS: &str = "replays";

/// Name of the message property that identifies an event's origin: the gateway, its run and the lane.
///
/// The value has the form `gateway.run.lane`.
pub const STREAM: &str = "tg_stream";
/// Message property with the event's sequence number in its lane, in decimal.
pub const SEQ: &str = "tg_seq";
/// Message property with the [`RunStart`] of the event's run. Only the first event of a run on each connection has it.
pub const RUN_START: &str = "tg_run_start";
/// Message property that is `"1"` if the event was delivered from a backlog.
pub const LATE: &str = "tg_late";
/// Name of the message property that marks an event as republished by an operator. The value is the ID of the replay.
pub const REPLAY: &str = "tg_replay";
/// Message property with the random ID of a message that only tests the replication between clusters.
pub const PROBE: &str = "tg_probe";
/// Message property of a dead letter that says why it was not stored.
pub const DEAD_REASON: &str = "tg_dead_reason";
/// Message property with the CloudEvents `id`. The `ce_` names follow the CloudEvents Kafka binding.
pub const ID: &str = "ce_id";
pub const SOURCE: &str = "ce_source";
/// Message property with the CloudEvents specification version, "1.0".
pub const SPECVERSION: &str = "ce_specversion";
pub const TYPE: &str = "ce_type";
pub const SUBJECT: &str = "ce_subject";
pub const TIME: &str = "ce_time";
/// Message property with the URI of the schema that the event data follows.
pub const DATASCHEMA: &str = "ce_dataschema";
/// Message property with the media type of the event data.
pub const CONTENT_TYPE: &str = "content-type";
/// Prefix of the message properties that carry all other CloudEvents attributes.
pub const CE_PREFIX: &str = "ce_";

/// Returns the name of the Pulsar topic for a lane, which is a named, ordered queue of events on each gateway.
pub fn lane_topic(tenant: &str, lane: &str) -> String {
    format!("persistent://{tenant}/{TELEMETRY}/{lane}")
}

/// Returns a lane's dead letter topic, for events that do not come from the gateway that they name.
pub fn dead_topic(tenant: &str, lane: &str) -> String {
    format!("persistent://{tenant}/{TELEMETRY}/{lane}-dead")
}

/// Returns the topic with the log of configuration rollouts. Its order is authoritative, and no entry may be lost.
pub fn rollouts_topic(tenant: &str) -> String {
    format!("persistent://{tenant}/{ROLLOUTS}/config")
}

/// Returns the topic with the snapshots of the rollout log.
pub fn snapshots_topic(tenant: &str) -> String {
    format!("persistent://{tenant}/{ROLLOUTS}/snapshots")
}

/// Returns the topic that stores the gateways' public keys. The cloud uses them to verify signed status reports.
pub fn keys_topic(tenant: &str) -> String {
    format!("persistent://{tenant}/{ROLLOUTS}/keys")
}

/// Returns the topic that stores signed gateway configurations and signed lists of trusted keys.
pub fn documents_topic(tenant: &str) -> String {
    format!("persistent://{tenant}/{ROLLOUTS}/documents")
}

/// Returns the topic with the changes of the `[[series]]` tables and of the devices' labels.
pub fn descriptions_topic(tenant: &str) -> String {
    format!("persistent://{tenant}/{ROLLOUTS}/descriptions")
}

/// Returns the topic of the fence. It has no messages: the control process has its only producer.
pub fn leader_topic(tenant: &str) -> String {
    format!("persistent://{tenant}/{ROLLOUTS}/lead")
}

/// Returns the topic that says which cluster has the control plane, if there are several.
pub fn terms_topic(tenant: &str) -> String {
    format!("persistent://{tenant}/{ROLLOUTS}/terms")
}

/// Returns the topics that hold the fleet's state, besides the packs. Each comes before those that it refers to.
pub fn fleet_topics(tenant: &str) -> [String; 7] {
    [
        snapshots_topic(tenant),
        rollouts_topic(tenant),
        catalog_topic(tenant),
        documents_topic(tenant),
        descriptions_topic(tenant),
        keys_topic(tenant),
        operator_log_topic(tenant),
    ]
}

/// Returns whether `topic` is written only in the control cluster. Pulsar must not replicate its messages.
pub fn is_fleet_topic(topic: &str) -> bool {
    topic.rsplit('/').nth(1) == Some(ROLLOUTS) || is_pack_topic(topic)
}

/// Returns the topic through which the replication of a namespace is tested.
pub fn probe_topic(tenant: &str, namespace: &str) -> String {
    format!("persistent://{tenant}/{namespace}/probe")
}

/// Returns the topic with the audit log of operator actions, which records who requested each change and its result.
pub fn operator_log_topic(tenant: &str) -> String {
    format!("persistent://{tenant}/{ROLLOUTS}/operator-log")
}

/// Returns the topic with the model catalog, which lists all completely published versions.
pub fn catalog_topic(tenant: &str) -> String {
    format!("persistent://{tenant}/{ROLLOUTS}/models")
}

/// Returns the topic from which gateways download the data of one ML model version.
pub fn pack_topic(tenant: &str, name: &str, version: u64) -> String {
    format!("persistent://{tenant}/{MODELS}/pack-{name}-{version}")
}

/// Returns whether `topic` is a [`pack_topic`].
pub fn is_pack_topic(topic: &str) -> bool {
    topic.contains(&format!("/{MODELS}/pack-"))
}

/// Returns the topic to which training pipelines send new models.
pub fn updates_topic(tenant: &str) -> String {
    format!("persistent://{tenant}/{MODELS}/updates")
}

/// Returns the topic on which training pipelines receive the results of their model updates.
pub fn results_topic(tenant: &str) -> String {
    format!("persistent://{tenant}/{MODELS}/results")
}

/// Returns the broker role of the joined gateway `gateway` with the key ID `key`. A replacement has another role.
pub fn gateway_role(gateway: &str, key: impl std::fmt::Display) -> String {
    format!("gw.{gateway}.{key}")
}

/// The wildcard that matches every [`gateway_role`], on a broker with `authorizationAllowWildcardsMatching`.
pub const GATEWAY_ROLES: &str = "gw.*";

/// Returns the name of the gateway in a [`gateway_role`], or `None` for any other role.
pub fn gateway_of_role(role: &str) -> Option<&str> {
    Some(role.strip_prefix("gw.")?.split_once('.')?.0)
}

/// Returns the name of one partition of a partitioned topic.
pub fn partition(topic: &str, index: u32) -> String {
    format!("{topic}-partition-{index}")
}

/// Where a run starts, written as `first` or `first.after`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunStart<'a> {
    /// Sequence number of the run's first event, at least 1.
    pub first: u64,
    /// The run that holds the event before it.
    pub after: Option<&'a str>,
}

impl<'a> RunStart<'a> {
    pub fn parse(text: &'a str) -> Option<Self> {
        let (first, after) = text.split_once('.').unwrap_or((text, ""));
        let first = first.parse().ok().filter(|first| (1..=i64::MAX as u64).contains(first))?;
        Some(Self { first, after: Some(after).filter(|after| !after.is_empty()) })
    }
}

impl std::fmt::Display for RunStart<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.first)?;
        self.after.map_or(Ok(()), |after| write!(f, ".{after}"))
    }
}

/// The value of [`STREAM`]. Together with a sequence number, it names one event.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Stream {
    pub gateway: String,
    /// The random ID of the start of the gateway that accepted the event.
    pub run: String,
    pub lane: String,
}

impl Stream {
    /// Parses `gateway.run.lane`. The parts must not contain dots.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.');
        let mut next = || parts.next().filter(|p| !p.is_empty()).map(str::to_owned);
        let stream = Self { gateway: next()?, run: next()?, lane: next()? };
        parts.next().is_none().then_some(stream)
    }
}

impl std::fmt::Display for Stream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}.{}", self.gateway, self.run, self.lane)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::Sample;

    #[test]
    fn stream_name_parses_back_into_gateway_run_and_lane() {
        let s = Stream { gateway: "press-7".into(), run: "00ff".into(), lane: "alarms".into() };
        assert_eq!(s.to_string(), "press-7.00ff.alarms");
        assert_eq!(Stream::parse(&s.to_string()), Some(s));
        for bad in ["", "a.b", "a.b.c.d", "a..c"] {
            assert_eq!(Stream::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn names_of_topics_and_roles_never_change() {
        let names = [
            partition(&lane_topic("tenant", "alarms"), 1),
            Shard::FIRST.inbox_topic("tenant", "press-7"),
            Shard(1).commands_topic("tenant", "press-7"),
            Shard(1).reports_topic("tenant"),
            pack_topic("tenant", "anomaly", 7),
            gateway_role("press-7", "0123456789abcdef"),
        ];
        let all = [&names[..], &fleet_topics("tenant")].concat();
        Sample::named("topics.txt").check_bytes(all.join("\n") + "\n");
    }
}
