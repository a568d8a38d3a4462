//! The progress of an export: `/v1/exports`. `[pure]`

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

/// Response of `GET /v1/exports/{export}`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Export"))]
pub struct Progress {
    pub id: String,
    /// Compressed bytes of stored files. Both are 0 for a database.
    pub read_bytes: u64,
    pub total_bytes: u64,
    /// Readings, or events in NDJSON.
    pub rows: u64,
    pub is_finished: bool,
    pub error: Option<String>,
    /// Says why older events are not included.
    pub note: Option<String>,
    /// The stored events that are damaged or missing, and may belong in the export.
    pub missing: Vec<String>,
}

/// Puts an apostrophe before a text that a spreadsheet would run as a formula.
pub fn spreadsheet_text(text: &str) -> Cow<'_, str> {
    let is_formula = text.starts_with(['=', '+', '-', '@', '\t', '\r']) && text.parse::<f64>().is_err();
    if is_formula { format!("'{text}").into() } else { text.into() }
}
