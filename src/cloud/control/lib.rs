//! The cloud side of the control plane. Tracks fleet state, accepts operator requests, and runs rollouts.
//!
//! ```text
//!  operators ─ api ──► rollouts ─► writer ─► rollouts/config ────► reader ─► state (Rollouts)
//!                          └─────► writer ─► rollouts/documents ─► reader ─► state (Documents)
//!  gateways ─ api ──► joining ───► writer ─► rollouts/keys ──────► reader ─► state (Members)
//!                                            reports/gateways-… ─► reader ─► state (Fleet)
//!                                                                              │
//!  rollouts/lead ─► fence ──► controller: decides, appends, reads back ◄───────┤
//!                             └► sender: signs assignments ─► control/inbox-… ◄┘
//! ```
//! The rooms, from the bottom up. Each imports only those before it, and this file only starts and holds their parts.
//!
//! | room | job |
//! |---|---|
//! | `state` | Folds the messages of the topics into members, reports, documents, descriptions and rollouts. Pure. |
//! | `coverage` | Computes what the alert rules watch, and who would be told. Pure. |
//! | `topics` | Reads and writes the topics, saves snapshots, and follows the trust bundle. |
//! | `joining` | Gives gateways and operators their names, credentials and permissions, and takes them away. |
//! | `rollouts` | Accepts documents and rollouts, and runs the rollouts. |
//! | `requests` | Sends gateways commands, requests, trust bundles, and the parts of their state. |
//! | `models` | Publishes models, and assigns them. |
//! | `views` | Builds the API's responses and the gauges. |
//!
//! The rollout log is the only state, and its order is authoritative (`state::rollout`). A process acts on an event
//! only after reading it back. A process may crash at any point, and the next one resumes from the log. The control
//! plane is not on the data path: without its topics, the cloud still stores and streams events.
//!
//! A worker only follows the topics, because it needs the keys, the erasures and the reports to store events.
//!
//! With several Pulsar clusters, these topics are written in only one. The module `clusters` chooses it.
//!
//! Architecture invariants:
//! - The cloud holds only controller keys. It can choose among signed documents, but never create one.
//! - An inbox message is sent only while both the broker and the log confirm that this process is the leader, and only
//!   with the number that the log assigns.
//! - Reports are read only after the rollout log and the keys, and no body is read before its sender is authenticated.
//!   The leader acts on reports only after it has read them all.

pub mod coverage;
pub mod joining;
pub mod models;
pub mod requests;
pub mod rollouts;
pub mod state;
mod topics;
pub mod views;

use std::sync::Arc;

use self::joining::approval::KeyApprovals;
use self::joining::gateway_changes::GatewayChanges;
use self::joining::operators::FleetOperators;
use self::joining::permissions::Permissions;
use self::joining::refused::RefusedMessages;
use self::joining::restores::UnheardGateways;
use self::joining::tokens::JoinTokens;
use self::joining::{JoinSecrets, Joining, tag_secrets};
use self::models::Models;
use self::requests::bundles::BundleSender;
use self::requests::commands::GatewayRequests;
use self::requests::device_lists::DeviceLists;
use self::requests::missing_events::MissingEvents;
use self::requests::parts::PartSender;
use self::rollouts::controller::Controller;
use self::rollouts::document_checks::{self, DocumentChecks};
pub use self::rollouts::fence::{Fence, FencedError};
use self::rollouts::operator_requests::RolloutRequests;
use self::rollouts::sender::Sender;
use self::rollouts::uploads::DocumentUploads;
use self::topics::{ControlTopics, DeviceConfigsTopic, ErasuresTopic, Replica, TopicInputs};
pub use self::topics::{DescriptionsTopic, RequestError, SetupError, Topic, TopicState, saved_operator_names};
pub use self::topics::{FleetCopy, Order, OrderSubject};
use self::views::Views;
use self::views::metrics::FleetGauges;
use self::views::models::ModelViews;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_store::lane_monitor::LaneMonitor;
use tidegate_store::senders::Senders;
use tidegate_topics::FanoutWriter;

/// The running services of the control plane. Cheap to clone.
#[derive(Clone)]
pub struct Control {
    pub replica: Arc<Replica>,
    /// The table of tag secrets, which follows the keys topic.
    pub senders: Senders,
    pub joining: Arc<Joining>,
    pub tokens: Arc<JoinTokens>,
    pub approvals: Arc<KeyApprovals>,
    pub gateways: Arc<GatewayChanges>,
    pub unheard: Arc<UnheardGateways>,
    pub refused: Arc<RefusedMessages>,
    keys: Arc<topics::KeysTopic>,
    pub documents: Arc<DocumentUploads>,
    pub rollouts: Arc<RolloutRequests>,
    pub requests: Arc<GatewayRequests>,
    pub device_lists: Arc<DeviceLists>,
    pub descriptions: Arc<DescriptionsTopic>,
    pub erasures: Arc<ErasuresTopic>,
    pub device_configs: Arc<DeviceConfigsTopic>,
    pub operators: Arc<FleetOperators>,
    pub models: Models,
    pub views: Arc<Views>,
    pub model_views: Arc<ModelViews>,
}

