//! Scores events with the inference models, after decoding and before they are appended to their lane.

use std::future::Future;
use std::time::Duration;

use tokio::time::Instant;

use super::busy_retry::{self, BUSY_RETRY};
use super::router::Router;
use crate::inference::{Alarm, Inference};
use tidegate_common::event::Event;
use tidegate_storage::outbox::{AppendError, Batch};

/// Timeout for storing an alarm. When it expires, the event that triggered the alarm is stored anyway.
///
/// A timeout means that the disk is stalled. The alarm is already queued by then and may still be stored.
const ALARM_MAX: Duration = Duration::from_secs(1);

/// Scores events and stores the resulting alarms in their lanes. Cheap to clone.
#[derive(Clone)]
pub struct Scoring {
    inference: Inference,
    router: Router,
}

impl Scoring {
    pub fn new(inference: Inference, router: Router) -> Self {
        Self { inference, router }
    }

    /// Returns `true` if a model scores events of type `ty`. Other events can skip scoring entirely.
    pub fn needs_score(&self, ty: &str) -> bool {
        self.inference.scores_type(ty)
    }

    /// Adds `events` to `batch`. Those that a model scores are also added to `to_score`, with their index in `batch`.
    pub fn push(
        &self,
        events: Vec<Event>,
        batch: &mut Batch,
        to_score: &mut Vec<(usize, Event)>,
    ) -> Result<(), AppendError> {
        for event in events {
            batch.push(&event)?;
            if self.needs_score(&event.ty) {
                to_score.push((batch.len() - 1, event));
            }
        }
        Ok(())
    }

    /// Runs the inference models on `events` and returns the events with their scores added.
    ///
    /// Any alarms are stored before this returns. Otherwise, an event whose acknowledgment was lost could end up
    /// without its alarm. A resent event produces the same alarm, which is deduplicated.
    pub async fn score(&self, events: Vec<Event>) -> Vec<Event> {
        if !events.iter().any(|event| self.needs_score(&event.ty)) {
            return events;
        }
        Box::pin(self.finish(self.inference.submit(events))).await
    }

    /// Scores the events in `to_score`, each given with its index in `batch`, and returns the updated batch.
    ///
    /// Scoring starts immediately. Alarms are stored only when the future is polled.
    pub fn score_batch(
        &self,
        mut batch: Batch,
        to_score: Vec<(usize, Event)>,
    ) -> impl Future<Output = Batch> + Send + use<> {
        let scoring = self.clone();
        let (indexes, events): (Vec<usize>, Vec<Event>) = to_score.into_iter().unzip();
        let pending = self.inference.submit(events);
        async move {
            let events = scoring.finish(pending).await;
            batch.replace(indexes.into_iter().zip(&events));
            batch
        }
    }

    async fn finish(&self, pending: crate::inference::PendingEvents) -> Vec<Event> {
        let scored = pending.finish().await;
        if !scored.alarms.is_empty() {
            self.store(scored.alarms).await;
        }
        scored.events
    }

    async fn store(&self, alarms: Vec<Alarm>) {
        let table = self.router.table();
        let deadline = Instant::now() + ALARM_MAX;
        let mut batches: Vec<(Batch, Vec<Alarm>)> = Vec::new();
        for alarm in alarms {
            let writer = table.lane_for(&alarm.event.ty);
            let at = batches.iter().position(|(batch, _)| batch.lane() == writer.lane()).unwrap_or_else(|| {
                batches.push((writer.batch(), Vec::new()));
                batches.len() - 1
            });
            let Some((batch, batch_alarms)) = batches.get_mut(at) else { continue };
            match batch.push(&alarm.event) {
                Ok(()) => batch_alarms.push(alarm),
                Err(e) => alarm.record_lost(&e.to_string()),
            }
        }
        batches.retain(|(batch, _)| !batch.is_empty());
        for (batch, alarms) in batches {
            // A timeout is ignored: the alarm is already queued, and if the disk fails, the event's own append fails
            // too.
            if let Ok(Err(e)) = tokio::time::timeout_at(deadline, append(batch, deadline)).await {
                alarms.iter().for_each(|alarm| alarm.record_lost(&e.to_string()));
            }
        }
    }
}

async fn append(mut batch: Batch, deadline: Instant) -> Result<(), AppendError> {
    // Stop retrying before the caller's timeout, so that a full write queue is reported as a lost alarm.
    let receipt = busy_retry::submit(&mut batch, deadline - BUSY_RETRY).await?;
    // Flush now, because the scored event waits for this commit and then for its own.
    batch.flush();
    receipt.await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inference::tests::{Site, anomaly, event};
    use tidegate_config::edge::Inference as Config;
    use tidegate_storage::outbox::testing;

    #[tokio::test]
    async fn inference_alarm_is_committed_without_waiting_for_other_events() {
        let site = Site::new(vec![Config { alarm_above: Some(0.8), ..anomaly() }]);
        site.switch("current", 1, b"times 1");
        site.set().await;
        let (_dir, mut config) = testing::config(&["telemetry"]);
        config.outbox.commit_wait = Duration::from_secs(3600);
        let outbox = testing::open(&config);
        let scoring = Scoring::new(site.inference.clone(), Router::new(&config.lanes, &outbox).unwrap());
        scoring.score(vec![event("1", 0.5, 0.5)]).await;
        let mut reader = outbox.reader("telemetry").unwrap();
        let stored = tokio::time::timeout(Duration::from_secs(60), reader.read(1, 1 << 20)).await;
        assert_eq!(stored.expect("the alarm").unwrap().len(), 1);
    }
}
