//! Feeds the observers with the partitions that other processes store, for as long as somebody watches them here.
//! Duplicates are not removed, because only the lane writer can detect them.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::mpsc;

use super::lane::{CHUNKS, run_consumers};
use super::lane_writer::MessageChunk;
use super::ndjson::{self, Attributes, EventOrigin};
use super::observer::{ObservedEvent, Observer, Observers};
use super::partition_consumer::{LaneContext, Purpose};

/// Interval at which a standby process checks for live stream clients. It consumes from Pulsar only while there are
/// any.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Feeds the observers directly from Pulsar whenever another process stores a part of `lane`. Runs until shutdown.
pub async fn run(lane: LaneContext, observers: Observers) {
    let is_due = || lane.monitor.is_elsewhere(None) && observers.is_watched();
    while !lane.stopping.is_cancelled() {
        if is_due() {
            let finished = lane.stopping.child_token();
            let (chunks, received) = mpsc::channel(CHUNKS);
            // Use a detached monitor, because a failure of this consumer does not affect storage.
            let reads = LaneContext {
                purpose: Purpose::LiveStream,
                monitor: lane.monitor.detached(),
                dead_letters: None,
                stopping: finished.clone(),
                ..lane.clone()
            };
            let watch = async {
                while is_due() && !finished.is_cancelled() {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
                finished.cancel();
            };
            let forwarded = forward(&lane, &observers, received);
            tokio::join!(run_consumers(reads, BTreeMap::new(), chunks), forwarded, watch);
        }
        let _ = tokio::time::timeout(CHECK_INTERVAL, lane.stopping.cancelled()).await;
    }
}

async fn forward(lane: &LaneContext, observers: &Observers, mut received: mpsc::Receiver<MessageChunk>) {
    let mut text = Vec::new();
    while let Some(chunk) = received.recv().await {
        if !lane.monitor.is_elsewhere(Some(chunk.partition)) {
            continue;
        }
        let erased = lane.erasures.current();
        for message in chunk.messages {
            let attributes = Attributes::of(&message.payload);
            if erased.covers_message(&attributes, &message.payload) {
                continue;
            }
            let (stream, seq) = attributes.position().unzip();
            let lane = lane.monitor.lane();
            let payload = &message.payload;
            let origin = EventOrigin { lane, stream, seq: seq.unwrap_or(0) };
            text.clear();
            let data_at = observers.needs_lines().then(|| ndjson::write(&mut text, origin, &attributes, payload));
            let line = data_at.map(|data_at| (&text[..], data_at));
            observers.observe(&ObservedEvent { lane, stream, attributes: &attributes, payload, line });
        }
    }
}
