//! Tracks QoS 1 messages that reached local subscribers but were not stored, so that a retransmission is not delivered
//! twice. `[pure]`

use std::collections::{HashMap, VecDeque};

use super::ClientName;
use crate::packet::PacketId;

/// Maximum number of messages tracked to detect retransmissions (about 3 MB). Beyond that the oldest are forgotten, and
/// subscribers may get a duplicate.
const ENTRIES_MAX: usize = 20_000;

/// Tracks QoS 1 messages that were delivered to local subscribers but not saved to disk. This keeps a retransmission
/// from being delivered twice.
///
/// Keyed by client rather than session, because the client retransmits even if its session ended with the connection.
#[derive(Debug, Default)]
pub(super) struct DeliveredUnstored {
    /// Each message's content hash and insertion order. The hash identifies retransmissions, and the oldest entries are
    /// dropped first.
    entries: HashMap<(ClientName, PacketId), (u64, u64)>,
    order: VecDeque<(u64, (ClientName, PacketId))>,
    insertions: u64,
}

impl DeliveredUnstored {
    pub fn insert(&mut self, client: &ClientName, packet_id: PacketId, digest: u64) {
        let key = (client.clone(), packet_id);
        self.insertions += 1;
        self.entries.insert(key.clone(), (digest, self.insertions));
        self.order.push_back((self.insertions, key));
        while self.order.len() > ENTRIES_MAX {
            let Some((note, key)) = self.order.pop_front() else { break };
            if self.entries.get(&key).is_some_and(|(_, last)| *last == note) {
                self.entries.remove(&key);
            }
        }
    }

    /// Removes the entry for `packet_id`, and returns `true` if its digest shows that this message is a retransmission.
    pub fn take(&mut self, client: &ClientName, packet_id: PacketId, digest: u64) -> bool {
        if self.entries.is_empty() {
            return false;
        }
        self.entries.remove(&(client.clone(), packet_id)).is_some_and(|(known, _)| known == digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mqtt_broker_recognizes_resend_of_delivered_but_unstored_message_once() {
        let mut handed = DeliveredUnstored::default();
        let (a, b): (ClientName, ClientName) = (("a".into(), "c".into()), ("b".into(), "c".into()));
        let id = |n| PacketId::new(n).unwrap();
        handed.insert(&a, id(1), 7);
        assert!(!handed.take(&b, id(1), 7) && !handed.take(&a, id(2), 7));
        assert!(handed.take(&a, id(1), 7) && !handed.take(&a, id(1), 7));
        handed.insert(&a, id(1), 7);
        assert!(!handed.take(&a, id(1), 8), "another message under its id");
        handed.insert(&a, id(1), 7);
        for n in 0..ENTRIES_MAX {
            handed.insert(&b, id((n % 60_000 + 1) as u16), 1);
            if n == ENTRIES_MAX / 2 {
                handed.insert(&b, id(1), 2);
            }
        }
        assert!(!handed.take(&a, id(1), 7));
        assert!(handed.take(&b, id(1), 2), "noted again, later");
        assert!(handed.entries.len() <= ENTRIES_MAX && handed.order.len() == ENTRIES_MAX);
    }
}
