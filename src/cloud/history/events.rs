//! Collects the newest events of a device, within limits on their number and size. `[pure]`

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use tidegate_api::history::{EventPage, LargeEvent};
use tidegate_common::event::Timestamp;
use tidegate_store::stored::FrameId;

const EVENTS_PER_PAGE: usize = 20;

/// Maximum size of a page's events. The answer must fit into a message of the broker, even if escaping doubles it.
pub const PAGE_BYTES_MAX: usize = 2 << 20;

/// The place of an event in the order of a page.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventOrder {
    pub time: Timestamp,
    pub stored_in: FrameId,
    pub seq: Option<i64>,
}

/// The newest of the events that were added, in any order. None is left out between two others.
#[derive(Default)]
pub struct NewestEvents {
    events: BinaryHeap<Reverse<(EventOrder, Content)>>,
    bytes: usize,
    newest_evicted: Option<EventOrder>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Content {
    Line(Vec<u8>),
    TooLarge { bytes: usize },
}

impl NewestEvents {
    /// Returns whether no older event can get into the page.
    pub fn is_full(&self) -> bool {
        self.events.len() == EVENTS_PER_PAGE || self.newest_evicted.is_some()
    }

    pub fn add(&mut self, order: EventOrder, line: &[u8]) {
        if Some(order) < self.newest_evicted {
            return;
        }
        if line.len() > PAGE_BYTES_MAX {
            self.events.push(Reverse((order, Content::TooLarge { bytes: line.len() })));
        } else {
            self.bytes += line.len();
            self.events.push(Reverse((order, Content::Line(line.to_vec()))));
        }
        while self.events.len() > EVENTS_PER_PAGE || self.bytes > PAGE_BYTES_MAX {
            let Some(Reverse((oldest, content))) = self.events.pop() else { return };
            self.newest_evicted = Some(oldest);
            if let Content::Line(line) = content {
                self.bytes -= line.len();
            }
        }
    }

    pub fn into_page(self) -> EventPage {
        let mut page = EventPage::default();
        for Reverse((order, content)) in self.events.into_sorted_vec() {
            match content {
                Content::Line(line) => page.items.extend(serde_json::from_slice(&line).ok()),
                Content::TooLarge { bytes } => page.too_large.push(LargeEvent { at_ms: order.time.unix_ms(), bytes }),
            }
        }
        page
    }
}
