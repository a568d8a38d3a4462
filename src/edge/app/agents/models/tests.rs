//! Tests the model update loop with a model that scores events. Any fault in a new version restores the previous one
//! and is reported as the model's fault.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::watch;

use super::handle::{NO_LIMIT, RECORD};
use super::*;
use tidegate_analytics::inference::engine::{Engine, ModelShape};
use tidegate_analytics::inference::{EngineError, Inference};
use tidegate_commands::{Publisher, Retained};
use tidegate_common::event::Event;
use tidegate_common::event::testing::sample;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::BoxError;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Inference as Scoring;
use tidegate_downlink::trial::STARTS_MAX;
use tidegate_fleet::artifact::{SecretKey, Sha256Digest, TrustStore};
use tidegate_fleet::chunks::{self, ChunkSizes};
use tidegate_fleet::delta::PackLayout;
use tidegate_fleet::hash::Hash;
use tidegate_fleet::manifest::{Format, Manifest, SignedManifest};
use tidegate_fleet::pack::{self, Body, PIECE_BYTES_MAX};
use tidegate_models::fetch::run::{SharedFetchBudget, SharedStore};
use tidegate_models::store::DIR;

/// Delay of the slow model version, well above `LATENCY_MAX`.
const SLOW: Duration = Duration::from_millis(300);
/// Deadline for the slow version only. The others must not be late on a busy machine.
const LATENCY_MAX: Duration = Duration::from_millis(100);

/// A fake model whose behavior is set by its file contents.
struct Says(Vec<u8>);

impl Engine for Says {
    fn run(&mut self, rows: &[f32], count: usize) -> Result<Vec<f32>, EngineError> {
        let tried_out = rows.iter().all(|number| *number == 0.0);
        match self.0.as_slice() {
            b"nan" => Ok(vec![f32::NAN; count]),
            b"slow" if !tried_out => {
                std::thread::sleep(SLOW);
                Ok(vec![1.0; count])
            }
            // `panic!` would print a backtrace, which can take a busy machine longer than the version is observed.
            b"crashes" if !tried_out => std::panic::resume_unwind(Box::new("in the model")),
            _ => Ok(vec![1.0; count]),
        }
    }
}

fn open(bytes: &[u8], _: &ModelShape) -> Result<Box<dyn Engine>, EngineError> {
    if bytes == b"broken" {
        Err(EngineError::Runtime("it is no model".to_owned()))
    } else {
        Ok(Box::new(Says(bytes.to_vec())))
    }
}

/// A publisher that discards every message.
struct Nobody;

impl Publisher for Nobody {
    fn publish(&self, _: Retained) -> BoxFuture<'_, Result<(), BoxError>> {
        std::future::ready(Ok(())).boxed()
    }

    fn retain(&self, _: Retained) -> Result<(), BoxError> {
        Ok(())
    }

    fn clear(&self, _: String) -> BoxFuture<'_, Result<(), BoxError>> {
        std::future::ready(Ok(())).boxed()
    }
}

fn name() -> ModelName {
    ModelName::parse("anomaly").unwrap()
}

fn key() -> SecretKey {
    SecretKey::from_seed(&[1; 32]).unwrap()
}

pub(in crate::agents) fn config(dir: &Path) -> EdgeConfig {
    let scoring = Scoring { model: name().to_string(), latency_max: Duration::from_secs(60), ..Scoring::default() };
    let mut config = EdgeConfig { inferences: vec![scoring], ..EdgeConfig::default() };
    config.gateway.data_dir = dir.to_owned();
    config.downlink.artifact_keys = vec![key().public().to_string()];
    config.downlink.controller_keys = vec![SecretKey::from_seed(&[2; 32]).unwrap().public().to_string()];
    config
}

pub(in crate::agents) fn users(config: &EdgeConfig, inference: Inference) -> ModelUsers {
    ModelUsers { inference, publisher: Arc::new(Nobody), upgrades: upgrade::Upgrades::off(config) }
}

