//! Turns the events that the store observes into live events.

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::{LiveEvent, LiveStream};
use tidegate_store::erasure::Erasures;
use tidegate_store::observer::{ObservedEvent, Observer};

/// Maximum size of a streamed event, in bytes. Larger events are sent without their data.
pub const LINE_BYTES_MAX: usize = 64 << 10;

impl LiveStream {
    /// Removes erased events from the buffer, from which a subscriber could still get them. Runs until shutdown.
    pub async fn follow_erasures(self, erasures: Erasures, stopping: CancellationToken) {
        let mut changes = erasures.subscribe();
        while let Some(Ok(())) = stopping.run_until_cancelled(changes.changed()).await {
            let erased = changes.borrow_and_update().clone();
            self.ring_mut().evict_through_last(|event| erased.covers_line(&event.line));
        }
    }
}

impl Observer for LiveStream {
    fn is_watched(&self) -> bool {
        self.is_active()
    }

    fn needs_lines(&self) -> bool {
        self.is_active()
    }

    fn observe(&self, event: &ObservedEvent<'_>) {
        let Some((line, data_at)) = event.line else { return };
        let without_newline = &line[..line.len() - 1];
        let line = if without_newline.len() <= LINE_BYTES_MAX {
            Bytes::copy_from_slice(without_newline)
        } else {
            [&line[..data_at], b",\"data_left_out\":true}"].concat().into()
        };
        self.send(LiveEvent {
            lane: event.lane.clone(),
            gateway: event.stream.and_then(|stream| stream.split('.').next()).map(Into::into),
            device: event.attributes.device(event.payload).map(Into::into),
            ty: event.attributes.ty.map(Into::into),
            line,
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use pulsar::message::proto::MessageMetadata;

    use super::*;
    use crate::stream::{Filter, Transport};
    use tidegate_store::lane_writer::testing::{message, store_with};
    use tidegate_store::observer::Observers;

    #[tokio::test]
    async fn live_subscribers_get_huge_events_without_their_data() {
        let live = LiveStream::default();
        let mut listener = live.subscribe(Transport::Sse, Filter::default(), None).unwrap();
        let mut huge = message("a.b.c", 2, 2, 0, 1);
        huge.payload.data = format!("[{}1]", "1,".repeat(LINE_BYTES_MAX)).into();
        store_with(Observers::new([Box::new(live)]), vec![message("a.b.c", 1, 1, 0, 1), huge]);
        let mut received = VecDeque::new();
        assert!(listener.fill(&mut received).await);
        let lines: Vec<serde_json::Value> = String::from_utf8(Vec::from(received).concat())
            .unwrap()
            .lines()
            .filter_map(|line| line.strip_prefix("data: "))
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert_eq!((&lines[0]["data"]["n"], &lines[1]["seq"]), (&1.into(), &2.into()));
        assert_eq!((lines[1].get("data"), &lines[1]["data_left_out"]), (None, &true.into()));
    }

    #[tokio::test]
    async fn live_subscribers_match_device_given_only_as_message_key() {
        let live = LiveStream::default();
        let filter = Filter { device: Some("dev-2".into()), ..Filter::default() };
        let mut listener = live.subscribe(Transport::Sse, filter, None).unwrap();
        let mut foreign = message("", 1, 1, 0, 1);
        foreign.payload.metadata =
            MessageMetadata { partition_key: Some("dev-2".to_owned()), ..MessageMetadata::default() };
        store_with(Observers::new([Box::new(live)]), vec![foreign]);
        let mut received = VecDeque::new();
        assert!(listener.fill(&mut received).await);
        assert!(String::from_utf8(Vec::from(received).concat()).unwrap().contains("\"subject\":\"dev-2\""));
    }
}
