//! Lets a part of the gateway add attributes to events just before they are written.
//!
//! It sees exactly the events that the lane stores, in their order: no duplicate, and none that was rejected. So it can
//! keep a state that depends on earlier events, and derive that state again from the outbox.

use std::sync::{Arc, Weak};

use super::Seq;
use parking_lot::RwLock;

/// The committers of all lanes call it, and wait for it.
pub trait Annotator: Send + Sync {
    /// `reserve` takes disk space for more bytes, and returns whether there was enough.
    fn annotate(&self, events: NewEvents<'_>, reserve: &mut dyn FnMut(u64) -> bool) -> Annotations;

    /// Says that some events which it has seen are not stored after all. Others will get their sequence numbers.
    fn commit_failed(&self);
}

/// The events of one commit that devices have sent.
#[derive(Clone, Copy, Debug)]
pub struct NewEvents<'e> {
    pub lane: &'e str,
    /// The encoded events with their sequence numbers, in order.
    pub records: &'e [(Seq, &'e [u8])],
}

#[derive(Debug, Default)]
pub struct Annotations {
    /// Encoded events that take the place of those with the same sequence numbers, in order.
    pub replaced: Vec<(Seq, Vec<u8>)>,
    /// Encoded events for the end of the same commit.
    pub added: Vec<Vec<u8>>,
}

/// The annotator may hold the outbox, so the outbox does not keep it alive.
#[derive(Debug, Default)]
pub struct AnnotatorSlot(RwLock<Option<Weak<dyn Annotator>>>);

impl AnnotatorSlot {
    pub(super) fn set(&self, annotator: Option<Weak<dyn Annotator>>) {
        *self.0.write() = annotator;
    }

    pub(super) fn get(&self) -> Option<Arc<dyn Annotator>> {
        self.0.read().as_ref()?.upgrade()
    }
}

impl Annotations {
    /// Returns the records of a commit whose first event is `first`.
    pub(super) fn apply<'r>(
        &'r self,
        first: Seq,
        records: impl Iterator<Item = &'r [u8]>,
    ) -> impl Iterator<Item = &'r [u8]> {
        let mut replaced = self.replaced.iter().peekable();
        let records = (first..).zip(records).map(move |(seq, record)| {
            replaced.next_if(|(replaced_seq, _)| *replaced_seq == seq).map_or(record, |(_, record)| record)
        });
        records.chain(self.added.iter().map(Vec::as_slice))
    }
}
