//! Decides for each device and window whether an export has its summaries or its fetched raw events, never both.
//!
//! Events come in no order, so they are counted first. The counts are in a temporary SQLite database, which moves to the
//! disk when it grows.

use std::io;

use rusqlite::{Connection, params};
use serde::Deserialize;

use tidegate_readings::summaries::{DeviceSummary, Window};
use tidegate_store::stored::StoredEvent;

const SCHEMA: &str = "
    create table summary (gateway, device, start_ms, length_ms, id, events, corrects,
        primary key (gateway, device, start_ms, length_ms, id)) without rowid;
    create table fetched (gateway, device, start_ms, length_ms, events,
        primary key (gateway, device, start_ms, length_ms)) without rowid;
    begin";
const IN_WINDOW: &str = "gateway = ?1 and device = ?2 and start_ms = ?3 and length_ms = ?4";

pub struct Ledger {
    counts: Connection,
    /// The last answer of [`Self::has_all_raw_events`], because the readings of a window usually follow each other.
    last: Option<(String, String, Window, bool)>,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot count the summaries in a temporary file: {0}; make room on the server, or set its TMPDIR")]
pub struct LedgerError(#[from] rusqlite::Error);

impl Ledger {
    pub fn new() -> Result<Self, LedgerError> {
        // An empty name opens a file that SQLite deletes by itself.
        let counts = Connection::open("")?;
        counts.execute_batch(SCHEMA)?;
        Ok(Self { counts, last: None })
    }

    pub fn add_summary(&self, event: &StoredEvent<'_>, summary: &DeviceSummary) -> Result<(), LedgerError> {
        let Window { start_ms, length_ms } = summary.window;
        let events = u32::try_from(summary.events).unwrap_or(u32::MAX);
        let row = params![event.gateway(), event.device(), start_ms, length_ms, id_of(event), events, summary.corrects];
        self.counts.prepare_cached("insert or ignore into summary values (?, ?, ?, ?, ?, ?, ?)")?.execute(row)?;
        Ok(())
    }

    pub fn add_raw_event(&self, event: &StoredEvent<'_>, window: Window) -> Result<(), LedgerError> {
        let insert = "insert into fetched values (?, ?, ?, ?, 1) on conflict do update set events = events + 1";
        let row = params![event.gateway(), event.device(), window.start_ms, window.length_ms];
        self.counts.prepare_cached(insert)?.execute(row)?;
        Ok(())
    }

    /// Forgets the summaries that corrections replace. Call it once everything is added.
    pub fn remove_corrected(&self) -> Result<(), LedgerError> {
        Ok(self.counts.execute_batch(
            "delete from summary where (gateway, device, start_ms, length_ms, id) in
             (select gateway, device, start_ms, length_ms, corrects from summary where corrects is not null)",
        )?)
    }

    /// Returns whether as many raw events were fetched as the summaries of the device of `event` stand for.
    pub fn has_all_raw_events(&mut self, event: &StoredEvent<'_>, window: Window) -> Result<bool, LedgerError> {
        if let Some((gateway, device, last_window, has_all)) = &self.last
            && (gateway.as_str(), device.as_str(), *last_window) == (event.gateway(), event.device(), window)
        {
            return Ok(*has_all);
        }
        let select = format!(
            "select (select total(events) from fetched where {IN_WINDOW})
             >= (select total(events) from summary where {IN_WINDOW})"
        );
        let key = params![event.gateway(), event.device(), window.start_ms, window.length_ms];
        let has_all = self.counts.prepare_cached(&select)?.query_row(key, |row| row.get(0))?;
        self.last = Some((event.gateway().to_owned(), event.device().to_owned(), window, has_all));
        Ok(has_all)
    }

    /// Returns whether the export has the summary `event`. One that was stored after the count is left out.
    pub fn includes_summary(&mut self, event: &StoredEvent<'_>, window: Window) -> Result<bool, LedgerError> {
        let select = format!("select 1 from summary where {IN_WINDOW} and id = ?5");
        let key = params![event.gateway(), event.device(), window.start_ms, window.length_ms, id_of(event)];
        let is_current = self.counts.prepare_cached(&select)?.exists(key)?;
        Ok(is_current && !self.has_all_raw_events(event, window)?)
    }
}

impl From<LedgerError> for io::Error {
    fn from(error: LedgerError) -> Self {
        Self::other(error)
    }
}

fn id_of(event: &StoredEvent<'_>) -> String {
    #[derive(Deserialize)]
    struct Line {
        id: String,
    }
    serde_json::from_slice(&event.line()).map(|Line { id }| id).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const WINDOW: Window = Window { start_ms: 1_767_225_600_000, length_ms: 60_000 };

    /// Each summary has its ID, its number of events, and the ID that it corrects. Returns the IDs that are exported.
    fn exported(summaries: &[(&'static str, u64, Option<&str>)], raw_events: usize) -> Vec<&'static str> {
        let line = |id| json!({ "gateway": "g", "subject": "d", "id": id, "time": "2026-01-01T00:00:00Z" }).to_string();
        let mut ledger = Ledger::new().unwrap();
        for (id, events, corrects) in summaries {
            let corrects = corrects.map(str::to_owned);
            let summary = DeviceSummary { window: WINDOW, events: *events, corrects, omitted: 0, series: [].into() };
            ledger.add_summary(&StoredEvent::parse(line(*id).as_bytes()).unwrap().0, &summary).unwrap();
        }
        let raw = line("raw");
        let raw = StoredEvent::parse(raw.as_bytes()).unwrap().0;
        (0..raw_events).for_each(|_| ledger.add_raw_event(&raw, WINDOW).unwrap());
        ledger.remove_corrected().unwrap();

        let mut ids: Vec<&str> = summaries.iter().map(|(id, ..)| *id).collect();
        ids.retain(|id| ledger.includes_summary(&StoredEvent::parse(line(*id).as_bytes()).unwrap().0, WINDOW).unwrap());
        ids.extend(ledger.has_all_raw_events(&raw, WINDOW).unwrap().then_some("raw"));
        ids
    }

    #[test]
    fn window_has_either_its_current_summaries_or_all_raw_events() {
        let chain = [("c", 5, Some("b")), ("a", 3, None), ("b", 4, Some("a"))];
        assert_eq!(exported(&chain, 4), ["c"]);
        assert_eq!(exported(&chain, 5), ["raw"]);
        let added = [("a", 3, None), ("b", 1, None)];
        assert_eq!(exported(&added, 3), ["a", "b"]);
        assert_eq!(exported(&added, 4), ["raw"]);
        assert_eq!(exported(&[], 1), ["raw"]);
    }
}
