//! What the fleet knows about devices beyond their readings: labels, groups, rules and alerts. `[pure]`

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidegate_api::gateways::Names;
use tidegate_api::history::RuleLimit;
use tidegate_common::sys::text::escape;
use tidegate_config::labels::{self, DeviceLabels, Labels};
use tidegate_control::state::membership::record::Profile;
use tidegate_fleet::artifact::device_list::ListOwner;
use tidegate_readings::rules::{Rule, Severity};
use tidegate_readings::series::SeriesKey;

/// It is empty while the fleet is not known, so that history also answers without the broker.
#[derive(Default)]
pub struct FleetContext {
    pub names: Names,
    pub labels: Arc<DeviceLabels>,
    pub rules: Arc<Vec<Rule>>,
    pub gateways: BTreeMap<String, GatewayContext>,
    /// The devices that are expected to send, by their device list.
    pub listed: Vec<(ListOwner, Arc<[String]>)>,
}

#[derive(Default)]
pub struct GatewayContext {
    pub profile: Profile,
    /// When it was last connected, in Unix milliseconds. It is `None` while it is online.
    pub offline_since_ms: Option<i64>,
    /// Whether it or the sink has a critical problem, so that newer readings may be missing.
    pub has_failed: bool,
    /// The severity of the worst alert that fires, by the device's name as alerts spell it.
    pub severities: BTreeMap<String, Severity>,
    /// The series with an alert that fires, by device. Both names are as alerts spell them.
    pub firing: BTreeMap<String, BTreeSet<String>>,
}

impl FleetContext {
    pub fn gateway(&self, name: &str) -> &GatewayContext {
        static UNKNOWN: GatewayContext = GatewayContext {
            profile: Profile { groups: Vec::new(), labels: Labels::new(), is_metered: false },
            offline_since_ms: None,
            has_failed: false,
            severities: BTreeMap::new(),
            firing: BTreeMap::new(),
        };
        self.gateways.get(name).unwrap_or(&UNKNOWN)
    }

    pub fn has_list(&self, gateway: &str, owner: &ListOwner) -> bool {
        match owner {
            ListOwner::Gateway(name) => name == gateway,
            ListOwner::Group(group) => self.gateway(gateway).profile.groups.contains(group),
        }
    }

    pub fn device_labels(&self, gateway: &str, device: &str) -> &Labels {
        labels::of_device(&self.labels, gateway, device)
    }

    /// Returns the limits that the fleet's rules set for a series. Rules reach only the gateways that have joined.
    pub fn limits(&self, key: SeriesKey<'_>) -> Vec<RuleLimit> {
        let Some(GatewayContext { profile, .. }) = self.gateways.get(key.gateway) else { return Vec::new() };
        let labels = [self.device_labels(key.gateway, key.device), &profile.labels];
        let applies = |rule: &&Rule| {
            rule.enabled
                && (rule.above.is_some() || rule.below.is_some())
                && rule.selects_series(key.series)
                && rule.selects_gateway(key.gateway, &profile.groups)
                && rule.selects_device(key.device, &labels)
        };
        let to_limit = |rule: &Rule| RuleLimit {
            rule: rule.name.clone(),
            severity: rule.severity,
            above: rule.above,
            below: rule.below,
            condition: rule.precondition.as_ref().map(ToString::to_string),
        };
        self.rules.iter().filter(applies).map(to_limit).collect()
    }
}

impl GatewayContext {
    /// Returns whether newer readings may exist that the server does not get.
    pub fn is_out_of_reach(&self) -> bool {
        self.offline_since_ms.is_some() || self.has_failed
    }

    /// Returns the time up to which a device's last value is known to have held. Its last event came at `seen_ms`.
    pub fn known_until_ms(&self, seen_ms: i64, now_ms: i64) -> i64 {
        self.offline_since_ms.map_or(now_ms, |since_ms| since_ms.max(seen_ms + 1).min(now_ms))
    }

    pub fn is_firing(&self, device: &str, series: &str) -> bool {
        self.firing.get(&*escape(device)).is_some_and(|firing| firing.contains(&*escape(series)))
    }

    pub fn worst_alert(&self, device: &str) -> Option<Severity> {
        if self.severities.is_empty() {
            return None;
        }
        self.severities.get(&*escape(device)).copied()
    }
}
