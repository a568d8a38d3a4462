//! Passes a lane's events to observers, such as the live stream, so that the store does not import them.

use std::sync::Arc;

use super::ndjson::Attributes;
use tidegate_pulsar::wire::Payload;

/// An event that is about to be stored, or that a process on standby has read.
pub struct ObservedEvent<'e> {
    pub lane: &'e Arc<str>,
    pub stream: Option<&'e str>,
    pub attributes: &'e Attributes<'e>,
    pub payload: &'e Payload,
    /// The event's NDJSON line and the offset of its data, if an observer [needs lines](Observer::needs_lines).
    pub line: Option<(&'e [u8], usize)>,
}

pub trait Observer: Send + Sync {
    /// Returns whether a client is interested. A process on standby reads events only while one is.
    fn is_watched(&self) -> bool;

    /// Returns whether the next event should come with its NDJSON line, which takes time to encode.
    fn needs_lines(&self) -> bool;

    /// Runs on the lane writer's thread, so it must not wait for a client.
    fn observe(&self, event: &ObservedEvent<'_>);
}

/// All observers of a lane. Cheap to clone.
#[derive(Clone, Default)]
pub struct Observers(Arc<[Box<dyn Observer>]>);

impl Observers {
    pub fn new<const N: usize>(observers: [Box<dyn Observer>; N]) -> Self {
        Self(Arc::new(observers))
    }
}

impl Observer for Observers {
    fn is_watched(&self) -> bool {
        self.0.iter().any(|observer| observer.is_watched())
    }

    fn needs_lines(&self) -> bool {
        self.0.iter().any(|observer| observer.needs_lines())
    }

    fn observe(&self, event: &ObservedEvent<'_>) {
        self.0.iter().for_each(|observer| observer.observe(event));
    }
}
