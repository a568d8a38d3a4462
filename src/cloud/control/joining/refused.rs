//! Tracks the messages that gateways have acknowledged and refused, for the audit.
//!
//! A held message waits until it is allowed, which may be never. So an operator can accept those of a gateway. That
//! lasts until the gateway holds a newer one.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::state::membership::record::Change;
use crate::state::rollout::GatewayName;
use crate::topics::{AppendError, ControlTopics, KeysTopic, Replica};
use tidegate_fleet::refused::RefusedStatus;

pub struct RefusedMessages {
    replica: Arc<Replica>,
    keys: Arc<KeysTopic>,
}

/// The refused messages of one gateway, as of its last heartbeat.
pub struct GatewayRefusals {
    pub gateway: GatewayName,
    pub status: RefusedStatus,
    /// Whether an operator no longer waits for the held ones.
    pub is_accepted: bool,
}

impl RefusedMessages {
    pub fn new(topics: &ControlTopics) -> Self {
        Self { replica: topics.replica.clone(), keys: topics.keys.clone() }
    }

    /// Returns the gateways that have any, and that `selects` returns `true` for.
    pub fn list(&self, selects: impl Fn(&str) -> bool) -> Vec<GatewayRefusals> {
        self.replica.with(|state| {
            let selected = state.fleet.after(None).filter(|(gateway, _)| selects(gateway.as_str()));
            let found = selected.filter_map(|(gateway, reported)| {
                let status = reported.health.as_ref()?.refused.clone()?;
                let is_accepted = state.members.accepted_held(gateway) == Some(status.newest_id.as_str());
                Some(GatewayRefusals { gateway: gateway.clone(), status, is_accepted })
            });
            found.collect()
        })
    }

    /// Stops waiting for the held messages of the selected gateways. Returns the numbers of gateways and of messages.
    pub async fn accept(&self, selects: impl Fn(&str) -> bool, by: &str) -> Result<(u64, u64), AppendError> {
        let found = self.list(selects);
        let mut messages = 0_u64;
        for refusals in found.iter().filter(|refusals| refusals.status.held > 0 && !refusals.is_accepted) {
            let held = BTreeMap::from([(refusals.gateway.clone(), refusals.status.newest_id.clone())]);
            self.keys.offer(by, Change::Accounted { gateways: Vec::new(), held }).await?;
            messages = messages.saturating_add(refusals.status.held);
        }
        Ok((found.len() as u64, messages))
    }
}