/// Stores a model version on disk, as a download does.
fn put(store: &mut ModelStore<Files>, trust: &TrustStore, version: u64, file: &[u8]) {
    let size = file.len() as u64;
    let blake3 = Hash::of(file);
    let format = Format::Onnx;
    let manifest = Manifest {
        name: name(),
        version,
        format,
        size,
        blake3,
        parent: None,
        metadata: BTreeMap::new(),
        inputs: Some(tidegate_fleet::inputs::ModelInputs::of(&["a"])),
        self_test: None,
    };
    let signed = SignedManifest::verify(manifest.sign(&key()).unwrap().encode().as_bytes(), trust).unwrap();
    let cut = chunks::split(file, ChunkSizes::STANDARD).unwrap();
    let layout = PackLayout::of(&signed, &cut, &[], PIECE_BYTES_MAX).unwrap();
    let keep = [(name(), version)].into_iter().collect();
    let mut assembling = store.prepare(&signed, &Arc::new(layout.index.clone()), &keep).unwrap().unwrap();
    let piece = pack::encode_piece(layout.heads, layout.message_count(), &[file]).unwrap();
    let Body::Piece(piece) = pack::decode(&piece).unwrap().body else { panic!("it is a piece") };
    assembling.write(&piece).unwrap();
    assembling.commit().unwrap();
    store.finish(assembling).unwrap();
}

#[derive(Debug, PartialEq)]
struct Fault {
    reason: &'static str,
    detail: String,
}