impl Control {
    /// Starts reading the control topics and, except in a worker, managing the fleet, until `tasks` stops.
    pub fn start(
        tasks: &Tasks,
        config: &CloudConfig,
        fence: Fence,
        lanes: Arc<[LaneMonitor]>,
        clock: &Clock,
        metrics: &Metrics,
    ) -> Result<Self, SetupError> {
        let is_control = !config.cloud.is_worker();
        let key_file = config.control.controller_key.as_deref().filter(|_| is_control);
        let controller_key = key_file.map(topics::read_controller_key).transpose()?;
        check_policy(config)?;
        let secrets = JoinSecrets::read(config)?.map(Arc::new);
        let inputs = TopicInputs {
            controller_key,
            bundle_file: secrets.as_ref().map(|secrets| secrets.bundle_file.clone()),
            generation: secrets.as_ref().map(|secrets| secrets.generation.clone()),
            lanes: lanes.clone(),
        };
        let topics = ControlTopics::open(tasks, config, inputs, clock, metrics)?;
        let inboxes = FanoutWriter::new(tasks, topics.replica.cluster.clone(), clock.clone());
        let is_granting = secrets.as_ref().is_some_and(|secrets| secrets.has_broker_tokens());
        let permissions = Arc::new(Permissions::new(&topics, config, is_granting));
        let approvals = Arc::new(KeyApprovals::new(&topics, permissions.clone()));
        let checks = Arc::new(DocumentChecks::new(&topics, config, is_granting));
        let requests = Arc::new(GatewayRequests::new(&topics, inboxes.clone()));
        let device_lists = Arc::new(DeviceLists::new(&topics));
        let sender = Sender::new(&topics, inboxes, metrics);

        let stop = tasks.stopping();
        follow_topics(tasks, &topics);
        if topics.trust.controller_key().is_some() {
            tasks.spawn_contained("controller", Controller::new(&topics, config).run(fence.leases(), stop.clone()));
            start_senders(tasks, &topics, &requests, &lanes);
            let snapshots = topics::save_log_snapshots(topics.replica.clone(), config.pulsar.clone(), tasks.clone());
            tasks.spawn_contained("control log snapshots", snapshots);
            tasks.spawn_contained("control sender", sender.run(stop.clone()));
        } else if is_control {
            tracing::info!("control.controller_key is not set, so nothing is sent to gateways");
        }
        let views = Arc::new(Views::new(&topics, fence, permissions.clone(), secrets.clone()));
        let unheard = Arc::new(UnheardGateways::new(&topics));
        if is_control {
            let bundles = BundleSender::new(&topics, requests.clone());
            tasks.spawn_contained("control trust bundle", bundles.run(stop.clone()));
            tasks.spawn_contained("control permissions", permissions.clone().run(stop.clone()));
            tasks.spawn_contained("control tag secrets", tag_secrets::run(topics.keys.clone(), stop.clone()));
            let gauges = FleetGauges::register(topics.replica.clone(), metrics);
            tasks.spawn_contained("control metrics", gauges.run(stop.clone()));
            tasks.spawn_contained("control restores", unheard.clone().run(stop.clone()));
        }
        let models = Models::start(tasks, config, &topics, metrics);

        Ok(Self {
            replica: topics.replica.clone(),
            senders: topics.keys.senders.clone(),
            joining: Arc::new(Joining::new(&topics, secrets.clone(), permissions.clone(), approvals.clone())),
            tokens: Arc::new(JoinTokens::new(&topics, secrets.clone(), permissions.clone())),
            operators: Arc::new(FleetOperators::new(&topics, secrets.clone(), config.http.listen.port())),
            gateways: Arc::new(GatewayChanges::new(&topics, secrets, permissions, approvals.clone(), lanes)),
            approvals,
            unheard,
            refused: Arc::new(RefusedMessages::new(&topics)),
            keys: topics.keys.clone(),
            documents: Arc::new(DocumentUploads::new(&topics, checks.clone())),
            rollouts: Arc::new(RolloutRequests::new(&topics, checks)),
            requests,
            device_lists,
            descriptions: topics.descriptions.clone(),
            erasures: topics.erasures.clone(),
            device_configs: topics.device_configs.clone(),
            views,
            model_views: Arc::new(ModelViews::new(&topics, &models)),
            models,
        })
    }

    /// Has the permissions in all clusters compared with the keys topic, and corrected.
    pub fn reconcile_permissions(&self) {
        self.keys.cleanups_due.notify_one();
    }

    /// Returns the function with which the embedded broker says that a gateway has subscribed to a topic (`true`), or
    /// has lost its connection (`false`).
    pub fn connection_observer(&self) -> impl Fn(&str, bool) + Send + Sync + use<> {
        let replica = self.replica.clone();
        move |topic, is_connected| replica.record_connection(topic, is_connected)
    }
}

/// Starts the tasks that send gateways their parts, and ask for missing events.
fn start_senders(tasks: &Tasks, topics: &ControlTopics, requests: &Arc<GatewayRequests>, lanes: &[LaneMonitor]) {
    let stop = tasks.stopping();
    tasks.spawn_contained("control parts", PartSender::new(topics, requests.clone()).run(stop.clone()));
    for monitor in lanes {
        let missing = MissingEvents::new(topics, requests.clone(), monitor.clone());
        tasks.spawn_contained("control missing events", missing.run(stop.clone()));
    }
}

/// Starts the tasks that read the topics, and keep this process's copies of them.
fn follow_topics(tasks: &Tasks, topics: &ControlTopics) {
    let stop = tasks.stopping();
    tasks.spawn_contained("control readers", topics::read(topics.clone(), stop.clone()));
    tasks.spawn_contained("control revocations", topics.keys.clone().maintain(stop.clone()));
    tasks.spawn_contained("control erasures", topics.erasures.clone().maintain(stop.clone()));
    tasks.spawn_contained("control operators", topics.operators.clone().maintain(stop.clone()));
    tasks.spawn_contained("control snapshots", topics.reports.clone().save_snapshots(stop.clone()));
}

/// Fails at the start if the policy is invalid. Each check of a document reads the file again.
fn check_policy(config: &CloudConfig) -> Result<(), SetupError> {
    if let Some(path) = &config.control.policy {
        document_checks::read_policy(path).map_err(|error| SetupError::Policy(error.into()))?;
    }
    Ok(())
}
