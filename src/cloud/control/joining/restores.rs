//! Tracks the machines that have not reported since the server was restored.
//!
//! Only a gateway's own report says how many events it has sent since the backup. If its machine is dead, or was
//! replaced or moved meanwhile, nobody knows, and the audit says so until an operator accepts that.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::NO_OPERATOR;
use crate::state::membership::record::{Change, Record};
use crate::state::time;
use crate::topics::{AppendError, ControlTopics, KeysTopic, Replica};
use tidegate_api::audit::UnheardGateway;
use tidegate_cloud_config::Pulsar;
use tidegate_pulsar::names;
use tidegate_topics::{Cluster, OutgoingMessage, PipelinedWriter, TopicError};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub struct UnheardGateways {
    replica: Arc<Replica>,
    keys: Arc<KeysTopic>,
}

/// Appends to a restored keys topic that all gateways' events after `backup_ms` are unknown.
pub async fn record_restore(pulsar: &Pulsar, backup_ms: u64, now_ms: u64) -> Result<(), TopicError> {
    let payload = Record::new(now_ms, NO_OPERATOR, Change::Restored { backup_ms }).encode().into();
    let message = OutgoingMessage { key: "record".to_owned(), properties: Vec::new(), payload };
    let mut writer = PipelinedWriter::open(&Cluster::of(pulsar)?, &names::keys_topic(&pulsar.tenant)).await?;
    writer.write(now_ms, &message).await?;
    writer.wait_until_confirmed().await
}

impl UnheardGateways {
    pub fn new(topics: &ControlTopics) -> Self {
        Self { replica: topics.replica.clone(), keys: topics.keys.clone() }
    }

    /// Returns the gateways that `selects` returns `true` for.
    pub fn list(&self, selects: impl Fn(&str) -> bool) -> Vec<UnheardGateway> {
        self.replica.with(|state| {
            let unheard = state.members.unheard().iter().filter(|(name, _)| !state.has_returned(name));
            let selected = unheard.filter(|(name, _)| selects(name.as_str()));
            selected
                .map(|(name, machine)| UnheardGateway { gateway: name.to_string(), since: time(machine.backup_ms) })
                .collect()
        })
    }

    /// Stops waiting for the gateways that `selects` returns `true` for, and returns their number.
    pub async fn accept(&self, selects: impl Fn(&str) -> bool, by: &str) -> Result<usize, AppendError> {
        let gateways: Vec<_> = self.list(selects).into_iter().map(|unheard| unheard.gateway.into()).collect();
        self.keys.account_for(&gateways, by).await?;
        Ok(gateways.len())
    }

    /// Records the gateways that have reported, so that this outlasts their reports. Runs until `stop` is canceled.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        while stop.run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL)).await.is_some() {
            if let Err(error) = self.keys.record_returned().await {
                tracing::debug!(%error, "cannot record the gateways that have returned after a restore; retrying");
            }
        }
    }
}
