//! Tests subscriptions against consumers that only record what they get.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use proptest::prelude::*;

use super::*;
use crate::entry::Metadata;

/// The consumer, offset, redelivery count and bit set of each delivery.
type Deliveries = Rc<RefCell<Vec<(u64, Offset, u32, Vec<i64>)>>>;

struct Recorder(u64, Deliveries);

impl Outlet for Recorder {
    fn has_room(&self) -> bool {
        true
    }

    fn deliver(&self, entry: &Entry, redeliveries: u32, unacknowledged: &[i64], _: Option<u64>) {
        self.1.borrow_mut().push((self.0, entry.offset, redeliveries, unacknowledged.to_vec()));
    }

    fn set_active(&self, _: bool) {}
}

struct Site {
    subscription: Subscription<Recorder>,
    kind: SubType,
    log: Vec<Entry>,
    deliveries: Deliveries,
    now_ms: u64,
}

impl Site {
    fn new(kind: SubType) -> Self {
        Self {
            subscription: Subscription::new(Cursor::at(0), -1),
            kind,
            log: Vec::new(),
            deliveries: Rc::default(),
            now_ms: 0,
        }
    }

    fn join(&mut self, key: u64, priority: i32, permits: i64) -> Result<(), Refusal> {
        let (name, link) = (key.to_string(), Recorder(key, self.deliveries.clone()));
        let consumer = Consumer {
            key,
            name,
            priority,
            redelivery_round: None,
            hashes: Vec::new(),
            permits,
            unacknowledged: 0,
            link,
        };
        self.subscription.join(self.kind, consumer)
    }

    fn publish(&mut self, metadata: Metadata) {
        let entry = Entry { offset: self.log.len() as u64, id: (0, 0), metadata, bytes: Default::default() };
        self.subscription.offer(std::slice::from_ref(&entry));
        self.log.push(entry);
    }

    /// Dispatches, reading three entries at a time, and returns the consumer and offset of each delivery.
    fn dispatch(&mut self) -> Vec<(u64, Offset)> {
        self.deliveries.borrow_mut().clear();
        let end = self.log.len() as u64;
        while let Some(from) = self.subscription.dispatch(0..end, self.now_ms) {
            let to = end.min(from + 3);
            self.subscription.fill(Window::new(from..to, self.log[from as usize..to as usize].to_vec()));
        }
        self.deliveries.borrow().iter().map(|(key, offset, ..)| (*key, *offset)).collect()
    }
}

#[test]
fn broker_redelivers_only_unacknowledged_messages_of_partly_acknowledged_batch() {
    let mut site = Site::new(SubType::Exclusive);
    site.join(1, 0, 4).unwrap();
    assert_eq!(site.join(2, 0, 1).unwrap_err().code, ServerError::ConsumerBusy);
    (0..3).for_each(|_| site.publish(Metadata { batch: Some(3), ..Metadata::default() }));
    assert_eq!(site.dispatch(), [(1, 0), (1, 1)]);
    for (offset, left) in [(0, 0b110), (0, 0b001), (1, 0b110), (1, 0b101)] {
        site.subscription.acknowledge_messages(offset, &[left]);
    }
    site.subscription.redeliver(1, None, None);
    site.subscription.add_permits(1, 3);
    site.dispatch();
    assert_eq!(*site.deliveries.borrow(), [(1, 1, 0, vec![0b100])]);
}

#[test]
fn failover_subscription_switches_consumers_by_priority() {
    let mut site = Site::new(SubType::Failover);
    site.join(1, 5, 10).unwrap();
    site.join(2, 9, 10).unwrap();
    (0..2).for_each(|_| site.publish(Metadata::default()));
    assert_eq!(site.dispatch(), [(1, 0), (1, 1)]);
    site.join(3, 0, 10).unwrap();
    assert_eq!(site.dispatch(), []);
    site.subscription.acknowledge(0..1);
    (0..HANDOVER_TICKS).for_each(|_| site.subscription.tick());
    assert_eq!(site.dispatch(), [(3, 1)]);
    site.subscription.leave(3);
    assert_eq!(site.dispatch(), [(1, 1)]);
}

#[test]
fn shared_subscription_delivers_delayed_and_redelivered_messages_round_robin() {
    let mut site = Site::new(SubType::Shared);
    (1..=2).for_each(|key| site.join(key, 0, 10).unwrap());
    [7, 0, 0].into_iter().for_each(|deliver_at_ms| site.publish(Metadata { deliver_at_ms, ..Metadata::default() }));
    assert_eq!(site.dispatch(), [(1, 1), (2, 2)]);
    site.subscription.redeliver(1, Some(&[1, 2]), None);
    site.now_ms = 7;
    site.dispatch();
    assert_eq!(*site.deliveries.borrow(), [(1, 0, 0, vec![]), (2, 1, 1, vec![])]);
}

