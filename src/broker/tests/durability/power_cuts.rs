//! Cuts the power under a broker whose clients publish, subscribe, acknowledge and delete topics at random.
//!
//! A seed repeats the choices of an earlier run, but not its timing.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::client::{Client, Id};
use super::*;
use crate::log::NONE;
use tidegate_common::testing::size;
use tidegate_storage::testing::Seeded;
use tidegate_storage::testing::power_cuts::{self, Disk, Recording};

const TOPICS: [&str; 3] = ["a", "b", FLEET_TOPIC];
/// The producers take turns: the first one sends the messages with even numbers.
const PRODUCERS: [&str; 2] = ["even", "odd"];
/// Number of times that the broker is started during one recording.
const STARTS: usize = 12;
/// Size at which a topic is emptied, so that producers are never refused.
const TOPIC_BYTES_MAX: u64 = 120 << 10;
/// The number of the message that is published after the power cut.
const PROBE: u64 = 1 << 32;

/// The state of a topic that must survive a power cut, because the broker has confirmed it.
#[derive(Clone, Default)]
struct Promise {
    /// Whether the topic must exist.
    exists: bool,
    /// The messages with a receipt. Earlier ones belong to a deleted topic of the same name.
    receipted: std::ops::Range<u64>,
    subscriptions: BTreeMap<&'static str, Backlog>,
}

#[derive(Clone, Default)]
struct Backlog {
    unacknowledged: BTreeSet<u64>,
    /// Acknowledged without a confirmation, so they may be delivered again.
    unconfirmed: BTreeSet<u64>,
}

struct History {
    topic: &'static str,
    /// The ID in each message's receipt.
    ids: Vec<Id>,
    /// The history of promises, each with the moment from which it must hold.
    promises: Vec<(u64, Promise)>,
}

impl History {
    fn at(&self, moment: u64) -> &Promise {
        &self.promises.iter().rfind(|(since, _)| *since <= moment).unwrap().1
    }
}

/// The only client of a topic, during one run of the broker.
struct Workload<'a> {
    server: &'a Server,
    disk: Disk<'a>,
    history: &'a mut History,
    random: Seeded,
    client: Client,
    producers: [u64; 2],
    consumers: HashMap<&'static str, u64>,
}

impl Workload<'_> {
    fn run(mut self) {
        self.open();
        for _ in 0..self.random.below(40) {
            let subscription = ["main", "extra"][self.random.below(2) as usize];
            match self.random.below(40) {
                0 => self.recreate(),
                1..3 => self.toggle_extra(),
                3..5 => self.repeat(),
                5..8 => self.server.trim(self.history.topic, Trim::ForSpace),
                8..10 => self.empty(),
                10..18 => self.acknowledge(subscription, false),
                _ => self.publish(),
            }
            if self.server.topic(self.history.topic).unwrap().lock().log.bytes() > TOPIC_BYTES_MAX {
                self.empty();
            }
        }
    }

    fn promise(&self) -> &Promise {
        self.history.at(u64::MAX)
    }

    /// Records the current promise. Call it before a request that may remove data, and after a confirmation.
    fn note(&mut self, change: impl FnOnce(&mut Promise)) {
        let mut promise = self.promise().clone();
        change(&mut promise);
        self.history.promises.push((self.disk.moment(), promise));
    }

    fn open(&mut self) {
        self.producers = PRODUCERS.map(|name| self.client.open_producer(name).unwrap().0);
        self.note(|promise| promise.exists = true);
        self.subscribe("main");
        if self.promise().subscriptions.contains_key("extra") {
            self.subscribe("extra");
        }
    }

    fn subscribe(&mut self, name: &'static str) {
        self.consumers.insert(name, self.client.subscribe(name));
        self.note(|promise| _ = promise.subscriptions.entry(name).or_default());
    }

    fn toggle_extra(&mut self) {
        let Some(consumer) = self.consumers.remove("extra") else { return self.subscribe("extra") };
        self.note(|promise| _ = promise.subscriptions.remove("extra"));
        self.client.unsubscribe(consumer);
    }

    fn recreate(&mut self) {
        self.note(|promise| (promise.exists, promise.subscriptions) = (false, BTreeMap::new()));
        let name = TopicName::parse(self.history.topic).unwrap();
        self.server.admin("DELETE", &format!("persistent/{}?force=true", name.path()), "");
        self.note(|promise| promise.receipted.start = promise.receipted.end);
        (self.client, self.consumers) = (self.server.connect(self.history.topic), HashMap::new());
        self.open();
    }

    fn publish(&mut self) {
        let first = self.promise().receipted.end;
        let numbers = first..first + 1 + self.random.below(10);
        self.client.send(numbers.clone(), |number| self.producers[number as usize % 2]);
        for number in numbers {
            self.history.ids.push(self.client.receipt(number).unwrap());
            self.note(|promise| {
                promise.receipted.end += 1;
                promise.subscriptions.values_mut().for_each(|backlog| _ = backlog.unacknowledged.insert(number));
            });
        }
    }

    /// Sends the last message again.
    fn repeat(&mut self) {
        if let Some(last) = self.promise().receipted.clone().next_back() {
            assert_eq!(self.client.publish(self.producers[last as usize % 2], last..last + 1), [(NONE, NONE)]);
        }
    }

    fn acknowledge(&mut self, name: &'static str, all: bool) {
        let Some(mut backlog) = self.promise().subscriptions.get(name).cloned() else { return };
        backlog.unconfirmed.extend(backlog.unacknowledged.iter().filter(|_| all || self.random.below(4) > 0));
        backlog.unacknowledged.retain(|number| !backlog.unconfirmed.contains(number));
        let ids: Vec<Id> = backlog.unconfirmed.iter().map(|number| self.history.ids[*number as usize]).collect();
        self.note(|promise| _ = promise.subscriptions.insert(name, backlog));
        let confirm = all || self.random.below(2) == 0;
        self.client.acknowledge(self.consumers[name], &ids, confirm);
        if confirm {
            self.note(|promise| promise.subscriptions.get_mut(name).unwrap().unconfirmed.clear());
        }
    }

    /// Makes the broker delete all messages, so that only a snapshot knows the last sequence IDs.
    fn empty(&mut self) {
        ["main", "extra"].into_iter().for_each(|name| self.acknowledge(name, true));
        self.server.trim(self.history.topic, Trim::ForSpace);
    }
}

