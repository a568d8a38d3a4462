//! Feeds the live stream while another process stores the lane, for as long as this process has subscribers. Duplicates
//! are not removed, because only the lane writer can detect them.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::mpsc;

use super::consume::{Lane, Purpose};
use super::lane::{CHUNKS, consumers};
use super::line::{self, Attributes, Place};
use super::store::{Chunk, shown};
use super::stream::Live;

/// Interval between checks of whether this process is on standby and has subscribers.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Forwards the events of `lane` to `live` whenever another process stores the lane. Runs until shutdown.
pub async fn run(lane: Lane, live: Live) {
    let is_due = || lane.board.is_elsewhere() && live.wanted();
    while !lane.stopping.is_cancelled() {
        if is_due() {
            let over = lane.stopping.child_token();
            let (chunks, received) = mpsc::channel(CHUNKS);
            // Use a detached monitor, because a failure of this consumer does not affect storage.
            let reads =
                Lane { purpose: Purpose::Show, board: lane.board.unseen(), stopping: over.clone(), ..lane.clone() };
            let watch = async {
                while is_due() && !over.is_cancelled() {
                    tokio::time::sleep(LOOK_EVERY).await;
                }
                over.cancel();
            };
            tokio::join!(consumers(reads, BTreeMap::new(), chunks), show(&lane, &live, received), watch);
        }
        let _ = tokio::time::timeout(LOOK_EVERY, lane.stopping.cancelled()).await;
    }
}

async fn show(lane: &Lane, live: &Live, mut received: mpsc::Receiver<Chunk>) {
    let mut text = Vec::new();
    while let Some(chunk) = received.recv().await {
        for message in chunk.messages {
            let attributes = Attributes::of(&message.payload);
            let (stream, seq) = attributes.position().unzip();
            let place = Place { lane: lane.board.lane(), stream, seq: seq.unwrap_or(0) };
            text.clear();
            let data_at = line::write(&mut text, place, &attributes, &message.payload);
            live.send(shown(lane.board.lane(), (&text, data_at), stream, &attributes, &message.payload));
        }
    }
}
