//! Validates a replay request and turns it into a [`ReplayPlan`]. [pure]

use crate::stream::Filter;
use crate::topics::EntryId;
pub use tidegate_api::replays::ReplayRequest;
use tidegate_common::event::Timestamp;
use tidegate_pulsar::names;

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

/// Validates the request against the configured `lanes`. The error is a message for the client.
pub fn plan(request: &ReplayRequest, tenant: &str, lanes: &[&str]) -> Result<ReplayPlan, String> {
    let topic = source(request, tenant, lanes)?;
    // An unset variable in a script must not start a replay of the whole topic.
    let fields = [
        ("from", &request.from),
        ("to", &request.to),
        ("gateway", &request.gateway),
        ("device", &request.device),
        ("type", &request.ty),
    ];
    if let Some((name, _)) = fields.iter().find(|(_, value)| value.as_deref() == Some("")) {
        return Err(format!("`{name}` is empty; give a value, or omit it"));
    }
    let own = |text: &Option<String>| text.as_deref().map(Into::into);
    let mut filter = Filter {
        gateway: own(&request.gateway),
        device: own(&request.device),
        ty: own(&request.ty),
        ..Filter::default()
    };
    for (path, value) in &request.conditions {
        filter.require(path, value).map_err(|e| e.to_string())?;
    }
    let rate = request.rate.unwrap_or(DEFAULT_RATE);
    if !(1..=RATE_MAX).contains(&rate) {
        return Err(format!("the replay rate {rate} is out of range; use 1 to {RATE_MAX} events per second"));
    }
    let (from, to) = (parse_bound(request.from.as_deref())?, parse_bound(request.to.as_deref())?);
    if let (RangeBound::Time(from), RangeBound::Time(to)) = (from, to)
        && from >= to
    {
        return Err("the time range is empty: `from` must be earlier than `to`".to_owned());
    }
    let target = match request.target.as_deref() {
        None | Some("count") => Target::Count,
        Some("download") => Target::Download,
        Some(name) => Target::Topic(validate_target(name, tenant, &topic)?),
    };
    let is_whole = (from, to) == (RangeBound::Open, RangeBound::Open) && filter == Filter::default();
    if is_whole && request.lane.is_none() && request.topic.is_none() && request.target.is_none() {
        return Err(format!(
            "the request names no lane, topic, range, filter or target; to count all events of {topic}, name it"
        ));
    }
    Ok(ReplayPlan { topic, partition: request.partition, from, to, filter, target, rate })
}

fn source(request: &ReplayRequest, tenant: &str, lanes: &[&str]) -> Result<String, String> {
    let known = || lanes.join(", ");
    match (&request.lane, &request.topic) {
        (Some(_), Some(_)) => Err("specify either a lane or a topic to replay, not both".to_owned()),
        (None, Some(topic)) if topic.contains('/') => replayable_topic(topic, tenant),
        (Some(lane), None) | (None, Some(lane)) => match lanes.contains(&lane.as_str()) {
            true => Ok(names::lane_topic(tenant, lane)),
            false => Err(format!("lane {lane:?} does not exist; use one of: {}", known())),
        },
        (None, None) => match lanes {
            [lane] => Ok(names::lane_topic(tenant, lane)),
            _ => Err(format!("the lane to replay is missing; use one of: {}", known())),
        },
    }
}

fn parse_bound(text: Option<&str>) -> Result<RangeBound, String> {
    let Some(text) = text else { return Ok(RangeBound::Open) };
    let place = || {
        let (ledger, entry) = text.split_once(':')?;
        Some(EntryId { ledger: ledger.parse().ok()?, entry: entry.parse().ok()? })
    };
    if let Some(place) = place() {
        return Ok(RangeBound::Position(place));
    }
    let time = Timestamp::parse(text).map_err(|e| format!("{e}, or use an entry ID such as 1042:17"))?;
    Ok(RangeBound::Time(time.unix_ms()))
}