/// Fills the catalog's journal until it is compacted.
fn compact(server: &Server, dir: &Path) {
    let (catalog, key) = (&server.running.broker.store.catalog, Kind::Schema.of("filler"));
    catalog.change(vec![key.clone().set(&"x".repeat(4 << 20)), key.remove()]);
    server.runtime.block_on(catalog.settle()).unwrap();
    for journal in ["broker/catalog", "broker/catalog-copy"] {
        wait_until("the catalog is compacted", || bytes_in(&dir.join(journal)) < MIB);
    }
}

fn record(disk: Disk<'_>, seed: u64) -> [History; 3] {
    let mut random = Seeded(seed);
    let mut histories = TOPICS.map(|topic| History { topic, ids: Vec::new(), promises: vec![Default::default()] });
    for start in 0..STARTS {
        let server = Server::start(&disk.root(), MIB);
        server.configure(0, 0);
        std::thread::scope(|scope| {
            for history in &mut histories {
                let (client, random) = (server.connect(history.topic), Seeded(random.below(1 << 31)));
                let (server, producers, consumers) = (&server, [0; 2], HashMap::new());
                scope.spawn(move || Workload { server, disk, history, random, client, producers, consumers }.run());
            }
            if start % 6 == 3 {
                compact(&server, &disk.root());
            }
        });
        server.stop();
    }
    histories
}

/// Checks a topic after a power cut. `ledger_max` is the highest ledger in any receipt before the cut.
fn judge(server: &Server, history: &History, promise: &Promise, ledger_max: u64) {
    let (topic, receipted) = (history.topic, &promise.receipted);
    assert!(!promise.exists || server.topic(topic).is_some(), "the topic is lost");
    for name in promise.subscriptions.keys() {
        assert!(server.topic(topic).unwrap().lock().subscriptions.contains_key(*name), "subscription {name} is lost");
    }
    let mut client = server.connect(topic);
    let last = PRODUCERS.map(|name| client.open_producer(name).unwrap().1);
    let prober = client.open_producer("probe").unwrap().0;
    let probe = (PROBE, client.publish(prober, PROBE..PROBE + 1)[0]);
    assert!(probe.1.0 > ledger_max, "ledger {} is used again", probe.1.0);

    // Messages without a receipt may be there too, but not without their predecessors.
    let mut stored = client.read_all();
    assert_eq!(stored.pop(), Some(probe));
    let end = stored.last().map_or(receipted.end, |(number, _)| number + 1);
    let start = stored.first().map_or(end, |(number, _)| *number);
    let expected: Vec<_> = (start..end).map(|number| (number, history.ids[number as usize])).collect();
    assert_eq!(stored, expected, "messages are missing, repeated or out of order");
    assert!(end >= receipted.end, "messages {end}..{} had a receipt", receipted.end);
    assert!(start >= receipted.start, "message {start} of a deleted topic is back");
    if promise.exists {
        let expected = [0, 1].map(|parity| (receipted.start..end).rfind(|number| number % 2 == parity));
        assert_eq!(last, expected, "the last sequence IDs are wrong");
    }

    for (name, Backlog { unacknowledged, unconfirmed }) in &promise.subscriptions {
        let mut client = server.connect(topic);
        let consumer = client.subscribe(name);
        let delivered = client.consume(consumer).into_iter().map(|(number, _)| number);
        let delivered: Vec<u64> =
            delivered.filter(|number| *number != PROBE && !unconfirmed.contains(number)).collect();
        let expected: Vec<u64> = unacknowledged.iter().copied().chain(receipted.end..end).collect();
        assert_eq!(delivered, expected, "subscription {name} has the wrong backlog");
    }
}

#[test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
fn broker_keeps_confirmed_messages_after_power_cut() {
    for (seed, cuts) in power_cuts::plan(size(8, 8, 2000)) {
        let (recording, histories) = Recording::of(seed, |disk| record(disk, seed));
        println!("seed {seed}: {cuts} cuts, {} receipts", histories.iter().map(|h| h.ids.len()).sum::<usize>());
        for cut in recording.cuts(cuts) {
            // A failed test shows the output.
            println!("{}", cut.name);
            let receipts = histories.iter().flat_map(|h| &h.ids[..h.at(cut.moment).receipted.end as usize]);
            let ledger_max = receipts.map(|(ledger, _)| *ledger).max().unwrap_or(0);
            let server = Server::start(&cut.root, 16 * MIB);
            // The power may have failed before the namespace existed.
            if !server.running.broker.store.catalog.contains(&Kind::Namespace.of("public/rollouts")) {
                server.configure(0, 0);
            }
            histories.iter().for_each(|history| judge(&server, history, history.at(cut.moment), ledger_max));
            server.check_files();
            assert!(damage_in(&cut.root).iter().all(|damage| damage.is_healed), "{:?}", damage_in(&cut.root));
            server.stop();
        }
    }
}
