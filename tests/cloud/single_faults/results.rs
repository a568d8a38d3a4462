//! Asks a server for everything that a fault must not change.

use std::collections::BTreeMap;

use serde_json::Value;

use super::original::{CONVERTED, ERASED, EXPIRED, RECENT};
use crate::support::server::Server;

pub type Results = BTreeMap<Question, Vec<String>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Question {
    /// The path of a page, and a JSON pointer into it.
    Fleet(&'static str, &'static str),
    Gateways,
    Erasures,
    Silences,
    Audit,
    Export,
    Devices,
    Chart(&'static str),
}

const QUESTIONS: [Question; 14] = [
    Question::Fleet("/v1/descriptions", ""),
    Question::Fleet("/v1/alerts/receivers", ""),
    Question::Fleet("/v1/operators", ""),
    Question::Fleet("/v1/join-tokens", ""),
    Question::Fleet("/v1/models/limits", "/versions"),
    Question::Gateways,
    Question::Erasures,
    Question::Silences,
    Question::Audit,
    Question::Export,
    Question::Devices,
    Question::Chart(EXPIRED),
    Question::Chart(CONVERTED),
    Question::Chart(RECENT),
];

pub struct Answer {
    /// Sorted.
    pub rows: Vec<String>,
    /// The answer's own notes on what it lacks.
    pub lacks: Vec<String>,
}

/// A client with its own copy of the token and the CA.
pub struct Operator {
    agent: ureq::Agent,
    url: String,
    bearer: String,
    time_range: String,
}

impl Operator {
    pub fn of(server: &Server, time_range: String) -> Self {
        Self { agent: server.agent(), url: server.url(), bearer: server.bearer(), time_range }
    }

    pub fn intact_results(&self) -> Results {
        let results = Results::from(QUESTIONS.map(|question| (question, self.ask(question).unwrap().rows)));
        let text = format!("{results:?}");
        for wanted in ["too-warm", "cold", "phone", "anna", "revoked", ERASED] {
            assert!(text.contains(wanted), "no {wanted} in {text}");
        }
        assert!(results.values().all(|rows| !rows.is_empty()), "{text}");
        assert_eq!((results[&Question::Export].len(), results[&Question::Devices].len()), (4 * 24, 3));
        results
    }

    /// Fails if the server gives no answer, or says that it is still catching up.
    pub fn ask(&self, question: Question) -> Result<Answer, String> {
        let chart = |device| format!("/v1/series?device={device}&step=1h&{}", self.time_range);
        let (path, pointer, fields): (&str, &str, &[&str]) = match question {
            Question::Export => return self.export(),
            Question::Fleet(path, pointer) => (path, pointer, &[]),
            Question::Gateways => ("/v1/gateways", "/items", &["gateway", "name", "standing", "groups"]),
            Question::Erasures => ("/v1/erasures", "/items", &["id", "device", "from_ms", "to_ms"]),
            Question::Silences => ("/v1/alerts", "/silences", &[]),
            Question::Audit => ("/v1/audit", "/totals", &["delivered", "missing"]),
            Question::Devices => ("/v1/devices", "/items", &["gateway", "device"]),
            Question::Chart(device) => (&chart(device), "/series/0/points", &[]),
        };
        let page = self.page(path)?;
        if matches!(question, Question::Devices | Question::Chart(_)) && page["complete_ms"].is_null() {
            return Err("history is catching up".to_owned());
        }
        let items = match page.pointer(pointer) {
            Some(Value::Array(items)) => items.iter().collect(),
            item => Vec::from_iter(item),
        };
        let to_row = |item: &Value| match fields {
            [] => item.to_string(),
            _ => fields.iter().map(|field| item[field].clone()).collect::<Value>().to_string(),
        };
        Ok(Answer::new(items.into_iter().map(to_row).collect(), &page))
    }

    /// Returns the server's list of damage.
    pub fn damage(&self) -> Result<Vec<Value>, String> {
        Ok(self.page("/v1/status")?["damage"].as_array().cloned().unwrap_or_default())
    }

    pub fn page(&self, path: &str) -> Result<Value, String> {
        self.get(path)?.body_mut().read_json().map_err(|error| error.to_string())
    }

    fn export(&self) -> Result<Answer, String> {
        let mut response = self.get(&format!("/v1/export?format=ndjson&partial=true&{}", self.time_range))?;
        let lines = response.body_mut().read_to_string().map_err(|error| error.to_string())?;
        let end = self.page(response.headers()["location"].to_str().unwrap())?;
        // A log and a Parquet file may spell the same event differently.
        let to_row =
            |line: &str| serde_json::from_str::<Value>(line).map_or(line.to_owned(), |event| event.to_string());
        Ok(Answer::new(lines.lines().map(to_row).collect(), &end))
    }

    fn get(&self, path: &str) -> Result<ureq::http::Response<ureq::Body>, String> {
        let request = self.agent.get(format!("{}{path}", self.url)).header("authorization", &self.bearer);
        let mut response = request.call().map_err(|error| format!("{path}: {error}"))?;
        if response.status() != 200 {
            return Err(format!("{path}: {}", response.body_mut().read_to_string().unwrap_or_default()));
        }
        Ok(response)
    }
}

impl Answer {
    fn new(mut rows: Vec<String>, page: &Value) -> Self {
        rows.sort();
        let notes = ["missing", "damaged", "quarantined"].into_iter().filter_map(|field| page[field].as_array());
        // History also lists the quarantined files of its neighbors, which stay when those are healed.
        let is_lack = |note: &String| {
            !note.contains(".quarantined-")
                || note.contains(".db.quarantined-")
                || note.contains(".parquet.quarantined-")
        };
        Self { rows, lacks: notes.flatten().map(Value::to_string).filter(is_lack).collect() }
    }

    pub fn lost<'r>(&self, before: &'r [String]) -> Vec<&'r String> {
        before.iter().filter(|row| !self.rows.contains(row)).collect()
    }

    /// Returns whether a row is changed, repeated, or back from an erasure.
    pub fn has_wrong_rows(&self, before: &[String]) -> bool {
        self.rows.len() + self.lost(before).len() != before.len()
    }

    pub fn describe_difference(&self, question: Question, before: &[String]) -> String {
        format!(
            "{question:?} has {} of {} rows; first lost: {:?}; first new: {:?}; its notes: {:?}",
            self.rows.len(),
            before.len(),
            self.lost(before).first(),
            self.rows.iter().find(|row| !before.contains(row)),
            self.lacks,
        )
    }
}
