//! Passes the models of an assignment to the model agent, and forwards the model agent's reports to the cloud.

use std::time::Duration;

use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::gateway::Gateway;
use super::{Keeper, tell};
use crate::app::models::{Models, Shown};
use crate::downlink::keeper::store::WaitingModels;
use crate::downlink::trial::Number;
use tidegate_fleet::artefact::ModelAssigned;
use tidegate_fleet::report::{MODELS_NOT_STORED, ModelOutcome, ModelPresent, What};

/// Time after which models that cannot be stored are reported as rejected, so that a rollout does not wait forever. The
/// cloud waits equally long for a gateway that rejects a whole assignment.
const UNSTORED_MAX: Duration = Duration::from_secs(300);

/// The config agent's handle to the model agent, and how much of its state has been reported.
pub(super) struct Kept {
    models: Option<(Models, watch::Receiver<Shown>)>,
    /// Yields the model agent once the models directory becomes usable.
    coming: Option<oneshot::Receiver<Option<Models>>>,
    /// Sequence number of the last model report queued for sending.
    told: u64,
    /// The model status last reported to the cloud.
    present: Vec<ModelPresent>,
    /// When the status of a model last changed, for example by activating another version.
    changed_at: Option<Instant>,
    /// The assignment whose models cannot be stored, and the time of the first failure.
    unstored: Option<(Number, Instant)>,
}

/// Faster status reports after a model change, for a rollout's gates: pairs of (time since the change, interval). For
/// 50,000 gateways in one wave, this means 3,300 reports per second for ten minutes.
const WATCHED: [(Duration, Duration); 2] =
    [(Duration::from_secs(30), Duration::from_secs(5)), (Duration::from_secs(600), Duration::from_secs(15))];

impl Kept {
    pub(super) fn new(models: Option<Models>) -> Self {
        let models = models.map(|models| (models.clone(), models.shown()));
        Self { models, coming: None, told: 0, present: Vec::new(), changed_at: None, unstored: None }
    }

    /// Uses the model agent from `coming` if it has already started, and otherwise waits for it in [`Self::changed`].
    pub(super) fn coming(mut coming: oneshot::Receiver<Option<Models>>) -> Self {
        match coming.try_recv() {
            Err(TryRecvError::Empty) => Self { coming: Some(coming), ..Self::new(None) },
            found => Self::new(found.ok().flatten()),
        }
    }

    /// Completes when the model agent starts or publishes a new snapshot.
    pub(super) async fn changed(&mut self) {
        if let Some(coming) = &mut self.coming {
            let came = coming.await.ok().flatten();
            *self = Self { unstored: self.unstored, ..Self::new(came) };
            if self.models.is_some() {
                return;
            }
        }
        let changed = match &mut self.models {
            Some((_, shown)) => shown.changed().await.is_ok(),
            None => false,
        };
        if !changed {
            std::future::pending::<()>().await;
        }
    }

    /// Passes assigned models to the model agent. Fails if they cannot be stored.
    async fn assign(&self, number: Number, assigned: &[ModelAssigned]) -> Result<(), String> {
        match &self.models {
            _ if assigned.is_empty() => Ok(()),
            Some((models, _)) => models.assign(number, assigned.to_vec()).await,
            None => Err("the model agent is not running (see the log)".to_owned()),
        }
    }

    /// Retries an assignment of pending models. On failure, returns the rejections to report, which are empty until
    /// [`UNSTORED_MAX`] has passed.
    async fn assign_again(&mut self, waiting: &WaitingModels) -> Result<(), Vec<What>> {
        let WaitingModels { at, models } = waiting;
        let Err(detail) = self.assign(*at, models).await else {
            self.unstored = None;
            return Ok(());
        };
        let known = self.unstored.filter(|(known, _)| known == at);
        let (_, since) = *self.unstored.insert(known.unwrap_or_else(|| (*at, Instant::now())));
        if since.elapsed() < UNSTORED_MAX {
            return Err(Vec::new());
        }
        let refused = |model: &ModelAssigned| What::Model {
            seq: 0, // lower than any sequence number that the model agent assigns
            epoch: at.epoch,
            number: at.n,
            name: model.name.clone(),
            version: model.version,
            outcome: ModelOutcome::Refused,
            reason: MODELS_NOT_STORED.to_owned(),
            detail: detail.clone(),
        };
        Err(models.iter().map(refused).collect())
    }

    /// Marks model report `seq` as acknowledged by the cloud.
    pub(super) fn acknowledged(&self, seq: u64) {
        if let Some((models, _)) = &self.models {
            models.acknowledged(seq);
        }
    }

    /// Makes the next presence report resend all unacknowledged model reports. Called after a send has failed.
    pub(super) fn tell_again(&mut self) {
        self.told = 0;
    }

    /// Returns the status of all models, and the reason why a download is delayed, if any.
    pub(super) fn status(&self) -> (Vec<ModelPresent>, Option<String>) {
        self.models.as_ref().map_or_else(Default::default, |(models, shown)| {
            let Shown { mut present, waits_for, .. } = shown.borrow().clone();
            present.iter_mut().for_each(|model| model.scores = models.scores(&model.name));
            (present, waits_for)
        })
    }

    /// Returns the shortened report interval that applies after a model change, or `None` for the normal interval.
    pub(super) fn told_in(&self) -> Option<Duration> {
        let (models, shown) = self.models.as_ref()?;
        let is_scored = shown.borrow().present.iter().any(|model| models.scores(&model.name).is_some());
        let since = self.changed_at.filter(|_| is_scored)?.elapsed();
        WATCHED.iter().find(|(until, _)| since < *until).map(|(_, every)| *every)
    }
}

