//! The `[trace]` section of `edge.toml`, which configures span export. `cloud.toml` has the same keys except `sample`.

use std::path::PathBuf;

use crate::shared::collector;

use serde_json::Value as Json;
use toml::de::DeValue;

use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::{key, section};
use crate::syntax::urls::COLLECTOR_URL;
use crate::syntax::value_error::ValueError;
use crate::syntax::value_types::{FilePath, Float, Optional, TokenFile, ValueType};

section! {
    /// `[trace]`: export of OpenTelemetry spans, available in builds with the "otlp" feature. The gateway adds spans
    /// for storing and sending a traced event. Events keep their W3C Trace Context even without this section. See
    /// docs/reference/observability.md.
    "trace" => Trace {
        /// URL of an OpenTelemetry collector that accepts OTLP over HTTP. If not set, no spans are exported.
        otlp: Option<String> = None, key(Optional(COLLECTOR_URL)).example("\"http://127.0.0.1:4318\"");
        /// File that contains a bearer token for the collector, or a complete `Authorization` value such as `Basic …`.
        /// It is reread for every request.
        token_file: Option<PathBuf> = None, key(Optional(TokenFile)).example("\"/etc/tidegate/collector-token\"");
        /// PEM file with the CA certificates used to verify the collector. If not set, the system's CAs are trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
        /// Fraction of the events without a trace context for which the gateway starts a trace, from 0 to 1. For
        /// example, 0.01 traces one event in a hundred.
        sample: f64 = 0.0, key(Fraction);
    }
}

/// Value type for a number from 0 to 1.
struct Fraction;

impl ValueType for Fraction {
    type Value = f64;

    fn expected(&self) -> String {
        "a number from 0 to 1, such as 0.01, without quotes".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<f64, ValueError> {
        match Float.parse_text(text) {
            Ok(number) if (0.0..=1.0).contains(&number) => Ok(number),
            _ => Err(self.invalid(text, "is not a valid fraction")),
        }
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<f64, Vec<ValueError>> {
        let number = Float.parse_toml(value)?;
        Ok(self.parse_text(&number.to_string())?)
    }

    fn render(&self, value: &f64) -> Option<String> {
        Float.render(value)
    }

    fn json(&self, value: &f64) -> Json {
        Float.json(value)
    }
}

pub(crate) fn check(trace: &Trace, reader: &mut ConfigReader<'_>) {
    let Trace { otlp, token_file, ca_file, sample } = trace;
    collector::check::<Trace>(otlp.as_deref(), token_file.as_deref(), ca_file.as_deref(), reader);
    if otlp.is_none() && *sample > 0.0 {
        reader.warn(KeyPath::of::<Trace>("sample"), "has no effect without trace.otlp; name a collector there");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_sample_fraction_must_be_between_0_and_1() {
        assert_eq!(
            (Fraction.parse_text("0.01"), Fraction.parse_text("1"), Fraction.parse_text("0")),
            (Ok(0.01), Ok(1.0), Ok(0.0))
        );
        for bad in ["1.1", "-0.1", "nan", "1%", ""] {
            assert!(Fraction.parse_text(bad).unwrap_err().to_string().contains("from 0 to 1"), "{bad}");
        }
    }
}
