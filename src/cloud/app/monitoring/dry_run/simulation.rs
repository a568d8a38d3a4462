//! Passes stored events through one evaluator per gateway, and sums up the episodes of each rule. `[pure]`
//!
//! An evaluator's elapsed time is the latest arrival so far, in Unix milliseconds.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use tidegate_api::rules::{DryRun, GatewayNames, PastEpisode, RuleOutcome};
use tidegate_common::event::Timestamp;
use tidegate_common::event::pattern::matches;
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_control::state::alert_rules::RuleTargets;
use tidegate_readings::rules::{Arrival, Episode, Evaluator, Rule, extend_silence};
use tidegate_readings::series::Extensions;
use tidegate_readings::steps::TimeSpan;
use tidegate_store::stored::StoredEvent;

/// Number of episodes that the outcome of a rule lists.
const LONGEST_MAX: usize = 3;

pub struct Simulation<'s> {
    targets: &'s RuleTargets,
    rules: &'s [Rule],
    /// The arrivals that count. Its end is the present.
    window_ms: RangeInclusive<i64>,
    /// The joined gateways that a rule selects. Each is `None` until its first event.
    gateways: BTreeMap<&'s str, Option<SimulatedGateway>>,
    totals: Totals,
}

struct SimulatedGateway {
    evaluator: Evaluator,
    /// The run of the last event of each lane. Each start of the gateway begins new ones.
    runs: BTreeMap<String, String>,
}

struct Totals {
    /// By the rule's name.
    tallies: BTreeMap<String, Tally>,
    events: u64,
    /// The start of the week, and the number of episodes that had ended by then.
    from_ms: i64,
    older_episodes: u64,
    /// See [`Simulation::entries`].
    entries: usize,
    arrivals: TimeSpan,
    /// The last limit that an evaluator has reached, in words.
    limit: Option<String>,
    /// The devices that a rule selects and that have sent summaries, each as `GATEWAY/DEVICE`.
    summarized: BTreeSet<String>,
}

#[derive(Default)]
struct Tally {
    outcome: RuleOutcome,
    /// The gateway and the name of each device that had an episode.
    devices: BTreeSet<(String, String)>,
}

/// Returns when `event` reached its gateway. An imported one counts as if its device had sent it at its time.
pub fn arrival_ms(event: &StoredEvent<'_>, time: Timestamp) -> i64 {
    if event.view(time).is_imported() { time.unix_ms() } else { event.arrival(time).unix_ms() }
}

impl<'s> Simulation<'s> {
    pub fn new(targets: &'s RuleTargets, rules: &'s [Rule], window_ms: RangeInclusive<i64>) -> Self {
        let mut gateways = BTreeMap::new();
        for (name, target) in &targets.gateways {
            if rules.iter().any(|rule| rule.selects_gateway(name, &target.profile.groups)) {
                gateways.insert(name.as_str(), None);
            }
        }
        let totals = Totals {
            tallies: BTreeMap::new(),
            events: 0,
            from_ms: *window_ms.start(),
            older_episodes: 0,
            entries: 0,
            arrivals: TimeSpan::EMPTY,
            limit: None,
            summarized: BTreeSet::new(),
        };
        Self { targets, rules, window_ms, gateways, totals }
    }

