//! Chooses the few values that stand for a site, without any setup.

use std::cmp::Reverse;

use rusqlite::Result;

use super::context::FleetContext;
use super::database::Database;
use super::database::catalog::DeviceRow;
use super::freshness::Freshness;
use super::visibility::tables_of;
use super::{History, HistoryError, device, drawing};
use tidegate_api::history::{DeviceState, DeviceView};
use tidegate_readings::rules::{Rule, Severity};
use tidegate_readings::series::SeriesTables;

/// The start page asks for 50 sites every few seconds. So only the series of this many devices of a site are looked at,
/// the worst and the named devices first.
const DEVICES_MAX: usize = 64;

/// A site, with the rules in its gateway's configuration.
pub struct SiteRules {
    pub gateway: String,
    pub local_rules: Vec<Rule>,
}

/// Why a series is shown. The strongest reason comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    /// It has the severity of its device's worst alert.
    Firing(Reverse<Option<Severity>>),
    /// Its device is stale, and this series stands for the whole device.
    Stale,
    Watched,
    Named,
    OfNamedDevice,
    Other,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    reason: Reason,
    /// Its place among its device's series, so that each device gets a turn.
    turn: usize,
    device_index: usize,
    series: String,
}

/// Returns up to `limit` last values of a site. Each is a device with one series.
pub fn choose(
    history: &History,
    site: &SiteRules,
    limit: usize,
    fleet: &FleetContext,
) -> Result<Vec<DeviceView>, HistoryError> {
    let now_ms = history.clock.unix_ms();
    history.with_database(|database| {
        let database = &*database;
        let tables = database.tables();
        let devices = first_devices(database, &site.gateway, fleet, now_ms)?;
        let mut candidates = Vec::new();
        for (device_index, (row, state)) in devices.iter().enumerate() {
            let names = database.catalog().sorted_series_names(row.id)?;
            let mut ranked = rank_series(row, names, &tables_of(&tables, row), site, fleet);
            if let Some((reason, _)) = ranked.first_mut().filter(|_| *state == DeviceState::Stale) {
                *reason = Reason::Stale.min(*reason);
            }
            for (turn, (reason, series)) in ranked.into_iter().take(limit).enumerate() {
                candidates.push(Candidate { reason, turn, device_index, series });
            }
        }
        candidates.sort_unstable();
        let mut values = Vec::new();
        for Candidate { device_index, series, .. } in candidates.iter().take(limit) {
            let (row, _) = &devices[*device_index];
            let Some(series) = database.catalog().series_named(row.id, series)? else { continue };
            let key = row.key(&series.name);
            let mut view = drawing::last_value(&series, &tables.definition(key));
            view.limits = fleet.limits(key);
            values.push(DeviceView { total: 1, ..device::view(database, fleet, row, vec![view], now_ms)? });
        }
        Ok(values)
    })
}

fn first_devices(
    database: &Database,
    gateway: &str,
    fleet: &FleetContext,
    now_ms: i64,
) -> Result<Vec<(DeviceRow, DeviceState)>> {
    let freshness = Freshness::new(database, now_ms);
    let mut all = Vec::new();
    database.catalog().for_each_device(Some(gateway), None, |outline| {
        let state = device::condition(&freshness, fleet.gateway(gateway), outline)?.state;
        if state != DeviceState::Removed {
            all.push((state, fleet.device_labels(gateway, outline.name).get("name"), outline.name.to_owned()));
        }
        Ok(())
    })?;
    all.sort_by_cached_key(|(state, title, name)| (*state as u8, title.is_none(), *title, name.clone()));
    let mut devices = Vec::new();
    for (state, _, name) in all.into_iter().take(DEVICES_MAX) {
        devices.extend(database.catalog().device(Some(gateway), &name)?.map(|row| (row, state)));
    }
    Ok(devices)
}

/// Sorts the series of a device by their reasons, and leaves out the hidden ones.
fn rank_series(
    row: &DeviceRow,
    names: Vec<String>,
    tables: &SeriesTables,
    site: &SiteRules,
    fleet: &FleetContext,
) -> Vec<(Reason, String)> {
    let gateway = fleet.gateway(&row.gateway);
    let labels = fleet.device_labels(&row.gateway, &row.name);
    let applies = |rule: &&Rule| {
        rule.enabled
            && rule.selects_gateway(&row.gateway, &gateway.profile.groups)
            && rule.selects_device(&row.name, &[labels, &gateway.profile.labels])
    };
    let rules: Vec<&Rule> = fleet.rules.iter().chain(&site.local_rules).filter(applies).collect();
    let mut ranked = Vec::new();
    for name in names {
        let definition = tables.definition(row.key(&name));
        let reason = if gateway.is_firing(&row.name, &name) {
            Reason::Firing(Reverse(gateway.worst_alert(&row.name)))
        } else if definition.is_hidden {
            continue;
        } else if rules.iter().any(|rule| rule.selects_series(&name)) {
            Reason::Watched
        } else if definition.label.is_some() {
            Reason::Named
        } else if labels.contains_key("name") {
            Reason::OfNamedDevice
        } else {
            Reason::Other
        };
        ranked.push((reason, name));
    }
    ranked.sort_by_key(|(reason, _)| *reason);
    ranked
}
