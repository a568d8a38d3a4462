//! The rules for the trace collector, which `[trace]` names in both `edge.toml` and `cloud.toml`.

use std::path::Path;

use super::rules::{Credentials, Schemes};
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::Section;

/// Validates the OpenTelemetry collector settings of `edge.toml` or `cloud.toml`. A build without the `otlp` feature
/// rejects the `otlp` key.
pub(crate) fn check<S: Section>(
    otlp: Option<&str>,
    token_file: Option<&Path>,
    ca_file: Option<&Path>,
    reader: &mut ConfigReader<'_>,
) {
    // A configuration for another machine may run on another build, so the feature matters only for this machine.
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
        schemes: Schemes { plain: "http://", tls: "https://" },
        without_token: "no spans are sent",
        is_ca_optional: true,
    }
    .check::<S>(reader);
}
