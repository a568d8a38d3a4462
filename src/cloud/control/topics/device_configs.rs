//! Appends changes of the devices' configurations to the descriptions topic, and applies those that are read.

use std::sync::Arc;

use super::descriptions::{BY, MessageKind, require_understood};
use super::error::{AppendError, RequestError};
use super::replica::Replica;
use crate::state::device_configs::{ConfigsChange, ConfigsError, ConfigsRecord};
use crate::state::parts::record_id;
use crate::state::rollout::GatewayName;
use tidegate_common::sys::random;
use tidegate_topics::{Entry, ReadBackWriter, Writer};

pub struct DeviceConfigsTopic {
    replica: Arc<Replica>,
    writer: ReadBackWriter<Result<usize, ConfigsError>>,
}

impl DeviceConfigsTopic {
    pub(super) fn new(replica: Arc<Replica>, writer: Writer) -> Self {
        Self { replica, writer: ReadBackWriter::new(writer) }
    }

    /// Appends `change` unless it has no effect, and waits until this process has read it back. Returns the number of
    /// devices that it has changed.
    pub async fn change(&self, change: ConfigsChange, by: &str) -> Result<usize, RequestError> {
        require_understood(&self.replica.lock())?;
        let id = record_id(&random::bytes::<16>());
        let record = ConfigsRecord { id, by: by.to_owned(), at_ms: self.replica.clock.unix_ms(), change };
        let effect = self.replica.with(|state| state.device_configs.effect_of(&record));
        if effect.map_err(RequestError::invalid)?.changed == 0 {
            return Ok(0);
        }
        let message = MessageKind::DeviceConfigs.message(&record, vec![(BY, record.by.clone())])?;
        self.writer.write(message, AppendError::NotReadBack).await?.map_err(RequestError::invalid)
    }

    /// Drops the configurations of a removed gateway. Returns a warning if that fails.
    pub async fn forget(&self, gateway: &GatewayName, by: &str) -> Option<String> {
        if self.replica.with(|state| state.device_configs.of(gateway.as_str()).devices.is_empty()) {
            return None;
        }
        let error = self.change(ConfigsChange::Forget { gateway: gateway.to_string() }, by).await.err()?;
        Some(format!("the configurations of its devices are still listed for {gateway}: {error}"))
    }

    pub(super) fn apply(&self, entry: &Entry) {
        let Ok(record) = serde_json::from_slice::<ConfigsRecord>(entry.payload.as_deref().unwrap_or_default()) else {
            return self.writer.report_unusable(entry, "it is not a valid change of device configurations");
        };
        let applied = self.replica.lock().state.apply_device_configs(&record);
        self.writer.notify(entry, applied);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn records_match_their_sample() {
        Sample::named("device-configs-topic.json")
            .except(&["Content refuses unknown fields"])
            .check_json::<ConfigsRecord>(Unknown::FieldsIgnored);
    }
}