/// Normalizes a topic name to `persistent://tenant/namespace/topic`. The scheme is optional in the input.
///
/// Fails for a topic of another tenant. The cloud's role may be a superuser, but its operators run only this fleet.
fn qualify_topic(name: &str, tenant: &str) -> Result<String, String> {
    let short = name.strip_prefix("persistent://").unwrap_or(name);
    let is_part = |part: &str| !part.is_empty() && part.chars().all(|c| !c.is_whitespace() && !c.is_control());
    if short.split('/').count() != 3 || !short.split('/').all(is_part) || short.contains("://") {
        return Err(format!("{name:?} is not a valid topic name; use persistent://tenant/namespace/name"));
    }
    if short.split('/').next() != Some(tenant) {
        return Err(format!(
            "the topic {name:?} is outside this cloud's tenant {tenant:?}; use persistent://{tenant}/namespace/name"
        ));
    }
    Ok(format!("persistent://{short}"))
}

/// Returns whether `topic` holds secrets or control state.
fn is_control_topic(topic: &str) -> bool {
    let is_control = |of| [names::REPORTS, names::ROLLOUTS].contains(&of) || names::Shard::of_namespace(of).is_some();
    topic.rsplit('/').nth(1).is_some_and(is_control)
}

fn replayable_topic(name: &str, tenant: &str) -> Result<String, String> {
    match qualify_topic(name, tenant)? {
        topic if is_control_topic(&topic) => Err(format!(
            "cannot replay {topic}, because its namespace holds the fleet's secrets; replay a lane instead"
        )),
        topic => Ok(topic),
    }
}

/// Validates the target topic, which must be outside Tidegate's own namespaces.
///
/// Events copied into a lane would show up as duplicates in the audit and reach the lane's other consumers twice. The
/// other namespaces hold the control state of the gateways and the cloud.
fn validate_target(name: &str, tenant: &str, source: &str) -> Result<String, String> {
    let topic = qualify_topic(name, tenant)?;
    let ours = [names::TELEMETRY, names::MODELS, names::CLOUD];
    if is_control_topic(&topic)
        || ours.iter().any(|namespace| topic.starts_with(&format!("persistent://{tenant}/{namespace}/")))
    {
        return Err(format!(
            "cannot replay into Tidegate's own topic {topic}, where events would count as duplicates or corrupt \
             state; use another namespace, such as persistent://{tenant}/replays/name"
        ));
    }
    if topic == source {
        return Err("a topic cannot be copied into itself".to_owned());
    }
    Ok(topic)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(json: &str) -> Result<ReplayPlan, String> {
        super::plan(&serde_json::from_str(json).map_err(|e| e.to_string())?, "t", &["alarms", "telemetry"])
    }

    #[test]
    fn replay_request_parses_source_filter_and_target() {
        let made = plan(
            r#"{"lane":"alarms","from":"2026-01-31T12:00:00Z","to":"7:9","gateway":"a","where":{"$.x":"1"},"target":"download"}"#,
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
            (r#"{"lane":"alarms","target":"other/rollouts/keys"}"#, "outside this cloud's tenant"),
            (r#"{"lane":"alarms","target":"t2/replays/x"}"#, "outside this cloud's tenant"),
            (r#"{"topic":"persistent://other/telemetry/alarms"}"#, "outside this cloud's tenant"),
            (r#"{"topic":"t/rollouts/keys"}"#, "secrets"),
            (r#"{"topic":"persistent://t/control/inbox-a"}"#, "secrets"),
            (r#"{"topic":"persistent://t/control-7/inbox-a"}"#, "secrets"),
            (r#"{"lane":"alarms","where":{"x":"1"}}"#, "invalid JSON path"),
            (r#"{"lane":"alarms","from":""}"#, "`from` is empty"),
            (r#"{"lane":"alarms","device":""}"#, "`device` is empty"),
            (r#"{"line":"alarms"}"#, "unknown field"),
        ] {
            let error = plan(json).unwrap_err();
            assert!(error.contains(part), "{json}: {error}");
        }
    }
}
