//! Lists the devices of the whole fleet by their state, a name or a value.
//!
//! One pass over all devices filters and counts them, and keeps the best ones so far. Only the devices of the page are
//! then read in full.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::axis::Axis;
use super::context::FleetContext;
use super::database::Database;
use super::database::catalog::{DeviceOutline, DeviceRow, SeriesRow};
use super::drawing::{self, Drawing};
use super::freshness::Freshness;
use super::level::{DAY_MS, Level};
use super::paces::DeadlineFinder;
use super::visibility::{PageRequest, series_page};
use super::{History, HistoryError, device};
use tidegate_api::history::{AwaitedDevice, DevicePage, DeviceState, DeviceView, SkewedDevice, StateCounts};
use tidegate_config::labels::Labels;
use tidegate_fleet::artifact::device_list::ListOwner;
use tidegate_readings::rules::has_labels;
use tidegate_readings::series::{SeriesKey, SeriesTables, Value};

pub const DEVICES_PER_PAGE: i64 = 50;
const SERIES_PER_DEVICE: i64 = 8;
const COLUMNS_MAX: usize = 4;
/// Maximum number of groups, and of labels, that a page suggests as filters.
const SUGGESTIONS_MAX: usize = 200;
/// Maximum number of devices that a page names because they have never sent anything.
const AWAITED_MAX: usize = 50;
/// The candidates that cannot reach the page are dropped whenever there are this many.
const SURPLUS_MAX: usize = 10_000;

/// The parameters of `GET /v1/devices`.
#[derive(Clone, Debug, Default)]
pub struct DeviceQuery {
    pub gateway: Option<String>,
    /// Text that the device's name, its gateway's or site's name, or one of its labels must contain.
    pub name: String,
    pub group: Option<String>,
    /// Patterns for labels that the device or its gateway must have, as in a rule.
    pub labels: Labels,
    pub state: Option<DeviceState>,
    pub order: Order,
    pub is_descending: bool,
    /// Number of devices to skip.
    pub offset: u32,
    pub includes_hidden: bool,
    /// Without this, a removed device is listed only for its state or its whole name.
    pub includes_removed: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Order {
    #[default]
    Device,
    /// By the name that people see.
    Name,
    Gateway,
    /// Trouble first.
    State,
    /// By the age of the last reading.
    Age,
    /// By the last value of this series. Devices without one come last in both directions.
    Value(String),
}

/// A device that matches the query.
struct Candidate {
    /// `None` if the device lacks what the list is sorted by.
    rank: Option<Rank>,
    /// The name that people see.
    title: String,
    name: String,
    gateway: String,
}

#[derive(PartialEq, PartialOrd)]
enum Rank {
    Number(f64),
    Text(String),
}

/// The pass over all devices.
struct Search<'s> {
    query: &'s DeviceQuery,
    fleet: &'s FleetContext,
    freshness: Freshness<'s>,
    tables: &'s SeriesTables,
    /// The query's `name` in lower case.
    text: String,
    now_ms: i64,
    counts: StateCounts,
    total: i64,
    best: Vec<Candidate>,
    /// The listed devices that the pass has not met yet, with their lists.
    awaited: HashMap<&'s str, Vec<&'s ListOwner>>,
}

