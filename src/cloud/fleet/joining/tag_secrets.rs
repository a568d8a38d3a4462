//! Writes the records that replace tag secrets. `membership::generations` has the rules.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Joining;
use crate::fleet::Control;
use crate::fleet::rollouts::operator_requests::RequestError;
use crate::fleet::state::membership::Members;
use crate::fleet::state::membership::record::Change;
use crate::topics::Cut;
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_fleet::join::JoinRequest;

/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(2);

impl Joining {
    /// Returns whether the tag secrets in `members` were given under other files than those of this process.
    pub(in crate::fleet) fn has_to_replace_tag_secrets(&self, members: &Members) -> bool {
        !members.has_generation(&self.generation) && !members.tag_generation().is_empty()
    }
}

/// Replaces the tag secrets whenever the keys topic calls for it, as after a recovery or a restore, until `stop` is
/// canceled.
pub async fn run(control: Control, stop: CancellationToken) {
    let Some(joining) = &control.0.joining else { return };
    let log = LogThrottle::default();
    let work = async {
        loop {
            control.0.keys_changed.notified().await;
            while control.require_keys().is_ok()
                && control.with(|state| joining.has_to_replace_tag_secrets(&state.members))
            {
                match control.begin_generation(joining).await {
                    Ok(()) => tracing::info!("replaced all tag secrets, because the join secret or token key is new"),
                    Err(error) => {
                        if log.should_log(&error.to_string()) {
                            tracing::warn!(%error, "cannot replace the tag secrets; retrying");
                        }
                        tokio::time::sleep(RETRY).await;
                    }
                }
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

impl Control {
    /// Records the generation of this process's files, unless the keys topic has it.
    pub(in crate::fleet) async fn begin_generation(&self, joining: &Joining) -> Result<(), RequestError> {
        if self.with(|state| state.members.has_generation(&joining.generation)) {
            return Ok(());
        }
        // The first generation ends no secret, so the lanes need not exist yet.
        let is_first = self.with(|state| state.members.tag_generation().is_empty());
        let cut = if is_first { Cut::default() } else { self.cut().await? };
        drop(self.record("", Change::GenerationBegun { generation: joining.generation.clone(), cut }).await?);
        Ok(())
    }

    /// Ends the replaced tag secrets of a gateway whose `request` shows that it uses the new one.
    pub(super) async fn end_replaced_tag_secrets(&self, request: &JoinRequest) -> Result<(), RequestError> {
        let JoinRequest { key, tag_generation, .. } = request;
        let is_due = self.with(|state| {
            let is_awaited = state.members.of_key(key).is_some_and(|(_, _, own)| own.can_end_replaced_secrets());
            is_awaited && *tag_generation == state.members.tag_generation()
        });
        if is_due {
            let cut = self.cut().await?;
            drop(
                self.record("", Change::TagSecretTaken { key: key.clone(), generation: tag_generation.clone(), cut })
                    .await?,
            );
            tracing::info!(gateway = request.gateway, "ended a gateway's replaced tag secret");
        }
        Ok(())
    }
}
