//! Injects faults between the broker and its I/O layer. The property test must detect each one.

use super::Site;
use super::device::Link;
use crate::broker::BrokerEffects;
use crate::broker::record::BrokerRecord;
use crate::packet::{Packet, PacketId, QoS};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedFault {
    None,
    /// Replies are sent before their records are on disk.
    AnswerBeforeRecord,
    /// Two in-flight messages share a packet ID.
    PacketIdReused,
    /// The end of a QoS 2 exchange is not on disk.
    ReleasedLost,
    /// The PUBREC for an outgoing message is not recorded.
    OutgoingReceivedLost,
    /// Messages are resent in a different order after a lost connection.
    OrderSwappedOnResume,
    /// QoS 2 is handed to subscribers when it arrives, and again when it is stored.
    Qos2DeliveredAtPublish,
    /// A session's expiry time is not recorded.
    ExpiryForgotten,
    /// The end of a session is not recorded.
    EndForgotten,
    /// Two acknowledgments are swapped.
    AnswersSwapped,
    /// Compaction omits the queues.
    TidyForgetsQueues,
    /// The message ID of a QoS 2 message is not recorded.
    IntentForgotten,
    /// Startup does not check which messages the outbox has stored.
    NotResolved,
    /// Wake-ups get lost.
    WakeLost,
    /// A message's move to another group member is recorded only for the new member.
    MovedFromForgotten,
    /// Two copies of a message for one session have the same id on disk.
    SecondIdForgotten,
    /// The sending of a QoS 2 message is not recorded, so after a crash it goes to another group member.
    SentForgotten,
    /// A client whose clean start was not confirmed keeps using its old session state.
    KeptAfterCleanStart,
    /// An unsubscribe is not recorded. This breaks no guarantee, but the restored state differs.
    UnsubscribedLost,
}

/// Every fault, with a seed whose cases detect it.
pub const PLANTED: [(InjectedFault, u64); 18] = [
    (InjectedFault::AnswerBeforeRecord, 0),
    (InjectedFault::PacketIdReused, 0),
    (InjectedFault::ReleasedLost, 0),
    (InjectedFault::OutgoingReceivedLost, 34),
    (InjectedFault::OrderSwappedOnResume, 8),
    (InjectedFault::Qos2DeliveredAtPublish, 0),
    (InjectedFault::ExpiryForgotten, 0),
    (InjectedFault::EndForgotten, 0),
    (InjectedFault::AnswersSwapped, 0),
    (InjectedFault::TidyForgetsQueues, 0),
    (InjectedFault::IntentForgotten, 0),
    (InjectedFault::NotResolved, 0),
    (InjectedFault::WakeLost, 0),
    (InjectedFault::MovedFromForgotten, 0),
    (InjectedFault::SecondIdForgotten, 0),
    (InjectedFault::SentForgotten, 7),
    (InjectedFault::KeptAfterCleanStart, 4),
    (InjectedFault::UnsubscribedLost, 3),
];

impl InjectedFault {
    /// Returns whether this fault drops `record`.
    pub fn loses(self, record: &BrokerRecord) -> bool {
        matches!(
            (self, record),
            (Self::ReleasedLost, BrokerRecord::Released { .. })
                | (Self::OutgoingReceivedLost, BrokerRecord::OutgoingReceived { .. })
                | (Self::ExpiryForgotten, BrokerRecord::SessionExpiry { .. })
                | (Self::SentForgotten, BrokerRecord::OutgoingSent { .. })
                | (Self::EndForgotten, BrokerRecord::SessionEnded { .. })
                | (Self::IntentForgotten, BrokerRecord::Intent { .. })
                | (Self::UnsubscribedLost, BrokerRecord::Unsubscribed { .. })
        )
    }

    /// Returns the subscription setup that detects this fault.
    pub fn site(self) -> Site {
        match self {
            Self::MovedFromForgotten | Self::SentForgotten => Site::Shared,
            Self::SecondIdForgotten => Site::Both,
            _ => Site::Mixed,
        }
    }

    pub fn spoil(self, reaction: &mut BrokerEffects) {
        for record in &mut reaction.records {
            match (self, record) {
                (Self::MovedFromForgotten, BrokerRecord::Queued { moved, .. }) => *moved = None,
                (Self::SecondIdForgotten, BrokerRecord::Queued { to, .. }) => to.iter_mut().for_each(|w| w.id = None),
                _ => {}
            }
        }
        let dup = |packet: &Packet| matches!(packet, Packet::Publish(p) if p.dup && p.qos == QoS::AtLeastOnce);
        let answer = |packet: &Packet| matches!(packet, Packet::Puback(_) | Packet::Pubrec(_));
        let swap: &dyn Fn(&Packet) -> bool = match self {
            Self::OrderSwappedOnResume => &dup,
            Self::AnswersSwapped => &answer,
            _ => &|_| false,
        };
        let at = reaction.replies.windows(2).position(|pair| swap(&pair[0]) && swap(&pair[1]));
        if let Some(at) = at {
            reaction.replies.swap(at, at + 1);
        }
        if self == Self::WakeLost && reaction.wake.len() > 1 {
            reaction.wake.pop();
        }
    }

    pub fn spoil_piece(self, records: &mut [BrokerRecord]) {
        for record in records {
            if let (Self::TidyForgetsQueues, BrokerRecord::Session(state)) = (self, record) {
                state.queue.clear();
            }
        }
    }

    /// Rewrites the packet ID of a packet sent to the client.
    pub fn on_the_wire(self, link: &mut Link, packet: &mut Packet) {
        let id = match packet {
            Packet::Publish(p) => p.packet_id.as_mut(),
            Packet::Pubrel(ack) => Some(&mut ack.packet_id),
            _ => None,
        };
        if let (Self::PacketIdReused, Some(id)) = (self, id) {
            let wire = PacketId::new((id.get() - 1) % 2 + 1).unwrap();
            link.wire_ids.insert(wire, *id);
            *id = wire;
        }
    }

    /// Restores the packet ID in the client's acknowledgment.
    pub fn off_the_wire(self, link: &Link, packet: &mut Packet) {
        if let (Self::PacketIdReused, Packet::Puback(ack) | Packet::Pubrec(ack) | Packet::Pubcomp(ack)) = (self, packet)
            && let Some(id) = link.wire_ids.get(&ack.packet_id)
        {
            ack.packet_id = *id;
        }
    }
}
