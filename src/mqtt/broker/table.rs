//! Stores sessions by slot, a small integer that subscriptions and maps hold instead of a name. [pure]

use super::session::{ClientSession, Slot};

/// A slab of sessions. A slot is reused after its session ends.
#[derive(Debug, Default)]
pub(super) struct Table {
    slots: Vec<Option<Box<ClientSession>>>,
    free: Vec<Slot>,
}

impl Table {
    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Inserts a session and returns its slot, or `None` if all 2^32 slots are in use.
    pub fn insert(&mut self, session: Box<ClientSession>) -> Option<Slot> {
        if let Some(slot) = self.free.pop() {
            self.slots[slot as usize] = Some(session);
            return Some(slot);
        }
        let slot = Slot::try_from(self.slots.len()).ok()?;
        self.slots.push(Some(session));
        Some(slot)
    }

    pub fn get(&self, slot: Slot) -> Option<&ClientSession> {
        self.slots.get(slot as usize)?.as_deref()
    }

    pub fn get_mut(&mut self, slot: Slot) -> Option<&mut ClientSession> {
        self.slots.get_mut(slot as usize)?.as_deref_mut()
    }

    pub fn remove(&mut self, slot: Slot) -> Option<Box<ClientSession>> {
        let session = self.slots.get_mut(slot as usize)?.take()?;
        self.free.push(slot);
        Some(session)
    }

    /// Iterates over the sessions in slot order, starting at `slot`.
    pub fn from(&self, slot: Slot) -> impl Iterator<Item = (Slot, &ClientSession)> {
        (slot..).zip(self.slots.iter().skip(slot as usize)).filter_map(|(slot, s)| Some((slot, s.as_deref()?)))
    }
}
