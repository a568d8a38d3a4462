//! Tests the resume rule against a broker model.
//!
//! The model follows behavior verified on a Pulsar 4.0.7 broker. Only the lowest ID of a batch is compared with the
//! highest pushed ID. A duplicate is dropped and acknowledged if the original is stored, and rejected if its write is
//! still pending. A failed write also fails all later ones and resets the highest pushed ID. L is the highest pushed
//! ID. A message over the topic's size limit is rejected before any comparison.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestError, TestRng, TestRunner};

use super::*;

/// Injected bugs, each of which the tests must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Batching starts at F, and a dropped batch counts as stored.
    Straddle,
    /// Every event at or below L counts as stored.
    TrustLast,
    /// The cursor moves when the event is sent.
    ConfirmBeforeReceipt,
    /// After a disruption, the lane continues without resending.
    NoResend,
    /// A rejected event that was overtaken counts as stored once the broker treats it as a duplicate.
    ForgetRefusal,
    /// More messages are sent after one that may be rejected for its size.
    NoTrial,
    /// A resent batch has events of several earlier ones.
    MergeEarlierBatches,
}

const LIMITS: Limits = Limits { batch_events: 4, batch_bytes: 60, window: 200 };

/// Scale factor from event bytes to message size. Ordinary events have up to 4 bytes.
const SIZE: usize = 1000;

#[derive(Clone, Debug)]
enum Step {
    /// Accepts events, each with its size and the number of sequence numbers skipped before it.
    Accept(Vec<(usize, u64)>),
    Send,
    Receive,
    Persist,
    /// All pending writes fail.
    FailWrites,
    /// The broker rejects the next message (limit or checksum) and continues with the following ones.
    Refuse,
    Deliver,
    Cut,
    Connect,
    /// `kill -9` of the broker, after this many pending writes reached the disk.
    KillBroker(usize),
    /// `kill -9` of the gateway, which resets its cursor to the last `Sync`.
    KillEdge,
    /// The cursor reaches the disk.
    Sync,
    /// The broker drops the producer's state after a long absence.
    Forget,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => prop::collection::vec((1usize..50, prop_oneof![9 => Just(0u64), 1 => 1u64..4]), 1..12)
            .prop_map(Step::Accept),
        8 => Just(Step::Send),
        16 => Just(Step::Receive),
        14 => Just(Step::Persist),
        1 => Just(Step::FailWrites),
        14 => Just(Step::Deliver),
        2 => Just(Step::Cut),
        5 => Just(Step::Connect),
        1 => (0usize..5).prop_map(Step::KillBroker),
        1 => Just(Step::KillEdge),
        2 => Just(Step::Sync),
    ]
}

#[derive(Clone, Debug)]
struct SentBatch {
    lowest: Seq,
    events: Vec<Seq>,
    bytes: usize,
    /// The connection that the message was sent on; its receipt goes there or is lost.
    connection: u64,
}

enum BrokerReply {
    Stored(Seq),
    Duplicate(Seq),
    Error,
    Refused(Seq),
}

struct Topic {
    /// Maximum message size in bytes.
    limit: usize,
    pushed: Seq,
    persisted: Seq,
    open_writes: VecDeque<SentBatch>,
    log: Vec<Seq>,
    to_broker: VecDeque<SentBatch>,
    to_edge: VecDeque<BrokerReply>,
    connection: u64,
}

impl Topic {
    fn new(limit: usize) -> Self {
        Self {
            limit,
            pushed: 0,
            persisted: 0,
            open_writes: VecDeque::new(),
            log: Vec::new(),
            to_broker: VecDeque::new(),
            to_edge: VecDeque::new(),
            connection: 0,
        }
    }

    fn receive(&mut self) {
        if self.to_broker.front().is_some_and(|sent| sent.bytes > self.limit) {
            return self.refuse();
        }
        let Some(sent) = self.to_broker.pop_front() else { return };
        if sent.lowest > self.pushed {
            self.pushed = *sent.events.last().unwrap();
            self.open_writes.push_back(sent);
        } else if sent.lowest <= self.persisted {
            self.to_edge.push_back(BrokerReply::Duplicate(sent.lowest));
        } else {
            self.to_edge.push_back(BrokerReply::Error);
        }
    }

    fn refuse(&mut self) {
        if let Some(highest) = self.to_broker.pop_front().and_then(|sent| sent.events.last().copied()) {
            self.to_edge.push_back(BrokerReply::Refused(highest));
        }
    }

