//! Serves the `[[series]]` tables and the labels of devices.

use hyper::StatusCode;
use warp::reply::Response;

use super::body::parse_json;
use super::response::{Problem, json, json_with_summary};
use super::{ApiContext, AuthorizedRequest};
use crate::keeper::{Answer, AnswerError, Keeper, Question, TablesOutcome, TablesQuestion};
use tidegate_api::descriptions::{ChangedDescriptions, DescriptionsChange, DescriptionsView};
use tidegate_config::descriptions::device_line;
use tidegate_config::{labels, series};
use tidegate_readings::series::{SeriesTable, SeriesTables};

/// Maximum number of tables and devices that an entry of the operator log names.
const LOGGED_MAX: usize = 10;

pub async fn handle(shared: &ApiContext, request: &AuthorizedRequest<'_>, body: &[u8]) -> Result<Response, Problem> {
    let topic = &shared.control.descriptions;
    let before = topic.current()?;
    if request.method == "GET" {
        let series = SeriesTables::clone(&before.tables);
        let view = DescriptionsView { version: before.version, series, labels: (*before.labels).clone() };
        return Ok(json(StatusCode::OK, &view));
    }
    let change: DescriptionsChange = parse_json(body)?;
    let version = topic.change(&change, request.by).await?.version;
    let tables = change.series.as_ref().unwrap_or(&before.tables);
    let added = missing_in(&before.tables, tables);
    let removed = missing_in(tables, &before.tables);

    let mut parts = vec![format!("version {version}")];
    parts.extend(added.iter().map(|table| format!("set {}", in_words(table))));
    let is_gone = |table: &&SeriesTable| !added.iter().any(|new| new.has_same_patterns(table));
    parts.extend(removed.iter().filter(is_gone).map(|table| format!("removed {}", in_words(table))));
    let devices = labels::devices(&change.labels).take(LOGGED_MAX);
    parts.extend(devices.map(|(gateway, device, labels)| format!("{gateway}: {}", device_line(device, labels))));
    parts.truncate(1 + LOGGED_MAX);

    let mut changed = ChangedDescriptions { version, stored_from_ms: None, warnings: Vec::new() };
    if *tables != *before.tables {
        add_outcome(&mut changed, follow_change(&shared.keeper, TablesQuestion { version, new_tables: added }).await);
    }
    Ok(json_with_summary(StatusCode::OK, &changed, parts.join("; ")))
}

async fn follow_change(keeper: &Keeper, question: TablesQuestion) -> Result<TablesOutcome, AnswerError> {
    let Answer(outcome) = keeper.ask(Question::Tables(question)).await?;
    Ok(serde_json::from_str(&outcome)?)
}

fn add_outcome(changed: &mut ChangedDescriptions, outcome: Result<TablesOutcome, AnswerError>) {
    const NOT_YET: &str = "the change is stored, but charts do not show it yet";
    match outcome {
        Ok(TablesOutcome { is_applied, unmatched, stored_from_ms }) => {
            changed.stored_from_ms = stored_from_ms;
            for table in unmatched {
                let table = in_words(&table);
                changed.warnings.push(format!("the table {table} matches no series so far; check its names"));
            }
            if !is_applied {
                changed.warnings.push(format!("{NOT_YET}, because history is busy"));
            }
        }
        Err(AnswerError::Disabled) => {}
        Err(error) => changed.warnings.push(format!("{NOT_YET}: {error}")),
    }
}

/// Returns those of `tables` that `others` lacks.
fn missing_in(others: &SeriesTables, tables: &SeriesTables) -> Vec<SeriesTable> {
    tables.0.iter().filter(|table| !others.0.contains(table)).cloned().collect()
}

fn in_words(table: &SeriesTable) -> String {
    format!("{{ {} }}", series::assignments(table).join(", "))
}
