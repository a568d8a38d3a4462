//! The steps of a model assignment: fetch, activate and revert. Each step can safely be repeated after a crash.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::hooks::{self, Switched};
use crate::downlink::commands::Publisher;
use crate::downlink::link::Settings;
use crate::inference::Inference;
use crate::models::desired::{Step, Wanted};
use crate::models::fetch::run::{Allowance, Failed, Job, Progress, Shared, fetch};
use crate::models::store::{Files, Store, StoreError, Version};
use tidegate_config::edge::Model;
use tidegate_fleet::artefact::{Mode, Trust};
use tidegate_fleet::manifest::{Format, Name};
use tidegate_fleet::report::ModelPresent;

/// How long a new version must score events before it counts as healthy, unless enough events arrive sooner.
const WATCHED: Duration = Duration::from_secs(5);

/// Shared resources for running the steps of a model assignment.
#[derive(Clone)]
pub struct Hands {
    pub store: Shared,
    /// Hook and health check settings for each model.
    pub hooks: Vec<Model>,
    /// Bandwidth limit for model downloads.
    pub allowance: Allowance,
    pub progress: watch::Sender<Progress>,
    /// Whether other versions are waiting for the current download to finish.
    pub others: watch::Sender<bool>,
    /// The currently trusted signing keys.
    pub trust: watch::Receiver<Arc<Trust>>,
    pub inference: Inference,
    /// Publishes to the gateway's embedded MQTT broker.
    pub publisher: Arc<dyn Publisher>,
}

pub enum Ended {
    Fetched,
    /// The model is in the assigned state.
    Done,
    /// The version failed to activate or is unhealthy, and must be reverted.
    Failing {
        /// Machine-readable reason code.
        reason: &'static str,
        /// Human-readable explanation.
        detail: String,
    },
    /// The previous version is active again.
    Reverted,
    /// The step failed without changing anything.
    Not(Failed),
}

impl Hands {
    /// Runs the current step of `wanted`. If the future is dropped halfway, the step is repeated later.
    pub async fn perform(
        self,
        wanted: Wanted,
        link: Option<Settings>,
        keep: BTreeSet<Version>,
        shadowed: bool,
    ) -> Ended {
        let ended = match (&wanted.step, wanted.assigned.mode) {
            (Step::Trial, _) => self.put_to_use(&wanted, shadowed).await,
            (Step::Reverting { .. }, _) => self.take_back(&wanted).await,
            (Step::Fetch, Mode::Off) => self.switch_off(&wanted, shadowed).await,
            (Step::Fetch, mode) => self.fetch(&wanted, link, keep, mode).await,
            // These steps need no work, and the scheduler never selects them.
            (Step::Done | Step::Over, _) => Ok(Ended::Done),
        };
        ended.unwrap_or_else(Ended::Not)
    }

    async fn fetch(
        &self,
        wanted: &Wanted,
        link: Option<Settings>,
        keep: BTreeSet<Version>,
        mode: Mode,
    ) -> Result<Ended, Failed> {
        let no_link = || Failed::Later { detail: "no uplink is configured (uplink.pulsar)".to_owned() };
        let job = Job {
            store: self.store.clone(),
            link: link.ok_or_else(no_link)?,
            assigned: wanted.assigned.clone(),
            trust: Arc::clone(&self.trust.borrow()),
            keep,
            format: self.inference.uses(wanted.assigned.name.as_str()).then_some(Format::Onnx),
            allowance: self.allowance.clone(),
            progress: self.progress.clone(),
            others: self.others.subscribe(),
        };
        let proven = fetch(&job).await?;
        if mode != Mode::Shadow {
            return Ok(Ended::Fetched);
        }
        self.store.with(move |store| store.set_shadow(&proven.name().clone(), Some(&proven))).await?;
        // Run the shadow version now, so that a crash happens before the step is recorded as done.
        self.inference.try_shadow(wanted.assigned.name.as_str(), wanted.assigned.version, WATCHED).await;
        Ok(Ended::Done)
    }

    async fn put_to_use(&self, wanted: &Wanted, shadowed: bool) -> Result<Ended, Failed> {
        let (name, version) = (wanted.assigned.name.clone(), wanted.assigned.version);
        let trust = Arc::clone(&self.trust.borrow());
        let activated = self.store.with(move |store| {
            let proven = match store.known(&name, version) {
                Some(proven) => proven,
                None => store.verify(&name, version, &trust)?,
            };
            store.activate(&proven)?;
            if !shadowed {
                store.set_shadow(&name, None)?;
            }
            Ok(switched(store, &name, Some(version)))
        });
        let switched = match activated.await {
            Ok(switched) => switched,
            // The version was verified earlier, but is now missing or damaged on disk.
            Err(Failed::Refused { reason, detail }) => return Ok(Ended::Failing { reason, detail }),
            Err(Failed::Pack { detail, .. } | Failed::Later { detail } | Failed::GaveWay { detail }) => {
                return Ok(Ended::Failing { reason: "not-activated", detail });
            }
        };
        // Check the version before the hooks announce it.
        if let Err(detail) = self.inference.check(&switched.name, version, WATCHED).await {
            return Ok(Ended::Failing { reason: "unhealthy", detail });
        }
        let Some(model) = self.hooks_of(&switched) else { return Ok(Ended::Done) };
        let begun = Instant::now();
        if let Err(detail) = hooks::tell(model, &switched, self.publisher.as_ref()).await {
            return Ok(Ended::Failing { reason: "hook-failed", detail });
        }
        match hooks::check(model, &switched, begun).await {
            Ok(()) => Ok(Ended::Done),
            Err(detail) => Ok(Ended::Failing { reason: "unhealthy", detail }),
        }
    }