pub fn devices(history: &History, query: &DeviceQuery, fleet: &FleetContext) -> Result<DevicePage, HistoryError> {
    let now_ms = history.clock.unix_ms();
    let sorted_series = if let Order::Value(name) = &query.order { Some(name.as_str()) } else { None };
    history.with_database(|database| {
        let database = &*database;
        let catalog = database.catalog();
        let tables = database.tables();
        let mut search = Search::new(query, fleet, database, &tables, now_ms);
        catalog.for_each_device(query.gateway.as_deref(), sorted_series, |outline| search.consider(outline))?;
        search.drop_surplus();
        search.best.sort_unstable_by(|one, other| compare(one, other, query));

        let request =
            PageRequest { search: "", includes_hidden: query.includes_hidden, offset: 0, limit: SERIES_PER_DEVICE };
        let mut listed = Vec::new();
        for candidate in search.best.iter().skip(query.offset as usize) {
            let Some(row) = catalog.device(Some(&candidate.gateway), &candidate.name)? else { continue };
            listed.push(ListedDevice::read(database, fleet, row, request, sorted_series)?);
        }
        let columns = choose_columns(&listed, sorted_series, fleet);
        let mut items = Vec::new();
        for device in listed {
            items.push(device.into_view(database, fleet, columns.first().map(String::as_str), now_ms)?);
        }
        let wrong_clocks = catalog.devices_with_wrong_clocks(query.gateway.as_deref())?;
        Ok(DevicePage {
            total: search.total,
            page: DEVICES_PER_PAGE,
            states: search.counts,
            columns,
            groups: suggest_groups(fleet),
            labels: suggest_labels(&items, fleet),
            items,
            crowded: catalog.crowded_gateways(now_ms)?,
            wrong_clocks: wrong_clocks.into_iter().filter_map(skewed_device).collect(),
            awaited: search.awaited_devices(),
            progress: history.progress(),
        })
    })
}

impl<'s> Search<'s> {
    fn new(
        query: &'s DeviceQuery,
        fleet: &'s FleetContext,
        database: &'s Database,
        tables: &'s SeriesTables,
        now_ms: i64,
    ) -> Self {
        let text = query.name.to_lowercase();
        let counts = StateCounts::default();
        let mut awaited = HashMap::<&str, Vec<&ListOwner>>::new();
        for (owner, names) in fleet.listed.iter().filter(|(owner, _)| selects_list(query, fleet, owner)) {
            for name in names.iter().filter(|name| text.is_empty() || name.to_lowercase().contains(&text)) {
                awaited.entry(name).or_default().push(owner);
            }
        }
        let freshness = Freshness::new(database, now_ms);
        Self { query, fleet, freshness, tables, text, now_ms, counts, total: 0, best: Vec::new(), awaited }
    }

    /// Notes that a device has sent. The devices behind a hub have the hub's name in front of theirs.
    fn end_wait(&mut self, outline: &DeviceOutline<'_>) {
        let hub = outline.name.split_once('/').map(|(hub, _)| hub);
        for name in hub.into_iter().chain([outline.name]) {
            if let Some(owners) = self.awaited.get_mut(name) {
                owners.retain(|owner| !self.fleet.has_list(outline.gateway, owner));
            }
        }
    }

    fn awaited_devices(&self) -> Vec<AwaitedDevice> {
        let all = self.awaited.iter().flat_map(|(name, owners)| owners.iter().map(move |owner| (*name, *owner)));
        let sorted = BTreeSet::from_iter(all).into_iter().take(AWAITED_MAX);
        sorted.map(|(name, owner)| AwaitedDevice { device: name.to_owned(), list: owner.to_string() }).collect()
    }

    fn consider(&mut self, outline: &DeviceOutline<'_>) -> rusqlite::Result<()> {
        self.end_wait(outline);
        let gateway = self.fleet.gateway(outline.gateway);
        let labels = self.fleet.device_labels(outline.gateway, outline.name);
        if self.query.group.as_ref().is_some_and(|group| !gateway.profile.groups.contains(group))
            || !has_labels(&self.query.labels, &[labels, &gateway.profile.labels])
            || !self.has_text(outline, labels)
        {
            return Ok(());
        }
        let device::Condition { state, is_stale, .. } = device::condition(&self.freshness, gateway, outline)?;
        self.counts.add(state, is_stale);
        if self.query.state.is_some_and(|wanted| wanted != state && !(wanted == DeviceState::Stale && is_stale)) {
            return Ok(());
        }
        let is_asked_for = self.query.includes_removed || self.query.state.is_some() || self.query.name == outline.name;
        if state == DeviceState::Removed && !is_asked_for {
            return Ok(());
        }
        self.total += 1;
        let title = labels.get("name").map_or(outline.name, String::as_str);
        self.best.push(Candidate {
            rank: self.rank(outline, title, state),
            title: title.to_owned(),
            name: outline.name.to_owned(),
            gateway: outline.gateway.to_owned(),
        });
        if self.best.len() >= self.page_end() + SURPLUS_MAX {
            self.drop_surplus();
        }
        Ok(())
    }

