//! Reads all events of an outbox that has delivered nothing.

use std::path::Path;

use tidegate_common::event::{Event, record};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_config::EdgeConfig;
use tidegate_storage::outbox::Outbox;

pub async fn events(outbox: &Outbox, lane: &str) -> Vec<Event> {
    let last = outbox.status().into_iter().find(|s| s.lane == lane).unwrap().last;
    let mut reader = outbox.reader(lane).unwrap();
    let mut events = Vec::new();
    while (events.len() as u64) < last {
        let stored = reader.read(events.len() as u64 + 1, 1 << 20).await.unwrap();
        events.extend(stored.iter().map(|s| record::decode(&s.record).unwrap().0.to_event()));
    }
    events
}

/// Opens the outbox of a stopped gateway and returns a lane's events.
pub async fn events_in(data_dir: &Path, lane: &str) -> Vec<Event> {
    let mut config = EdgeConfig::default();
    config.gateway.data_dir = data_dir.to_owned();
    config.lanes[0].name = lane.to_owned();
    let outbox = Outbox::open(&config, &Clock::system(), &Metrics::default()).unwrap();
    let events = events(&outbox, lane).await;
    outbox.close().await;
    events
}
