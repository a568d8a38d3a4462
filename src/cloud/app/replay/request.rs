//! Validates a replay request and turns it into a [`ReplayPlan`]. `[pure]`

use crate::stream::{Filter, FilterError};
pub use tidegate_api::replays::ReplayRequest;
use tidegate_common::event::Timestamp;
use tidegate_common::event::time::TimeError;
use tidegate_config::EPISODES_LANE;
use tidegate_pulsar::names;
use tidegate_topics::EntryId;

/// Default replay rate in events per second, chosen to be small compared with live traffic on a broker.
const DEFAULT_RATE: u32 = 10_000;

/// Highest rate that a replay may request, in events per second.
const RATE_MAX: u32 = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeBound {
    /// Unbounded: the first or last entry of the topic.
    Open,
    /// A publish time, in milliseconds since the Unix epoch.
    Time(i64),
    /// An entry ID. Exclusive as a start, inclusive as an end.
    Position(EntryId),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// Events are only counted.
    Count,
    /// Events are streamed to the client in the HTTP response.
    Download,
    /// Events are copied to the named topic.
    Topic(String),
}

/// A validated [`ReplayRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayPlan {
    /// Fully qualified name of the source topic.
    pub topic: String,
    /// Partition to read, or `None` for all partitions.
    pub partition: Option<u32>,
    pub from: RangeBound,
    pub to: RangeBound,
    pub filter: Filter,
    pub target: Target,
    /// Maximum number of events to read per second.
    pub rate: u32,
}

