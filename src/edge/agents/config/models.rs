//! Passes the models of an assignment to the model agent, and forwards the model agent's reports to the cloud.

use std::time::Duration;

use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::gateway::Reconfigurable;
use super::{ConfigAgent, reporter};
use crate::agents::models::{ModelSnapshot, Models};
use tidegate_downlink::agent::store::PendingModels;
use tidegate_downlink::trial::AssignmentNumber;
use tidegate_fleet::artifact::ModelAssignment;
use tidegate_fleet::report::{MODELS_NOT_STORED, ModelOutcome, ModelStatus, ReportBody};
use tidegate_pulsar::wire::Address;

/// Time limit for retrying a failed write of the list of assigned models.
///
/// The models are then reported as rejected, so that a rollout does not wait forever. The cloud waits equally long for
/// a gateway that rejects a whole assignment.
const UNSTORED_MAX: Duration = Duration::from_secs(300);

/// Forwards the model versions that the cloud assigns to the task that installs them, and tracks which results have
/// been reported back.
pub(super) struct ModelReports {
    models: Option<(Models, watch::Receiver<ModelSnapshot>)>,
    /// Receives a handle to the task that installs models, which starts once the models directory is usable.
    starting: Option<oneshot::Receiver<Option<Models>>>,
    /// Sequence number of the last model report queued for sending.
    queued_seq: u64,
    /// The model status last reported to the cloud.
    present: Vec<ModelStatus>,
    /// When the status of a model last changed, for example by activating another version.
    changed_at: Option<Instant>,
    /// The model list that could not be saved: its sequence number and the time of the first failure.
    unstored: Option<(AssignmentNumber, Instant)>,
    /// Address of the new Pulsar cluster after a cluster migration. Models are then downloaded from this address.
    successor: Option<Address>,
}

/// Schedule for more frequent status reports after a model change, so that the cloud sees problems early. Each pair is
/// (time since the change, report interval).
///
/// For 50,000 gateways in one wave, this means 3,300 reports per second for ten minutes.
const FAST_REPORT_SCHEDULE: [(Duration, Duration); 2] =
    [(Duration::from_secs(30), Duration::from_secs(5)), (Duration::from_secs(600), Duration::from_secs(15))];

impl ModelReports {
    pub(super) fn new(models: Option<Models>) -> Self {
        let models = models.map(|models| (models.clone(), models.subscribe()));
        Self {
            models,
            starting: None,
            queued_seq: 0,
            present: Vec::new(),
            changed_at: None,
            unstored: None,
            successor: None,
        }
    }

    pub(super) fn from_receiver(mut receiver: oneshot::Receiver<Option<Models>>) -> Self {
        match receiver.try_recv() {
            Err(TryRecvError::Empty) => Self { starting: Some(receiver), ..Self::new(None) },
            found => Self::new(found.ok().flatten()),
        }
    }

    /// Waits until the task that installs models has started or has updated its status.
    pub(super) async fn changed(&mut self) {
        if let Some(receiver) = &mut self.starting {
            let agent = receiver.await.ok().flatten();
            *self = Self { unstored: self.unstored, ..Self::new(agent) };
            if self.models.is_some() {
                return;
            }
        }
        let changed = match &mut self.models {
            Some((_, snapshot)) => snapshot.changed().await.is_ok(),
            None => false,
        };
        if !changed {
            std::future::pending::<()>().await;
        }
    }

    /// Passes the model versions requested by the cloud to the task that installs them. Fails if the list cannot be
    /// saved.
    async fn assign(&self, number: AssignmentNumber, assigned: &[ModelAssignment]) -> Result<(), String> {
        match &self.models {
            _ if assigned.is_empty() => Ok(()),
            Some((models, _)) => models.assign(number, assigned.to_vec()).await,
            None => Err("the model agent is not running (see the log)".to_owned()),
        }
    }

