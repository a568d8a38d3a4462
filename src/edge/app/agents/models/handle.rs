//! Starts the model agent, and passes requests to it.

use std::io;
use std::path::Path;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::metrics::ModelMetrics;
use super::steps::StepContext;
use super::upgrade::Upgrades;
use super::{ModelAgent, control_socket, start};
use tidegate_analytics::inference::Inference;
use tidegate_commands::Publisher;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::blocking::BlockingError;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_downlink::link::Settings;
use tidegate_downlink::trial::AssignmentNumber;
use tidegate_fleet::artifact::{ModelAssignment, TrustStore};
use tidegate_fleet::manifest::ModelName;
use tidegate_fleet::report::{ModelScores, ModelStatus};
use tidegate_models::desired::PendingReport;
use tidegate_models::fetch::run::{DownloadProgress, FetchError, SharedFetchBudget, SharedStore};
use tidegate_models::scheduler::ModelScheduler;
use tidegate_models::store::{DIR, ModelStore, StoreError};

/// File that records which model versions the cloud has assigned to this gateway. It is in the models directory, so its
/// name must not be a valid model name.
pub(super) const RECORD: &str = "assigned.json";

/// Capacity of the request queue. Callers either wait for their response or can safely repeat the request.
const REQUESTS_MAX: usize = 16;

/// Download rate in bytes per second that stands for "unlimited". It exceeds the speed of any link.
pub(super) const NO_LIMIT: u64 = 1 << 40;

/// Current state of the gateway's ML models, for the status page and for reports to the cloud.
#[derive(Clone, Debug, Default)]
pub struct ModelSnapshot {
    /// Reports that the cloud has not acknowledged yet.
    pub reports: Vec<PendingReport>,
    /// Where the other versions stand. `None` until the agent has looked at the disk.
    pub restatements: Option<Vec<PendingReport>>,
    /// Status of each model that is on disk or being fetched.
    pub present: Vec<ModelStatus>,
    /// The reason why fetching an assigned model is delayed, if any.
    pub waits_for: Option<String>,
}

/// The parts of the gateway that use what the model agent installs.
#[derive(Clone)]
pub struct ModelUsers {
    pub inference: Inference,
    /// Announces active versions to local programs.
    pub publisher: Arc<dyn Publisher>,
    pub upgrades: Upgrades,
}

/// The reason why a list of assigned models is not saved.
#[derive(Debug, thiserror::Error)]
pub enum AssignError {
    #[error("the model agent is not running (see the log)")]
    NotRunning,
    #[error("the gateway is stopping")]
    Stopping,
    #[error(transparent)]
    Disk(BlockingError<io::Error>),
}

#[derive(Debug, thiserror::Error)]
pub enum RollbackError {
    #[error("invalid request; send `rollback NAME`")]
    InvalidRequest,
    #[error("version {version} of model {name} is on trial; it is reverted automatically if it is unhealthy")]
    OnTrial { name: ModelName, version: u64 },
    #[error("{}", .0.detail())]
    Store(FetchError),
    #[error("the gateway is stopping")]
    Stopping,
}

pub(super) enum ModelRequest {
    Assign(AssignmentNumber, Vec<ModelAssignment>, oneshot::Sender<Result<(), AssignError>>),
    Acknowledged(u64),
    Rollback(ModelName, oneshot::Sender<Result<u64, RollbackError>>),
}

/// Handle to the background task that downloads and activates ML models. Cheap to clone.
#[derive(Clone)]
pub struct Models {
    requests: mpsc::Sender<ModelRequest>,
    link: Arc<watch::Sender<Option<Settings>>>,
    snapshot: watch::Receiver<ModelSnapshot>,
    inference: Inference,
}