    fn persist(&mut self) {
        let Some(sent) = self.open_writes.pop_front() else { return };
        self.persisted = *sent.events.last().unwrap();
        self.log.extend(&sent.events);
        if sent.connection == self.connection {
            self.to_edge.push_back(BrokerReply::Stored(sent.lowest));
        }
    }

    fn fail_writes(&mut self) {
        self.open_writes.clear();
        self.pushed = self.persisted;
    }

    fn send(&mut self, events: Vec<Seq>, bytes: usize) {
        self.to_broker.push_back(SentBatch { lowest: events[0], events, bytes, connection: self.connection });
    }

    fn disconnect(&mut self) {
        self.connection += 1;
        self.to_broker.clear();
        self.to_edge.clear();
    }
}

struct World {
    /// The outbox: sequence, bytes.
    events: Vec<(Seq, usize)>,
    last: Seq,
    cursor: Seq,
    durable_cursor: Seq,
    core: Resume,
    /// Next sequence to read.
    next: Seq,
    connected: bool,
    batch: Vec<Seq>,
    topic: Topic,
    /// Dead letters, on disk.
    letters: BTreeSet<Seq>,
    forgot: bool,
    bug: Option<Bug>,
}

impl World {
    fn new(bug: Option<Bug>) -> Self {
        Self::limited(usize::MAX, bug)
    }

    /// Creates a world whose topic accepts messages of up to `limit` bytes.
    fn limited(limit: usize, bug: Option<Bug>) -> Self {
        let mut core = Resume::new(0, LIMITS);
        core.bug = bug;
        Self {
            events: Vec::new(),
            last: 0,
            cursor: 0,
            durable_cursor: 0,
            core,
            next: 1,
            connected: false,
            batch: Vec::new(),
            topic: Topic::new(limit),
            letters: BTreeSet::new(),
            forgot: false,
            bug,
        }
    }

    fn take(&mut self, step: Step) -> Result<(), TestCaseError> {
        match step {
            Step::Accept(events) => {
                for (bytes, gap) in events {
                    self.last += 1 + gap;
                    self.events.push((self.last, bytes));
                }
            }
            Step::Send => self.send()?,
            Step::Receive => self.topic.receive(),
            Step::Persist => self.topic.persist(),
            Step::Refuse => {
                // An earlier reply may end the connection, and the rejection would then be lost with it.
                while !self.topic.to_edge.is_empty() {
                    self.deliver()?;
                }
                self.topic.refuse();
                // Later messages reach the broker before the gateway sees the rejection.
                (0..3).for_each(|_| self.topic.receive());
                while !self.topic.to_edge.is_empty() {
                    self.deliver()?;
                }
            }
            Step::FailWrites => {
                self.topic.fail_writes();
                self.cut();
            }
            Step::Deliver => self.deliver()?,
            Step::Cut => self.cut(),
            Step::Connect => self.connect(),
            Step::KillBroker(reached) => {
                (0..reached).for_each(|_| self.topic.persist());
                self.topic.fail_writes();
                self.cut();
            }
            Step::KillEdge => {
                self.cut();
                self.cursor = self.durable_cursor;
                self.pass_letters();
                self.core = Resume::new(self.cursor, LIMITS);
                self.core.bug = self.bug;
            }
            Step::Sync => self.durable_cursor = self.cursor,
            Step::Forget => {
                self.cut();
                while !self.topic.open_writes.is_empty() {
                    self.topic.persist();
                }
                (self.topic.pushed, self.topic.persisted) = (0, 0);
                self.forgot = true;
            }
        }
        Ok(())
    }

    /// Advances the cursor past dead letters, as the outbox does for entries in the loss log.
    fn pass_letters(&mut self) {
        while let Some(next) = self.events.iter().map(|e| e.0).find(|seq| *seq > self.cursor)
            && self.letters.contains(&next)
        {
            self.cursor = next;
        }
    }

    fn connect(&mut self) {
        if !self.connected {
            self.topic.disconnect();
            self.core.opened(Some(self.topic.pushed).filter(|l| *l > 0));
            (self.next, self.connected) = (self.core.next(), true);
        }
    }

    fn cut(&mut self) {
        self.connected = false;
        self.topic.disconnect();
        self.batch.clear();
        self.core.lost();
    }