/// Switches from version 1 to version 2 (`file`) while events arrive. Returns the fault that was found, and the
/// version that is active afterward.
async fn tried(file: &[u8]) -> (Option<Fault>, Option<u64>) {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    if file == b"slow" {
        config.inferences[0].latency_max = LATENCY_MAX;
    }
    let trust = Arc::new(TrustStore::new(&config.downlink).unwrap());
    let (mut store, _) = ModelStore::open(dir.path(), 1 << 30).unwrap();
    put(&mut store, &trust, 1, b"well");
    put(&mut store, &trust, 2, file);
    store.activate(&store.verified(&name(), 1).unwrap()).unwrap();
    let inference = Inference::with(open, &config, &Metrics::default());
    inference.set_verifier(Arc::new(start::StoreVerifier(store.verified_versions())));
    inference.configure(&config).await;
    let context = StepContext {
        upgrades: upgrade::Upgrades::off(&EdgeConfig::default()),
        store: SharedStore::new(store),
        hooks: Vec::new(),
        fetch_budget: SharedFetchBudget::new(NO_LIMIT),
        progress: watch::channel(DownloadProgress::default()).0,
        others_waiting: watch::channel(false).0,
        trust: watch::channel(trust).1,
        inference: inference.clone(),
        publisher: Arc::new(Nobody),
    };
    let events = async {
        for n in 0..u64::MAX {
            let event = Event { data: "{\"a\":1}".into(), ..sample(&n.to_string()) };
            inference.submit(vec![event]).finish().await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let steps = async {
        let assigned = ModelAssignment { name: name(), version: 2, digest: Sha256Digest::of(b""), mode: Mode::Active };
        let download = Download { link: None, keep: Default::default() };
        let at = |step| DesiredVersion { assigned: assigned.clone(), number: 1.into(), step, starts: 0 };
        let ended = context.clone().perform(at(Step::Trial), download.clone(), false).await;
        let StepOutcome::Failing { reason, detail } = ended else { return None };
        let step = Step::Reverting { reason: reason.to_owned(), detail: detail.clone() };
        let back = context.clone().perform(at(step), download.clone(), false).await;
        assert!(matches!(back, StepOutcome::Reverted));
        Some(Fault { reason, detail })
    };
    let result = tokio::select! {
        result = steps => result,
        () = events => unreachable!("events come for ever"),
    };
    let current = context.store.with(|store| Ok(store.model_dir(&name())?.active().current)).await.unwrap();
    (result, current)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn model_version_that_is_slow_or_cannot_score_is_reverted_as_unhealthy() {
    assert_eq!(tried(b"well too").await, (None, Some(2)));
    for (file, words) in [
        (&b"nan"[..], "no finite score for"),
        (b"slow", "no score within 100 ms (inference.latency_max) for"),
        (b"crashes", "no finite score for"),
        (b"broken", "it is no model"),
    ] {
        let (result, current) = tried(file).await;
        let Fault { reason, detail } = result.unwrap();
        let said = String::from_utf8_lossy(file);
        assert!(reason == "unhealthy" && detail.contains(words), "{said}: {reason}: {detail}");
        assert_eq!(current, Some(1), "{said}");
    }
}

/// Number of times the model that crashes the process was loaded.
static ENDED: AtomicU32 = AtomicU32::new(0);

/// Set if the last start loaded the crashing model again, which it must not do.
static LOADED_AGAIN: AtomicBool = AtomicBool::new(false);

/// Simulates a crash during loading by never returning.
fn open_and_end(bytes: &[u8], shape: &ModelShape) -> Result<Box<dyn Engine>, EngineError> {
    if bytes == b"ends it" {
        ENDED.fetch_add(1, Ordering::SeqCst);
        loop {
            std::thread::park();
        }
    }
    open(bytes, shape)
}

fn open_and_tell(bytes: &[u8], shape: &ModelShape) -> Result<Box<dyn Engine>, EngineError> {
    LOADED_AGAIN.fetch_or(bytes == b"ends it", Ordering::SeqCst);
    open(bytes, shape)
}

/// Simulates one process run, which ends when version 2 crashes it or is reverted.
async fn process(config: &EdgeConfig, trust: &Arc<TrustStore>, is_last: bool) {
    let tasks = Tasks::new();
    let ended = ENDED.load(Ordering::SeqCst);
    let inference = Inference::with(if is_last { open_and_tell } else { open_and_end }, config, &Metrics::default());
    inference.configure(config).await;
    inference.start(&tasks);
    let trusted = watch::channel(trust.clone()).1;
    let models = Models::start(&tasks, config, trusted, users(config, inference), &Metrics::default()).unwrap();
    let comes_to_an_end = async {
        if is_last {
            let taken_back =
                |shown: &ModelSnapshot| shown.reports.iter().any(|report| report.reason == "too-many-starts");
            models.subscribe().wait_for(taken_back).await.unwrap();
            return;
        }
        while ENDED.load(Ordering::SeqCst) == ended {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), comes_to_an_end).await.expect("an end");
    assert!(tasks.stop(Duration::from_secs(20)).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn model_version_that_crashes_the_process_is_reverted_after_retries() {
    for mode in [Mode::Active, Mode::Shadow] {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let trust = Arc::new(TrustStore::new(&config.downlink).unwrap());
        let (mut store, _) = ModelStore::open(dir.path(), 1 << 30).unwrap();
        put(&mut store, &trust, 1, b"well");
        put(&mut store, &trust, 2, b"ends it");
        let [one, two] = [1, 2].map(|version| store.verified(&name(), version).unwrap());
        store.activate(&one).unwrap();
        let assigned = ModelAssignment { name: name(), version: 2, digest: Sha256Digest::of(b""), mode };
        let mut desired = DesiredModels::default();
        desired.assign(1.into(), &[assigned], |_| false);
        if mode == Mode::Active {
            store.activate(&two).unwrap();
            desired.fetched(&desired.versions()[0].clone());
        } else {
            store.set_shadow(&name(), Some(&two)).unwrap();
        }
        drop(store);
        std::fs::write(dir.path().join(DIR).join(RECORD), desired.encode()).unwrap();
        for _ in 0..STARTS_MAX {
            process(&config, &trust, false).await;
        }
        process(&config, &trust, true).await;
        assert!(!LOADED_AGAIN.load(Ordering::SeqCst), "{mode:?}");
        let leads_to = |link: &str| std::fs::read_link(dir.path().join(DIR).join("anomaly").join(link)).ok();
        assert_eq!((leads_to("current"), leads_to("shadow")), (Some("1".into()), None), "{mode:?}");
    }
}