    fn has_text(&self, outline: &DeviceOutline<'_>, labels: &Labels) -> bool {
        if self.text.is_empty() {
            return true;
        }
        let is_in = |text: &str| text.to_lowercase().contains(&self.text);
        // Without `=`, "a" would find every device that has a place.
        let is_in_label = |(name, value): (&String, &String)| {
            if self.text.contains('=') { is_in(&format!("{name}={value}")) } else { is_in(value) }
        };
        is_in(outline.name)
            || is_in(outline.gateway)
            || is_in(&self.fleet.names.name_of(outline.gateway))
            || labels.iter().any(is_in_label)
    }

    fn rank(&self, outline: &DeviceOutline<'_>, title: &str, state: DeviceState) -> Option<Rank> {
        match &self.query.order {
            Order::Device => Some(Rank::Text(outline.name.to_owned())),
            Order::Name => Some(Rank::Text(title.to_lowercase())),
            Order::Gateway => Some(Rank::Text(self.fleet.names.name_of(outline.gateway))),
            Order::State => Some(Rank::Number(f64::from(state as u8))),
            Order::Age => Some(Rank::Number(self.now_ms.saturating_sub(outline.reading_ms) as f64)),
            Order::Value(series) => {
                let last = outline.last.as_ref()?;
                let key = SeriesKey { gateway: outline.gateway, device: outline.name, series };
                let definition = self.tables.definition(key);
                match definition.unless_marker(last.value(), &last.text) {
                    Value::Number(number) => Some(Rank::Number(definition.scaled(number))),
                    Value::State => Some(Rank::Text(last.text.clone())),
                    Value::Missing => None,
                }
            }
        }
    }

    fn page_end(&self) -> usize {
        self.query.offset as usize + DEVICES_PER_PAGE as usize
    }

    /// Keeps only the candidates up to the end of the page, in no order.
    fn drop_surplus(&mut self) {
        let end = self.page_end();
        if self.best.len() > end {
            self.best.select_nth_unstable_by(end, |one, other| compare(one, other, self.query));
            self.best.truncate(end);
        }
    }
}

/// Returns whether the devices in the list of `owner` could match the query, if they had sent something.
fn selects_list(query: &DeviceQuery, fleet: &FleetContext, owner: &ListOwner) -> bool {
    let is_in_group = |group: &String| match owner {
        ListOwner::Group(name) => name == group,
        ListOwner::Gateway(gateway) => fleet.gateway(gateway).profile.groups.contains(group),
    };
    query.state.is_none()
        && query.labels.is_empty()
        && query.gateway.as_ref().is_none_or(|gateway| fleet.has_list(gateway, owner))
        && query.group.as_ref().is_none_or(is_in_group)
}

fn compare(one: &Candidate, other: &Candidate, query: &DeviceQuery) -> Ordering {
    let by_rank = match (&one.rank, &other.rank) {
        (Some(one), Some(other)) => {
            // A reading is never NaN.
            let ascending = one.partial_cmp(other).unwrap_or(Ordering::Equal);
            if query.is_descending { ascending.reverse() } else { ascending }
        }
        (one, other) => one.is_none().cmp(&other.is_none()),
    };
    by_rank
        .then_with(|| one.title.cmp(&other.title))
        .then_with(|| one.gateway.cmp(&other.gateway))
        .then_with(|| one.name.cmp(&other.name))
}

/// A device of the page, with its first series.
struct ListedDevice {
    row: DeviceRow,
    series: Vec<SeriesRow>,
    /// The number of its series, without the hidden ones.
    total: i64,
    hidden: i64,
}