impl Models {
    /// Loads the model store and spawns the model agent in `tasks`. Blocks on disk I/O.
    pub fn start(
        tasks: &Tasks,
        config: &EdgeConfig,
        trust: watch::Receiver<Arc<TrustStore>>,
        users: ModelUsers,
        metrics: &Metrics,
    ) -> Result<Self, StoreError> {
        let ModelUsers { inference, publisher, upgrades } = users;
        let (store, found) = ModelStore::open(&config.gateway.data_dir, config.models.max_bytes)?;
        for finding in &found {
            tracing::error!("{finding}");
        }
        let record = config.gateway.data_dir.join(DIR).join(RECORD);
        let desired = start::load_assignments(&record, &store);
        inference.set_verifier(Arc::new(start::StoreVerifier(store.verified_versions())));
        start::retain(&store, &config.model, publisher.as_ref());
        let (requests, request_rx) = mpsc::channel(REQUESTS_MAX);
        let (link, link_rx) = watch::channel(None);
        let (snapshot_tx, snapshot) = watch::channel(ModelSnapshot::default());
        let (progress, progress_rx) = watch::channel(DownloadProgress::default());
        let scoring = inference.clone();
        let context = StepContext {
            store: SharedStore::new(store),
            hooks: config.model.clone(),
            fetch_budget: SharedFetchBudget::new(config.models.rate.unwrap_or(NO_LIMIT)),
            progress,
            others_waiting: watch::channel(false).0,
            trust,
            inference,
            publisher,
            upgrades,
        };
        let agent = ModelAgent {
            desired,
            record,
            context,
            link: link_rx,
            snapshot: snapshot_tx,
            present: Vec::new(),
            origin: Instant::now(),
            scheduler: ModelScheduler::default(),
            in_flight: None,
            metrics: ModelMetrics::new(metrics),
            tasks: tasks.clone(),
        };
        let stopping = tasks.stopping().clone();
        serve_control_socket(tasks, &config.gateway.data_dir, requests.clone());
        // A panic in the model agent must not stop event delivery.
        tasks.spawn_contained("models", agent.run(found, request_rx, progress_rx, stopping));
        Ok(Self { requests, link: Arc::new(link), snapshot, inference: scoring })
    }

    /// Sets the model versions that the cloud wants this gateway to run, and returns once that list is on disk.
    pub async fn assign(&self, number: AssignmentNumber, models: Vec<ModelAssignment>) -> Result<(), AssignError> {
        let (answer, answered) = oneshot::channel();
        // If the agent has stopped, the request is dropped, and with it `answer`.
        let _ = self.requests.send(ModelRequest::Assign(number, models, answer)).await;
        answered.await.unwrap_or(Err(AssignError::Stopping))
    }

    /// Marks report `seq` as acknowledged by the cloud.
    pub fn acknowledged(&self, seq: u64) {
        // If the queue is full, the report is sent and acknowledged again later.
        let _ = self.requests.try_send(ModelRequest::Acknowledged(seq));
    }

    /// Sets the Pulsar connection settings for downloading models.
    pub fn set_link(&self, settings: Option<Settings>) {
        self.link.send_if_modified(|before| {
            let changed = *before != settings;
            if changed {
                *before = settings;
            }
            changed
        });
    }

    /// Returns the scoring statistics of a model's versions, or `None` if the model is not used for inference.
    pub fn scores(&self, name: &ModelName) -> Option<ModelScores> {
        self.inference.scores(name.as_str())
    }

    pub fn subscribe(&self) -> watch::Receiver<ModelSnapshot> {
        self.snapshot.clone()
    }
}

/// Asks the model agent to roll the model `name` back, and returns the version that is active afterward.
pub(super) async fn roll_back(requests: &mpsc::Sender<ModelRequest>, name: ModelName) -> Result<u64, RollbackError> {
    let (answer, answered) = oneshot::channel();
    // If the agent has stopped, the request is dropped, and with it `answer`.
    let _ = requests.send(ModelRequest::Rollback(name, answer)).await;
    answered.await.unwrap_or(Err(RollbackError::Stopping))
}

fn serve_control_socket(tasks: &Tasks, data_dir: &Path, requests: mpsc::Sender<ModelRequest>) {
    let listener = match control_socket::open(data_dir) {
        Ok(listener) => listener,
        Err(reason) => {
            tracing::warn!(
                %reason,
                "cannot open the model control socket; `tidegate model rollback` will not work while this gateway is \
                 running"
            );
            return;
        }
    };
    let stopping = tasks.stopping().clone();
    tasks.spawn_contained("model control socket", async move {
        stopping.run_until_cancelled(control_socket::accept_loop(listener, requests)).await;
    });
}
