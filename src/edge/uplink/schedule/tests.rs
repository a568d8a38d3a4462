//! Tests the scheduler on a simulated link of unknown capacity, with one unbounded queue shared by all lanes.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use proptest::prelude::*;

use super::*;

/// Size of an event on the wire, in bytes.
const EVENT: usize = 450;

/// The window of a lane, and the default of `uplink.batch_bytes`.
const WINDOW: usize = 4 << 20;
const BATCH: usize = 128 << 10;

const TICK_MS: u64 = 250;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Happens {
    Receipt { lane: usize, bytes: usize, sent_us: u64 },
    Pong { lane: usize, sent_us: u64 },
    Arrival { lane: usize },
    Tick { lane: usize },
}

/// A lane's load: an endless backlog, or one event every `every_us` µs.
#[derive(Clone, Copy, Debug)]
enum Demand {
    Backlog,
    Live { every_us: u64 },
}

struct Sender {
    demand: Demand,
    /// Acceptance time of each waiting event.
    waits: VecDeque<u64>,
    under_way: usize,
    spent: u64,
    /// Whether a ping is due after the next events, and whether one is in flight.
    ping: (bool, bool),
    /// For each event, the time it was stored and its latency since acceptance.
    stored: Vec<(u64, u64)>,
}

struct World {
    schedule: Schedule,
    start: Instant,
    now_us: u64,
    /// Link bandwidth in bytes per second.
    link: u64,
    link_free_us: u64,
    way_us: u64,
    /// The broker's write latency.
    store_us: u64,
    lanes: Vec<Sender>,
    next: BinaryHeap<Reverse<(u64, Happens)>>,
}

impl World {
    fn new(link: u64, way_ms: u64, demands: &[(u32, Demand)]) -> Self {
        let mut world = Self {
            schedule: Schedule::default(),
            start: Instant::now(),
            now_us: 0,
            link,
            link_free_us: 0,
            way_us: way_ms * 1000,
            store_us: 1000,
            lanes: Vec::new(),
            next: BinaryHeap::new(),
        };
        world.schedule.configure(30, None);
        for (priority, demand) in demands {
            let lane = world.schedule.add(LaneShare { priority: *priority, weight: 1, rate: None });
            let waits = VecDeque::new();
            world.lanes.push(Sender {
                demand: *demand,
                waits,
                under_way: 0,
                spent: 0,
                ping: (false, false),
                stored: vec![],
            });
            world.next.push(Reverse((0, Happens::Tick { lane })));
            if let Demand::Live { .. } = demand {
                world.next.push(Reverse((0, Happens::Arrival { lane })));
            }
        }
        world
    }

    fn run(&mut self, seconds: u64) {
        let end = self.now_us + seconds * 1_000_000;
        while let Some(Reverse((at, what))) = self.next.pop_if_before(end) {
            self.now_us = at;
            let now = self.start + Duration::from_micros(at);
            let took = |sent_us| Duration::from_micros(at - sent_us);
            let lane = match what {
                Happens::Receipt { lane, bytes, sent_us } => {
                    self.lanes[lane].under_way -= bytes;
                    self.lanes[lane].ping.0 = self.schedule.receipt(lane, bytes, took(sent_us), now);
                    lane
                }
                Happens::Pong { lane, sent_us } => {
                    self.lanes[lane].ping.1 = false;
                    self.schedule.pong(lane, took(sent_us), now);
                    lane
                }
                Happens::Arrival { lane } => {
                    let Demand::Live { every_us } = self.lanes[lane].demand else { unreachable!() };
                    self.lanes[lane].waits.push_back(at);
                    self.next.push(Reverse((at + every_us, what)));
                    lane
                }
                Happens::Tick { lane } => {
                    self.next.push(Reverse((at + TICK_MS * 1000, what)));
                    lane
                }
            };
            self.fill(lane, now);
        }
        self.now_us = end;
    }

    /// Sends `bytes` and returns when the response arrives, excluding the broker's processing time.
    fn carry(&mut self, bytes: usize) -> u64 {
        self.link_free_us = self.link_free_us.max(self.now_us) + bytes as u64 * 1_000_000 / self.link;
        self.link_free_us + self.way_us
    }

