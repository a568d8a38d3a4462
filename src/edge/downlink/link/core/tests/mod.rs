//! Tests the control link's state machine against simulated brokers, with thousands of random fault histories and a
//! test for each rule.

mod world;

use std::assert_matches;

use proptest::prelude::*;
use pulsar::message::proto::{CommandMessage, CommandSendError, CommandSendReceipt, MessageIdData, ServerError};

use super::*;
use crate::link::{COMMANDS_MAX, REPORTS_MAX};
use world::{UnreadableLast, World};

#[derive(Clone, Debug)]
enum Step {
    Connect(bool),
    Cut(usize),
    Notice,
    Deliver(usize),
    Unload(usize, usize),
    Inbox,
    Spoil(UnreadableLast, bool),
    Command,
    Settle(usize, bool),
    Report,
    Pass(u64),
    Restart(u64),
    Elsewhere,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => prop::bool::weighted(0.8).prop_map(Step::Connect),
        1 => (0usize..3).prop_map(Step::Cut),
        2 => Just(Step::Notice),
        8 => (1usize..20).prop_map(Step::Deliver),
        1 => (0usize..3, 0usize..2).prop_map(|(part, owner)| Step::Unload(part, owner)),
        2 => Just(Step::Inbox),
        1 => (prop_oneof![Just(UnreadableLast::Refused), Just(UnreadableLast::Named)], any::<bool>())
            .prop_map(|(how, long_ago)| Step::Spoil(how, long_ago)),
        4 => Just(Step::Command),
        4 => (0usize..16, prop::bool::weighted(0.7)).prop_map(|(n, taken)| Step::Settle(n, taken)),
        2 => Just(Step::Report),
        4 => prop_oneof![1u64..500, 500u64..12_000, 12_000u64..40_000].prop_map(Step::Pass),
        1 => any::<u64>().prop_map(Step::Restart),
        1 => Just(Step::Elsewhere),
    ]
}

proptest! {
    #![proptest_config(tidegate_common::cases!(250))]

    #[test]
    fn control_link_delivers_everything_after_random_faults(
        steps in prop::collection::vec(step(), 0..120),
        seed in any::<u64>(),
    ) {
        let mut world = World::new(seed);
        for step in steps {
            match step {
                Step::Connect(works) => world.connect(works),
                Step::Cut(n) => world.cut_one(n),
                Step::Notice => world.drop_dead_connections(),
                Step::Deliver(n) => world.deliver(n),
                Step::Unload(part, owner) => world.unload(LinkChannel::VARIANTS[part], owner),
                Step::Inbox => world.append_inbox(),
                Step::Spoil(how, long_ago) => world.append_unreadable(how, long_ago),
                Step::Command => world.append_command(),
                Step::Settle(n, taken) => world.finish_command(n, taken),
                Step::Report => {
                    world.report();
                }
                Step::Pass(ms) => world.advance(ms),
                Step::Restart(seed) => world.restart(seed),
                Step::Elsewhere => world.handle(Input::TryNextAddress),
            }
        }
        world.run_until_idle();
    }
}

/// Returns a simulation in which the link is connected and all producers and consumers are open.
fn connected() -> World {
    let mut world = World::new(7);
    world.run_until_idle();
    world
}

/// Feeds `input` to the state machine and returns its effects.
fn effects(world: &mut World, input: Input) -> Vec<Effect> {
    let mut out = Vec::new();
    world.core.handle(input, world.now, &mut out);
    out
}

fn open(world: &World, part: LinkChannel) -> (u64, u64) {
    match world.core.slot(part).state {
        ChannelState::Open { wire, id, .. } => (wire, id),
        ref other => panic!("{part:?} is not open: {other:?}"),
    }
}

fn message(
    consumer_id: u64,
    entry_id: u64,
    permits: Option<i32>,
    content: Result<Vec<Bytes>, EntryError>,
) -> Box<Incoming> {
    let message_id = MessageIdData { ledger_id: 1, entry_id, ..MessageIdData::default() };
    Box::new(Incoming { to: CommandMessage { consumer_id, message_id, ..CommandMessage::default() }, permits, content })
}

