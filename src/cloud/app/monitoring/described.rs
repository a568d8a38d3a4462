//! Gives history the fleet's `[[series]]` tables, adds labels and alerts to its answers, and applies alert rules to what
//! it has.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{QueryError, dry_run};
use parking_lot::Mutex;
use tidegate_alerts::{Alerts, EpisodeQuery, mark_episodes};
use tidegate_api::alerts::EpisodeList;
use tidegate_api::history::{Chart, Comparison, DevicePage, DeviceView};
use tidegate_api::rules::DryRun;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::text::escape;
use tidegate_control::DescriptionsTopic;
use tidegate_control::state::descriptions::Descriptions;
use tidegate_history::History;
use tidegate_history::context::{FleetContext, GatewayContext};
use tidegate_history::device_counts::{CountsByGateway, DeviceCounter};
use tidegate_history::key_values::{self, SiteRules};
use tidegate_history::listing::DeviceQuery;
use tidegate_history::query::Selection;
use tidegate_readings::rules::Rule;
use tidegate_readings::series::SeriesTable;

/// Time for which an operator's change waits until history applies it, and then for the search of its series.
const WAIT_MAX: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of alerts of one device in a list of devices, and in a chart.
const LISTED_ALERTS_MAX: usize = 3;
const CHARTED_ALERTS_MAX: usize = 50;

/// Cheap to clone. The methods that answer a question block on disk I/O.
#[derive(Clone)]
pub struct DescribedHistory {
    pub history: Arc<History>,
    topic: Arc<DescriptionsTopic>,
    alerts: Arc<Alerts>,
    clock: Clock,
    counter: Arc<DeviceCounter>,
    /// Allows one dry run at a time, so that other questions are still answered.
    dry_run_lock: Arc<Mutex<()>>,
}

pub struct TablesOutcome {
    pub is_applied: bool,
    /// The new tables that match no series.
    pub unmatched: Vec<SeriesTable>,
    /// When the oldest stored file was begun, in Unix milliseconds.
    pub stored_from_ms: Option<i64>,
}

impl DescribedHistory {
    pub fn new(history: Arc<History>, topic: Arc<DescriptionsTopic>, alerts: Arc<Alerts>, clock: Clock) -> Self {
        Self { history, topic, alerts, clock, counter: Arc::default(), dry_run_lock: Arc::default() }
    }

    /// Passes the fleet's tables on. While they are not known, history keeps those that it has saved.
    pub fn update_tables(&self) -> Option<Descriptions> {
        let current = self.topic.current().ok()?;
        self.history.set_tables(current.tables.clone());
        Some(current)
    }

    pub fn devices(&self, query: &DeviceQuery) -> Result<DevicePage, QueryError> {
        if query.group.is_some() || !query.labels.is_empty() {
            // An empty list would be a wrong answer while the fleet is not known.
            self.topic.rule_targets()?;
        }
        let mut page =
            self.history.devices(query, &FleetContext { listed: self.topic.listed_devices(), ..self.fleet() })?;
        page.progress.cuts = self.history.cuts(query.gateway.as_deref())?;
        self.add_alerts(&mut page.items, LISTED_ALERTS_MAX);
        Ok(page)
    }

    pub fn count_devices(&self) -> Result<Arc<CountsByGateway>, QueryError> {
        Ok(self.counter.count(&self.history)?)
    }

    /// Returns up to `limit` values for each of `gateways`.
    pub fn key_values(&self, gateways: Vec<String>, limit: usize) -> Result<Vec<Vec<DeviceView>>, QueryError> {
        let fleet = self.fleet();
        let mut all = Vec::new();
        for gateway in gateways {
            let local_rules = self.topic.local_rules(&gateway).map(|local| local.set.rules).unwrap_or_default();
            let mut values = key_values::choose(&self.history, &SiteRules { gateway, local_rules }, limit, &fleet)?;
            self.add_alerts(&mut values, CHARTED_ALERTS_MAX);
            for DeviceView { alerts, series, .. } in &mut values {
                alerts.retain(|open| {
                    open.alert.key.series.is_empty() || open.alert.key.series == escape(&series[0].name)
                });
            }
            all.push(values);
        }
        Ok(all)
    }

    pub fn chart(&self, selection: &Selection) -> Result<Option<Chart>, QueryError> {
        let Some(mut chart) = self.history.chart(selection, &self.fleet())? else { return Ok(None) };
        chart.progress.cuts = self.history.cuts(Some(&chart.device.gateway))?;
        let devices = std::slice::from_mut(&mut chart.device);
        self.add_alerts(devices, CHARTED_ALERTS_MAX);
        chart.has_all_episodes = mark_episodes(self.history.stored(), devices, &(chart.from_ms..chart.to_ms));
        Ok(Some(chart))
    }