impl ListedDevice {
    fn read(
        database: &Database,
        fleet: &FleetContext,
        row: DeviceRow,
        request: PageRequest<'_>,
        sorted_series: Option<&str>,
    ) -> rusqlite::Result<Self> {
        let page = series_page(database, fleet, &row, request)?;
        let mut series = page.rows;
        if let Some(name) = sorted_series.filter(|name| series.iter().all(|series| series.name != *name)) {
            series.extend(database.catalog().series_named(row.id, name)?);
        }
        Ok(Self { row, series, total: page.total, hidden: page.hidden })
    }

    /// The series named `with_trend` gets the hours of the day up to its last value.
    fn into_view(
        self,
        database: &Database,
        fleet: &FleetContext,
        with_trend: Option<&str>,
        now_ms: i64,
    ) -> rusqlite::Result<DeviceView> {
        let tables = database.tables();
        let mut views = Vec::new();
        for series in &self.series {
            if with_trend == Some(series.name.as_str()) {
                let to_ms = Level::HOURS.range_ms(Level::HOURS.slot_at(series.last.at_ms)).end;
                let axis = Axis::every(&(to_ms - DAY_MS..to_ms), Level::HOURS.step_ms);
                let drawing = Drawing::load(database, &self.row, series, &tables, axis)?;
                let deadlines = drawing.deadlines(database, &mut DeadlineFinder::default(), now_ms)?;
                views.extend(drawing.finish(&deadlines, now_ms).into_iter().take(1));
            } else {
                views.push(drawing::last_value(series, &tables.definition(self.row.key(&series.name))));
            }
        }
        for view in &mut views {
            view.limits = fleet.limits(self.row.key(&view.name));
        }
        Ok(DeviceView {
            total: self.total,
            hidden: self.hidden,
            ..device::view(database, fleet, &self.row, views, now_ms)?
        })
    }
}

/// Returns the series that most of the devices have. One that a rule watches counts twice.
fn choose_columns(devices: &[ListedDevice], sorted_series: Option<&str>, fleet: &FleetContext) -> Vec<String> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for series in devices.iter().flat_map(|device| &device.series) {
        *counts.entry(&series.name).or_default() += 1;
    }
    let mut ranked = Vec::from_iter(counts);
    // A column that is mostly empty takes more room than it saves.
    ranked.retain(|(_, count)| 4 * count >= devices.len());
    ranked.sort_by_cached_key(|(name, count)| {
        let is_watched = fleet.rules.iter().any(|rule| rule.enabled && rule.selects_series(name));
        Reverse(if is_watched { 2 * count } else { *count })
    });
    let mut columns: Vec<String> = ranked.into_iter().take(COLUMNS_MAX).map(|(name, _)| name.to_owned()).collect();
    if let Some(name) = sorted_series.filter(|name| columns.iter().all(|column| column != name)) {
        columns.truncate(COLUMNS_MAX - 1);
        columns.push(name.to_owned());
    }
    columns
}

fn suggest_groups(fleet: &FleetContext) -> Vec<String> {
    let groups: BTreeSet<&String> = fleet.gateways.values().flat_map(|gateway| &gateway.profile.groups).collect();
    groups.into_iter().take(SUGGESTIONS_MAX).cloned().collect()
}

fn suggest_labels(devices: &[DeviceView], fleet: &FleetContext) -> Vec<String> {
    let of_gateways = fleet.gateways.values().flat_map(|gateway| &gateway.profile.labels);
    let all = devices.iter().flat_map(|device| &device.labels).chain(of_gateways);
    let labels: BTreeSet<(&String, &String)> = all.filter(|(name, _)| *name != "name").collect();
    labels.into_iter().take(SUGGESTIONS_MAX).map(|(name, value)| format!("{name}={value}")).collect()
}

fn skewed_device(device: DeviceRow) -> Option<SkewedDevice> {
    Some(SkewedDevice { clock_offset_ms: device.clock_offset_ms?, device: device.name, gateway: device.gateway })
}