#[test]
fn control_link_reconnects_to_next_broker_address_when_no_assignment_is_found() {
    let mut world = connected();
    let here = world.core.slot(LinkChannel::Inbox).service.clone().unwrap();
    let (_, reader) = open(&world, LinkChannel::Inbox);
    let (wire, _) = open(&world, LinkChannel::Inbox);
    let out = effects(&mut world, Input::Message(wire, message(reader, 99, Some(1), Ok(vec!["7".into()]))));
    assert!(out.iter().any(|e| matches!(e, Effect::Inbox(at, _) if *at == here)), "{out:?}");
    let out = effects(&mut world, Input::TryNextAddress);
    let told = |e: &Effect| matches!(e, Effect::Failed(None, LinkError::NoAssignment { broker }) if *broker == here.authority());
    assert!(out.iter().any(told) && !world.core.is_connected(), "{out:?}");
    assert_eq!(out.iter().filter(|e| matches!(e, Effect::Finish(_))).count(), 1);
    let out: Vec<Effect> = (0..100)
        .flat_map(|_| {
            world.now += Duration::from_millis(10);
            effects(&mut world, Input::Time)
        })
        .collect();
    assert_matches!(&out[..], [Effect::Connect(_, at, None)] if *at != here, "{out:?}");
}

#[test]
fn control_link_retries_at_once_when_the_network_changes() {
    let mut world = World::new(7);
    for _ in 0..600 {
        world.connect(false);
        world.advance(1000);
    }
    world.connect(false);
    assert!(effects(&mut world, Input::Time).is_empty());
    assert_matches!(effects(&mut world, Input::Changed)[..], [Effect::Connect(..)]);
}

#[test]
fn control_link_keeps_its_long_wait_after_a_failover() {
    let mut world = World::new(7);
    world.connect(false);
    let outage = world.core.outage().unwrap();
    world.now += Duration::from_secs(3600);
    world.restart(7);
    world.core.continue_outage(outage);
    world.connect(false);
    assert_eq!(world.core.deadline(), Some(world.now + Duration::from_millis(204_800)));
}

#[test]
fn unreachable_advertised_broker_address_is_reported_with_remedy() {
    let mut world = connected();
    let lost = |host: &str| LinkError::Dns { host: host.to_owned(), reason: "no such name".to_owned() };
    for (address, is_configured) in [
        (world.core.settings.addresses[0].clone(), true),
        (Address { host: "broker-7.internal".to_owned(), port: 6650, tls: false }, false),
    ] {
        let (id, error) = (world.core.next_id(), lost(&address.host));
        world.core.connections.push(BrokerConnection { id, address: (address, None), up: false });
        let out = effects(&mut world, Input::Lost(id, error));
        let [Effect::Failed(None, error)] = &out[..] else { panic!("{out:?}") };
        assert_eq!(error.to_string().contains("advertisedAddress"), !is_configured, "{error}");
    }
}

/// Retries must back off, because every gateway with topics on a failed broker sends lookups to the remaining brokers.
#[test]
fn control_link_backs_off_from_unreachable_lookup_target() {
    let mut world = World::new(7);
    world.core.settings.addresses.truncate(1);
    LinkChannel::VARIANTS.iter().for_each(|&part| world.unload(part, 1));
    let (begun, mut attempts) = (world.now, 0);
    while world.now - begun < Duration::from_secs(600) {
        attempts += world.connect_except(1);
        world.deliver(10);
        world.advance(10);
    }
    assert!((10..150).contains(&attempts), "{attempts} attempts in ten minutes");
    world.run_until_idle();
}

#[test]
fn control_link_tells_caller_whether_report_was_stored_rejected_or_timed_out() {
    let mut world = connected();
    let sent = world.report();
    assert_eq!(world.report_result(sent), None);
    world.deliver(10);
    assert_eq!(world.report_result(sent), Some(Ok(())));
    // Rejected report: the sender gets the broker's error text, and the producer is reopened.
    let (wire, producer_id) = open(&world, LinkChannel::Reports);
    let out = effects(&mut world, Input::Report(100, b"1000".to_vec()));
    let [Effect::Publish(_, _, sequence_id, _)] = out[..] else { panic!("{out:?}") };
    let error = CommandSendError {
        producer_id,
        sequence_id,
        error: ServerError::PersistenceError as i32,
        message: "disk".into(),
    };
    let refusal = BaseCommand { send_error: Some(error), ..BaseCommand::default() };
    let out = effects(&mut world, Input::Command(wire, Box::new(refusal)));
    assert_matches!(&out[0], Effect::Answer(100, Err(ReportError::Rejected(why))) if why.contains("disk"), "{out:?}");
    assert!(out.iter().any(|e| matches!(e, Effect::Send(_, c) if c.close_producer.is_some())), "{out:?}");
    let out = effects(&mut world, Input::Report(101, b"x".to_vec()));
    assert_matches!(&out[..], [Effect::Answer(101, Err(ReportError::Down(why)))] if why.contains("disk"), "{out:?}");
    // Dropped by deduplication: the report is not stored, although the broker sends a receipt.
    let mut world = connected();
    let (wire, producer_id) = open(&world, LinkChannel::Reports);
    let out = effects(&mut world, Input::Report(102, b"1000".to_vec()));
    let [Effect::Publish(_, _, sequence_id, _)] = out[..] else { panic!("{out:?}") };
    let nowhere = MessageIdData { ledger_id: u64::MAX, entry_id: u64::MAX, ..MessageIdData::default() };
    let receipt = CommandSendReceipt { producer_id, sequence_id, message_id: Some(nowhere), highest_sequence_id: None };
    let receipt = BaseCommand { send_receipt: Some(receipt), ..BaseCommand::default() };
    let out = effects(&mut world, Input::Command(wire, Box::new(receipt)));
    assert_matches!(&out[0], Effect::Answer(102, Err(ReportError::Rejected(_))), "{out:?}");
    // No receipt: the report times out.
    let mut world = connected();
    let lost = world.report();
    world.advance(RECEIPT_MAX.as_millis() as u64);
    assert_matches!(world.report_result(lost), Some(Err(ReportError::Down(why))) if why.contains("confirming a report"));
}

