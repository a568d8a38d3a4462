//! The delivery audit of a sink: `/v1/audit`. `[pure]`

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ages::Dated;

/// Response body of `/v1/audit`. The invariant is: acknowledged = delivered + reported lost + waiting + accepted +
/// missing + kept + expired. A gateway's raw events form a stream of the lane `_raw`, as of its last heartbeat.
/// The MQTT messages that it has acknowledged and refused form one of the lane `_refused`, where held ones wait.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Audit"))]
pub struct AuditResponse {
    pub sink: String,
    pub totals: Totals,
    pub streams: Vec<StreamView>,
    /// Number of streams omitted because of the response limit.
    pub streams_left_out: usize,
    /// The events that failed the check of their sender since this process started. No counter above includes them.
    pub forged: Vec<ForgedEvents>,
    /// The reasons why events or reports are not being read. The counters may then lack any number of events.
    pub problems: Vec<String>,
    /// The gateways that have not reported since the server was restored. The counters lack their later events.
    pub unheard: Vec<UnheardGateway>,
    /// The files of the sink that are damaged or missing. The counters still have their events as delivered.
    pub damaged: Vec<String>,
    #[serde(default)]
    pub offline: OfflineGateways,
}

/// The joined gateways that are offline. The counters lack the events that they have accepted since their last report.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct OfflineGateways {
    pub count: usize,
    /// The 20 that have been offline for the longest time.
    pub items: Vec<OfflineGateway>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct OfflineGateway {
    pub gateway: String,
    /// Time of the last report, or null if none is known.
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub last_seen_at: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct UnheardGateway {
    pub gateway: String,
    /// The time of the backup.
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub since: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "AuditTotals"))]
pub struct Totals {
    pub streams: usize,
    /// Number of streams that an operator has closed. No other counter includes them.
    pub closed_streams: usize,
    #[serde(flatten)]
    pub counters: Counters,
    /// Number of stored events without a gateway sequence number. `None` when filtering by gateway, because they belong
    /// to no gateway.
    pub without_stream: Option<u64>,
}

/// Numbers of events, except for `unknown_ends`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Counters {
    /// Events that a gateway is known to have accepted.
    pub acknowledged: u64,
    /// Events that the sink has stored.
    pub delivered: u64,
    /// Events that a gateway has reported as lost.
    pub reported_lost: u64,
    /// Events that are still on their way to the sink.
    pub waiting: u64,
    /// Missing events whose loss an operator has accepted.
    pub accepted: u64,
    /// Events that nothing accounts for.
    pub missing: u64,
    /// Raw events that are only on a gateway's disk. Summaries are delivered in their place.
    pub kept: u64,
    /// Raw events that have yielded their space on a gateway before anybody fetched them.
    pub expired: u64,
    pub unknown_ends: u64,
    pub duplicates_removed: u64,
    pub order_violations: u64,
    pub unchecked: u64,
}

/// The audit of one lane of one gateway.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "StreamAudit"))]
pub struct StreamView {
    pub gateway: String,
    pub lane: String,
    /// The lowest and the highest known sequence number.
    pub first: u64,
    pub last: u64,
    #[serde(flatten)]
    pub counters: Counters,
    /// The events that wait, as of the report that has told of them. Null if no report of the gateway is known.
    pub backlog: Option<Dated<u64>>,
    /// Lost events, broken down by reason.
    pub lost: BTreeMap<Box<str>, u64>,
    pub runs: Vec<RunSummary>,
    /// In the lane `_refused`, the sender of the newest held message, unless it is anonymous.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_sender: Option<String>,
    /// `None` until an event has arrived.
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub first_at: Option<String>,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub last_at: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct RunSummary {
    pub run: Box<str>,
    pub first: u64,
    /// Highest sequence number that the run is known to have assigned.
    pub last: u64,
    /// Whether the gateway stopped cleanly after `last`. A crash looks like a copy of a running gateway.
    pub end_known: bool,
    pub missing: u64,
    /// The first few inclusive ranges of sequence numbers that hold missing events.
    pub missing_ranges: Vec<(u64, u64)>,
}

/// Events of one gateway and lane that failed the check of their sender.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ForgedEvents {
    /// The gateway that the events name. Empty if they name none, or if there are too many names to list.
    pub gateway: String,
    pub lane: String,
    pub reason: ForgeryReason,
    /// The likely cause and the remedy.
    pub advice: String,
    pub events: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum ForgeryReason {
    Untagged,
    WrongTag,
    Revoked,
    NotJoined,
}

impl ForgeryReason {
    /// Returns the machine-readable reason.
    pub fn code(self) -> &'static str {
        self.into()
    }

    /// Returns the cause and the remedy.
    pub fn advice(self) -> &'static str {
        match self {
            Self::Untagged | Self::WrongTag => {
                "another client of the broker uses this gateway's name; look for a stolen or misnamed gateway"
            }
            Self::Revoked => {
                "somebody with a revoked or replaced tag secret can still write to the broker; check its permissions"
            }
            Self::NotJoined => "the sender has not joined; let it join, or set join.required = false",
        }
    }
}

/// Request body of `/v1/audit/accept` and `/v1/audit/close`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "AuditActionRequest"))]
#[serde(deny_unknown_fields)]
pub struct ActionRequest {
    /// A gateway's name, or a prefix of names followed by `*`.
    pub gateway: String,
    pub lane: Option<String>,
    pub sink: Option<String>,
    pub reason: String,
}

/// Response of `/v1/audit/accept` and `/v1/audit/close`: how many streams and events the action has changed.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "AuditActionResult"))]
pub struct ActionResult {
    pub streams: u64,
    pub events: u64,
}
