//! Passes the models of an assignment to the model agent, and forwards the model agent's reports to the cloud.

use std::time::Duration;

use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::reporter::{ReportHeader, ReportKind, Reporter};
use crate::agents::models::{AssignError, ModelSnapshot, Models};
use tidegate_common::net::ByteCounter;
use tidegate_downlink::agent::store::PendingModels;
use tidegate_downlink::link::Settings;
use tidegate_downlink::trial::AssignmentNumber;
use tidegate_fleet::artifact::ModelAssignment;
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::report::{MODELS_NOT_STORED, ModelOutcome, ModelStatus, ReportBody, UNNUMBERED};
use tidegate_pulsar::wire::Address;

/// Time limit for retrying a failed write of the list of assigned models.
///
/// The models are then reported as rejected, so that a rollout does not wait forever. The cloud waits equally long for
/// a gateway that rejects a whole assignment.
const UNSTORED_MAX: Duration = Duration::from_secs(300);

/// After a change of a model, the cloud must see problems early. The first phase that has not ended applies.
///
/// For 50,000 gateways in one wave, this means 3,300 reports per second for ten minutes.
const FAST_REPORT_PHASES: [ReportPhase; 2] = [
    ReportPhase { ends_after: Duration::from_secs(30), interval: Duration::from_secs(5) },
    ReportPhase { ends_after: Duration::from_secs(600), interval: Duration::from_secs(15) },
];

struct ReportPhase {
    ends_after: Duration,
    interval: Duration,
}

/// The config agent's view of the model agent, and of what the cloud has been told about the models.
#[derive(Default)]
pub(super) struct ModelReports {
    agent: Option<RunningAgent>,
    /// Yields the model agent, which starts once the models directory is usable.
    starting: Option<oneshot::Receiver<Option<Models>>>,
    /// Sequence number of the last model report that was queued for sending.
    queued_seq: u64,
    /// Whether [`ModelSnapshot::restatements`] were queued since the last connect.
    has_restated: bool,
    /// The status that was last reported, without the progress of downloads.
    reported: Vec<ModelStatus>,
    /// When the status of a model last changed, for example by activating another version.
    changed_at: Option<Instant>,
    unstored: Option<UnstoredList>,
    /// The address of the new cluster after a migration. Models are then downloaded from there.
    successor: Option<Address>,
}

struct RunningAgent {
    models: Models,
    snapshot: watch::Receiver<ModelSnapshot>,
}

/// A list of assigned models that the model agent fails to save.
#[derive(Clone, Copy)]
struct UnstoredList {
    number: AssignmentNumber,
    since: Instant,
}

impl ModelReports {
    fn new(models: Option<Models>) -> Self {
        let agent = models.map(|models| RunningAgent { snapshot: models.subscribe(), models });
        Self { agent, ..Self::default() }
    }

    pub fn from_receiver(mut receiver: oneshot::Receiver<Option<Models>>) -> Self {
        match receiver.try_recv() {
            Ok(models) => Self::new(models),
            Err(TryRecvError::Empty) => Self { starting: Some(receiver), ..Self::default() },
            Err(TryRecvError::Closed) => Self::default(),
        }
    }

    /// Waits until the model agent has started or has updated its status.
    pub async fn changed(&mut self) {
        if let Some(receiver) = &mut self.starting {
            let models = receiver.await.ok().flatten();
            *self = Self { unstored: self.unstored, successor: self.successor.take(), ..Self::new(models) };
            if self.agent.is_some() {
                return;
            }
        }
        if let Some(agent) = &mut self.agent
            && agent.snapshot.changed().await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }

    /// Passes the assigned models to the model agent, and returns once it has saved the list.
    pub async fn assign(&self, number: AssignmentNumber, assigned: &[ModelAssignment]) -> Result<(), AssignError> {
        if assigned.is_empty() {
            return Ok(());
        }
        let agent = self.agent.as_ref().ok_or(AssignError::NotRunning)?;
        agent.models.assign(number, assigned.to_vec()).await
    }