    fn stand(&self, lane: usize) -> LaneLoad {
        let of = &self.lanes[lane];
        let late = match of.demand {
            Demand::Backlog => true,
            Demand::Live { .. } => of.waits.front().is_some_and(|then| self.now_us - then > 10_000_000),
        };
        LaneLoad { in_flight: of.under_way, late, spent: of.spent }
    }

    fn fill(&mut self, lane: usize, now: Instant) {
        loop {
            let turn = self.schedule.grant(lane, self.stand(lane), now);
            let (mut taken, mut accepted) = (0, Vec::new());
            let (of, batch) = (&mut self.lanes[lane], turn.batch.min(BATCH));
            while (taken == 0 || taken + EVENT <= batch)
                && taken < turn.bytes
                && (of.under_way + taken == 0 || of.under_way + taken + EVENT <= turn.window.min(WINDOW))
            {
                match of.demand {
                    Demand::Backlog => accepted.push(self.now_us),
                    Demand::Live { .. } => match of.waits.pop_front() {
                        Some(at) => accepted.push(at),
                        None => break,
                    },
                }
                taken += EVENT;
            }
            if taken == 0 {
                return;
            }
            of.under_way += taken;
            of.spent += taken as u64;
            let stored = self.carry(taken) + self.store_us;
            self.lanes[lane].stored.extend(accepted.into_iter().map(|at| (stored, stored - at)));
            self.next.push(Reverse((stored, Happens::Receipt { lane, bytes: taken, sent_us: self.now_us })));
            if self.lanes[lane].ping == (true, false) {
                self.lanes[lane].ping.1 = true;
                let through = self.carry(20);
                self.next.push(Reverse((through, Happens::Pong { lane, sent_us: self.now_us })));
            }
        }
    }

    /// Returns a lane's stored bytes per second, starting at second `from`.
    fn rate(&self, lane: usize, from: u64) -> f64 {
        let (from, to) = (from * 1_000_000, self.now_us);
        let events = self.lanes[lane].stored.iter().filter(|(at, _)| (from..to).contains(at)).count();
        (events * EVENT) as f64 * 1e6 / (to - from) as f64
    }

    /// Returns the p99 latency in seconds of a lane's events stored from second `from` on.
    fn p99(&self, lane: usize, from: u64) -> f64 {
        let from = from * 1_000_000;
        let mut took: Vec<u64> = self.lanes[lane].stored.iter().filter(|s| s.0 >= from).map(|s| s.1).collect();
        took.sort_unstable();
        took[took.len() * 99 / 100] as f64 / 1e6
    }
}

trait PopBefore {
    fn pop_if_before(&mut self, end: u64) -> Option<Reverse<(u64, Happens)>>;
}

impl PopBefore for BinaryHeap<Reverse<(u64, Happens)>> {
    fn pop_if_before(&mut self, end: u64) -> Option<Reverse<(u64, Happens)>> {
        if self.peek()?.0.0 < end { self.pop() } else { None }
    }
}

const ALARMS: (u32, Demand) = (1, Demand::Live { every_us: 200_000 });
const BACKLOG: (u32, Demand) = (5, Demand::Backlog);

/// Returns a live load that uses the fraction `part` of the link.
fn flood(link: u64, part: f64) -> Demand {
    Demand::Live { every_us: (EVENT as f64 * 1e6 / (link as f64 * part)) as u64 }
}

/// Checks live event latency on links from 128 kbit/s to 40 Mbit/s, with delays from LAN to satellite.
fn live_events_pass(link: u64, way_ms: u64) -> Result<(), TestCaseError> {
    let mut world = World::new(link, way_ms, &[ALARMS, BACKLOG]);
    world.run(40);
    let p99 = world.p99(0, 5);
    // On a very slow link, the initial window is itself a queue.
    let first = WINDOW_INITIAL as f64 / link as f64;
    prop_assert!(p99 < 1.2 + first + way_ms as f64 / 1e3, "p99 {p99} s");
    let used = (world.rate(0, 20) + world.rate(1, 20)) / link as f64;
    prop_assert!(used > 0.9, "{used} of the link is used");
    Ok(())
}

/// Regression found by random testing: an oversized window builds a queue as long as the path delay.
#[test]
fn live_events_overtake_backlog_on_high_latency_link() {
    for (link, way_ms) in [(311_683, 688), (311_683, 699), (600_000, 699), (4_900_000, 699), (100_000, 690)] {
        live_events_pass(link, way_ms).unwrap();
    }
}

