//! Tests when the warnings of rules that cannot judge are sent.

use super::*;

const SECOND_MS: i64 = 1000;
const NULL_MS: i64 = 5 * MINUTE_MS;
const OVERDUE_MS: i64 = 35 * MINUTE_MS;

impl Rig {
    /// Returns a warning for a device of its own, whose last value is `for_ms` old.
    fn warning(&self, id: u64, for_ms: i64) -> Episode {
        Episode {
            is_unjudged: true,
            device: format!("d{id}"),
            since: Timestamp::from_unix_ms(self.now.unix_ms - for_ms),
            observation: Observation::Silence { for_ms },
            worst: None,
            ..self.episode(id, EpisodeState::Firing)
        }
    }

    fn warn(&mut self, id: u64, for_ms: i64) {
        self.apply("g", self.warning(id, for_ms));
    }

    fn end_warning(&mut self, id: u64) {
        let ended = self.episode(id, EpisodeState::Resolved);
        self.apply("g", Episode { is_unjudged: true, device: format!("d{id}"), worst: None, ..ended });
    }

    /// Lets `ms` pass in small steps, and returns the rules in each message.
    fn messages_within(&mut self, ms: i64) -> Vec<Vec<String>> {
        let messages = (0..ms / (2 * SECOND_MS)).map(|_| self.deliver(2 * SECOND_MS, usize::MAX));
        let sent = messages.filter(|alerts| !alerts.is_empty());
        sent.map(|alerts| alerts.into_iter().map(|alert| alert.key.rule).collect()).collect()
    }
}

#[test]
fn warning_of_a_critical_rule_reaches_its_receivers_in_time() {
    for (for_ms, limit_ms) in [(NULL_MS, 6 * MINUTE_MS), (OVERDUE_MS, 40 * MINUTE_MS)] {
        let mut rig = Rig::new();
        rig.receiver().severity = Severity::Critical;
        rig.apply("g", Episode { severity: Severity::Critical, ..rig.warning(1, for_ms) });
        rig.restart();
        let [told] = rig.deliver(limit_ms - for_ms - 20 * SECOND_MS, 9).try_into().unwrap();
        assert_eq!(told.severity, Severity::Warning);
        assert_eq!(told.summary, "d1 on g: temp has no value, so the rule cannot judge it");
    }
}

#[test]
fn fifty_devices_that_fail_and_return_together_give_one_message_each_time() {
    let mut rig = Rig::new();
    rig.receiver().format = NotifyFormat::Text;
    for is_failure in [true, false] {
        let mut messages = Vec::new();
        for id in 1..=50 {
            if is_failure {
                rig.warn(id, OVERDUE_MS);
            } else {
                rig.end_warning(id);
            }
            messages.extend(rig.messages_within(12 * SECOND_MS));
        }
        messages.extend(rig.messages_within(30 * MINUTE_MS));
        assert_eq!(messages, [[vec!["warm"; 10], vec!["more-alerts"]].concat()]);
    }
}

#[test]
fn alert_of_a_hub_or_a_bridge_stands_for_the_warnings_of_its_devices() {
    for code in [ProblemCode::HubDown, ProblemCode::BridgeDown] {
        let mut rig = Rig::new();
        rig.gateway().problems = vec![Problem::warning(code, "It has stopped", "").about("zigbee")];
        rig.pass(0);
        for id in 1..=50 {
            rig.warn(id, NULL_MS);
        }
        assert_eq!(rig.messages_within(HOUR_MS), [["unhealthy"]]);
        assert_eq!(rig.engine.count_waiting(&rig.descriptions.receivers[0]), 0);

        rig.warn(51, NULL_MS);
        assert_eq!(rig.messages_within(MINUTE_MS), [["warm"]], "this device has sent during the outage");

        rig.gateway().problems.clear();
        assert_eq!(rig.messages_within(10 * MINUTE_MS), [["unhealthy"]]);
        for id in 2..=50 {
            rig.end_warning(id);
        }
        assert_eq!(rig.messages_within(HOUR_MS), [["warm"]], "one device has not returned");
    }
}

#[test]
fn receiver_that_does_not_hear_of_the_hub_gets_the_warning() {
    let mut rig = Rig::new();
    rig.receiver().labels = [("alertname".to_owned(), "warm".to_owned())].into();
    rig.gateway().problems = vec![Problem::warning(ProblemCode::HubDown, "It has stopped", "").about("zigbee")];
    rig.pass(0);
    rig.warn(1, NULL_MS);
    assert_eq!(rig.messages_within(HOUR_MS), [["warm"]]);
}

#[test]
fn warning_and_alert_of_one_series_do_not_end_each_other() {
    let mut rig = Rig::firing();
    let warning = Episode { device: "d".into(), ..rig.warning(2, NULL_MS) };
    rig.apply("g", warning.clone());
    assert_eq!(rig.states_after(MINUTE_MS), [Firing]);
    let until = Some(Timestamp::from_unix_ms(rig.now.unix_ms));
    rig.apply("g", Episode { state: EpisodeState::Resolved, until, ..warning });
    assert_eq!(rig.states_after(MINUTE_MS), [Resolved]);
    assert_eq!((rig.states_after(MINUTE_MS), rig.engine.count_firing()), (vec![], 1));
}
