//! Startup of the model agent: loads the stored assignments and verifies the models in use.

use std::path::Path;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::{Models, hooks, steps};
use tidegate_analytics::inference::{self, Inference};
use tidegate_commands::Publisher;
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::blocking::{run_blocking, spawn_blocking};
use tidegate_common::sys::tasks::Tasks;
use tidegate_common::sys::{files, quarantine};
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Model;
use tidegate_fleet::artifact::TrustStore;
use tidegate_fleet::manifest::Manifest;
use tidegate_fleet::manifest::{ModelName, VerifyError};
use tidegate_models::desired::{DesiredModels, RECORD_BYTES_MAX};
use tidegate_models::store::{self, Files, ModelStore, StoreError};

/// Lets the inference engine check that a model file has passed its integrity check before running it.
pub(super) struct StoreVerifier(pub(super) store::VerifiedVersions);

impl inference::ModelVerifier for StoreVerifier {
    fn is_verified(&self, model: &str, version: u64) -> bool {
        ModelName::parse(model).is_some_and(|name| self.0.has(&(name, version)))
    }

    fn check(&self, model: &str, version: u64, bytes: &[u8]) -> Result<Manifest, VerifyError> {
        let name = ModelName::parse(model).ok_or(VerifyError::NotVerified)?;
        self.0.check(&(name, version), bytes)
    }
}

/// Starts the task that installs models. Blocks on disk I/O.
///
/// A failed `start` is retried in the background, because nobody is on site to restart the gateway.
pub fn start_with_retry(
    tasks: &Tasks,
    start: impl Fn() -> Result<Option<Models>, StoreError> + Send + Sync + 'static,
) -> oneshot::Receiver<Option<Models>> {
    let (started, receiver) = oneshot::channel();
    match start() {
        Ok(models) => {
            let _ = started.send(models);
        }
        Err(error) => {
            tracing::error!(
                %error,
                "cannot open the model store; the current models stay active, and no new models are deployed until a \
                 retry succeeds"
            );
            let stopping = tasks.stopping().clone();
            tasks.spawn_contained("model store retry", async move {
                if let Some(models) = stopping.run_until_cancelled(retry_start(Arc::new(start))).await {
                    tracing::info!("opened the model store after retrying");
                    let _ = started.send(models);
                }
            });
        }
    }
    receiver
}

/// Retries `start` with backoff until it succeeds.
async fn retry_start(
    start: Arc<impl Fn() -> Result<Option<Models>, StoreError> + Send + Sync + 'static>,
) -> Option<Models> {
    let mut backoff = Backoff::default();
    loop {
        backoff.wait().await;
        let start = start.clone();
        match run_blocking(move || start()).await {
            Ok(models) => return models,
            Err(reason) => tracing::debug!(reason = reason.to_string(), "the model store is still unusable"),
        }
    }
}

/// Verifies the installed models so that they can score events, but does not download or change any. Used with
/// `--ignore-pushed`. Blocks on disk I/O.
pub fn verify_only(
    tasks: &Tasks,
    config: &EdgeConfig,
    trust: Arc<TrustStore>,
    inference: &Inference,
) -> Result<(), StoreError> {
    let (mut store, found) = ModelStore::open(&config.gateway.data_dir, config.models.max_bytes)?;
    for finding in found {
        tracing::error!("{finding}");
    }
    inference.set_verifier(Arc::new(StoreVerifier(store.verified_versions())));
    let verified = spawn_blocking(move || {
        for name in store.names()? {
            let dir = store.model_dir(&name)?;
            for version in dir.active().current.into_iter().chain(dir.shadow) {
                if let Err(error) = store.verify(&name, version, &trust) {
                    tracing::error!("{error}");
                }
            }
        }
        Ok::<(), StoreError>(())
    });
    tasks.spawn_contained("model verification", async move {
        if let Ok(Err(error)) = verified.await {
            tracing::error!(%error, "cannot list the models on disk");
        }
    });
    Ok(())
}

/// Publishes each model's active version as a retained MQTT message, before any client can subscribe.
pub(super) fn retain(store: &ModelStore<Files>, models: &[Model], publisher: &dyn Publisher) {
    for model in models {
        let (Some(topic), Some(name)) = (&model.topic, ModelName::parse(&model.name)) else { continue };
        let current = store.model_dir(&name).ok().and_then(|dir| dir.active().current);
        let retained = hooks::retained(topic, &steps::version_change(store, &name, current));
        if let Err(reason) = publisher.retain(retained) {
            tracing::error!(
                model = model.name,
                topic,
                reason = reason.to_string(),
                "cannot publish the active model version as a retained MQTT message"
            );
        }
    }
}

/// Loads the stored model assignments and records the restart, to detect a new model that crashes the process. This
/// must happen before any model runs.
pub(super) fn load_assignments(record: &Path, store: &ModelStore<Files>) -> DesiredModels {
    let before = read(record);
    let mut desired = before.clone();
    desired.record_startup(|(name, version)| store.model_dir(name).is_ok_and(|dir| dir.shadow == Some(*version)));
    if desired != before
        && let Err(reason) = files::replace(record, &desired.encode())
    {
        tracing::error!(
            %reason,
            path = %record.display(),
            "cannot save the restart counter used to detect crashes caused by a new model"
        );
    }
    desired
}

/// Reads the assignments file. Without it, the current models stay active until the cloud assigns others.
fn read(record: &Path) -> DesiredModels {
    quarantine::load(record, RECORD_BYTES_MAX as u64, DesiredModels::decode).unwrap_or_default()
}
