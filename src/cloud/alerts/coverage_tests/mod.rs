//! Compares coverage with what happens. Evaluators and the engine follow random changes, and then every limit breaks.

use std::collections::{BTreeMap, HashSet};
use std::mem::discriminant;

use self::sequence::{Audiences, BROKEN, DEVICES, Fleet, GATEWAYS, HEALTHY, Sequence, Values, assert_told, is_judged};
use crate::conditions::offline_gateways;
use crate::engine::{Check, Engine, Gateways, Now, SavedState, Transition};
use tidegate_common::event::Timestamp;
use tidegate_common::testing::{seeds, size};
use tidegate_control::views::problems::GatewayCondition;
use tidegate_readings::rules::{Arrival, Episode, Evaluator, When};
use tidegate_readings::series::{EventView, Extensions};

mod sequence;

const START_MS: i64 = 1_800_000_000_000;
const SECOND_MS: i64 = 1000;
const HOUR_MS: i64 = 3_600_000;
/// The number of variants of [`sequence::Change`].
const KINDS_OF_CHANGES: usize = 11;

/// One of the two evaluators of a gateway.
struct Watcher {
    gateway: &'static str,
    is_local: bool,
    evaluator: Evaluator,
}

/// The gateways and the cloud, without the link between them.
struct Rig {
    watchers: Vec<Watcher>,
    gateways: Gateways,
    engine: Engine,
    now: Now,
    /// Numbers the events, the salts and the transitions.
    counter: u64,
    /// Has every alert that has fired, even if nobody was told.
    told: Audiences,
}

impl Rig {
    fn new() -> Self {
        let mut watchers = Vec::new();
        let mut gateways = BTreeMap::new();
        for gateway in GATEWAYS {
            watchers.extend([true, false].map(|is_local| Watcher {
                gateway,
                is_local,
                evaluator: Evaluator::default(),
            }));
            let condition = GatewayCondition { is_online: true, last_seen_ms: Some(START_MS), ..Default::default() };
            gateways.insert(gateway.to_owned(), condition);
        }
        let engine = Engine::restore(SavedState::default());
        let now = Now { unix_ms: START_MS, elapsed_ms: 0 };
        Self { watchers, gateways, engine, now, counter: 0, told: Audiences::new() }
    }

    fn follow(&mut self, fleet: &Fleet) {
        let descriptions = &fleet.inputs.descriptions;
        self.engine.configure(descriptions, self.now);
        for (name, gateway) in &mut self.gateways {
            gateway.groups.clone_from(&fleet.profile(name).groups);
            gateway.labels.clone_from(&fleet.profile(name).labels);
        }
        for Watcher { gateway, is_local, evaluator } in &mut self.watchers {
            let rules = if *is_local {
                fleet.inputs.gateways[*gateway].local.as_deref().unwrap().clone()
            } else {
                descriptions.select(&descriptions.rules, gateway, fleet.profile(gateway))
            };
            if *evaluator.rules() != rules {
                self.counter += 1;
                evaluator.set_rules(rules, self.counter, self.now.unix_ms);
            }
        }
        self.pass(SECOND_MS);
    }

    /// Lets every device send `values`.
    fn send(&mut self, values: Values) {
        let Now { unix_ms, elapsed_ms } = self.now;
        for (gateway, device) in DEVICES {
            self.counter += 1;
            let event = EventView {
                ty: "reading",
                source: "/test",
                device,
                time: Timestamp::from_unix_ms(unix_ms),
                content_type: "application/json",
                extensions: &Extensions::default(),
                data: Some(&values.data(device).to_string()),
            };
            let arrival = Arrival { event: self.counter, elapsed_ms, unix_ms, has_sender_time: false };
            for watcher in self.watchers.iter_mut().filter(|watcher| watcher.gateway == gateway) {
                watcher.evaluator.observe(&event, arrival);
            }
        }
        self.pass(SECOND_MS);
    }