impl ReplayPlan {
    /// Returns the last part of the topic name, which is used as the lane in NDJSON output.
    pub fn lane(&self) -> &str {
        self.topic.rsplit('/').next().unwrap_or_default()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    #[error("specify either a lane or a topic to replay, not both")]
    LaneAndTopic,
    #[error("lane {lane:?} does not exist; use one of: {}", lanes.join(", "))]
    UnknownLane { lane: String, lanes: Vec<String> },
    #[error("the lane to replay is missing; use one of: {}", lanes.join(", "))]
    MissingLane { lanes: Vec<String> },
    #[error("the request names no lane, topic, range, filter or target; to count all events of {topic}, name it")]
    EmptyRequest { topic: String },
    #[error("`{field}` is empty; give a value, or omit it")]
    EmptyField { field: &'static str },
    #[error(transparent)]
    Filter(#[from] FilterError),
    #[error("the replay rate {0} is out of range; use 1 to {RATE_MAX} events per second")]
    Rate(u32),
    #[error("{0}, or use an entry ID such as 1042:17")]
    Bound(#[from] TimeError),
    #[error("the time range is empty: `from` must be earlier than `to`")]
    EmptyRange,
    #[error("{name:?} is not a valid topic name; use persistent://tenant/namespace/name")]
    TopicName { name: String },
    #[error("the topic {name:?} is outside this server's tenant {tenant:?}; use persistent://{tenant}/namespace/name")]
    OtherTenant { name: String, tenant: String },
    #[error("cannot replay {topic}, because its namespace holds the fleet's secrets; replay a lane instead")]
    SecretSource { topic: String },
    #[error(
        "cannot replay into Tidegate's own topic {topic}, where events would count as duplicates or corrupt state; use \
         another namespace, such as persistent://{tenant}/replays/name"
    )]
    ReservedTarget { topic: String, tenant: String },
    #[error("a topic cannot be copied into itself")]
    TargetIsSource,
}

/// Validates `request` for a cloud with this `tenant` and these `lanes`.
pub fn plan(request: &ReplayRequest, tenant: &str, lanes: &[String]) -> Result<ReplayPlan, PlanError> {
    let topic = source_topic(request, tenant, lanes)?;
    reject_empty_fields(request)?;
    let filter = build_filter(request)?;
    let rate = request.rate.unwrap_or(DEFAULT_RATE);
    if !(1..=RATE_MAX).contains(&rate) {
        return Err(PlanError::Rate(rate));
    }
    let from = parse_bound(request.from.as_deref())?;
    let to = parse_bound(request.to.as_deref())?;
    if let (RangeBound::Time(from_ms), RangeBound::Time(to_ms)) = (from, to)
        && from_ms >= to_ms
    {
        return Err(PlanError::EmptyRange);
    }
    let target = match request.target.as_deref() {
        None | Some("count") => Target::Count,
        Some("download") => Target::Download,
        Some(name) => Target::Topic(validate_target(name, tenant, &topic)?),
    };
    let selects_all = from == RangeBound::Open && to == RangeBound::Open && filter == Filter::default();
    if selects_all && request.lane.is_none() && request.topic.is_none() && request.target.is_none() {
        return Err(PlanError::EmptyRequest { topic });
    }
    Ok(ReplayPlan { topic, partition: request.partition, from, to, filter, target, rate })
}

fn source_topic(request: &ReplayRequest, tenant: &str, lanes: &[String]) -> Result<String, PlanError> {
    let lane = match (&request.lane, &request.topic) {
        (Some(_), Some(_)) => return Err(PlanError::LaneAndTopic),
        (None, Some(topic)) if topic.contains('/') => return replayable_topic(topic, tenant),
        // A topic without a namespace is taken for a lane.
        (Some(lane), None) | (None, Some(lane)) => lane,
        (None, None) => match lanes {
            [only_lane] => only_lane,
            [only_configured, built_in] if built_in == EPISODES_LANE => only_configured,
            _ => return Err(PlanError::MissingLane { lanes: lanes.to_vec() }),
        },
    };
    if !lanes.contains(lane) {
        return Err(PlanError::UnknownLane { lane: lane.clone(), lanes: lanes.to_vec() });
    }
    Ok(names::lane_topic(tenant, lane))
}

/// An unset variable in a script must not start a replay of the whole topic.
fn reject_empty_fields(request: &ReplayRequest) -> Result<(), PlanError> {
    for (field, value) in [
        ("from", &request.from),
        ("to", &request.to),
        ("gateway", &request.gateway),
        ("device", &request.device),
        ("type", &request.ty),
    ] {
        if value.as_deref() == Some("") {
            return Err(PlanError::EmptyField { field });
        }
    }
    Ok(())
}

fn build_filter(request: &ReplayRequest) -> Result<Filter, FilterError> {
    let mut filter = Filter {
        gateway: request.gateway.as_deref().map(Box::from),
        device: request.device.as_deref().map(Box::from),
        ty: request.ty.as_deref().map(Box::from),
        ..Filter::default()
    };
    for (path, value) in &request.conditions {
        filter.require(path, value)?;
    }
    Ok(filter)
}

fn parse_bound(text: Option<&str>) -> Result<RangeBound, PlanError> {
    let Some(text) = text else { return Ok(RangeBound::Open) };
    if let Some(position) = parse_entry_id(text) {
        return Ok(RangeBound::Position(position));
    }
    Ok(RangeBound::Time(Timestamp::parse(text)?.unix_ms()))
}

fn parse_entry_id(text: &str) -> Option<EntryId> {
    let (ledger, entry) = text.split_once(':')?;
    Some(EntryId { ledger: ledger.parse().ok()?, entry: entry.parse().ok()? })
}

/// Normalizes a topic name to `persistent://tenant/namespace/topic`. The scheme is optional in the input.
///
/// Fails for a topic of another tenant. The cloud's role may be a superuser, but its operators run only this fleet.
fn qualify_topic(name: &str, tenant: &str) -> Result<String, PlanError> {
    let path = name.strip_prefix("persistent://").unwrap_or(name);
    let parts: Vec<&str> = path.split('/').collect();
    let is_valid_part = |part: &&str| !part.is_empty() && part.chars().all(|c| !c.is_whitespace() && !c.is_control());
    if parts.len() != 3 || !parts.iter().all(is_valid_part) {
        return Err(PlanError::TopicName { name: name.to_owned() });
    }
    if parts[0] != tenant {
        return Err(PlanError::OtherTenant { name: name.to_owned(), tenant: tenant.to_owned() });
    }
    Ok(format!("persistent://{path}"))
}

/// Returns the namespace of a name that [`qualify_topic`] has returned.
fn namespace_of(topic: &str) -> &str {
    topic.rsplit('/').nth(1).unwrap_or_default()
}

/// Returns whether the topics in `namespace` hold secrets or control state.
fn is_control_namespace(namespace: &str) -> bool {
    [names::REPORTS, names::ROLLOUTS].contains(&namespace) || names::Shard::of_namespace(namespace).is_some()
}

fn replayable_topic(name: &str, tenant: &str) -> Result<String, PlanError> {
    let topic = qualify_topic(name, tenant)?;
    if is_control_namespace(namespace_of(&topic)) {
        return Err(PlanError::SecretSource { topic });
    }
    Ok(topic)
}

/// Validates the target topic, which must be outside Tidegate's own namespaces.
///
/// Events copied into a lane would show up as duplicates in the audit and reach the lane's other consumers twice. The
/// other namespaces hold the control state of the gateways and the cloud.
fn validate_target(name: &str, tenant: &str, source: &str) -> Result<String, PlanError> {
    let topic = qualify_topic(name, tenant)?;
    let namespace = namespace_of(&topic);
    if is_control_namespace(namespace) || [names::TELEMETRY, names::MODELS].contains(&namespace) {
        return Err(PlanError::ReservedTarget { topic, tenant: tenant.to_owned() });
    }
    if topic == source {
        return Err(PlanError::TargetIsSource);
    }
    Ok(topic)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(json: &str) -> Result<ReplayPlan, Box<dyn std::error::Error>> {
        Ok(super::plan(&serde_json::from_str(json)?, "t", &["alarms".into(), "telemetry".into()])?)
    }

    #[test]
    fn only_configured_lane_is_the_default_beside_the_built_in_one() {
        let request = serde_json::from_str(r#"{"target":"count"}"#).unwrap();
        let made = super::plan(&request, "t", &["telemetry".into(), EPISODES_LANE.into()]).unwrap();
        assert_eq!(made.lane(), "telemetry");
    }

    #[test]
    fn replay_request_parses_source_filter_and_target() {
        let made = plan(
            r#"{"lane":"alarms","from":"2026-01-31T12:00:00Z","to":"7:9",
                "gateway":"a","where":{"$.x":"1"},"target":"download"}"#,
        )
        .unwrap();
        assert_eq!((made.topic.as_str(), made.lane()), ("persistent://t/telemetry/alarms", "alarms"));
        assert_eq!(made.from, RangeBound::Time(1_769_860_800_000));
        assert_eq!(made.to, RangeBound::Position(EntryId { ledger: 7, entry: 9 }));
        assert_eq!((made.filter.data.len(), made.target, made.rate), (1, Target::Download, DEFAULT_RATE));
        let short = plan(r#"{"topic":"t/b/c","target":"persistent://t/replays/x"}"#).unwrap();
        assert_eq!(short.topic, "persistent://t/b/c");
        assert_eq!(short.target, Target::Topic("persistent://t/replays/x".into()));
        assert_eq!(plan(r#"{"topic":"alarms"}"#).unwrap().target, Target::Count);
    }

    #[test]
    fn invalid_replay_request_is_rejected_with_alternatives() {
        for (json, part) in [
            ("{}", "alarms, telemetry"),
            (r#"{"lane":"x"}"#, "alarms, telemetry"),
            (r#"{"lane":"alarms","topic":"a/b/c"}"#, "not both"),
            (r#"{"topic":"non-persistent://a/b/c"}"#, "persistent://tenant"),
            (r#"{"topic":"a/b"}"#, "persistent://tenant"),
            (r#"{"lane":"alarms","from":"yesterday"}"#, "1042:17"),
            (r#"{"lane":"alarms","from":"2026-01-31T12:00:00Z","to":"2026-01-31T12:00:00Z"}"#, "range is empty"),
            (r#"{"lane":"alarms","rate":0}"#, "rate 0 is out of range; use 1 to"),
            (r#"{"lane":"alarms","target":"t/telemetry/telemetry"}"#, "t/replays"),
            (r#"{"lane":"alarms","target":"persistent://t/rollouts/config"}"#, "t/replays"),
            (r#"{"topic":"t/b/c","target":"t/b/c"}"#, "itself"),
            (r#"{"lane":"alarms","target":"other/rollouts/keys"}"#, "outside this server's tenant"),
            (r#"{"lane":"alarms","target":"t2/replays/x"}"#, "outside this server's tenant"),
            (r#"{"topic":"persistent://other/telemetry/alarms"}"#, "outside this server's tenant"),
            (r#"{"topic":"t/rollouts/keys"}"#, "secrets"),
            (r#"{"topic":"persistent://t/control/inbox-a"}"#, "secrets"),
            (r#"{"topic":"persistent://t/control-7/inbox-a"}"#, "secrets"),
            (r#"{"lane":"alarms","where":{"x":"1"}}"#, "invalid JSON path"),
            (r#"{"lane":"alarms","from":""}"#, "`from` is empty"),
            (r#"{"lane":"alarms","device":""}"#, "`device` is empty"),
            (r#"{"line":"alarms"}"#, "unknown field"),
        ] {
            let error = plan(json).unwrap_err().to_string();
            assert!(error.contains(part), "{json}: {error}");
        }
    }
}
