//! Writes a watcher's state to its file, and then its transitions to the lane for episodes.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::patched_file::PatchedFile;
use super::state::State;
use super::{Context, Source};
use tidegate_common::event::{Event, Timestamp};
use tidegate_common::sys::blocking::{BlockingError, run_blocking};
use tidegate_common::sys::state_file::StateFormat;
use tidegate_config::EPISODES_LANE;
use tidegate_readings::rules::{EVENT_TYPE, Episode};
use tidegate_storage::outbox::{AppendError, OpenError, OutboxWriter};

pub const FORMAT: StateFormat = StateFormat::new("alerts", 2, 64 << 20);
/// Maximum number of transitions in one append.
const APPEND_EVENTS_MAX: usize = 256;

/// Cheap to clone.
#[derive(Clone)]
pub struct Store {
    file: Arc<PatchedFile>,
    context: Context,
}

pub struct StoreOutcome {
    /// The compressed size of the state, or `None` if it was not to be written.
    pub file: Option<Result<usize, BlockingError<io::Error>>>,
    /// The number of transitions that are in the lane now. They are the first ones.
    pub appended: usize,
    pub lane_error: Option<LaneError>,
}

#[derive(Debug, thiserror::Error)]
pub enum LaneError {
    #[error(transparent)]
    Open(#[from] BlockingError<OpenError>),
    #[error(transparent)]
    Append(#[from] AppendError),
}

impl Store {
    pub fn new(source: Source, data_dir: &Path, context: Context) -> Self {
        let path = data_dir.join(format!("alerts-{}", source.name()));
        Self { file: Arc::new(PatchedFile::new(path, FORMAT, context.parts.outbox.codec())), context }
    }

    /// Returns `None` if there is no file, or if nothing in it can be used. Blocks on disk I/O.
    pub fn load(&self) -> Option<State> {
        self.file.load(tidegate_migrations::gateway::alerts)
    }

    /// Announces the last save before a stop. No other save may be in flight.
    pub fn end_patches(&self) {
        self.file.end_patches();
    }

    /// Writes `state`, which is JSON. Then appends `transitions` even if that has failed, because they matter more.
    ///
    /// `true_ms` is the present if their times are known to be true. Otherwise outbox and cloud may correct them.
    pub async fn store(self, state: Option<Vec<u8>>, transitions: Vec<Episode>, true_ms: Option<i64>) -> StoreOutcome {
        let mut outcome = StoreOutcome { file: None, appended: 0, lane_error: None };
        if let Some(json) = state {
            let file = self.file.clone();
            outcome.file = Some(run_blocking(move || file.write(&json)).await);
        }
        for chunk in transitions.chunks(APPEND_EVENTS_MAX) {
            if let Err(error) = self.append(chunk, true_ms).await {
                outcome.lane_error = Some(error);
                break;
            }
            outcome.appended += chunk.len();
        }
        outcome
    }

    async fn append(&self, transitions: &[Episode], true_ms: Option<i64>) -> Result<(), LaneError> {
        let writer = self.writer().await?;
        let stored = writer.submit(transitions.iter().map(|episode| self.event(episode, true_ms)).collect())?;
        writer.flush();
        stored.await?;
        Ok(())
    }

    /// Opens the lane if this is its first event.
    async fn writer(&self) -> Result<OutboxWriter, LaneError> {
        let outbox = &self.context.parts.outbox;
        if outbox.writer(EPISODES_LANE).is_none() {
            let opener = outbox.clone();
            run_blocking(move || opener.add(EPISODES_LANE)).await?;
            self.context.lane_opened.notify_one();
        }
        Ok(outbox.writer(EPISODES_LANE).ok_or(AppendError::Closed)?)
    }

    fn event(&self, episode: &Episode, true_ms: Option<i64>) -> Event {
        let transition = if episode.is_open() { "start" } else { "end" };
        Event {
            id: format!("{}-{transition}", episode.id),
            // The outbox then drops the event if a crash makes it come again soon.
            id_is_ours: false,
            source: format!("/gateways/{}/alerts", self.context.gateway),
            ty: EVENT_TYPE.to_owned(),
            subject: Some(episode.device.clone()),
            time: Timestamp::from_unix_ms(true_ms.unwrap_or_else(|| self.context.parts.clock.unix_ms())),
            time_is_ours: true_ms.is_none(),
            datacontenttype: Some("application/json".to_owned()),
            dataschema: None,
            extensions: Vec::new(),
            // Serializing strings and numbers cannot fail.
            data: serde_json::to_vec(episode).unwrap_or_default().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn alerts_file_keeps_its_format() {
        Sample::named("gateway-alerts.json")
            .except(&[
                "Precondition refuses unknown fields",
                "Rule refuses unknown fields",
                "RuleSet refuses unknown fields",
                "SeriesTable refuses unknown fields",
            ])
            .check_state_file::<State>(FORMAT, Unknown::FieldsIgnored);
    }

    #[test]
    fn alerts_file_of_data_format_1_keeps_its_episodes() {
        let mut old = Sample::named("format-1/gateway-alerts.json").values().remove(1);
        // The sample has every kind of rule, but a gateway gets only those about readings.
        old["evaluator"]["rules"]["rules"].as_array_mut().unwrap().truncate(3);
        let json = old.to_string();
        let state: State = tidegate_migrations::read(json.as_bytes(), tidegate_migrations::gateway::alerts).unwrap();
        assert_eq!(state.unsent[0].observation.describe("temp", None), "temp is -5 °C, above -15.5");
        assert!(state.open_episodes().count() > 0 && state.ended.len() == 1);
    }
}
