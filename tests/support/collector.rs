//! A span collector that decodes OTLP with OpenTelemetry's own types, independent of our code.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde::Deserialize;
use serde_json::Value;

use super::ports::free_port;
use super::python::python;

/// A span as decoded by OpenTelemetry, with IDs in hexadecimal.
#[derive(Clone, Debug, Deserialize)]
pub struct Span {
    pub service: String,
    pub instance: Option<String>,
    pub name: String,
    pub trace: String,
    pub span: String,
    pub parent: String,
    pub state: String,
    pub error: String,
    /// Nanoseconds since 1970.
    pub begun: u64,
    pub ended: u64,
    pub attributes: Value,
}

/// A running collector; killed when dropped.
pub struct Collector {
    child: Child,
    port: u16,
    output: PathBuf,
}

impl Collector {
    /// Starts a collector that writes to `dir`. Does not wait for it to listen, because exporters retry.
    pub fn start(dir: &Path) -> Self {
        let (port, output) = (free_port(), dir.join("spans.ndjson"));
        let child = Command::new(python())
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("collector.py"))
            .arg(port.to_string())
            .arg(&output)
            .stdin(Stdio::null())
            .spawn()
            .expect("start the collector");
        Self { child, port, output }
    }

    /// Returns the URL for `trace.otlp`.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Returns the spans received so far.
    pub fn spans(&self) -> Vec<Span> {
        let text = std::fs::read_to_string(&self.output).unwrap_or_default();
        let complete = text.rfind('\n').map_or("", |end| &text[..end]);
        complete.lines().map(|line| serde_json::from_str(line).expect("a span")).collect()
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