    /// Reverts to the previous version, or deactivates the model if there is none.
    async fn take_back(&self, wanted: &Wanted) -> Result<Ended, Failed> {
        let (name, version) = (wanted.assigned.name.clone(), wanted.assigned.version);
        if wanted.assigned.mode == Mode::Shadow {
            self.store.with(move |store| store.set_shadow(&name, None)).await?;
            return Ok(Ended::Reverted);
        }
        let trust = Arc::clone(&self.trust.borrow());
        let switched = self.store.with(move |store| {
            if store.shelf(&name)?.active().current == Some(version) {
                go_back(store, &name, &trust)?;
            }
            let now = store.shelf(&name)?.active().current;
            Ok(switched(store, &name, now))
        });
        self.tell_of(wanted, &switched.await?).await;
        Ok(Ended::Reverted)
    }

    async fn switch_off(&self, wanted: &Wanted, shadowed: bool) -> Result<Ended, Failed> {
        let name = wanted.assigned.name.clone();
        let switched = self.store.with(move |store| {
            store.deactivate(&name)?;
            if !shadowed {
                store.set_shadow(&name, None)?;
            }
            Ok(switched(store, &name, None))
        });
        self.tell_of(wanted, &switched.await?).await;
        Ok(Ended::Done)
    }

    async fn tell_of(&self, wanted: &Wanted, switched: &Switched) {
        if wanted.is_stuck() {
            tracing::error!(model = switched.name, "skipping the model's hooks, because the process exited during every earlier attempt");
            return;
        }
        self.tell(switched).await;
    }

    fn hooks_of(&self, switched: &Switched) -> Option<&Model> {
        self.hooks.iter().find(|model| model.name == switched.name)
    }

    /// Runs the hooks for a change that is already final. A failure is only logged.
    pub async fn tell(&self, switched: &Switched) {
        let Some(model) = self.hooks_of(switched) else { return };
        if let Err(detail) = hooks::tell(model, switched, self.publisher.as_ref()).await {
            let version = switched.version.as_ref().map(|(version, _)| *version);
            tracing::error!(model = switched.name, version, detail, "a model hook failed, so programs may not know about the version change");
        }
    }

    /// Verifies all versions in use after a start, and deactivates and returns the damaged ones. Models used for
    /// inference go first, because events wait for them.
    pub async fn prove(self, mut present: Vec<ModelPresent>) -> Vec<(Name, u64)> {
        present.sort_by_key(|model| !self.inference.uses(model.name.as_str()));
        let mut damaged = Vec::new();
        for model in present {
            let name = model.name;
            for (version, role) in [(model.version, Role::Active), (model.shadow, Role::Shadow)] {
                let Some(version) = version else { continue };
                if self.prove_one(&name, version, role).await {
                    damaged.push((name.clone(), version));
                }
            }
            // Verify the previous version too, so that a rollback need not wait for it. If it is damaged, the rollback
            // detects that.
            if let Some(previous) = model.previous {
                let (name, trust) = (name.clone(), Arc::clone(&self.trust.borrow()));
                let _ = self.store.with(move |store| store.verify(&name, previous, &trust)).await;
            }
        }
        damaged
    }

    /// Verifies one version. Returns `true` if it was damaged and has been deactivated.
    async fn prove_one(&self, name: &Name, version: u64, role: Role) -> bool {
        let (of, trust) = (name.clone(), Arc::clone(&self.trust.borrow()));
        let proven = self.store.with(move |store| {
            Ok(match store.verify(&of, version, &trust) {
                Err(e @ StoreError::Damaged { .. }) => {
                    tracing::error!("{e}");
                    match role {
                        Role::Active => go_back(store, &of, &trust)?,
                        Role::Shadow => store.set_shadow(&of, None)?,
                    }
                    true
                }
                Err(e) => {
                    tracing::warn!("{e}; the model version stays in use");
                    false
                }
                Ok(_) => false,
            })
        });
        proven.await.unwrap_or_else(|reason| {
            tracing::error!(%name, version, ?reason, "cannot deactivate a damaged model version");
            false
        })
    }
}

#[derive(Clone, Copy)]
enum Role {
    Active,
    Shadow,
}

/// Rolls back to the previous version, or deactivates the model if that version is missing or damaged.
fn go_back(store: &mut Store<Files>, name: &Name, trust: &Trust) -> Result<(), StoreError> {
    match store.rollback(name, trust) {
        Err(StoreError::Io { path, source }) => Err(StoreError::Io { path, source }),
        Err(e) => {
            tracing::warn!("{e}; model {name} now has no active version");
            store.deactivate(name)
        }
        Ok(_) => Ok(()),
    }
}

pub fn switched(store: &Store<Files>, name: &Name, version: Option<u64>) -> Switched {
    let version = version.map(|version| (version, store.version_path(name, version)));
    let previous = store.shelf(name).ok().and_then(|shelf| shelf.active().previous).filter(|_| version.is_some());
    Switched { name: name.to_string(), version, previous }
}
