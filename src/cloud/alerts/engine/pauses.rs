//! Notifies the receivers when the server has paused, or stops with unsaved alerts. `[pure]`

use super::record::{Cause, Record};
use super::table::GatewayTable;
use super::{Engine, Now};
use tidegate_api::alerts::{Alert, Facts, Key, State};
use tidegate_readings::rules::{Severity, When};

/// Stands in for a rule's name.
const PAUSED_RULE: &str = "server-paused";

/// Notifies of a pause that has ended at `now`. Nobody could be told then, so the alert is over when it is sent.
pub fn report_pause(engine: &mut Engine, pause_ms: i64, now: Now) {
    let key = Key { rule: PAUSED_RULE.to_owned(), ..Key::default() };
    let text = format!(
        "the server did not run for {} minutes, so alerts of that time are late; check whether its machine was \
         suspended, moved or out of memory",
        pause_ms / 60_000
    );
    let begun = Alert::firing(key, Severity::Critical, Facts::Note { text }, now.unix_ms - pause_ms);
    let mut alert = Alert { state: State::Resolved, until_ms: Some(now.unix_ms), ..begun };
    alert.labels.insert(Alert::LATE_LABEL.to_owned(), "true".to_owned());
    engine.saved.last_number += 1;
    let record = Record::new(engine.saved.last_number, alert.clone(), Cause::Condition(When::Unhealthy), 0, now);
    let table = engine.saved.tables.entry(String::new()).or_default();
    table.devices.entry(String::new()).or_default().push(record);
    table.size += 1;
    engine.note_change(alert);
}

/// Ends the unsaved alerts of the server's own checks, and returns whether there were any. Alerts from episodes stay,
/// because the next process reads those again.
pub fn end_unsaved(engine: &mut Engine, now: Now) -> bool {
    let reason =
        "the server stops, and its disk cannot keep this alert; a new one comes if the fault outlasts the restart";
    let mut ended = Vec::new();
    for record in engine.saved.tables.values_mut().flat_map(GatewayTable::records_mut) {
        if record.is_firing() && record.number > engine.last_saved_number && matches!(record.cause, Cause::Condition(_))
        {
            record.end_unwatched(reason, now);
            ended.push(record.alert.clone());
        }
    }
    let has_ended_any = !ended.is_empty();
    for alert in ended {
        engine.note_change(alert);
    }
    has_ended_any
}