    /// Retries saving the list of assigned models.
    ///
    /// After failing for longer than [`UNSTORED_MAX`], it returns rejections to report to the cloud.
    async fn retry_assign(&mut self, waiting: &PendingModels) -> Result<(), Vec<ReportBody>> {
        let PendingModels { at, models } = waiting;
        let Err(detail) = self.assign(*at, models).await else {
            self.unstored = None;
            return Ok(());
        };
        let known = self.unstored.filter(|(known, _)| known == at);
        let (_, since) = *self.unstored.insert(known.unwrap_or_else(|| (*at, Instant::now())));
        if since.elapsed() < UNSTORED_MAX {
            return Err(Vec::new());
        }
        let refused = |model: &ModelAssignment| ReportBody::Model {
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

    /// Marks all unacknowledged model reports to be resent within a minute. Called after a send has failed.
    pub(super) fn resend_all(&mut self) {
        self.queued_seq = 0;
    }

    /// Returns the status of all models, and the reason why a download is delayed, if any.
    pub(super) fn status(&self) -> (Vec<ModelStatus>, Option<String>) {
        self.models.as_ref().map_or_else(Default::default, |(models, snapshot)| {
            let ModelSnapshot { mut present, waits_for, .. } = snapshot.borrow().clone();
            present.iter_mut().for_each(|model| model.scores = models.scores(&model.name));
            (present, waits_for)
        })
    }

    /// Returns the shortened report interval that applies after a model change, or `None` for the normal interval.
    pub(super) fn report_interval(&self) -> Option<Duration> {
        let (models, snapshot) = self.models.as_ref()?;
        let is_scored = snapshot.borrow().present.iter().any(|model| models.scores(&model.name).is_some());
        let since = self.changed_at.filter(|_| is_scored)?.elapsed();
        FAST_REPORT_SCHEDULE.iter().find(|(until, _)| since < *until).map(|(_, every)| *every)
    }
}

impl<G: Reconfigurable> ConfigAgent<G> {
    /// Forwards newly assigned models to the task that installs them, or saves them for a retry.
    ///
    /// A retry does not block the configuration that came with the models, which may be the change that frees disk
    /// space. Fails if the models cannot be saved for a retry either.
    pub(super) async fn assign_models(
        &mut self,
        at: AssignmentNumber,
        models: Vec<ModelAssignment>,
    ) -> Result<(), String> {
        let Err(reason) = self.models.assign(at, &models).await else { return Ok(()) };
        let waiting = PendingModels { at, models };
        self.write_to_store("the list of assigned models", move |store| store.save_pending_models(&waiting)).await?;
        self.report_rejection(
            MODELS_NOT_STORED,
            format!("assignment {at}: {reason}; retrying its models every minute"),
        );
        Ok(())
    }

    pub(super) async fn assign_pending_models(&mut self) {
        let Some(store) = self.store.clone() else { return };
        let Some(waiting) = store.pending_models() else { return };
        if let Err(refused) = self.models.retry_assign(&waiting).await {
            // Repeated every minute while the failure lasts.
            for what in refused {
                self.reporter.send(self.report(what), reporter::ReportKind::Transient);
            }
        } else if let Err(reason) = store.remove_pending_models() {
            tracing::debug!(%reason, "cannot remove the list of pending models; they will be assigned again");
        }
    }

    /// Passes the current Pulsar settings to the model downloader. Temporary settings (under test or a fallback) are
    /// not passed on.
    pub(super) fn update_model_link(&self) {
        if let Some((models, _)) = &self.models.models
            && self.running.trial.is_none()
            && self.fallback_search.is_none()
        {
            let mut settings = self.settings.clone();
            if let Some((settings, successor)) = settings.as_mut().zip(self.models.successor.clone()) {
                settings.addresses = vec![successor];
            }
            if let Some(settings) = &mut settings {
                settings.connector.traffic = self.edge.counter(tidegate_uplink::LinkUser::Background);
            }
            models.set_link(settings);
        }
    }

    /// Redirects model downloads to the new Pulsar cluster after a migration.
    ///
    /// `at` is the broker address from which control messages are now read.
    pub(super) fn follow_inbox(&mut self, at: &Address) {
        let is_configured = self.settings.as_ref().is_none_or(|settings| settings.addresses.contains(at));
        let successor = (!is_configured).then(|| at.clone());
        if self.models.successor != successor {
            self.models.successor = successor;
            self.update_model_link();
        }
    }

    /// Sends new model reports to the cloud, and triggers an early heartbeat if the status of a model has changed.
    pub(super) fn report_models(&mut self) {
        let Some((_, snapshot)) = &mut self.models.models else { return };
        let ModelSnapshot { reports, present, .. } = snapshot.borrow_and_update().clone();
        let mut queued_up_to = self.models.queued_seq;
        for pending in reports.iter().filter(|told| told.seq > self.models.queued_seq) {
            let report = self.report(ReportBody::from(pending));
            if !self.reporter.send(report, reporter::ReportKind::Model(pending.seq)) {
                break; // the rest is sent at the next check for changes
            }
            queued_up_to = pending.seq;
        }
        self.models.queued_seq = queued_up_to;
        // Download progress alone does not trigger a report; it is sent with the next regular one.
        let settled: Vec<ModelStatus> =
            present.into_iter().map(|model| ModelStatus { fetching: None, ..model }).collect();
        if settled != self.models.present {
            self.models.present = settled;
            self.models.changed_at = Some(Instant::now());
            self.reporter.heartbeats.watch(Instant::now().into_std());
            self.reporter.request_presence();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::agents::models::start_with_retry;
    use crate::agents::models::tests::{Nobody, config};
    use crate::inference::Inference;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_common::sys::tasks::Tasks;
    use tidegate_fleet::artifact::model::ModelName;
    use tidegate_fleet::artifact::{Mode, Sha256Digest, TrustStore};
    use tidegate_models::store::DIR;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn model_assignment_succeeds_once_model_directory_can_be_created() {
        let dir = tempfile::tempdir().unwrap();
        let in_the_way = dir.path().join(DIR);
        std::fs::write(&in_the_way, "").unwrap();
        let (tasks, config, metrics) = (Tasks::new(), config(dir.path()), Metrics::default());
        let inference = Inference::new(&config, &metrics);
        let trust = watch::channel(Arc::new(TrustStore::new(&config.downlink).unwrap())).1;
        let part = tasks.clone();
        let mut kept = ModelReports::from_receiver(start_with_retry(&tasks, move || {
            Models::start(
                &part,
                &config,
                trust.clone(),
                (inference.clone(), Arc::new(Nobody), crate::agents::models::upgrade::Upgrades::off(&config)),
                &metrics,
            )
            .map(Some)
        }));
        let name = ModelName::parse("anomaly").unwrap();
        let assigned = [ModelAssignment { name, version: 1, digest: Sha256Digest::of(b""), mode: Mode::Active }];
        assert!(kept.assign(7.into(), &assigned).await.is_err());
        std::fs::remove_file(&in_the_way).unwrap();
        tokio::time::timeout(Duration::from_secs(60), kept.changed()).await.expect("they come");
        assert_eq!(kept.assign(7.into(), &assigned).await, Ok(()));
        assert!(tasks.stop(Duration::from_secs(20)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn model_assignment_is_reported_rejected_after_minutes_of_failing_to_store_it() {
        let mut kept = ModelReports::new(None);
        let waiting = |n: u64| {
            let name = ModelName::parse("anomaly").unwrap();
            let model = ModelAssignment { name, version: n, digest: Sha256Digest::of(b""), mode: Mode::Active };
            PendingModels { at: n.into(), models: vec![model] }
        };
        for _ in 0..5 {
            assert_eq!(kept.retry_assign(&waiting(7)).await, Err(Vec::new()));
            tokio::time::advance(Duration::from_secs(60)).await;
        }
        for _ in 0..2 {
            let told = kept.retry_assign(&waiting(7)).await.unwrap_err();
            let is_refused = |what: &ReportBody| {
                matches!(what, ReportBody::Model { number: 7, version: 7, outcome: ModelOutcome::Refused, .. })
            };
            assert!(told.len() == 1 && told.iter().all(is_refused), "{told:?}");
        }
        assert_eq!(kept.retry_assign(&waiting(8)).await, Err(Vec::new()), "another assignment has its own time");
    }
}