#[test]
fn control_link_limits_pending_reports() {
    let mut world = connected();
    for number in 0..REPORTS_MAX as u64 {
        assert_matches!(effects(&mut world, Input::Report(1000 + number, Vec::new()))[..], [Effect::Publish(..)]);
    }
    let out = effects(&mut world, Input::Report(2000, Vec::new()));
    assert_matches!(out[..], [Effect::Answer(2000, Err(ReportError::Busy))], "{out:?}");
}

#[test]
fn unreadable_inbox_message_is_skipped_and_not_refetched() {
    let mut world = connected();
    world.append_inbox();
    let (wire, consumer) = open(&world, LinkChannel::Inbox);
    let out = effects(
        &mut world,
        Input::Message(wire, message(consumer, 0, Some(1), Err(EntryError::TooLarge { bytes: 9, max: 8 }))),
    );
    assert!(out.iter().any(|e| matches!(e, Effect::Unreadable(LinkChannel::Inbox, _))));
    assert!(out.iter().any(|e| matches!(e, Effect::Send(_, c) if c.flow.is_some())), "the next one may come");
    // After a disconnect, the last message is already known, even if the brokers do not resend it.
    world.cut_one(0);
    for _ in 0..20 {
        world.drop_dead_connections();
        world.connect(true);
        world.deliver(100);
        world.advance(1000);
    }
    assert!(world.core.is_connected());
    assert_eq!(world.last_received, None);
    world.append_inbox();
    world.deliver(10);
    assert_eq!(world.last_received, Some(1));
}

/// Checks that the link finds the newest readable message when the topic ends with one that brokers cannot parse. Any
/// producer can publish such a message.
#[test]
fn control_link_finds_newest_readable_inbox_message_behind_unparsable_one() {
    for (how, long_ago) in [
        (UnreadableLast::Refused, false),
        (UnreadableLast::Refused, true),
        (UnreadableLast::Named, false),
        (UnreadableLast::Named, true),
    ] {
        let mut world = World::new(7);
        (0..3).for_each(|_| world.append_inbox());
        world.append_unreadable(how, long_ago);
        world.run_until_idle();
        assert_eq!(world.last_received, Some(2));
        world.append_inbox();
        world.deliver(10);
        assert_eq!(world.last_received, Some(3), "what comes later is taken at once");
    }
}

#[test]
fn control_link_acknowledges_unreadable_command_message_and_stays_connected() {
    let mut world = connected();
    let (wire, consumer) = open(&world, LinkChannel::Commands);
    for (content, permits) in [
        (Err(EntryError::TooLarge { bytes: 9, max: 8 }), Some(1)),
        (Ok(Vec::new()), Some(1)),
        (Err(EntryError::Checksum), None),
    ] {
        let out = effects(&mut world, Input::Message(wire, message(consumer, 0, permits, content)));
        assert_matches!(&out[0], Effect::Send(_, c) if c.ack.is_some(), "{out:?}");
        let follows = |e: &Effect| match e {
            Effect::Send(_, c) if permits.is_some() => c.flow.is_some(),
            // The number of permits used is unknown, so a new consumer starts with the full amount.
            Effect::Send(_, c) => c.close_consumer.is_some(),
            _ => false,
        };
        assert!(out.iter().any(follows), "{out:?}");
    }
    assert!(world.core.is_connected(), "inbox and reports go on");
}