impl<G: Gateway> Keeper<G> {
    /// Passes an assignment's models to the model agent, or saves them as pending if that fails.
    ///
    /// Pending models do not block the assignment's document, which may be the change that frees disk space. Fails if
    /// the pending models cannot be saved either.
    pub(super) async fn assign_models(&mut self, at: Number, models: Vec<ModelAssigned>) -> Result<(), String> {
        let Err(reason) = self.models.assign(at, &models).await else { return Ok(()) };
        let waiting = WaitingModels { at, models };
        self.on_disk("the list of assigned models", move |store| store.keep_waiting_models(&waiting)).await?;
        self.tell_refused(
            MODELS_NOT_STORED,
            format!("assignment {at}: {reason}; retrying its models every minute"),
        );
        Ok(())
    }

    /// Retries the assignment of pending models, if there are any.
    pub(super) async fn assign_waiting_models(&mut self) {
        let Some(store) = self.store.clone() else { return };
        let Some(waiting) = store.waiting_models() else { return };
        if let Err(refused) = self.models.assign_again(&waiting).await {
            // Repeated with every presence report while the failure lasts.
            for what in refused {
                self.teller.tell(self.report(what), tell::Kind::Passing);
            }
        } else if let Err(reason) = store.forget_waiting_models() {
            tracing::debug!(%reason, "cannot remove the list of pending models; they will be assigned again");
        }
    }

    /// Passes the current link settings to the model agent, except during a trial or a fallback search.
    pub(super) fn lead_models(&self) {
        if let Some((models, _)) = &self.models.models
            && self.running.trial.is_none()
            && self.looking.is_none()
        {
            models.set_link(self.settings.clone());
        }
    }

    /// Sends new model reports to the cloud, and triggers a presence report if the status of a model has changed.
    pub(super) fn tell_models(&mut self) {
        let Some((_, shown)) = &mut self.models.models else { return };
        let Shown { reports, present, .. } = shown.borrow_and_update().clone();
        let mut told_up_to = self.models.told;
        for told in reports.iter().filter(|told| told.seq > self.models.told) {
            let report = self.report(What::from(told));
            if !self.teller.tell(report, tell::Kind::Model(told.seq)) {
                break; // the rest is sent with the next presence report
            }
            told_up_to = told.seq;
        }
        self.models.told = told_up_to;
        // Download progress alone does not trigger a report; it is sent with the next regular one.
        let settled: Vec<ModelPresent> =
            present.into_iter().map(|model| ModelPresent { fetching: None, ..model }).collect();
        if settled != self.models.present {
            self.models.present = settled;
            self.models.changed_at = Some(Instant::now());
            self.teller.present_soon();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::app::models::tests::{Nobody, config};
    use crate::app::models::when_possible;
    use crate::inference::Inference;
    use crate::models::store::DIR;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_common::sys::tasks::Tasks;
    use tidegate_fleet::artefact::model::Name;
    use tidegate_fleet::artefact::{Digest, Mode, Trust};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn models_whose_directory_cannot_be_used_at_the_start_are_looked_after_once_it_can_be() {
        let dir = tempfile::tempdir().unwrap();
        let in_the_way = dir.path().join(DIR);
        std::fs::write(&in_the_way, "").unwrap();
        let (tasks, config, metrics) = (Tasks::new(), config(dir.path()), Metrics::default());
        let inference = Inference::new(&config, &metrics);
        let trust = watch::channel(Arc::new(Trust::new(&config.downlink).unwrap())).1;
        let part = tasks.clone();
        let mut kept = Kept::coming(when_possible(&tasks, move || {
            Models::start(&part, &config, trust.clone(), (inference.clone(), Arc::new(Nobody)), &metrics).map(Some)
        }));
        let name = Name::parse("anomaly").unwrap();
        let assigned = [ModelAssigned { name, version: 1, digest: Digest::of(b""), mode: Mode::Active }];
        assert!(kept.assign(7.into(), &assigned).await.is_err());
        std::fs::remove_file(&in_the_way).unwrap();
        tokio::time::timeout(Duration::from_secs(60), kept.changed()).await.expect("they come");
        assert_eq!(kept.assign(7.into(), &assigned).await, Ok(()));
        assert!(tasks.stop(Duration::from_secs(10)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn models_that_cannot_be_stored_for_long_are_refused_so_that_no_roll_out_waits_for_ever() {
        let mut kept = Kept::new(None);
        let waiting = |n: u64| {
            let name = Name::parse("anomaly").unwrap();
            let model = ModelAssigned { name, version: n, digest: Digest::of(b""), mode: Mode::Active };
            WaitingModels { at: n.into(), models: vec![model] }
        };
        for _ in 0..5 {
            assert_eq!(kept.assign_again(&waiting(7)).await, Err(Vec::new()));
            tokio::time::advance(Duration::from_secs(60)).await;
        }
        for _ in 0..2 {
            let told = kept.assign_again(&waiting(7)).await.unwrap_err();
            let is_refused =
                |what: &What| matches!(what, What::Model { number: 7, version: 7, outcome: ModelOutcome::Refused, .. });
            assert!(told.len() == 1 && told.iter().all(is_refused), "{told:?}");
        }
        assert_eq!(kept.assign_again(&waiting(8)).await, Err(Vec::new()), "another assignment has its own time");
    }
}
