//! Reads the control topics into this process's [`Replica`] of the state, and writes to them.
//!
//! Each topic has one type, which writes its messages and applies those that are read. A write returns only when this
//! process has read the message back.

mod bundle_file;
mod descriptions;
mod device_configs;
mod directories;
mod documents;
mod erasures;
mod error;
mod fleet_copy;
mod keys;
mod log;
mod log_snapshot;
mod operators;
mod progress;
mod readers;
mod replica;
mod report_snapshot;
mod reports;
mod revocations;
mod trust;

use std::sync::Arc;

pub use self::bundle_file::{BundleFile, SignedBundle};
pub use self::descriptions::DescriptionsTopic;
pub use self::device_configs::DeviceConfigsTopic;
pub use self::directories::DirectoriesTopic;
pub use self::documents::{DocumentsTopic, FetchError};
pub use self::erasures::ErasuresTopic;
pub use self::error::{AppendError, RequestError, SetupError};
pub use self::fleet_copy::{FleetCopy, Order, OrderSubject};
pub use self::keys::KeysTopic;
pub use self::log::RolloutLog;
pub use self::log_snapshot::save_log_snapshots;
pub use self::operators::{OperatorsTopic, saved_operator_names};
#[cfg(test)]
pub use self::progress::ReaderId;
pub use self::progress::{Topic, TopicProgress, TopicState};
pub use self::readers::read;
pub use self::replica::{LeaderTerm, Replica};
pub use self::reports::ReportsTopic;
pub use self::trust::{Trust, UntrustedKeyError, read_controller_key};
use super::state::membership::record::Generation;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_fleet::artifact::SecretKey;
use tidegate_pulsar::names;
use tidegate_store::lane_monitor::LaneMonitor;
use tidegate_topics::Writer;

/// The replica and its topics. Each service keeps those that it needs.
#[derive(Clone)]
pub struct ControlTopics {
    pub replica: Arc<Replica>,
    pub trust: Arc<Trust>,
    pub log: Arc<RolloutLog>,
    pub documents: Arc<DocumentsTopic>,
    pub keys: Arc<KeysTopic>,
    pub descriptions: Arc<DescriptionsTopic>,
    pub erasures: Arc<ErasuresTopic>,
    pub device_configs: Arc<DeviceConfigsTopic>,
    pub directories: Arc<DirectoriesTopic>,
    pub operators: Arc<OperatorsTopic>,
    pub reports: Arc<ReportsTopic>,
}

/// The values that the topics need besides the configuration.
#[derive(Default)]
pub struct TopicInputs {
    pub controller_key: Option<SecretKey>,
    /// `None` if gateways cannot join.
    pub bundle_file: Option<Arc<BundleFile>>,
    /// The generation of tag secrets that this process's files give, or `None` if gateways cannot join.
    pub generation: Option<Generation>,
    /// The monitors that get the progress which gateways report.
    pub lanes: Arc<[LaneMonitor]>,
}

impl ControlTopics {
    /// Starts the writers, which run until `tasks` stops. The replica stays empty until [`read`] runs.
    pub fn open(
        tasks: &Tasks,
        config: &CloudConfig,
        inputs: TopicInputs,
        clock: &Clock,
        metrics: &Metrics,
    ) -> Result<Self, SetupError> {
        let replica = Arc::new(Replica::new(config, clock.clone())?);
        let start_writer = |task, topic| {
            let (writer, work) = Writer::new(replica.cluster.clone(), topic, clock.clone(), tasks.stopping().clone());
            tasks.spawn_contained(task, work);
            writer
        };
        let keys = start_writer("control keys", names::keys_topic(&replica.tenant));
        let log = start_writer("control log", names::rollouts_topic(&replica.tenant));
        let documents = start_writer("control documents", names::documents_topic(&replica.tenant));
        let descriptions = start_writer("control descriptions", names::descriptions_topic(&replica.tenant));
        Ok(Self {
            trust: Arc::new(Trust::new(replica.clone(), config, inputs.controller_key, inputs.bundle_file)),
            log: Arc::new(RolloutLog::new(replica.clone(), log)),
            documents: Arc::new(DocumentsTopic::new(replica.clone(), documents)),
            keys: Arc::new(KeysTopic::new(replica.clone(), keys, config, inputs.generation)?),
            erasures: Arc::new(ErasuresTopic::open(replica.clone(), descriptions.clone(), config)),
            device_configs: Arc::new(DeviceConfigsTopic::new(replica.clone(), descriptions.clone())),
            directories: Arc::new(DirectoriesTopic::new(replica.clone(), descriptions.clone())),
            operators: Arc::new(OperatorsTopic::open(replica.clone(), descriptions.clone(), config)),
            descriptions: Arc::new(DescriptionsTopic::new(replica.clone(), descriptions)),
            reports: Arc::new(ReportsTopic::new(replica.clone(), config, inputs.lanes, metrics)),
            replica,
        })
    }
}

#[cfg(test)]
mod tests {
    use tidegate_common::formats::Sample;
    use tidegate_pulsar::names;

    /// Under another name, a topic would look empty.
    #[test]
    fn names_of_the_topics_match_their_sample() {
        let mut topics = names::fleet_topics("t").to_vec();
        let others = [names::leader_topic, names::terms_topic, names::updates_topic, names::results_topic];
        topics.extend(others.map(|name_in| name_in("t")));
        topics.push(names::dead_topic("t", "lane"));
        Sample::named("cloud-topics.txt").check_bytes(topics.join("\n") + "\n");
    }
}