/// Checks that a bogus batch size does not stall the consumer. A producer can declare any size, and brokers count
/// permits with it, which can overflow their counters.
#[test]
fn control_link_keeps_receiving_after_message_declares_bogus_batch_size() {
    for part in [LinkChannel::Inbox, LinkChannel::Commands] {
        for count in [0, 1, 1000, i32::MAX, -1, -1000, i32::MIN, i32::MIN + 1] {
            let mut world = connected();
            let (wire, consumer) = open(&world, part);
            let incoming = message(consumer, 0, Some(count), Err(EntryError::Damaged("no batch".to_owned())));
            let mut left = 1_i32.wrapping_sub(count);
            for effect in effects(&mut world, Input::Message(wire, incoming)) {
                if let Effect::Send(_, command) = effect
                    && let Some(flow) = command.flow
                {
                    let more = i32::try_from(flow.message_permits).expect("it refuses more at a time");
                    left = left.wrapping_add(more);
                }
            }
            assert_eq!(left, 1, "{part:?}, {count}");
        }
    }
}

#[test]
fn control_link_acknowledges_command_batch_only_after_every_command_is_accepted() {
    let mut world = connected();
    let (wire, consumer) = open(&world, LinkChannel::Commands);
    let batch = || Ok(vec![Bytes::from("a"), Bytes::from("b")]);
    let out = effects(&mut world, Input::Message(wire, message(consumer, 5, Some(2), batch())));
    assert_matches!(out[..], [Effect::Command(_, (1, 5)), Effect::Command(_, (1, 5))], "{out:?}");
    assert!(effects(&mut world, Input::Settled((1, 5), true)).is_empty());
    let out = effects(&mut world, Input::Settled((1, 5), true));
    let [Effect::Send(_, ack), Effect::Send(_, flow)] = &out[..] else { panic!("{out:?}") };
    assert!(ack.ack.is_some() && flow.flow.as_ref().is_some_and(|f| f.message_permits == 2), "{out:?}");
    // If one command is not accepted, the whole batch is redelivered after a delay, and its permits are restored.
    effects(&mut world, Input::Message(wire, message(consumer, 6, Some(2), batch())));
    effects(&mut world, Input::Settled((1, 6), false));
    assert!(effects(&mut world, Input::Settled((1, 6), true)).is_empty());
    world.now += unacked::REDELIVERY_DELAY;
    let out = effects(&mut world, Input::Time);
    let again = |e: &Effect| matches!(e, Effect::Send(_, c) if c.redeliver_unacknowledged_messages.is_some());
    assert!(out.iter().any(again), "{out:?}");
}

#[test]
fn control_link_acknowledges_command_finished_during_reconnect_when_it_is_redelivered() {
    let mut world = connected();
    world.append_command();
    world.deliver(10);
    let (_, before) = open(&world, LinkChannel::Commands);
    world.unload(LinkChannel::Commands, 0);
    // The new consumer is open, and its messages are still in flight.
    while !matches!(world.core.slot(LinkChannel::Commands).state, ChannelState::Open { id, .. } if id != before) {
        world.deliver(1);
        world.advance(100);
    }
    world.finish_command(0, true);
    assert!(!world.is_acknowledged(0));
    world.deliver(10);
    assert!(world.is_acknowledged(0) && world.processing.is_empty());
}

#[test]
fn control_link_reports_failure_when_broker_sends_more_commands_than_requested() {
    let mut world = connected();
    let (wire, consumer) = open(&world, LinkChannel::Commands);
    for entry in 0..COMMANDS_MAX as u64 {
        let out = effects(&mut world, Input::Message(wire, message(consumer, entry, Some(1), Ok(vec![Bytes::new()]))));
        assert_matches!(out[..], [Effect::Command(..)]);
    }
    let out = effects(&mut world, Input::Message(wire, message(consumer, 99, Some(1), Ok(vec![Bytes::new()]))));
    assert!(out.iter().any(|e| matches!(e, Effect::Failed(Some(LinkChannel::Commands), _))), "{out:?}");
}

#[test]
fn control_link_shutdown_closes_consumers_and_answers_pending_reports() {
    let mut world = connected();
    world.report();
    let mut out = Vec::new();
    world.core.close(&mut out);
    let count = |of: fn(&Effect) -> bool| out.iter().filter(|e| of(e)).count();
    assert_eq!(count(|e| matches!(e, Effect::Send(_, c) if c.close_consumer.is_some())), 2);
    assert_eq!(count(|e| matches!(e, Effect::Send(_, c) if c.close_producer.is_some())), 1);
    assert_eq!(count(|e| matches!(e, Effect::Finish(_))), 1);
    assert_eq!(count(|e| matches!(e, Effect::Answer(_, Err(_)))), 1);
}