    /// Returns the gateways whose events it needs, sorted.
    pub fn gateways(&self) -> Vec<&'s str> {
        self.gateways.keys().copied().collect()
    }

    /// Returns the number of series and rules in all evaluators, which decides their memory.
    pub fn entries(&self) -> usize {
        self.totals.entries
    }

    /// Returns the first and the last arrival of the events so far.
    pub fn arrivals(&self) -> TimeSpan {
        self.totals.arrivals
    }

    pub fn observe(&mut self, line: &[u8]) {
        let Some((event, time)) = StoredEvent::parse(line) else { return };
        let name = event.gateway();
        let Some(slot) = self.gateways.get_mut(name) else { return };
        let arrival_ms = arrival_ms(&event, time);
        // One time from the future would end all that follows on its gateway.
        if arrival_ms < *self.window_ms.start() || arrival_ms > self.window_ms.end() + SKEW_MS_MAX {
            return;
        }
        let totals = &mut self.totals;
        totals.arrivals.include(TimeSpan::at(arrival_ms));
        let gateway = slot.get_or_insert_with(|| {
            let mut evaluator = Evaluator::default();
            evaluator.advance(arrival_ms);
            let profile = &self.targets.gateways[name].profile;
            evaluator.set_rules(self.targets.descriptions.select(self.rules, name, profile), 0, arrival_ms);
            totals.entries += evaluator.rules().rules.len() + evaluator.series_count();
            SimulatedGateway { evaluator, runs: BTreeMap::new() }
        });
        let mut view = event.view(time);
        let as_if_live = Extensions::default();
        if view.is_imported() {
            view.extensions = &as_if_live;
        } else if gateway.has_restarted_before(&event) {
            gateway.evaluator.skip_downtime(arrival_ms);
        }
        let evaluator = &mut gateway.evaluator;
        totals.entries -= evaluator.series_count();
        let is_selected = evaluator.rules().rules.iter().any(|rule| {
            let deciding = rule.precondition.as_ref().and_then(|precondition| precondition.device.as_deref());
            matches(&rule.device, view.device) || deciding == Some(view.device)
        });
        if is_selected && view.window_ms().is_some() {
            // The gaps between fetched ranges, and the time since the last delivered reading, are no silence.
            evaluator.forget_device(view.device, arrival_ms);
            evaluator.advance(arrival_ms);
            totals.entries += usize::from(totals.summarized.insert(format!("{name}/{}", view.device)));
        } else if is_selected && view.is_about_device() {
            totals.events += 1;
            // A time that the gateway gave equals the arrival, so it does no harm to take it for the sender's.
            let arrival =
                Arrival { event: totals.events, elapsed_ms: arrival_ms, unix_ms: arrival_ms, has_sender_time: true };
            evaluator.observe(&view, arrival);
        } else {
            evaluator.advance(arrival_ms);
        }
        totals.entries += evaluator.series_count();
        totals.count_ended(name, evaluator);
    }

    /// Lets the time pass since the last event of each gateway, unless some of its events may not be stored yet.
    pub fn advance_to_present(&mut self) {
        for (name, gateway) in &mut self.gateways {
            if let Some(SimulatedGateway { evaluator, .. }) = gateway
                && self.targets.gateways[*name].is_current
            {
                evaluator.advance(*self.window_ms.end());
                self.totals.count_ended(name, evaluator);
            }
        }
    }

    /// Counts the episodes that still fire. The result claims the whole window.
    pub fn finish(self) -> DryRun {
        let Self { targets, rules, window_ms, gateways, mut totals } = self;
        let mut behind = GatewayNames::default();
        let mut without_events = GatewayNames::default();
        for (name, gateway) in &gateways {
            if !targets.gateways[*name].is_current {
                behind.add(name);
            }
            let Some(SimulatedGateway { evaluator, .. }) = gateway else {
                without_events.add(name);
                continue;
            };
            for episode in evaluator.open_episodes() {
                totals.count(name, episode.clone(), evaluator.now_ms());
            }
        }
        let is_partial =
            totals.events == 0 || totals.limit.is_some() || !totals.summarized.is_empty() || behind.count > 0;
        let mut warnings = Vec::from_iter(totals.limit);
        if totals.older_episodes > 0 {
            warnings.push(format!(
                "the run leaves out the episodes whose readings arrived this week but are older: {}",
                totals.older_episodes
            ));
        }
        if without_events.count > 0 {
            warnings.push(format!("the run has found no events of {without_events}"));
        }
        let mut summarized = GatewayNames::default();
        for device in &totals.summarized {
            summarized.add(device);
        }
        if summarized.count > 0 {
            warnings.push(format!(
                "the run cannot tell whether the rules would have fired for {summarized} while they sent summaries; on \
                 their gateways, rules see every reading"
            ));
        }
        if behind.count > 0 {
            warnings.push(format!("the run lacks the newest events of gateways that are offline or behind: {behind}"));
        }
        if totals.events == 0 {
            warnings.push("the run has seen no event of a device that the rules select".to_owned());
        }
        let mut items = Vec::new();
        for rule in rules {
            let Tally { outcome, devices } = totals.tallies.remove(&rule.name).unwrap_or_default();
            items.push(RuleOutcome { rule: rule.name.clone(), devices: devices.len(), ..outcome });
        }
        let (from_ms, to_ms) = window_ms.into_inner();
        DryRun { from_ms, to_ms, events: totals.events, is_cut_short: false, is_partial, items, warnings }
    }
}

impl SimulatedGateway {
    /// Remembers the run of `event`, and returns whether its lane had another one before.
    fn has_restarted_before(&mut self, event: &StoredEvent<'_>) -> bool {
        if self.runs.get(event.lane()).is_some_and(|run| run == event.run()) {
            return false;
        }
        self.runs.insert(event.lane().to_owned(), event.run().to_owned()).is_some()
    }
}

impl Totals {
    fn count_ended(&mut self, gateway: &str, evaluator: &mut Evaluator) {
        for episode in evaluator.take_transitions() {
            if let Some(until) = episode.until {
                self.count(gateway, episode, until.unix_ms());
            }
        }
        // A trial counts no warnings, and they must not pile up.
        evaluator.take_warnings();
        if let Some((_, limit)) = evaluator.take_limit() {
            self.limit = Some(format!("{gateway}: {limit}"));
        }
    }

