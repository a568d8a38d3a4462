//! The cloud's HTTP API: the table of its `routes`, and its requests and responses, one module per subject.
//!
//! The server writes these types, the commands read them, and `openapi.json` is derived from them and their comments.
//! Every type must read back what it writes: a field with `skip_serializing_if` also needs `default`. Times are text in
//! RFC 3339, unless the field's name ends in `_ms`.
//!
//! Formats that gateways sign or verify, such as envelopes and the messages of `/v1/join`, are in `tidegate_fleet`.

use serde::{Deserialize, Serialize};

pub mod ages;
pub mod alerts;
pub mod audit;
pub mod call;
pub mod damage;
pub mod descriptions;
pub mod device_configs;
pub mod directories;
pub mod documents;
pub mod erasures;
pub mod exports;
pub mod gateways;
pub mod history;
pub mod imports;
pub mod in_use;
pub mod members;
pub mod models;
pub mod operators;
pub mod replays;
pub mod requests;
pub mod rollouts;
pub mod routes;
pub mod rules;
pub mod sites;
pub mod status;

/// A list that is short enough for one response.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "{T}List"))]
pub struct List<T> {
    pub items: Vec<T>,
}

/// A part of a long list.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "{T}Page"))]
pub struct Page<T> {
    pub items: Vec<T>,
    /// The value to pass as `after` for the next page, or null on the last page.
    pub next: Option<String>,
}

/// The body of every error response (RFC 9457).
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Problem"))]
pub struct ProblemDocument {
    /// The name of the HTTP status.
    pub title: String,
    pub status: u16,
    /// The cause and the remedy.
    pub detail: String,
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;

    use super::*;

    fn assert_default_reads_back<T: Default + Serialize + DeserializeOwned>() {
        let written = serde_json::to_string(&T::default()).unwrap();
        let read: T = serde_json::from_str(&written).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), written);
    }

    #[test]
    fn responses_without_their_optional_fields_read_back() {
        assert_default_reads_back::<audit::AuditResponse>();
        assert_default_reads_back::<audit::StreamView>();
        assert_default_reads_back::<gateways::GatewayView>();
        assert_default_reads_back::<members::UnknownKeyList>();
        assert_default_reads_back::<rollouts::RolloutView>();
    }
}
