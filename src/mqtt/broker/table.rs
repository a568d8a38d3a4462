//! Stores sessions by slot, a small integer that subscriptions and maps hold instead of a name. `[pure]`

/// The index of a session in the broker's table, reused after the session ends.
pub(super) type Slot = u32;

/// A slab of sessions. A slot is reused after its session ends.
#[derive(Debug, Default)]
pub(super) struct Table<S> {
    slots: Vec<Option<Box<S>>>,
    free: Vec<Slot>,
}

impl<S> Table<S> {
    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Inserts a session and returns its slot, or `None` if all 2^32 slots are in use.
    pub fn insert(&mut self, session: Box<S>) -> Option<Slot> {
        if let Some(slot) = self.free.pop() {
            self.slots[slot as usize] = Some(session);
            return Some(slot);
        }
        let slot = Slot::try_from(self.slots.len()).ok()?;
        self.slots.push(Some(session));
        Some(slot)
    }

    pub fn get(&self, slot: Slot) -> Option<&S> {
        self.slots.get(slot as usize)?.as_deref()
    }

    pub fn get_mut(&mut self, slot: Slot) -> Option<&mut S> {
        self.slots.get_mut(slot as usize)?.as_deref_mut()
    }

    pub fn remove(&mut self, slot: Slot) -> Option<Box<S>> {
        let session = self.slots.get_mut(slot as usize)?.take()?;
        self.free.push(slot);
        Some(session)
    }

    /// Iterates over the sessions in slot order, starting at `slot`.
    pub fn from(&self, slot: Slot) -> impl Iterator<Item = (Slot, &S)> {
        (slot..).zip(self.slots.iter().skip(slot as usize)).filter_map(|(slot, s)| Some((slot, s.as_deref()?)))
    }
}