#[test]
fn old_pong_hides_no_queue_on_high_latency_link() {
    live_events_pass(499_503, 679).unwrap();
}

proptest! {
    #![proptest_config(tidegate_common::cases!(12))]

    #[test]
    fn live_events_overtake_backlog_while_link_stays_fully_used(link in 16_000u64..5_000_000, way_ms in 1u64..700) {
        live_events_pass(link, way_ms)?;
    }

    #[test]
    fn backlog_keeps_its_bandwidth_share_under_live_event_flood(
        link in 30_000u64..1_000_000, way_ms in 1u64..300, part in 1.0f64..3.0
    ) {
        let mut world = World::new(link, way_ms, &[(1, flood(link, part)), BACKLOG]);
        // Stop early: later, the live events fall behind too and must share the link.
        world.run(9);
        let (live, backlog) = (world.rate(0, 4) / link as f64, world.rate(1, 4) / link as f64);
        prop_assert!(backlog > 0.25, "the backlog has {backlog} of the link");
        prop_assert!(live > 0.55, "live events have {live} of the link");
    }

    #[test]
    fn saturated_uplink_sends_at_its_configured_rate_limit(rate in 2_000u64..1_000_000, part in 1.0f64..3.0) {
        let mut world = World::new(20_000_000, 5, &[(1, flood(rate, part)), BACKLOG]);
        world.schedule.configure(30, Some(rate));
        world.run(9);
        let share = world.rate(1, 2) / rate as f64;
        prop_assert!(rate < 30_000 || share > 0.28, "the backlog has {share} of the limit");
        world.run(111);
        let used = (world.rate(0, 0) + world.rate(1, 0)) / rate as f64;
        let first = 2.0 * burst(rate) / (120.0 * rate as f64);
        prop_assert!((0.98..1.0 + first.max(0.02)).contains(&used), "{used} of the limit is used");
    }
}

#[test]
fn uplink_scheduler_saturates_a_fast_link() {
    let mut world = World::new(500_000_000, 1, &[ALARMS, BACKLOG]);
    world.run(1);
    let used = world.rate(1, 0) / 500e6;
    assert!(used > 0.95, "{used} of the link is used in the first second");
}

#[test]
fn slow_broker_storage_is_not_mistaken_for_slow_link() {
    let mut world = World::new(50_000_000, 2, &[BACKLOG]);
    world.run(2);
    world.store_us = 800_000;
    world.run(28);
    // A full window every 0.8 s.
    let used = world.rate(0, 15) / (WINDOW as f64 / 0.8);
    assert!(used > 0.8, "{used} of what is possible");
}

#[test]
fn uplink_scheduler_adapts_to_increased_latency() {
    let mut world = World::new(1_000_000, 5, &[BACKLOG]);
    world.run(5);
    world.way_us = 900_000;
    world.run(60);
    let used = world.rate(0, 45) / 1e6;
    assert!(used > 0.9, "{used} of the link is used");
}

/// The links of benches/costs/poor_links.py.
#[test]
fn poor_link_is_used_and_its_batches_stay_large() {
    for (link, way_ms) in [(8_000, 2_000), (8_000, 1_000), (2_500, 3_000)] {
        let mut world = World::new(link, way_ms, &[(1, Demand::Live { every_us: 7_000_000 }), BACKLOG]);
        // The link was fast at first.
        world.schedule.pong(0, Duration::from_millis(1), world.start);
        world.run(300);
        let used = world.rate(1, 30) / link as f64;
        assert!(used > 0.8, "{used} of {link} bytes a second");
        let delay = world.p99(0, 0) - way_ms as f64 / 1e3;
        assert!(delay < 2.0, "live events wait {delay} s at {link} bytes a second");
        assert!(world.schedule.batch_bytes() >= 3 << 10);
    }
}

