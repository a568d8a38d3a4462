//! Describes one device, and gives it and its last values their state.

use rusqlite::Result;

use super::context::{FleetContext, GatewayContext};
use super::database::Database;
use super::database::catalog::{DeviceOutline, DeviceRow, SeriesOutline};
use super::freshness::Freshness;
use super::level::DAY_MS;
use tidegate_api::history::{DeviceState, DeviceView, SeriesView};

/// Time for which a device's page names a part of its events that gave no readings.
const OMISSION_SHOWN_MS: i64 = DAY_MS;

pub struct Condition {
    pub state: DeviceState,
    /// It can be set beside a worse state.
    pub is_stale: bool,
    is_removed: bool,
}

/// Returns the view of a device without its alerts, and marks those of its `series` that are stale.
///
/// Architecture invariant: every last value that the API shows passes through here.
pub fn view(
    database: &Database,
    fleet: &FleetContext,
    row: &DeviceRow,
    mut series: Vec<SeriesView>,
    now_ms: i64,
) -> Result<DeviceView> {
    let last_span = database.activity(row.id).last()?;
    let live_ms = database.arrivals().live_ms(row.id);
    let reading_ms = last_span.map(|span| span.max_ms).into_iter().chain(live_ms).fold(row.seen_ms, i64::min);
    let is_dead = database.deaths(row.id).is_dead(live_ms)?;
    let outline = DeviceOutline {
        id: row.id,
        name: &row.name,
        gateway: &row.gateway,
        reading_ms,
        last: None,
        is_dead,
        may_be_removed: true,
    };
    let gateway = fleet.gateway(&row.gateway);
    let freshness = Freshness::new(database, now_ms);
    let Condition { state, is_stale, is_removed } = condition(&freshness, gateway, &outline)?;
    // A death has already taken the values that it ends. Its notice holds, and so do the other devices of a node.
    let is_only_dead = is_dead && !gateway.is_out_of_reach();
    for view in &mut series {
        let is_imported = live_ms.is_some_and(|live_ms| view.at_ms > live_ms);
        view.is_stale = is_removed || (is_stale && (is_imported || !is_only_dead));
        if !view.is_stale
            && view.has_value
            && let Some(saved) = database.catalog().series_named(row.id, &view.name)?
        {
            let times = SeriesOutline { id: saved.id, first_ms: view.first_ms, last_ms: view.at_ms };
            view.is_stale = freshness.has_ended(row, &outline, &view.name, times)?;
        }
    }
    let is_omission_recent = row.omission_ms.is_some_and(|at_ms| (row.seen_ms - at_ms).abs() < OMISSION_SHOWN_MS);
    Ok(DeviceView {
        device: row.name.clone(),
        gateway: row.gateway.clone(),
        labels: fleet.device_labels(&row.gateway, &row.name).clone(),
        state,
        is_stale,
        is_gateway_offline: gateway.offline_since_ms.is_some(),
        alerts: Vec::new(),
        seen_ms: row.seen_ms,
        reading_ms,
        clock_offset_ms: row.clock_offset_ms,
        omission: row.omission.clone().filter(|_| is_omission_recent),
        total: 0,
        hidden: 0,
        series,
    })
}

pub fn condition(freshness: &Freshness<'_>, gateway: &GatewayContext, device: &DeviceOutline<'_>) -> Result<Condition> {
    let deaths = freshness.database.deaths(device.id);
    let is_removed = device.may_be_removed && deaths.is_removed(device.reading_ms, freshness.now_ms)?;
    let is_stale = !is_removed && (gateway.is_out_of_reach() || freshness.is_overdue(device)?);
    let state = match DeviceState::of(gateway.worst_alert(device.name), is_stale) {
        DeviceState::Ok if is_removed => DeviceState::Removed,
        state => state,
    };
    Ok(Condition { state, is_stale, is_removed })
}
