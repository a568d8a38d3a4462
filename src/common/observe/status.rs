//! Uplink status for the status page. The lane tasks write it and the HTTP API reads it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{Notify, watch};

/// State of one lane's link to the broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, strum::IntoStaticStr)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum LinkState {
    /// No uplink is configured, so events are only buffered on disk.
    #[default]
    Off,
    Connecting,
    /// Connected and delivering events.
    Up,
    /// The last connection attempt failed, and the lane is waiting to retry.
    Down,
    /// Delivery is paused by quiet hours or a data limit.
    #[serde(rename = "held")]
    #[strum(serialize = "held")]
    Paused,
}

/// Status of one lane's connection to the broker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct LinkStatus {
    pub state: LinkState,
    /// When `state` last changed, in ms since the Unix epoch.
    pub since_ms: i64,
    /// The most recent error message, including its remedy. It goes a minute after the link has recovered.
    pub last_error: Option<String>,
    /// When `last_error` occurred, in ms since the Unix epoch.
    pub last_error_ms: Option<i64>,
    /// Explains why delivery is paused (quiet hours or a data limit) and when it will resume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused_by: Option<String>,
    /// The cluster that the lane delivers to, if standby clusters are configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// Number of events sent to the broker but not yet confirmed.
    pub in_flight: u64,
    /// Number of events that wait to be sent together (`linger`).
    pub lingering: u64,
    /// IP bytes sent and received since startup, including failed connection attempts.
    pub wire_bytes: u64,
    /// IP bytes that the lane sent and received today, if a data limit is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wire_bytes_today: Option<u64>,
    /// IP bytes that the lane sent and received this month, if a data limit is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wire_bytes_month: Option<u64>,
    /// Warning shown for some minutes after another gateway was found to publish with the same identity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duplicate_identity: Option<String>,
    /// A problem that does not stop delivery but should be fixed, such as deduplication being disabled on the broker.
    pub warning: Option<String>,
}

/// IP bytes that lanes, control link, model downloads and failover probes sent and received together. The data limits
/// of `[uplink]` apply to these numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Traffic {
    /// Bytes since startup.
    pub wire_bytes: u64,
    /// Bytes today, if a data limit is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wire_bytes_today: Option<u64>,
    /// Bytes this month, if a data limit is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wire_bytes_month: Option<u64>,
}

/// How a gateway that has a join token, or has joined, stands with its cloud.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct MembershipStatus {
    /// "joining", "pending" (waits for approval), "joined", "revoked" or "refused".
    pub state: &'static str,
    /// ID of the gateway key.
    pub key: String,
    /// ID of the machine. Empty if it has none.
    pub hardware: String,
    /// Whether the key was registered on another machine.
    pub is_clone: bool,
    /// Why the gateway does not deliver or cannot renew its credentials, with the remedy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A failure of a lane that new credentials or a new trust bundle may end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrokerFailure {
    /// The token, a permission or a certificate was not accepted.
    Denied,
    LongOutage,
    /// The broker has lost events that it confirmed, and so perhaps the gateway's registration.
    Rewound,
}

/// Provides the current traffic of one lane, or for `None` that of the whole link.
pub trait TrafficSource: std::fmt::Debug + Send + Sync {
    fn traffic(&self, lane: Option<&str>) -> Traffic;
}

/// Shared map from lane name to link status. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Links {
    lanes: Arc<Mutex<BTreeMap<String, LinkStatus>>>,
    duplicate_identity: Arc<Notify>,
    lane_connected: Arc<Notify>,
    failures: watch::Sender<Option<BrokerFailure>>,
    renewal_ended: Arc<Notify>,
    tag_generation: watch::Sender<String>,
    membership: Arc<Mutex<Option<MembershipStatus>>>,
    traffic: Arc<Mutex<Option<Box<dyn TrafficSource>>>>,
}

impl Links {
    pub fn update(&self, lane: &str, change: impl FnOnce(&mut LinkStatus)) {
        let mut lanes = self.lanes.lock();
        let link = lanes.entry(lane.to_owned()).or_default();
        let was_known = link.duplicate_identity.is_some();
        let was_up = link.state == LinkState::Up;
        change(link);
        if !was_up && link.state == LinkState::Up {
            self.lane_connected.notify_one();
        }
        if !was_known && link.duplicate_identity.is_some() {
            self.duplicate_identity.notify_one();
        }
    }

    pub fn remove(&self, lane: &str) {
        self.lanes.lock().remove(lane);
    }

    pub fn snapshot(&self) -> BTreeMap<String, LinkStatus> {
        let mut lanes = self.lanes.lock().clone();
        for (lane, link) in &mut lanes {
            let Traffic { wire_bytes, wire_bytes_today, wire_bytes_month } = self.traffic(Some(lane));
            link.wire_bytes = wire_bytes;
            link.wire_bytes_today = wire_bytes_today;
            link.wire_bytes_month = wire_bytes_month;
        }
        lanes
    }

    pub fn set_traffic_source(&self, source: impl TrafficSource + 'static) {
        *self.traffic.lock() = Some(Box::new(source));
    }

    /// See [`TrafficSource`].
    pub fn traffic(&self, lane: Option<&str>) -> Traffic {
        let source = self.traffic.lock();
        source.as_ref().map(|source| source.traffic(lane)).unwrap_or_default()
    }

    pub fn report_failure(&self, failure: BrokerFailure) {
        self.failures.send_replace(Some(failure));
    }

    /// Returns a receiver that changes with each [`Self::report_failure`].
    pub fn failures(&self) -> watch::Receiver<Option<BrokerFailure>> {
        self.failures.subscribe()
    }

    /// Reports [`BrokerFailure::Rewound`], and completes at the next [`Self::renewal_ended`].
    pub async fn renew_after_rewind(&self) {
        let ended = self.renewal_ended.notified();
        self.report_failure(BrokerFailure::Rewound);
        ended.await;
    }

    /// Announces the end of an attempt to renew, whatever its result.
    pub fn renewal_ended(&self) {
        self.renewal_ended.notify_waiters();
    }

    /// Records that no lane uses the tag secrets of another generation any more.
    pub fn set_tag_generation(&self, generation: String) {
        self.tag_generation.send_if_modified(|known| std::mem::replace(known, generation) != *known);
    }

    /// Returns the generation of the tag secrets that the lanes use. It is empty if they have none.
    pub fn tag_generation(&self) -> watch::Receiver<String> {
        self.tag_generation.subscribe()
    }

    pub fn set_membership(&self, status: Option<MembershipStatus>) {
        *self.membership.lock() = status;
    }

    pub fn membership(&self) -> Option<MembershipStatus> {
        self.membership.lock().clone()
    }

    /// Completes when a lane has connected since this last completed. Only one task may wait.
    pub async fn lane_connected(&self) {
        self.lane_connected.notified().await;
    }

    /// Completes when a lane has found a duplicate identity since this last completed. Only one task may wait.
    pub async fn duplicate_identity_found(&self) {
        self.duplicate_identity.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uplink_status_updates_for_one_lane_accumulate_in_its_snapshot() {
        let links = Links::default();
        links.clone().update("alarms", |l| l.state = LinkState::Up);
        links.update("alarms", |l| l.in_flight = 3);
        assert_eq!(links.snapshot()["alarms"].state, LinkState::Up);
        assert_eq!(links.snapshot()["alarms"].in_flight, 3);
    }
}
