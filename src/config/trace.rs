//! The `[trace]` section of `edge.toml`, which configures span export. `cloud.toml` has the same keys except `sample`.

use std::path::{Path, PathBuf};

use serde_json::Value as Json;
use toml::de::DeValue;

use super::inference::Float;
use super::reader::{ConfigReader, KeyPath};
use super::rules::Credentials;
use super::table::{Section, key, section};
use super::urls::COLLECTOR_URL;
use super::value_types::{FilePath, Optional, TokenFile, ValueError, ValueType, echo};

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

struct Fraction;

impl ValueType for Fraction {
    type Value = f64;

    fn expected(&self) -> String {
        "a number from 0 to 1, such as 0.01, without quotes".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<f64, String> {
        let number = Float.parse_text(text).ok().filter(|n| (0.0..=1.0).contains(n));
        number.ok_or_else(|| format!("{} is not a valid fraction; write {}", echo(text), self.expected()))
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<f64, Vec<ValueError>> {
        Float
            .parse_toml(value)
            .and_then(|n| self.parse_text(&n.to_string()).map_err(|text| vec![ValueError { span: None, text }]))
    }

    fn render(&self, value: &f64) -> Option<String> {
        Float.render(value)
    }

    fn json(&self, value: &f64) -> Json {
        Float.json(value)
    }
}

pub(super) fn check(trace: &Trace, reader: &mut ConfigReader<'_>) {
    let Trace { otlp, token_file, ca_file, sample } = trace;
    collector::<Trace>(otlp.as_deref(), token_file.as_deref(), ca_file.as_deref(), reader);
    if otlp.is_none() && *sample > 0.0 {
        reader.warn(KeyPath::of::<Trace>("sample"), "has no effect without trace.otlp; name a collector there");
    }
}

/// Validates the OpenTelemetry collector settings of `edge.toml` or `cloud.toml`. A build without the `otlp` feature
/// rejects the `otlp` key.
pub(super) fn collector<S: Section>(
    otlp: Option<&str>,
    token_file: Option<&Path>,
    ca_file: Option<&Path>,
    reader: &mut ConfigReader<'_>,
) {
    if cfg!(not(feature = "otlp")) && otlp.is_some() && reader.checks_files() {
        let text = "this build of tidegate sends no spans; remove the key, or use a build with the feature \"otlp\" \
                    (cargo build --release --features otlp)";
        reader.error(KeyPath::of::<S>("otlp"), text);
    }
    Credentials {
        token: None,
        token_file,
        ca_file,
        urls: otlp.into_iter().collect(),
        schemes: ["http://", "https://"],
        without_token: "no spans are sent",
        are_optional: true,
    }
    .check::<S>(reader);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EdgeConfig;
    use crate::document::Document;
    use crate::{CloudConfig, Env};

    #[test]
    fn trace_sample_fraction_must_be_between_0_and_1() {
        assert_eq!(
            (Fraction.parse_text("0.01"), Fraction.parse_text("1"), Fraction.parse_text("0")),
            (Ok(0.01), Ok(1.0), Ok(0.0))
        );
        for bad in ["1.1", "-0.1", "nan", "1%", ""] {
            assert!(Fraction.parse_text(bad).unwrap_err().contains("from 0 to 1"), "{bad}");
        }
    }

    #[test]
    fn trace_collector_is_rejected_without_the_otlp_feature() {
        let text = "[trace]\notlp = \"http://collector\"\n";
        let env = Env::empty().on_host("edge");
        let edge = EdgeConfig::read(&Document::new("edge.toml", text.to_owned()), &env).map(|(c, _)| c.trace.otlp);
        let cloud = CloudConfig::read(&Document::new("cloud.toml", text.to_owned()), &env).map(|(c, _)| c.trace.otlp);
        for (file, read) in [("edge", edge), ("cloud", cloud)] {
            if cfg!(feature = "otlp") {
                assert_eq!(read.unwrap().as_deref(), Some("http://collector:4318"));
            } else {
                let refused = read.unwrap_err().to_string();
                assert!(refused.contains(&format!("{file}.toml:2:8: trace.otlp: this build")), "{refused}");
                assert!(refused.contains("--features otlp"), "{refused}");
            }
        }
    }

    #[test]
    fn trace_collector_tls_and_token_settings_are_validated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let read = |keys: String| {
            let env = Env::empty().on_host("edge");
            let document = |name| Document::new(name, format!("[trace]\n{keys}"));
            let edge = EdgeConfig::read(&document("edge.toml"), &env).map(|(_, warnings)| warnings);
            let cloud = CloudConfig::read(&document("cloud.toml"), &env).map(|(_, warnings)| warnings);
            [edge, cloud].map(|read| read.map(|warnings| format!("{warnings:?}")).map_err(|errors| errors.to_string()))
        };
        // A missing token file is only a warning, because it may be mounted later.
        for said in read(format!("token_file = {path:?}\n")) {
            assert!(said.unwrap().contains("no spans are sent until it can"));
        }
        std::fs::write(&path, "no certificate").unwrap();
        // A bad CA file is only a warning: tracing must not block event delivery.
        for said in read(format!("ca_file = {path:?}\n")) {
            assert!(said.unwrap().contains("holds no certificate in PEM form"));
        }
        if cfg!(feature = "otlp") {
            for said in read(format!("otlp = \"http://collector\"\ntoken_file = {path:?}\n")) {
                assert!(said.unwrap().contains("goes to http://collector:4318 unencrypted; write https://"));
            }
        }
    }

    #[test]
    fn trace_sample_without_collector_causes_a_warning() {
        let document = Document::new("edge.toml", "[trace]\nsample = 0.5\n".to_owned());
        let (_, warnings) = EdgeConfig::read(&document, &Env::empty().on_host("edge")).unwrap();
        assert!(
            warnings.iter().any(|warning| warning.to_string().contains("trace.sample: has no effect")),
            "{warnings:?}"
        );
    }
}
