//! Compares the alert rules that a gateway has reported with those that it should have. `[pure]`
//!
//! A gateway's *selection* is the part of the fleet's rules, tables and labels that can affect it. Its digest decides
//! whether anything is sent, so a change that does not concern a gateway costs it no byte.
//!
//! After a restore, a gateway can have rules of a version that this cloud does not know. They are *held*: nothing
//! replaces them until an operator sets the fleet's rules again.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use super::descriptions::Descriptions;
use super::membership::record::Profile;
use super::membership::{Members, Standing};
use super::reports::Fleet;
use super::rollout::GatewayName;
use tidegate_api::rules::GatewayNames;
use tidegate_config::overlay::DOCUMENT_BYTES_MAX;
use tidegate_fleet::alerts::{RulesVersion, digest};
use tidegate_readings::rules::RuleSet;

/// Maximum size of a selection as JSON. The rest of a request takes less than the difference.
const SELECTION_BYTES_MAX: usize = DOCUMENT_BYTES_MAX - 1024;
/// Maximum number of unknown versions that one change replaces. The next change replaces the others.
const REPLACED_MAX: usize = 1000;

/// The parts of the state that show which rules a gateway has, and which it should have.
pub struct AlertRuleCheck<'s> {
    pub(super) members: &'s Members,
    pub(super) descriptions: &'s Descriptions,
    pub(super) fleet: &'s Fleet,
    pub(super) selections: &'s SelectionCache,
}

/// The summaries of the selections that were needed since they last changed. Without it, every heartbeat would cost a
/// pass over all rules.
#[derive(Default)]
pub struct SelectionCache(RefCell<BTreeMap<GatewayName, SelectionSummary>>);

#[derive(Clone, Copy, Debug)]
pub struct SelectionSummary {
    pub digest: u32,
    bytes: usize,
}

/// The reason why a gateway is not sent the rules that it lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error(
        "this cloud does not know the rules there, as happens after a restore, so it does not replace them; check \
         \"tidegate alerts rules\", and add what was lost with \"tidegate alerts apply\", which replaces them"
    )]
    UnknownRules,
    #[error(
        "the rules, tables and labels for one gateway have more than {SELECTION_BYTES_MAX} bytes, so they are not \
         sent; let rules select devices by a pattern instead of by labels, or use fewer"
    )]
    TooLarge,
}

/// A copy of all that decides which rules apply where. It is for work that is too slow for the state's lock.
pub struct RuleTargets {
    pub descriptions: Descriptions,
    /// The gateways that have joined.
    pub gateways: BTreeMap<String, RuleTarget>,
}

pub struct RuleTarget {
    pub profile: Profile,
    /// `None` if the gateway has not said which rules it has.
    pub reported: Option<RulesVersion>,
    /// Whether it is online and has no backlog, so that the stored events reach to the present.
    pub is_current: bool,
}

impl AlertRuleCheck<'_> {
    /// Returns the digest of the rules to send to `gateway`. Returns `None` if it has them, or if there is an obstacle.
    pub fn shortfall(&self, gateway: &GatewayName) -> Option<u32> {
        let wanted = self.summary(gateway)?;
        let reported = self.reported(gateway).unwrap_or_default();
        let is_due = wanted.digest != reported.digest && wanted.obstacle(reported, self.descriptions).is_none();
        is_due.then_some(wanted.digest)
    }

    pub fn obstacle(&self, gateway: &GatewayName) -> Option<Obstacle> {
        let reported = self.reported(gateway).unwrap_or_default();
        // In an ordinary fleet, this spares the selection of each gateway.
        if self.descriptions.may_replace(reported) && self.descriptions.selection_bytes_max() <= SELECTION_BYTES_MAX {
            return None;
        }
        self.summary(gateway)?.obstacle(reported, self.descriptions)
    }

    /// Returns `None` unless `gateway` has joined.
    pub fn selection(&self, gateway: &GatewayName) -> Option<RuleSet> {
        let member = self.members.get(gateway).filter(|member| member.standing == Standing::Joined)?;
        Some(self.descriptions.select(&self.descriptions.rules, gateway.as_str(), &member.profile))
    }

    /// Returns the gateways whose rules are held.
    pub fn held(&self) -> GatewayNames {
        let mut held = GatewayNames::default();
        for (gateway, _) in self.fleet.after(None) {
            if self.obstacle(gateway) == Some(Obstacle::UnknownRules) {
                held.add(gateway.as_str());
            }
        }
        held
    }

    /// Returns `changed_ms` of the versions that gateways report, and that this cloud does not know.
    pub fn unknown_versions(&self) -> BTreeSet<i64> {
        let reported = self.fleet.after(None).filter_map(|(gateway, _)| self.reported(gateway));
        let unknown = reported.filter(|version| !self.descriptions.knows(*version));
        let times_ms: BTreeSet<i64> = unknown.map(|version| version.changed_ms).collect();
        times_ms.into_iter().take(REPLACED_MAX).collect()
    }

    /// `is_current` tells a gateway's [`RuleTarget::is_current`].
    pub fn targets(&self, is_current: impl Fn(&GatewayName) -> bool) -> RuleTargets {
        let mut gateways = BTreeMap::new();
        for (name, member) in self.members.after(None).filter(|(_, member)| member.standing == Standing::Joined) {
            let profile = member.profile.clone();
            let target = RuleTarget { profile, reported: self.reported(name), is_current: is_current(name) };
            gateways.insert(name.to_string(), target);
        }
        RuleTargets { descriptions: self.descriptions.clone(), gateways }
    }

    fn reported(&self, gateway: &GatewayName) -> Option<RulesVersion> {
        Some(self.fleet.get(gateway)?.alerts.as_ref()?.status.rules)
    }

    fn summary(&self, gateway: &GatewayName) -> Option<SelectionSummary> {
        if let Some(summary) = self.selections.0.borrow().get(gateway) {
            return Some(*summary);
        }
        let summary = SelectionSummary::of(&self.selection(gateway)?);
        self.selections.0.borrow_mut().insert(gateway.clone(), summary);
        Some(summary)
    }
}