    fn send(&mut self) -> Result<(), TestCaseError> {
        if !self.connected {
            return Ok(());
        }
        let start = self.events.partition_point(|e| e.0 < self.next);
        for (seq, bytes) in self.events.clone().split_off(start) {
            if self.letters.contains(&seq) {
                continue;
            }
            if !self.core.has_capacity(seq, bytes) {
                break;
            }
            self.next = seq + 1;
            let mut effects = Vec::new();
            self.core.handle(Input::Event { seq, bytes }, &mut effects);
            for effect in effects {
                match effect {
                    Effect::Append => self.batch.push(seq),
                    Effect::SendSingle { .. } => self.transmit(vec![seq]),
                    other => self.apply(vec![other])?,
                }
            }
            prop_assert!(self.core.outstanding_bytes() <= LIMITS.window.max(bytes));
        }
        let mut effects = Vec::new();
        self.core.handle(Input::Flush, &mut effects);
        self.apply(effects)
    }

    fn deliver(&mut self) -> Result<(), TestCaseError> {
        let (seq, duplicate) = match self.topic.to_edge.pop_front() {
            None => return Ok(()),
            Some(BrokerReply::Error) => {
                self.cut();
                return Ok(());
            }
            Some(BrokerReply::Refused(seq)) => {
                let mut effects = Vec::new();
                self.core.handle(Input::Rejected { seq, for_size: true }, &mut effects);
                if effects.is_empty() {
                    self.cut();
                    return Ok(());
                }
                self.apply(effects)?;
                return self.probe();
            }
            Some(BrokerReply::Stored(seq)) => (seq, false),
            Some(BrokerReply::Duplicate(seq)) => (seq, true),
        };
        let mut effects = Vec::new();
        self.core.handle(Input::Receipt { seq, duplicate }, &mut effects);
        self.apply(effects)?;
        self.probe()
    }

    fn probe(&mut self) -> Result<(), TestCaseError> {
        if self.connected && self.core.needs_probe() {
            self.core.probed(Some(self.topic.pushed).filter(|l| *l > 0));
            prop_assert_eq!(self.core.deduplicates(), Some(true));
        }
        Ok(())
    }