    pub fn compare(&self, selection: &Selection, devices: &[[String; 2]]) -> Result<Comparison, QueryError> {
        let mut chart = self.history.compare(selection, devices, &self.fleet())?;
        chart.progress.cuts = self.history.cuts(None)?;
        self.add_alerts(&mut chart.items, CHARTED_ALERTS_MAX);
        chart.has_all_episodes = mark_episodes(self.history.stored(), &mut chart.items, &(chart.from_ms..chart.to_ms));
        Ok(chart)
    }

    /// `devices` is a pattern.
    pub fn episodes(
        &self,
        gateway: Option<&str>,
        group: Option<&str>,
        devices: &str,
        range_ms: Range<i64>,
    ) -> Result<EpisodeList, QueryError> {
        let mut gateways = gateway.map(|gateway| vec![gateway.to_owned()]);
        if let Some(group) = group {
            let targets = self.topic.rule_targets()?.gateways.into_iter();
            let members = targets.filter(|(_, target)| target.profile.groups.iter().any(|name| name == group));
            gateways =
                Some(members.map(|(id, _)| id).filter(|id| gateway.is_none_or(|gateway| gateway == id)).collect());
        }
        let gateways: Option<Vec<&str>> = gateways.as_ref().map(|ids| ids.iter().map(String::as_str).collect());
        let query = EpisodeQuery { gateways: gateways.as_deref(), devices, range_ms };
        Ok(self.alerts.episodes(self.history.stored(), &query))
    }

    /// Waits until history applies this `version` of the descriptions, which has added or changed `new_tables`.
    pub fn follow_change(&self, version: u64, new_tables: Vec<SeriesTable>) -> Result<TablesOutcome, QueryError> {
        let is_applied = self.wait_until_applied(version);
        let started = Instant::now();
        let mut unmatched = Vec::new();
        for table in new_tables.into_iter().take_while(|_| started.elapsed() < WAIT_MAX) {
            if !self.history.has_series_of(&table)? {
                unmatched.push(table);
            }
        }
        Ok(TablesOutcome { is_applied, unmatched, stored_from_ms: self.history.progress().stored_from_ms })
    }

    pub fn dry_run(&self, rules: &[Rule]) -> Result<DryRun, QueryError> {
        let turn = self.dry_run_lock.try_lock();
        if turn.is_none() {
            return Err(QueryError::DryRunInProgress);
        }
        Ok(dry_run::run(&self.history, &self.topic.rule_targets()?, rules, self.clock.unix_ms())?)
    }

    fn wait_until_applied(&self, version: u64) -> bool {
        let started = Instant::now();
        let is_applied = |current: Descriptions| current.version >= version && self.history.applies(&current.tables);
        while !self.update_tables().is_some_and(is_applied) {
            if started.elapsed() >= WAIT_MAX {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    }

    fn fleet(&self) -> FleetContext {
        let mut fleet = FleetContext { names: self.topic.gateway_names(), ..FleetContext::default() };
        if let Ok(current) = self.topic.current() {
            fleet.labels = current.labels;
            fleet.rules = current.rules;
        }
        for (name, target) in self.topic.rule_targets().map(|targets| targets.gateways).unwrap_or_default() {
            fleet.gateways.insert(name, GatewayContext { profile: target.profile, ..GatewayContext::default() });
        }
        for (name, since_ms) in self.topic.offline_gateways() {
            fleet.gateways.entry(name).or_default().offline_since_ms = Some(since_ms.cast_signed());
        }
        for name in self.topic.failed_gateways() {
            fleet.gateways.entry(name).or_default().has_failed = true;
        }
        if self.alerts.has_failed_sink() {
            fleet.gateways.values_mut().for_each(|gateway| gateway.has_failed = true);
        }
        for (name, severities) in self.alerts.severities() {
            fleet.gateways.entry(name).or_default().severities = severities;
        }
        for key in self.alerts.firing_keys().into_iter().filter(|key| !key.device.is_empty()) {
            fleet.gateways.entry(key.gateway).or_default().firing.entry(key.device).or_default().insert(key.series);
        }
        fleet
    }

    fn add_alerts(&self, devices: &mut [DeviceView], limit: usize) {
        for view in devices {
            view.alerts = self.alerts.firing_for(&view.gateway, &view.device, limit);
            // History needs ten minutes of readings for a pace, so a gateway can miss a value that history still holds.
            for open in view.alerts.iter().filter(|open| open.alert.is_unjudged()) {
                if let Some(series) =
                    view.series.iter_mut().find(|series| open.alert.key.series == escape(&series.name))
                {
                    series.is_stale = true;
                }
            }
        }
    }
}
