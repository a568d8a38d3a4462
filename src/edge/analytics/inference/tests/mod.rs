//! Tests scoring end to end with scripted models. The `onnx` module uses real ones.

mod commits;
mod failures;
mod self_test;
mod switch;

#[cfg(feature = "inference")]
mod onnx;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::annotate::{MODEL, SCORE, SHADOW_MODEL, SHADOW_SCORE};
use super::engine::{Engine, EngineFactory, ModelShape};
use super::{EngineError, Inference, ModelVerifier, ScoredEvents};
use tidegate_common::event::Event;
use tidegate_common::event::testing::sample;
use tidegate_common::observe::metrics::Metrics;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Inference as Config;
use tidegate_fleet::hash::Hash;
use tidegate_fleet::inputs::ModelInputs;
use tidegate_fleet::manifest::{Format, Manifest, ModelName, VerifyError};

/// Test fixture with a gateway's models. Each model file is a short script.
pub struct Site {
    pub config: EdgeConfig,
    pub metrics: Metrics,
    pub inference: Inference,
    dir: tempfile::TempDir,
}

/// Treats versions below `UNPROVEN` as verified, and detects forged files when they are read.
struct AllButLies;

impl ModelVerifier for AllButLies {
    fn is_verified(&self, _: &str, version: u64) -> bool {
        version < UNPROVEN
    }

    /// The inputs are `a` and `b`, unless the script ends in `of INPUT`.
    fn check(&self, model: &str, version: u64, bytes: &[u8]) -> Result<Manifest, VerifyError> {
        if bytes == FORGED {
            return Err(VerifyError::Changed);
        }
        let named = std::str::from_utf8(bytes).ok().and_then(|script| script.split_once(" of "));
        let inputs = named.map_or_else(|| ModelInputs::of(&["a", "b"]), |(_, input)| ModelInputs::of(&[input]));
        Ok(Manifest {
            name: ModelName::parse(model).unwrap(),
            version,
            format: Format::Onnx,
            size: bytes.len() as u64,
            blake3: Hash::of(bytes),
            parent: None,
            metadata: Default::default(),
            inputs: Some(inputs),
            self_test: None,
        })
    }
}

/// The first version that is not verified.
pub(super) const UNPROVEN: u64 = 1000;

/// File contents that fail verification.
pub(super) const FORGED: &[u8] = b"times 1000";

/// A scripted model: "times 2", "batch", "nan", "panic", "sleep 50", "hang" or "fail above 3".
pub(super) struct Words {
    columns: usize,
    text: String,
}

fn words(bytes: &[u8], shape: &ModelShape) -> Result<Box<dyn Engine>, EngineError> {
    let text = String::from_utf8(bytes.to_vec()).map_err(|_| EngineError::NotOnnx)?;
    match text.as_str() {
        "broken" => Err(EngineError::Runtime("it is broken".to_owned())),
        "panics" => panic_quietly("while it loads"),
        _ => Ok(Box::new(Words { columns: shape.columns, text })),
    }
}

impl Engine for Words {
    fn run(&mut self, rows: &[f32], count: usize) -> Result<Vec<f32>, EngineError> {
        assert_eq!(rows.len(), count * self.columns);
        let sums = || rows.chunks(self.columns).map(|row| row.iter().sum::<f32>());
        let (verb, number) = self.text.split_once(' ').unwrap_or((&self.text, "0"));
        let number: f32 = number.split(' ').next().unwrap().parse().unwrap();
        // Loading tests a model on all-zero input, so the script behaves normally for that input.
        let tried = rows.iter().all(|number| *number == 0.0);
        match verb {
            "times" => Ok(sums().map(|sum| sum * number).collect()),
            "batch" => Ok(sums().map(|sum| sum * count as f32).collect()),
            "nan" => Ok(vec![f32::NAN; count]),
            "few" if !tried => Ok(Vec::new()),
            "panic" if !tried => panic_quietly("on a row"),
            "sleep" if !tried => {
                std::thread::sleep(Duration::from_secs_f32(number / 1000.0));
                Ok(sums().collect())
            }
            "limit" if sums().any(|sum| sum > number) => Err(EngineError::Runtime("too much".to_owned())),
            _ => Ok(sums().collect()),
        }
    }
}

pub fn anomaly() -> Config {
    Config {
        model: "anomaly".to_owned(),
        device: "dev-*".to_owned(),
        latency_max: Duration::from_secs(60),
        ..Config::default()
    }
}

impl Site {
    pub fn new(inferences: Vec<Config>) -> Self {
        Self::with(words, inferences)
    }

    pub fn with(open: EngineFactory, inferences: Vec<Config>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = EdgeConfig { inferences, ..EdgeConfig::default() };
        config.gateway.data_dir = dir.path().to_owned();
        config.gateway.id = "press-7".to_owned();
        let metrics = Metrics::default();
        let inference = Inference::with(open, &config, &metrics);
        inference.set_verifier(Arc::new(AllButLies));
        Self { config, metrics, inference, dir }
    }

    /// Writes a version and points `link` at it, as the model store does.
    pub fn switch(&self, link: &str, version: u64, file: &[u8]) {
        let dir = self.dir.path().join("models/anomaly");
        fs::create_dir_all(dir.join(version.to_string())).unwrap();
        fs::write(dir.join(version.to_string()).join("model"), file).unwrap();
        let new = dir.join("new");
        symlink(version.to_string(), &new).unwrap();
        fs::rename(new, dir.join(link)).unwrap();
    }

    pub fn remove(&self, link: &str) {
        fs::remove_file(self.dir.path().join("models/anomaly").join(link)).unwrap();
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Applies the configuration and rereads the model links.
    pub async fn set(&self) {
        self.inference.configure(&self.config).await;
    }

    pub async fn score(&self, events: Vec<Event>) -> ScoredEvents {
        self.inference.submit(events).finish().await
    }

    pub async fn score_one(&self, a: f32, b: f32) -> Event {
        let mut scored = self.score(vec![event("1", a, b)]).await;
        scored.events.pop().unwrap()
    }

    pub fn metric(&self, line: &str) -> u64 {
        let text = self.metrics.text().unwrap();
        let found = text.lines().find_map(|l| l.strip_prefix(&format!("tidegate_inference_{line} ")));
        found.map_or(0, |number| number.parse().unwrap())
    }

    pub fn unscored(&self, role: &str, reason: &str) -> u64 {
        self.metric(&format!("unscored_events_total{{model=\"anomaly\",role=\"{role}\",reason=\"{reason}\"}}"))
    }

    pub fn scored(&self, role: &str) -> u64 {
        self.metric(&format!("scored_events_total{{model=\"anomaly\",role=\"{role}\"}}"))
    }
}

pub fn event(id: &str, a: f32, b: f32) -> Event {
    let data = format!("{{\"a\":{a},\"b\":{b}}}").into();
    Event { ty: "press.telemetry".to_owned(), data, ..sample(id) }
}

pub(super) fn attribute<'e>(event: &'e Event, name: &str) -> Option<&'e str> {
    event.extensions.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
}

/// Returns the model and score attributes, followed by the shadow model's.
pub(super) fn said(event: &Event) -> [Option<&str>; 4] {
    [MODEL, SCORE, SHADOW_MODEL, SHADOW_SCORE].map(|name| attribute(event, name))
}

/// Panics without a backtrace. On a busy machine, printing one takes longer than the gateway waits for a model.
fn panic_quietly(message: &'static str) -> ! {
    std::panic::resume_unwind(Box::new(message))
}