    fn apply(&mut self, effects: Vec<Effect>) -> Result<(), TestCaseError> {
        for effect in effects {
            match effect {
                Effect::Append | Effect::SendSingle { .. } => unreachable!("applied where the event is known"),
                Effect::SendBatch(batch) => {
                    let events = std::mem::take(&mut self.batch);
                    prop_assert_eq!(batch.events, events.len());
                    prop_assert!(batch.events <= LIMITS.batch_events);
                    prop_assert_eq!(batch.lowest, events[0]);
                    self.transmit(events);
                }
                Effect::DeadLetter { seq } => {
                    prop_assert!(self.events.iter().any(|e| e.0 == seq));
                    prop_assert!(self.letters.insert(seq), "one letter per event");
                    let mut effects = Vec::new();
                    self.core.handle(Input::DeadLettered { seq }, &mut effects);
                    self.apply(effects)?;
                }
                Effect::Confirm { through } => {
                    prop_assert!(through >= self.cursor || self.bug.is_some(), "the cursor never goes back");
                    let missing = self.missing(through);
                    prop_assert!(missing.is_empty(), "{:?} confirmed and not stored", missing);
                    self.cursor = self.cursor.max(through);
                    self.pass_letters();
                }
                Effect::Restart(_) => {
                    self.cut();
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn transmit(&mut self, events: Vec<Seq>) {
        let bytes = self.events.iter().filter(|e| events.contains(&e.0)).map(|e| e.1).sum();
        self.core.written(SIZE * bytes);
        self.topic.send(events, bytes);
    }

    fn missing(&self, through: Seq) -> Vec<Seq> {
        let stored = |seq: Seq| self.topic.log.contains(&seq) || self.letters.contains(&seq);
        self.events.iter().filter(|(seq, _)| *seq <= through && !stored(*seq)).map(|e| e.0).collect()
    }

    /// Returns the events still to be sent. The outbox skips dead letters, even after the last confirmed event.
    fn waiting(&self) -> Vec<Seq> {
        let beyond = self.events.iter().map(|e| e.0).filter(|seq| *seq > self.cursor);
        beyond.filter(|seq| !self.letters.contains(seq)).collect()
    }

    /// Runs without faults and checks that every event arrives once, in order, and within a bounded number of steps.
    fn settle(&mut self) -> Result<(), TestCaseError> {
        for _ in 0..50 + 4 * self.events.len() {
            if self.waiting().is_empty() {
                break;
            }
            self.connect();
            self.send()?;
            for _ in 0..8 {
                self.topic.receive();
                self.topic.persist();
            }
            for _ in 0..8 {
                self.deliver()?;
            }
        }
        prop_assert_eq!(self.waiting(), Vec::<Seq>::new(), "not everything was confirmed");
        prop_assert_eq!(self.missing(self.last), Vec::<Seq>::new());
        prop_assert!(
            self.topic.log.is_sorted_by(|a, b| a < b) || self.forgot,
            "twice or out of order: {:?}",
            self.topic.log
        );
        Ok(())
    }
}

fn run(steps: Vec<Step>, bug: Option<Bug>) -> Result<(), TestCaseError> {
    let mut world = World::new(bug);
    for step in steps {
        world.take(step)?;
    }
    world.settle()
}

/// Checks that ordinary events are always stored, and that exactly the oversized ones become dead letters.
fn run_limited(steps: Vec<Step>, limit: usize, bug: Option<Bug>) -> Result<(), TestCaseError> {
    let mut world = World::limited(limit, bug);
    for step in steps {
        world.take(step)?;
    }
    world.settle()?;
    let too_large: BTreeSet<Seq> = world.events.iter().filter(|e| e.1 > limit).map(|e| e.0).collect();
    prop_assert_eq!(&world.letters, &too_large);
    let stored = world.topic.log.len();
    prop_assert_eq!(stored + too_large.len(), world.events.len());
    Ok(())
}

fn limit() -> impl Strategy<Value = usize> {
    ORDINARY_BYTES / SIZE + 1..50
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(step(), 0..200)
}

type Refusals = BTreeSet<usize>;

fn run_with_refusals(steps: Vec<Step>, refusals: Refusals, bug: Option<Bug>) -> Result<(), TestCaseError> {
    let mut world = World::new(bug);
    for (i, step) in steps.into_iter().filter(|s| !matches!(s, Step::KillEdge)).enumerate() {
        if refusals.contains(&i) {
            world.take(Step::Refuse)?;
        }
        world.take(step)?;
    }
    world.settle()
}

fn refusals() -> impl Strategy<Value = Refusals> {
    prop::collection::btree_set(0usize..200, 1..6)
}

proptest! {
    #![proptest_config(tidegate_common::cases!(150))]

    #[test]
    fn uplink_delivers_exactly_once_in_order_under_random_faults(steps in steps()) {
        run(steps, None)?;
    }

    /// Holds for any connection, broker or gateway failure, as long as the size limit is constant.
    #[test]
    fn oversized_events_are_dead_lettered_and_others_arrive_in_order(steps in steps(), limit in limit()) {
        run_limited(steps, limit, None)?;
    }

    /// Covers unexpected rejections that later messages overtake, such as when a limit is lowered with messages in
    /// flight. Events that can no longer be stored are kept. [`World::apply`] checks every confirmation against the
    /// stored events.
    ///
    /// This holds only if the rejection reaches the gateway. One that is lost with the connection or the gateway's
    /// memory looks like a duplicate if the limit is raised before the event is resent.
    #[test]
    fn rejected_event_is_never_confirmed_as_a_duplicate(steps in steps(), refusals in refusals()) {
        run_with_refusals(steps, refusals, None)?;
    }

    #[test]
    fn lost_broker_deduplication_state_causes_duplicates_but_no_loss(
        mut steps in steps(),
        at in any::<prop::sample::Index>()
    ) {
        let at = at.index(steps.len() + 1);
        steps.insert(at, Step::Forget);
        run(steps, None)?;
    }
}

/// Returns whether a history of `histories` fails. The seed is fixed, because 3,000 random ones can miss a rare bug.
fn finds_failure<S: Strategy>(histories: S, run: impl Fn(S::Value) -> Result<(), TestCaseError>) -> bool {
    let config = Config { cases: 30_000, failure_persistence: None, max_shrink_iters: 0, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    matches!(runner.run(&histories, run), Err(TestError::Fail(..)))
}

#[test]
fn uplink_simulation_detects_each_injected_bug() {
    for bug in [Bug::Straddle, Bug::TrustLast, Bug::ConfirmBeforeReceipt, Bug::NoResend] {
        assert!(finds_failure(steps(), |steps| run(steps, Some(bug))), "{bug:?} was not found");
    }
    let forgetful = |(steps, at)| run_with_refusals(steps, at, Some(Bug::ForgetRefusal));
    assert!(finds_failure((steps(), refusals()), forgetful), "a forgotten refusal was not found");
    let hasty = |(steps, limit)| run_limited(steps, limit, Some(Bug::NoTrial));
    assert!(finds_failure((steps(), limit()), hasty), "what was sent behind a refused message was not found");
}

/// The broker has stored only the first of two batches when they come again. Random histories seldom get this far.
#[test]
fn duplicate_receipt_confirms_no_event_of_another_batch() {
    let two_events = || Step::Accept(vec![(1, 0); 2]);
    let first_session = [Step::Connect, two_events(), Step::Send, two_events(), Step::Send];
    let broker = [Step::Receive, Step::Receive, Step::Persist, Step::Cut];
    let second_session = [Step::Connect, Step::Send, Step::Receive, Step::Deliver, Step::FailWrites];
    let steps = [&first_session[..], &broker, &second_session].concat();
    run(steps.clone(), None).unwrap();
    assert!(run(steps, Some(Bug::MergeEarlierBatches)).is_err());
}

/// Returns the effects of one input.
fn after(core: &mut Resume, input: Input) -> Vec<Effect> {
    let mut effects = Vec::new();
    core.handle(input, &mut effects);
    effects
}

#[test]
fn reconnected_uplink_sends_possible_duplicates_singly_and_batches_new_events() {
    let mut core = Resume::new(4, LIMITS);
    core.opened(Some(6));
    assert_eq!(core.next(), 5);
    let mut seen = Vec::new();
    for seq in 5..=9 {
        core.handle(Input::Event { seq, bytes: 10 }, &mut seen);
    }
    let alone = Effect::SendSingle { suspect: false };
    assert_eq!(seen, [alone.clone(), alone, Effect::Append, Effect::Append, Effect::Append]);
    assert_eq!(after(&mut core, Input::Flush), [], "two units wait already");
    after(&mut core, Input::Receipt { seq: 5, duplicate: true });
    let batch = OpenBatch { lowest: 7, highest: 9, events: 3, bytes: 30 };
    assert_eq!(after(&mut core, Input::Flush), [Effect::SendBatch(batch)]);
}

/// Sent singly, the events of a few batches would cost twenty times their bytes.
#[test]
fn reconnected_uplink_resends_its_own_batches_whole() {
    let send = |core: &mut Resume, seqs: RangeInclusive<Seq>| {
        let mut effects = Vec::new();
        seqs.for_each(|seq| core.handle(Input::Event { seq, bytes: 10 }, &mut effects));
        core.handle(Input::Flush, &mut effects);
        let ranges = effects.iter().filter_map(|effect| match effect {
            Effect::SendBatch(batch) => Some((batch.lowest, batch.highest)),
            _ => None,
        });
        ranges.collect::<Vec<_>>()
    };
    let mut core = Resume::new(0, LIMITS);
    core.opened(None);
    assert_eq!([1..=2, 3..=5, 6..=9].map(|seqs| send(&mut core, seqs)), [[(1, 2)], [(3, 5)], [(6, 9)]]);
    core.opened(Some(5));
    assert_eq!(send(&mut core, 1..=9), [(1, 2), (3, 5), (6, 9)]);
    assert_eq!(after(&mut core, Input::Receipt { seq: 1, duplicate: true }), [Effect::Confirm { through: 2 }]);
}

#[test]
fn uplink_does_not_confirm_new_events_that_pulsar_drops_as_duplicates() {
    for highest in [1, 2] {
        let mut core = Resume::new(0, LIMITS);
        core.opened(None);
        for seq in 1..=highest {
            after(&mut core, Input::Event { seq, bytes: 10 });
        }
        after(&mut core, Input::Flush);
        let doubt = StateMismatch::BatchDropped { lowest: 1, highest };
        assert_eq!(after(&mut core, Input::Receipt { seq: 1, duplicate: true }), [Effect::Restart(doubt)]);
        assert_eq!(core.next(), 1);
    }
}

#[test]
fn uplink_detects_disabled_pulsar_deduplication_after_the_first_receipt() {
    let mut core = Resume::new(0, LIMITS);
    core.opened(None);
    after(&mut core, Input::Event { seq: 1, bytes: 10 });
    after(&mut core, Input::Flush);
    assert!(!core.needs_probe());
    let stored = Input::Receipt { seq: 1, duplicate: false };
    assert_eq!(after(&mut core, stored), [Effect::Confirm { through: 1 }]);
    assert!(!core.has_capacity(2, 1), "the probe comes first");
    assert_eq!((core.needs_probe(), core.deduplicates()), (true, None));
    core.probed(None);
    assert_eq!((core.needs_probe(), core.deduplicates()), (false, Some(false)));
    assert!(core.has_capacity(2, 1));
}

#[test]
fn unexpected_send_receipt_restarts_the_uplink_session() {
    let mut core = Resume::new(0, LIMITS);
    core.opened(None);
    let doubt = StateMismatch::UnexpectedReceipt { got: 3, expected: 0 };
    assert_eq!(after(&mut core, Input::Receipt { seq: 3, duplicate: false }), [Effect::Restart(doubt)]);
}