    /// Repeats a failed [`Self::assign`].
    ///
    /// The error has the rejections to report. There are none until the failure has lasted for [`UNSTORED_MAX`].
    pub async fn retry_assign(&mut self, pending: &PendingModels) -> Result<(), Vec<ReportBody>> {
        let number = pending.at;
        let Err(error) = self.assign(number, &pending.models).await else {
            self.unstored = None;
            return Ok(());
        };
        let since = match self.unstored {
            Some(unstored) if unstored.number == number => unstored.since,
            _ => Instant::now(),
        };
        self.unstored = Some(UnstoredList { number, since });
        if since.elapsed() < UNSTORED_MAX {
            return Err(Vec::new());
        }
        let rejection = |model: &ModelAssignment| ReportBody::Model {
            seq: UNNUMBERED,
            epoch: number.epoch,
            number: number.n,
            name: model.name.clone(),
            version: model.version,
            digest: model.digest,
            outcome: ModelOutcome::Refused,
            reason: MODELS_NOT_STORED.to_owned(),
            detail: error.to_string(),
        };
        Err(pending.models.iter().map(rejection).collect())
    }

    /// Lets models be downloaded with the control link's `settings`. Their bytes count toward `traffic`.
    pub fn set_link(&self, settings: Option<&Settings>, traffic: ByteCounter) {
        let Some(agent) = &self.agent else { return };
        let mut settings = settings.cloned();
        if let Some(settings) = &mut settings {
            settings.connector.traffic = traffic;
            if let Some(successor) = &self.successor {
                settings.addresses = vec![successor.clone()];
            }
        }
        agent.models.set_link(settings);
    }

    /// Notes that the inbox is read at `address`. After a migration, that is none of the addresses in `settings`.
    ///
    /// Returns whether the downloads must move, by a call of [`Self::set_link`].
    pub fn follow_inbox(&mut self, address: &Address, settings: Option<&Settings>) -> bool {
        let has_migrated = settings.is_some_and(|settings| !settings.addresses.contains(address));
        let successor = has_migrated.then(|| address.clone());
        let has_changed = self.successor != successor;
        self.successor = successor;
        has_changed
    }

    /// Sends the new model reports, and requests a heartbeat if the status of a model has changed.
    pub fn report(&mut self, header: &ReportHeader, reporter: &mut Reporter) {
        let Some(agent) = &mut self.agent else { return };
        let ModelSnapshot { reports, restatements, mut present, .. } = agent.snapshot.borrow_and_update().clone();
        let queued_before = self.queued_seq;
        for report in reports.iter().filter(|report| report.seq > queued_before) {
            if !reporter.send(header.with(ReportBody::from(report)), ReportKind::Model(report.seq)) {
                // The rest is sent at the next check for changes.
                break;
            }
            self.queued_seq = report.seq;
        }
        if !self.has_restated
            && let Some(restatements) = restatements
        {
            let mut reports = restatements.iter().map(|report| header.with(ReportBody::from(report)));
            self.has_restated = reports.all(|report| reporter.send(report, ReportKind::Model(UNNUMBERED)));
        }
        // The progress of a download waits for the next regular heartbeat.
        for model in &mut present {
            model.fetching = None;
        }
        if present != self.reported {
            self.reported = present;
            self.changed_at = Some(Instant::now());
            reporter.expect_rollout();
            reporter.request_presence();
        }
    }

    /// Marks model report `seq` as acknowledged by the cloud.
    pub fn acknowledged(&self, seq: u64) {
        if let Some(agent) = &self.agent
            && seq != UNNUMBERED
        {
            agent.models.acknowledged(seq);
        }
    }

    /// Makes the next [`Self::report`] send all unacknowledged reports again, and restate the others.
    pub fn resend_all(&mut self) {
        self.queued_seq = 0;
        self.has_restated = false;
    }

