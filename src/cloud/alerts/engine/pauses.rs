//! Reports a time in which the server did not run. Nobody could be told then, so the alert is over when it is sent.
//! `[pure]`

use super::record::{Cause, Record};
use super::{Engine, Now};
use tidegate_api::alerts::{Alert, Facts, Key, State};
use tidegate_readings::rules::{Severity, When};

/// Stands in for a rule's name.
const PAUSED_RULE: &str = "server-paused";

/// Notifies of a pause that has ended at `now`.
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