#[test]
fn all_chunks_of_a_message_go_to_one_consumer() {
    for kind in [SubType::Shared, SubType::KeyShared] {
        let mut site = Site::new(kind);
        for chunk in 0..20 {
            site.join(chunk.into(), 0, 100).unwrap();
            site.publish(Metadata { chunk: (chunk, 20), ..Metadata::default() });
            assert_eq!(site.dispatch(), [(0, chunk.into())]);
        }
    }
}

#[test]
fn subscription_cursor_skips_lost_entries() {
    let mut site = Site::new(SubType::Exclusive);
    (0..3).for_each(|_| site.publish(Metadata::default()));
    site.join(1, 0, 10).unwrap();
    site.subscription.fill(Window::new(0..3, vec![site.log[1].clone()]));
    assert_eq!(site.dispatch(), [(1, 1)]);
    site.subscription.acknowledge_messages(1, &[]);
    assert_eq!(site.subscription.cursor().floor(), 3);
}

/// The unacknowledged deliveries by offset, and the acknowledged offsets.
#[derive(Default)]
struct Model {
    held: BTreeMap<Offset, u64>,
    acknowledged: BTreeSet<Offset>,
}

impl Model {
    fn dispatch(&mut self, site: &mut Site) {
        for (key, offset) in site.dispatch() {
            assert!(!self.acknowledged.contains(&offset), "{offset} was acknowledged");
            assert_eq!(self.held.insert(offset, key), None, "{offset} is at two consumers");
            let hash = site.log[offset as usize].metadata.hash;
            for other in site.log.iter().filter(|e| site.kind == SubType::KeyShared && e.metadata.hash == hash) {
                match self.held.get(&other.offset) {
                    Some(holder) => assert_eq!(*holder, key, "one key is at two consumers"),
                    None => assert!(other.offset > offset || self.acknowledged.contains(&other.offset), "overtaken"),
                }
            }
        }
    }

    fn acknowledge(&mut self, site: &mut Site, nth: usize) {
        let Some(&offset) = self.held.keys().nth(nth) else { return };
        self.held.remove(&offset);
        self.acknowledged.insert(offset);
        site.subscription.acknowledge_messages(offset, &[]);
    }
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    #[test]
    fn shared_subscriptions_deliver_everything_in_key_order_despite_consumer_churn(
        is_keyed: bool,
        steps in prop::collection::vec((0..12, 0_u64..4), 0..150),
    ) {
        let mut site = Site::new(if is_keyed { SubType::KeyShared } else { SubType::Shared });
        let mut model = Model::default();
        for (step, n) in steps {
            match step {
                0 | 1 if site.subscription.consumer(n).is_none() => site.join(n, 0, 1).unwrap(),
                2 | 3 => {
                    if step == 2 { site.subscription.leave(n); } else { site.subscription.redeliver(n, None, None); }
                    model.held.retain(|_, key| *key != n);
                }
                4 | 5 => site.subscription.add_permits(n, 2),
                6 | 7 => model.acknowledge(&mut site, n as usize),
                8 => site.subscription.tick(),
                _ => site.publish(Metadata { hash: n as u16, ..Metadata::default() }),
            }
            model.dispatch(&mut site);
        }
        site.join(9, 0, 0).unwrap();
        (0..10).for_each(|key| site.subscription.add_permits(key, 1000));
        for _ in 0..site.log.len() {
            model.dispatch(&mut site);
            model.acknowledge(&mut site, 0);
        }
        prop_assert_eq!(site.subscription.cursor().floor(), site.log.len() as u64);
    }
}

#[test]
fn only_a_few_probes_delay_the_saving_of_a_cursor() {
    let may_delay_after = |are_probes: &[bool]| {
        let mut site = Site::new(SubType::Exclusive);
        for &is_probe in are_probes {
            site.publish(Metadata { is_probe, ..Metadata::default() });
        }
        site.subscription.acknowledge(0..are_probes.len() as u64);
        site.subscription.may_delay_save()
    };
    assert!(may_delay_after(&[true; UNSAVED_PROBES_MAX as usize]));
    assert!(!may_delay_after(&[true; UNSAVED_PROBES_MAX as usize + 1]));
    for with_event in [&[false][..], &[false, true], &[true, false], &[true, false, true]] {
        assert!(!may_delay_after(with_event), "{with_event:?}");
    }
}