    /// Sends bad values, then lets the devices be silent, and then takes the gateways offline.
    fn break_every_limit(&mut self) {
        for values in BROKEN {
            self.send(values);
        }
        self.pass(HOUR_MS);
        for gateway in self.gateways.values_mut() {
            gateway.is_online = false;
            gateway.offline_since_ms = Some(self.now.unix_ms);
        }
        self.pass(SECOND_MS);
        self.pass(HOUR_MS);
    }

    fn pass(&mut self, ms: i64) {
        let now = Now { unix_ms: self.now.unix_ms + ms, elapsed_ms: self.now.elapsed_ms + ms };
        self.now = now;
        for Watcher { gateway, is_local, evaluator } in &mut self.watchers {
            evaluator.advance(now.elapsed_ms);
            for episode in evaluator.take_transitions() {
                self.counter += 1;
                let transition = Transition {
                    gateway: gateway.to_string(),
                    seq: self.counter,
                    at_ms: now.unix_ms,
                    has_wrong_clock: false,
                    episode: Episode { is_local: *is_local, ..episode },
                };
                self.engine.apply(&transition, &self.gateways[*gateway], now);
            }
        }
        let rules = self.engine.rules().to_vec();
        let mut check = Check::new(&mut self.engine, &self.gateways, now);
        check.close_unwatched();
        for rule in rules.iter().filter(|rule| rule.when == When::Offline) {
            check.reconcile(rule, offline_gateways(rule, &self.gateways, now.unix_ms));
        }
        self.engine.advance(&self.gateways, now);
        self.notify();
    }

    fn notify(&mut self) {
        for alert in self.engine.recent() {
            self.told.entry(alert.key.clone()).or_default();
        }
        let receivers = self.engine.receivers().to_vec();
        for receiver in receivers {
            for notice in self.engine.due(&receiver, usize::MAX, |_| true, self.now) {
                self.engine.mark_sent(&receiver.name, &notice, self.now);
                self.told.entry(notice.alert.key).or_default().insert(receiver.name.clone());
            }
        }
        self.told.retain(|key, _| is_judged(&key.rule));
    }
}

#[test]
fn coverage_names_exactly_the_receivers_that_are_told() {
    let sequences: usize = size(100, 100, 5000);
    let initial = Fleet::initial();
    let mut kinds_with_effect = HashSet::new();
    let mut told: usize = 0;
    let mut spared = 0;
    for seed in seeds(sequences as u64) {
        let mut sequence = Sequence::new(seed);
        let mut fleet = initial.clone();
        let mut context = format!("sequence {seed}:");
        let mut rig = Rig::new();
        rig.follow(&fleet);
        rig.send(HEALTHY);
        while let Some(change) = sequence.next_change(&fleet) {
            context += &format!("\n{change:?}");
            let kind = discriminant(&change);
            let before = if kinds_with_effect.contains(&kind) { None } else { Some(fleet.coverage()) };
            fleet.apply(&change);
            rig.follow(&fleet);
            if before.is_some_and(|before| before != fleet.coverage()) {
                kinds_with_effect.insert(kind);
            }
        }
        assert!(rig.told.is_empty(), "{context}\nno limit is broken, but these have fired: {:?}", rig.told);

        let named = fleet.coverage();
        rig.break_every_limit();
        assert_told(&named, &rig.told, &context);
        assert_eq!(named, rig.told, "{context}\nthe alerts without a receiver differ");
        for receivers in named.values() {
            told += receivers.len();
            spared += fleet.inputs.descriptions.receivers.len() - receivers.len();
        }
    }
    println!(
        "{sequences} sequences; a receiver was told of an alert {told} times, and rightly not told {spared} times"
    );
    assert_eq!(kinds_with_effect.len(), KINDS_OF_CHANGES, "only {kinds_with_effect:?} have changed the coverage");
    assert!(told.min(spared) > 5 * sequences, "the sequences prove too little");
}