impl SelectionCache {
    pub(super) fn forget(&mut self, gateway: &GatewayName) {
        self.0.get_mut().remove(gateway);
    }
}

impl SelectionSummary {
    pub fn of(selection: &RuleSet) -> Self {
        Self { digest: digest(selection), bytes: serde_json::to_vec(selection).map_or(usize::MAX, |json| json.len()) }
    }

    /// Returns why this selection cannot replace the `reported` one, if they differ.
    pub fn obstacle(self, reported: RulesVersion, descriptions: &Descriptions) -> Option<Obstacle> {
        if self.digest == reported.digest {
            None
        } else if !descriptions.may_replace(reported) {
            Some(Obstacle::UnknownRules)
        } else if self.bytes > SELECTION_BYTES_MAX {
            Some(Obstacle::TooLarge)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::state::ControlState;
    use crate::state::descriptions::ChangeOrigin;
    use crate::state::reports::LogContext;

    /// A state in which the gateways `a` and `b` have joined.
    struct Site(ControlState);

    impl Site {
        fn new() -> Self {
            let mut state = ControlState::default();
            state.join_for_test("a", 1);
            state.join_for_test("b", 2);
            Self(state)
        }

        fn change(&mut self, at_ms: i64, mut change: Value) {
            change["version"] = self.0.descriptions.version.into();
            let origin = ChangeOrigin { by: "anna".into(), at_ms, replaced: self.0.alert_rules().unknown_versions() };
            self.0.apply_descriptions(&serde_json::from_value(change).unwrap(), origin).unwrap();
        }

        fn report(&mut self, gateway: &str, rules: RulesVersion) {
            let health = json!({ "alerts": { "rules": rules } });
            let report = json!({
                "gateway": gateway, "incarnation": "0", "software": "1", "committed": { "number": 0 },
                "what": { "present": { "uptime_s": 1, "next_s": 60, "health": health } },
            });
            self.0.fleet.apply(serde_json::from_value(report).unwrap(), 0, LogContext::default()).unwrap();
        }

        fn shortfall(&self, gateway: &str) -> Option<u32> {
            self.0.alert_rules().shortfall(&gateway.into())
        }

        fn obstacle(&self, gateway: &str) -> Option<Obstacle> {
            self.0.alert_rules().obstacle(&gateway.into())
        }
    }

    fn rules(gateway: &str, above: i64) -> Value {
        json!({ "rules": [{ "name": "warm", "gateway": gateway, "series": "t", "above": above }] })
    }

    #[test]
    fn only_a_gateway_whose_selection_has_changed_lacks_rules() {
        let mut site = Site::new();
        assert_eq!(site.shortfall("a"), None);
        site.change(1, rules("a", 0));
        assert_eq!([site.shortfall("b"), site.shortfall("stranger")], [None, None]);
        site.report("a", site.0.descriptions.rules_version(site.shortfall("a").unwrap()));
        site.change(2, json!({ "labels": { "a": { "oven": { "place": "Bonn" } } }, "series": [{ "label": "Air" }] }));
        assert_eq!(site.shortfall("a"), None);
        site.change(3, json!({ "series": [{ "scale": 0.1 }] }));
        assert!(site.shortfall("a").is_some());
        site.change(4, json!({ "rules": [] }));
        assert_eq!(site.shortfall("a"), Some(0));
    }

    #[test]
    fn unknown_rules_are_held_until_an_operator_sets_rules_whatever_the_clocks_said() {
        for lost_ms in [-5, 5000, i64::MAX] {
            for lost_version in [2, 3, u64::MAX] {
                let mut site = Site::new();
                site.change(1000, rules("*", 0));
                site.report("a", RulesVersion { version: lost_version, changed_ms: lost_ms, digest: 7 });
                // Other changes use the lost numbers again.
                for at_ms in 2000..2004 {
                    site.change(at_ms, json!({ "labels": { "a": { "oven": { "n": at_ms.to_string() } } } }));
                }
                assert_eq!((site.shortfall("a"), site.obstacle("a")), (None, Some(Obstacle::UnknownRules)));
                assert!(site.shortfall("b").is_some());

                site.change(3000, rules("*", 0));
                assert!(site.shortfall("a").is_some() && site.obstacle("a").is_none());
                site.change(3001, rules("*", 0));
                assert_eq!(site.0.descriptions.version, 6);
            }
        }
    }

    #[test]
    fn selection_beyond_one_request_is_an_obstacle() {
        let mut site = Site::new();
        let devices: Value = (0..5000).map(|n| (n.to_string(), json!({ "kind": "x".repeat(128) }))).collect();
        let rule = json!({ "name": "silent", "when": "silent", "labels": { "kind": "*" } });
        site.change(1, json!({ "rules": [rule], "labels": { "a": devices, "b": { "oven": { "kind": "x" } } } }));
        assert_eq!((site.shortfall("a"), site.obstacle("a")), (None, Some(Obstacle::TooLarge)));
        assert!(site.shortfall("b").is_some());
    }
}
