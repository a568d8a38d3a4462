//! Gives history the fleet's `[[series]]` tables, adds the labels of devices to its answers, and applies alert rules to
//! what it has.

use std::sync::{Arc, Mutex, TryLockError};
use std::time::{Duration, Instant};

use super::question::{AnswerError, TablesOutcome, TablesQuestion};
use super::{dry_run, watched};
use crate::fleet::DescriptionsTopic;
use crate::fleet::state::descriptions::Descriptions;
use crate::history::query::Selection;
use crate::history::{History, HistoryError};
use tidegate_api::history::{Chart, DevicePage, DeviceView};
use tidegate_api::rules::{DryRun, Watched};
use tidegate_common::sys::clock::Clock;
use tidegate_config::labels::{self, DeviceLabels};
use tidegate_readings::rules::Rule;

/// Time for which an operator's change waits until history applies it, and then for the search of its series. Both
/// together are shorter than the time for which the relay waits.
const WAIT_MAX: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Cheap to clone. The methods that answer a question block on disk I/O.
#[derive(Clone)]
pub struct DescribedHistory {
    pub history: Arc<History>,
    pub topic: Arc<DescriptionsTopic>,
    clock: Clock,
    /// Allows one dry run at a time, so that other questions are still answered.
    dry_run_lock: Arc<Mutex<()>>,
}

impl DescribedHistory {
    pub fn new(history: Arc<History>, topic: Arc<DescriptionsTopic>, clock: Clock) -> Self {
        Self { history, topic, clock, dry_run_lock: Arc::default() }
    }

    /// Passes the fleet's tables on. While they are not known, history keeps those that it has saved.
    pub fn update_tables(&self) -> Option<Descriptions> {
        let current = self.topic.current().ok()?;
        self.history.set_tables(current.tables.clone());
        Some(current)
    }

    /// The search also finds a device by one of its labels, written as `name=value`.
    pub fn devices(&self, selection: Selection) -> Result<DevicePage, HistoryError> {
        let all = self.labels();
        let search = selection.name.to_lowercase();
        let is_match = |(name, value): (&String, &String)| {
            // Without `=`, "a" would find every device that has a place.
            let text = if search.contains('=') { format!("{name}={value}") } else { value.clone() };
            text.to_lowercase().contains(&search)
        };
        let found = labels::devices(&all).filter(|(.., labels)| !search.is_empty() && labels.iter().any(is_match));
        let also_found = found.map(|(gateway, device, _)| [gateway.clone(), device.clone()]).collect();
        let selection = Selection { also_found, ..selection };
        let mut page = self.history.devices(&selection)?;
        page.progress.cuts = self.history.cuts(selection.gateway.as_deref())?;
        for device in &mut page.items {
            add_labels(device, &all);
        }
        Ok(page)
    }

    pub fn chart(&self, selection: &Selection) -> Result<Option<Chart>, HistoryError> {
        let Some(mut chart) = self.history.chart(selection)? else { return Ok(None) };
        add_labels(&mut chart.device, &self.labels());
        chart.progress.cuts = self.history.cuts(Some(&chart.device.gateway))?;
        Ok(Some(chart))
    }

    pub fn follow_change(&self, question: TablesQuestion) -> Result<TablesOutcome, HistoryError> {
        let is_applied = self.wait_until_applied(question.version);
        let started = Instant::now();
        let mut unmatched = Vec::new();
        for table in question.new_tables.into_iter().take_while(|_| started.elapsed() < WAIT_MAX) {
            if !self.history.has_series_of(&table)? {
                unmatched.push(table);
            }
        }
        Ok(TablesOutcome { is_applied, unmatched, stored_from_ms: self.history.progress().stored_from_ms })
    }

    pub fn count_watched(&self, rules: &[Rule]) -> Result<Vec<Watched>, AnswerError> {
        Ok(watched::count(&self.history, &self.topic.rule_targets()?, rules)?)
    }

    pub fn dry_run(&self, rules: &[Rule]) -> Result<DryRun, AnswerError> {
        let turn = self.dry_run_lock.try_lock();
        if matches!(turn, Err(TryLockError::WouldBlock)) {
            return Err(AnswerError::DryRunInProgress);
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

    /// Returns no labels while they are not known, so that history also answers without the broker.
    fn labels(&self) -> Arc<DeviceLabels> {
        self.topic.current().map(|current| current.labels).unwrap_or_default()
    }
}

fn add_labels(view: &mut DeviceView, all: &DeviceLabels) {
    view.labels = labels::of_device(all, &view.gateway, &view.device).clone();
}