    fn count(&mut self, gateway: &str, mut episode: Episode, until_ms: i64) {
        if until_ms < self.from_ms {
            self.older_episodes += 1;
            return;
        }
        let duration_ms = (until_ms - episode.since.unix_ms()).max(0);
        extend_silence(&mut episode.observation, episode.since.unix_ms()..until_ms);
        let Tally { outcome, devices } = self.tallies.entry(episode.rule.clone()).or_default();
        if devices.insert((gateway.to_owned(), episode.device.clone())) {
            self.entries += 1;
        }
        outcome.episodes += 1;
        outcome.total_ms = outcome.total_ms.saturating_add(duration_ms);
        outcome.longest.push(PastEpisode { gateway: gateway.to_owned(), duration_ms, episode: episode.into() });
        outcome.longest.sort_by_key(|past| Reverse(past.duration_ms));
        outcome.longest.truncate(LONGEST_MAX);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use tidegate_control::state::alert_rules::RuleTarget;

    const START_MS: i64 = 1_800_000_000_000;
    const HOUR_MS: i64 = 3_600_000;

    /// Simulates ten hours. Each event has its run, its hour and its temperature. Returns the episodes' hours.
    fn simulate(rule: &Value, is_current: bool, events: &[(&str, i64, i64)]) -> Vec<i64> {
        let line = |(run, hour, temp): &(&str, i64, i64)| json!({ "gateway": "store", "run": run, "subject": "freezer", "time": at(*hour), "data": { "t": temp } });
        let result = run(rule, is_current, &events.iter().map(line).collect::<Vec<_>>());
        result.items[0].longest.iter().map(|past| past.duration_ms / HOUR_MS).collect()
    }

    fn at(hour: i64) -> Timestamp {
        Timestamp::from_unix_ms(START_MS + hour * HOUR_MS)
    }

    fn run(rule: &Value, is_current: bool, lines: &[Value]) -> DryRun {
        let target = RuleTarget {
            profile: Default::default(),
            reported: None,
            obstacle: None,
            is_current,
            has_staged_rules: false,
        };
        let targets = RuleTargets { descriptions: Default::default(), gateways: [("store".to_owned(), target)].into() };
        let rules = [serde_json::from_str(&rule.to_string()).unwrap()];
        let mut simulation = Simulation::new(&targets, &rules, START_MS..=START_MS + 10 * HOUR_MS);
        for line in lines {
            simulation.observe(line.to_string().as_bytes());
        }
        simulation.advance_to_present();
        simulation.finish()
    }

    #[test]
    fn device_that_sends_summaries_is_named_and_not_silent() {
        let reading = json!({ "gateway": "store", "subject": "freezer", "time": at(0), "data": { "t": 1 } });
        let summary = json!({
            "gateway": "store", "subject": "freezer", "time": at(1), "type": "tidegate.summary",
            "extensions": { "tgwindow": "3600" },
        });
        let rule = json!({ "name": "silent", "when": "silent", "for_ms": 2 * HOUR_MS });
        let result = run(&rule, true, &[reading, summary]);
        assert_eq!(result.items[0].episodes, 0);
        assert!(result.warnings[0].contains("would have fired for store/freezer"), "{:?}", result.warnings);
    }

    #[test]
    fn run_is_partial_without_events_or_with_a_gateway_that_is_behind() {
        let reading = [json!({ "gateway": "store", "subject": "freezer", "time": at(0), "data": { "t": -1 } })];
        let rule = json!({ "name": "warm", "series": "t", "above": 0 });
        assert!(!run(&rule, true, &reading).is_partial);
        for result in [run(&rule, false, &reading), run(&rule, true, &[])] {
            assert!(result.is_partial && !result.warnings.is_empty(), "{result:?}");
        }
    }

    #[test]
    fn downtime_of_a_gateway_is_no_silence_of_its_devices() {
        let rule = json!({ "name": "silent", "when": "silent", "for_ms": 2 * HOUR_MS });
        let events = [("a", 0, 0), ("a", 3, 0), ("b", 6, 0)];
        assert_eq!(simulate(&rule, false, &events), [3]);
        assert_eq!(simulate(&rule, true, &events), [4, 3]);
    }

    #[test]
    fn times_outside_the_week_change_no_episode() {
        let rule = json!({ "name": "warm", "series": "t", "above": 0, "for_ms": 2 * HOUR_MS });
        let events = [("a", -9, 5), ("a", 0, 5), ("a", 1, -5), ("a", 2, 5), ("a", 900, -5), ("a", 7, -5)];
        assert_eq!(simulate(&rule, true, &events), [5]);
    }
}
