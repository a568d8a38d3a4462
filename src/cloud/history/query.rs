//! Lists devices, and finds the last events of a device.

use std::io;
use std::ops::Range;

use super::chart::READ_BYTES_MAX;
use super::context::FleetContext;
use super::events::{EventOrder, NewestEvents};
use super::level::{DAY_MS, MINUTE_MS};
use super::listing::{self, DeviceQuery};
use super::{History, HistoryError};
use tidegate_api::history::{DevicePage, EventPage, StepLength};
use tidegate_readings::series::{SeriesTable, SeriesTables};
use tidegate_store::stored::loss::Loss;
use tidegate_store::stored::scan::{self, Scan};

/// The search for a device's last events looks this far back from its last value, and then this many times as far.
const FIRST_WINDOW_MS: i64 = 60 * MINUTE_MS;
const WINDOW_GROWTH: i64 = 8;

/// The parameters of a query. Each query uses only some of them.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    pub gateway: Option<String>,
    pub device: String,
    /// Text that the names or labels of the listed series must contain, or the whole name of the one that is compared.
    pub name: String,
    /// Number of series to skip.
    pub offset: u32,
    pub includes_hidden: bool,
    pub from_ms: Option<i64>,
    /// Exclusive.
    pub to_ms: Option<i64>,
    /// The length of a chart's steps, if the caller chooses it.
    pub step: Option<StepLength>,
    /// The IANA name of the time zone at whose midnight those steps start.
    pub time_zone: Option<String>,
}

impl History {
    pub fn devices(&self, query: &DeviceQuery, fleet: &FleetContext) -> Result<DevicePage, HistoryError> {
        listing::devices(self, query, fleet)
    }

    /// Ends the values of a device that an operator has removed. It counts as removed until it sends again.
    pub fn note_removal(&self, gateway: &str, device: &str, at_ms: i64) -> Result<(), HistoryError> {
        self.with_database(|database| database.note_removal(gateway, device, at_ms))
    }

    /// Returns whether the patterns of `table` match a series.
    pub fn has_series_of(&self, table: &SeriesTable) -> Result<bool, HistoryError> {
        self.with_database(|database| database.catalog().has_series_of(table))
    }

    /// Returns whether charts are drawn with `tables` by now.
    pub fn applies(&self, tables: &SeriesTables) -> bool {
        self.with_database(|database| Ok(database.tables())).is_ok_and(|applied| *applied == *tables)
    }

    /// Returns the last events of a device in a range of time. The search goes back in growing windows, and gives up at
    /// one that has more than [`READ_BYTES_MAX`].
    pub fn events(&self, selection: &Selection) -> Result<EventPage, HistoryError> {
        let (last_ms, latest_ms) = self.with_database(|database| {
            let device = database.catalog().device(selection.gateway.as_deref(), &selection.device)?;
            let Some(device) = device else { return Ok((self.clock.unix_ms(), i64::MAX)) };
            let last_ms = database.catalog().value_times(device.id)?.map_or(device.seen_ms, |values| values.max_ms);
            Ok((last_ms, last_ms.max(device.seen_ms).saturating_add(DAY_MS)))
        })?;
        let from_ms = selection.from_ms.unwrap_or(i64::MIN);
        let to_ms = selection.to_ms.unwrap_or(i64::MAX);

        let mut found = NewestEvents::default();
        let mut has_losses = false;
        let mut end_ms = to_ms;
        let mut window_ms = FIRST_WINDOW_MS;
        let mut start_ms = last_ms.min(to_ms);
        while !found.is_full() && end_ms > from_ms {
            start_ms = start_ms.saturating_sub(window_ms).max(from_ms);
            match self.add_last_events(&mut found, selection, start_ms..end_ms, latest_ms) {
                Err(error) if error.kind() == io::ErrorKind::QuotaExceeded => {
                    return Ok(EventPage { is_cut_short: true, ..found.into_page() });
                }
                losses => has_losses |= !losses?.is_empty(),
            }
            end_ms = start_ms;
            window_ms = window_ms.saturating_mul(WINDOW_GROWTH);
        }
        Ok(EventPage { is_cut_short: has_losses, ..found.into_page() })
    }

    /// Adds the selected device's events in `range_ms` to `found`. History knows of none after `latest_ms`, so
    /// only the logs are searched for those.
    fn add_last_events(
        &self,
        found: &mut NewestEvents,
        selection: &Selection,
        range_ms: Range<i64>,
        latest_ms: i64,
    ) -> io::Result<Vec<Loss>> {
        let gateway = selection.gateway.as_deref();
        let known_ms = range_ms.start..range_ms.end.min(latest_ms);
        let scanned = scan::Selection {
            gateways: gateway.as_ref().map(std::slice::from_ref),
            devices: Some(&[&selection.device]),
            ranges_ms: Some(std::slice::from_ref(&known_ms)),
        };
        self.stored.scan(Scan { bytes_max: READ_BYTES_MAX, ..Scan::new(scanned) }, |stored| {
            let time = stored.event.view(stored.time).placed_time();
            if range_ms.contains(&time.unix_ms()) {
                found.add(
                    EventOrder { time, stored_in: stored.stored_in, seq: stored.event.seq() },
                    &stored.event.line(),
                );
            }
            Ok(())
        })
    }
}