#[test]
fn window_shrinks_for_a_lasting_delay_but_not_for_a_lost_packet() {
    let ms = Duration::from_millis;
    let start = Instant::now();
    let window_after = |receipts: &[(u64, u64)]| {
        let mut schedule =
            Schedule { window: 100_000, base_rtt: ms(1000), next_reduction: Some(start), ..Schedule::default() };
        let lane = schedule.add(LaneShare { priority: 1, weight: 1, rate: None });
        for (at_ms, took_ms) in receipts {
            schedule.receipt(lane, 4000, ms(*took_ms), start + ms(*at_ms));
        }
        schedule.window
    };
    // TCP delivers what it held back at once, and later batches are on time again.
    let two_losses = [(0, 2500), (0, 2000), (0, 1500), (1100, 1100), (5000, 2500), (5000, 2000), (6100, 1100)];
    assert_eq!(window_after(&two_losses), 100_000);
    assert_eq!(window_after(&[(0, 2400), (1200, 2400), (2400, 2400)]), 50_000, "a queue lasts");
    assert_eq!(window_after(&[(0, 4800)]), 25_000, "no lost packet explains this delay");
}

#[test]
fn lanes_get_bandwidth_proportional_to_weight_up_to_their_rate_limits() {
    let mut world = World::new(1_000_000, 5, &[BACKLOG, BACKLOG, BACKLOG]);
    world.schedule.set_share(1, LaneShare { priority: 9, weight: 3, rate: None });
    world.schedule.set_share(2, LaneShare { priority: 1, weight: 3, rate: Some(20_000) });
    world.run(60);
    let [one, three, limited] = [0, 1, 2].map(|lane| world.rate(lane, 20));
    assert!((2.5..3.5).contains(&(three / one)), "{one} and {three} bytes a second");
    assert!((19_500.0..20_500.0).contains(&limited), "{limited} bytes a second");
}

#[derive(Clone, Copy, Debug)]
enum ScheduleInput {
    Lost,
    Pong(u64),
    Receipt(u64),
    Sent(usize),
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    /// No combination of lane changes and varying response times may cause a panic.
    #[test]
    fn uplink_scheduler_grants_nonzero_batch_size_after_any_link_activity(
        said in prop::collection::vec((0..3usize, 0..2_000u64, prop_oneof![
            Just(ScheduleInput::Lost), (0..3_000u64).prop_map(ScheduleInput::Pong), (0..3_000u64).prop_map(ScheduleInput::Receipt),
            (0..100_000usize).prop_map(ScheduleInput::Sent),
        ]), 0..80),
    ) {
        let (mut schedule, mut now, mut spent) = (Schedule::default(), Instant::now(), [0_u64; 3]);
        schedule.configure(30, Some(100_000));
        (0..3).for_each(|priority| _ = schedule.add(LaneShare { priority, weight: 1, rate: None }));
        for (lane, pause, said) in said {
            now += Duration::from_millis(pause);
            let mut stand = schedule.lanes[lane].load;
            match said {
                ScheduleInput::Lost => {
                    schedule.lost(lane);
                    stand.in_flight = 0;
                }
                ScheduleInput::Pong(ms) => schedule.pong(lane, Duration::from_millis(ms), now),
                ScheduleInput::Receipt(ms) => {
                    let bytes = std::mem::take(&mut stand.in_flight);
                    schedule.receipt(lane, bytes, Duration::from_millis(ms), now);
                }
                ScheduleInput::Sent(bytes) => {
                    stand.in_flight += bytes;
                    spent[lane] += bytes as u64;
                }
            }
            let turn = schedule.grant(lane, LaneLoad { spent: spent[lane], ..stand }, now);
            prop_assert!(schedule.window >= WINDOW_MIN && turn.batch > 0, "{turn:?}");
        }
    }
}

/// Covers a response that is still valid but faster than every sample in the current link estimate.
#[test]
fn uplink_scheduler_does_not_panic_on_receipt_faster_than_estimated_latency() {
    let (ms, start) = (Duration::from_millis, Instant::now());
    let two = || {
        let mut schedule = Schedule::default();
        let [other, idle] = [(); 2].map(|()| schedule.add(LaneShare { priority: 1, weight: 1, rate: None }));
        schedule.pong(idle, ms(10), start);
        (schedule, other, idle)
    };
    let (mut schedule, other, idle) = two();
    schedule.lost(other);
    schedule.receipt(idle, 0, ms(15), start + ms(500));
    let (mut schedule, other, idle) = two();
    schedule.window = WINDOW_MIN;
    schedule.receipt(other, 0, ms(2000), start + ms(100));
    schedule.receipt(idle, 0, ms(3000), start + ms(200));
}
