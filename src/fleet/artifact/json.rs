//! Parses untrusted JSON with a size limit, and with errors that never quote the input. `[pure]`

use serde::Deserialize;

/// Parses untrusted JSON after checking its size. Errors give the line and column but never quote the input, which may
/// contain credentials.
pub fn read<'de, T: Deserialize<'de>>(bytes: &'de [u8], bytes_max: usize) -> Result<T, JsonError> {
    if bytes.len() > bytes_max {
        return Err(JsonError::TooLarge { bytes: bytes.len(), bytes_max });
    }
    tidegate_common::json::from_slice(bytes).map_err(|e| JsonError::Malformed {
        // serde's messages for data errors quote the input, which may contain credentials.
        what: match e.classify() {
            serde_json::error::Category::Data => "has a missing, unknown, duplicate or invalid field",
            serde_json::error::Category::Eof => "is truncated",
            _ => "is not valid JSON",
        },
        line: e.line(),
        column: e.column(),
    })
}

/// A JSON parse error. Its message never quotes the input, which can contain credentials.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JsonError {
    #[error("the JSON input is {bytes} bytes, but the limit is {bytes_max}")]
    TooLarge { bytes: usize, bytes_max: usize },
    #[error("the JSON input {what} (line {line}, column {column})")]
    Malformed {
        what: &'static str,
        /// One-based line number.
        line: usize,
        /// One-based column number, or 0 at the start of an empty line.
        column: usize,
    },
}

/// Serializes bytes as base64 text, for use with `#[serde(with)]`.
pub mod base64 {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        STANDARD.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}
