//! Tests the receive window against a broker with a persistent session, over a connection that can drop at any point.

use std::assert_matches;
use std::collections::{BTreeMap, HashMap, VecDeque};

use proptest::prelude::*;

use super::*;

fn handle(packet_id: u16, exactly_once: bool) -> AckHandle {
    AckHandle { packet_id, exactly_once }
}

#[test]
fn bridge_acknowledges_messages_in_arrival_order() {
    let mut window = AckWindow::default();
    let ArrivalKind::New(first) = window.arrived(handle(1, false), false, 1) else { panic!() };
    let ArrivalKind::New(second) = window.arrived(handle(2, true), false, 2) else { panic!() };
    window.stored(second);
    assert_eq!(window.next_ack(), None);
    window.stored(first);
    assert_eq!(window.next_ack(), Some(handle(1, false)));
    window.acked();
    assert_eq!(window.next_ack(), Some(handle(2, true)));
    window.acked();
    assert_eq!((window.next_ack(), window.len()), (None, 0));
}

#[test]
fn bridge_recognizes_redelivery_of_unacknowledged_message() {
    let mut window = AckWindow::default();
    let ArrivalKind::New(ticket) = window.arrived(handle(7, false), false, 1) else { panic!() };
    window.connected(true);
    assert_eq!(window.arrived(handle(7, false), true, 1), ArrivalKind::Duplicate);
    assert_eq!(window.next_ack(), None);
    window.stored(ticket);
    assert_eq!(window.next_ack(), Some(handle(7, false)));
    // Without DUP, with different content, or in a new session, the packet is a new message.
    window.connected(true);
    assert_matches!(window.arrived(handle(7, false), false, 1), ArrivalKind::New(_));
    window.connected(true);
    assert_matches!(window.arrived(handle(7, false), true, 2), ArrivalKind::New(_));
    window.connected(false);
    assert_matches!(window.arrived(handle(7, false), true, 2), ArrivalKind::New(_));
}

/// The remote broker's state, including its unacknowledged messages in order. A payload is the message number modulo 2,
/// so identical payloads are common.
struct Peer {
    next: u64,
    free: Vec<u16>,
    /// Packet id, number, QoS 2, sent before.
    unanswered: VecDeque<(u16, u64, bool, bool)>,
    /// Packet IDs that got a PUBREC. PUBREL is resent on every connect until PUBCOMP arrives.
    releasing: Vec<u16>,
}

#[derive(Clone, Debug)]
enum Step {
    Send(bool),
    Store(usize),
    Ack,
    /// Drops the connection and loses the in-flight acknowledgments from this index on.
    Cut(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => any::<bool>().prop_map(Step::Send),
        4 => (0..4usize).prop_map(Step::Store),
        4 => Just(Step::Ack),
        1 => (0..4usize).prop_map(Step::Cut),
    ]
}

proptest! {
    #![proptest_config(tidegate_common::cases!(400))]

    /// Every message is stored. Only a QoS 1 message whose acknowledgment was lost is stored twice.
    #[test]
    fn bridge_loses_nothing_and_duplicates_only_after_lost_puback(steps in prop::collection::vec(step(), 1..200)) {
        let mut window = AckWindow::default();
        let mut peer = Peer { next: 0, free: vec![3, 2, 1], unanswered: VecDeque::new(), releasing: Vec::new() };
        let mut storing: Vec<(MessageTicket, u64)> = Vec::new();
        let mut stores: BTreeMap<u64, u32> = BTreeMap::new();
        let mut lost_acks: HashMap<u64, u32> = HashMap::new();
        let mut flying: VecDeque<AckHandle> = VecDeque::new();
        window.connected(false);
        let arrive = |window: &mut AckWindow, storing: &mut Vec<(MessageTicket, u64)>, id, number, qos2, dup| {
            if let ArrivalKind::New(ticket) = window.arrived(handle(id, qos2), dup, number % 2) {
                storing.push((ticket, number));
            }
        };
        for step in steps.into_iter().chain([Step::Cut(0), Step::Cut(9)]) {
            match step {
                Step::Send(qos2) => {
                    let Some(id) = peer.free.pop() else { continue };
                    peer.next += 1;
                    peer.unanswered.push_back((id, peer.next, qos2, true));
                    arrive(&mut window, &mut storing, id, peer.next, qos2, false);
                }
                Step::Store(which) => {
                    if storing.is_empty() { continue }
                    let (ticket, number) = storing.remove(which % storing.len());
                    *stores.entry(number).or_default() += 1;
                    window.stored(ticket);
                }
                Step::Ack => {
                    let Some(ack) = window.next_ack() else { continue };
                    let (id, ..) = peer.unanswered[flying.len()];
                    prop_assert_eq!(ack.packet_id, id, "out of order");
                    window.acked();
                    flying.push_back(ack);
                }
                Step::Cut(delivered) => {
                    for (i, ack) in flying.drain(..).enumerate() {
                        if i >= delivered {
                            let (_, number, qos2, _) = peer.unanswered[i - delivered];
                            if !qos2 { *lost_acks.entry(number).or_default() += 1; }
                            continue;
                        }
                        peer.unanswered.pop_front();
                        let ids = if ack.exactly_once { &mut peer.releasing } else { &mut peer.free };
                        ids.push(ack.packet_id);
                    }
                    window.connected(true);
                    for id in peer.releasing.drain(..) {
                        window.released(id);
                        peer.free.push(id);
                    }
                    for (id, number, qos2, sent) in peer.unanswered.clone() {
                        arrive(&mut window, &mut storing, id, number, qos2, sent);
                    }
                }
            }
        }
        for (ticket, number) in storing {
            *stores.entry(number).or_default() += 1;
            window.stored(ticket);
        }
        for number in 1..=peer.next {
            let times = stores.get(&number).copied().unwrap_or(0);
            let lost = lost_acks.get(&number).copied().unwrap_or(0);
            prop_assert!((1..=1 + lost).contains(&times), "message {number}: stored {times}x, {lost} PUBACKs lost");
        }
    }
}