    /// Returns the status of all models, with their scores.
    pub fn statuses(&self) -> Vec<ModelStatus> {
        let Some(agent) = &self.agent else { return Vec::new() };
        let mut statuses = agent.snapshot.borrow().present.clone();
        for model in &mut statuses {
            model.scores = agent.models.scores(&model.name);
        }
        statuses
    }

    /// Returns the models that are being downloaded.
    pub fn downloading(&self) -> Vec<ModelName> {
        self.statuses().into_iter().filter(|model| model.fetching.is_some()).map(|model| model.name).collect()
    }

    /// Returns why a download is delayed, if one is.
    pub fn delay_reason(&self) -> Option<String> {
        self.agent.as_ref()?.snapshot.borrow().waits_for.clone()
    }

    /// Returns the shorter report interval that applies after a change of a model that scores events.
    pub fn report_interval(&self) -> Option<Duration> {
        let elapsed = self.changed_at?.elapsed();
        if self.statuses().iter().all(|model| model.scores.is_none()) {
            return None;
        }
        let phase = FAST_REPORT_PHASES.iter().find(|phase| elapsed < phase.ends_after)?;
        Some(phase.interval)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::agents::models::start_with_retry;
    use crate::agents::models::tests::{config, users};
    use tidegate_analytics::inference::Inference;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_common::sys::tasks::Tasks;
    use tidegate_fleet::artifact::{Mode, Sha256Digest, TrustStore};
    use tidegate_models::store::DIR;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn model_assignment_succeeds_once_model_directory_can_be_created() {
        let dir = tempfile::tempdir().unwrap();
        let in_the_way = dir.path().join(DIR);
        std::fs::write(&in_the_way, "").unwrap();
        let tasks = Tasks::new();
        let config = config(dir.path());
        let metrics = Metrics::default();
        let inference = Inference::new(&config, &metrics);
        let trust = watch::channel(Arc::new(TrustStore::new(&config.downlink).unwrap())).1;
        let agent_tasks = tasks.clone();
        let mut reports = ModelReports::from_receiver(start_with_retry(&tasks, move || {
            Models::start(&agent_tasks, &config, trust.clone(), users(&config, inference.clone()), &metrics).map(Some)
        }));
        let name = ModelName::parse("anomaly").unwrap();
        let assigned = [ModelAssignment { name, version: 1, digest: Sha256Digest::of(b""), mode: Mode::Active }];
        assert!(reports.assign(7.into(), &assigned).await.is_err());
        std::fs::remove_file(&in_the_way).unwrap();
        tokio::time::timeout(Duration::from_secs(60), reports.changed()).await.expect("they come");
        reports.assign(7.into(), &assigned).await.unwrap();
        assert!(tasks.stop(Duration::from_secs(20)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn model_assignment_is_reported_rejected_after_minutes_of_failing_to_store_it() {
        let mut reports = ModelReports::new(None);
        let waiting = |n: u64| {
            let name = ModelName::parse("anomaly").unwrap();
            let model = ModelAssignment { name, version: n, digest: Sha256Digest::of(b""), mode: Mode::Active };
            PendingModels { at: n.into(), models: vec![model] }
        };
        for _ in 0..5 {
            assert_eq!(reports.retry_assign(&waiting(7)).await, Err(Vec::new()));
            tokio::time::advance(Duration::from_secs(60)).await;
        }
        for _ in 0..2 {
            let rejections = reports.retry_assign(&waiting(7)).await.unwrap_err();
            let is_refused = |body: &ReportBody| {
                matches!(body, ReportBody::Model { number: 7, version: 7, outcome: ModelOutcome::Refused, .. })
            };
            assert!(rejections.len() == 1 && rejections.iter().all(is_refused), "{rejections:?}");
        }
        assert_eq!(reports.retry_assign(&waiting(8)).await, Err(Vec::new()), "another assignment has its own time");
    }
}
