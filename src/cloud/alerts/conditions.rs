//! Checks the rules that no gateway can: those about gateways, gaps in the audit, and the server's own problems.
//!
//! A check returns [`Findings`]. The engine resolves each alert of the rule that they lack, unless they mark its
//! gateway or problem as unknown. A check that returns `None` changes no alert.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use super::audience::Audience;
use super::engine::{Findings, Gateways};
use tidegate_api::alerts::{Facts, Key};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::text::{escape, shorten};
use tidegate_config::EPISODES_LANE;
use tidegate_control::Control;
use tidegate_fleet::health::PROBLEMS_MAX;
use tidegate_fleet::problem::{Problem, ProblemCode, Severity};
use tidegate_readings::rules::{Rule, When};
use tidegate_store::lane_monitor::LaneMonitor;

const TEXT_BYTES_MAX: usize = 500;

#[derive(Clone)]
pub struct Conditions {
    pub(super) control: Control,
    monitors: Arc<[LaneMonitor]>,
    /// The name of the sink from which the episodes are read.
    followed_sink: String,
    config: Arc<CloudConfig>,
    /// Locks the engine, and does no I/O.
    pub(super) list_problems: Arc<dyn Fn() -> ProblemList + Send + Sync>,
}

/// All that is wrong with the server at one moment.
#[derive(Clone, Debug, Default)]
pub struct ProblemList {
    pub problems: Vec<Problem>,
    /// The IDs of the problems that may exist, because their part has not been checked yet.
    pub unknown: BTreeSet<String>,
}

/// The state of the fleet and of this process at one check.
pub struct Situation<'s> {
    /// `None` while this process does not receive all reports.
    pub gateways: Option<&'s Gateways>,
    pub server: &'s ProblemList,
    pub unix_ms: i64,
}

/// The result of the last attempt to read the stored episodes.
#[derive(Clone, Debug, Default)]
pub enum IntakeState {
    #[default]
    Starting,
    CaughtUp(Instant),
    Failing(String),
}

impl ProblemList {
    pub fn has_critical(&self, code: &ProblemCode) -> bool {
        self.problems.iter().any(|problem| problem.code == *code && problem.severity == Severity::Critical)
    }
}

impl Conditions {
    pub fn new(
        config: &CloudConfig,
        control: Control,
        monitors: Arc<[LaneMonitor]>,
        list_problems: impl Fn() -> ProblemList + Send + Sync + 'static,
    ) -> Self {
        let followed_sink = config.local_files().map(|sink| sink.name.clone()).unwrap_or_default();
        let config = Arc::new(config.clone());
        Self { control, monitors, followed_sink, config, list_problems: Arc::new(list_problems) }
    }

    pub(super) fn audience(&self) -> Audience {
        Audience::of(&self.config, &self.control)
    }

    /// Returns whether new episodes reach the files from which they are read.
    pub(super) fn is_storing_episodes(&self) -> bool {
        let is_followed =
            |monitor: &&LaneMonitor| monitor.sink() == self.followed_sink && **monitor.lane() == *EPISODES_LANE;
        self.monitors.iter().find(is_followed).is_some_and(|monitor| monitor.status().ready)
    }

    /// Returns `None` if the cloud cannot check `rule` now, or if gateways do that.
    pub(super) fn check(&self, rule: &Rule, situation: &Situation<'_>) -> Option<Findings> {
        match rule.when {
            When::Value | When::Silent | When::Alarm => None,
            When::Offline => Some(offline_gateways(rule, situation.gateways?, situation.unix_ms)),
            When::Unhealthy => Some(problems(rule, situation)),
            When::Gap => self.audit_gaps(rule, situation.gateways?),
        }
    }

    /// Every sink has its own audit of the same events, so only the first sink is checked.
    fn audit_gaps(&self, rule: &Rule, gateways: &Gateways) -> Option<Findings> {
        let first_sink = self.monitors.first()?.sink();
        let mut missing_by_gateway = BTreeMap::<String, u64>::new();
        for monitor in self.monitors.iter().filter(|monitor| monitor.sink() == first_sink) {
            if monitor.unavailable_reason().is_some() {
                return None;
            }
            for (gateway, stream) in monitor.missing_by_gateway() {
                let missing = missing_by_gateway.entry(gateway).or_default();
                *missing = missing.saturating_add(stream.missing);
            }
        }
        let mut findings = Findings::default();
        for (id, missing) in missing_by_gateway {
            findings.add(rule, gateways.get(&id), gateway_key(rule, &id), Facts::Gap { missing });
        }
        Some(findings)
    }
}

pub(super) fn offline_gateways(rule: &Rule, gateways: &Gateways, now_ms: i64) -> Findings {
    let mut findings = Findings::default();
    for (id, gateway) in gateways.iter().filter(|(_, gateway)| !gateway.is_online) {
        let facts = match gateway.last_seen_ms {
            Some(seen_ms) => Facts::Offline { for_ms: now_ms.saturating_sub(seen_ms) },
            None if gateway.is_unheard => Facts::Unheard,
            None => Facts::NeverReported { for_ms: now_ms.saturating_sub(gateway.joined_ms) },
        };
        findings.add(rule, Some(gateway), gateway_key(rule, id), facts);
    }
    findings
}

pub(super) fn problems(rule: &Rule, situation: &Situation<'_>) -> Findings {
    let mut findings = Findings { lacks_gateways: situation.gateways.is_none(), ..Findings::default() };
    for (id, gateway) in situation.gateways.into_iter().flatten() {
        for problem in &gateway.problems {
            let key = problem_key(rule, id, problem);
            if problem.severity == Severity::Critical {
                findings.critical.insert(key.clone());
            }
            findings.add(rule, Some(gateway), key, problem_facts(problem));
        }
        // A full report may have left problems out.
        if !gateway.is_online || gateway.lacks_health || gateway.problems.len() >= PROBLEMS_MAX {
            findings.unknown.insert(id.clone());
        }
    }
    if rule.selects_server() {
        add_server(&mut findings, rule, situation.server);
    }
    findings
}

fn add_server(findings: &mut Findings, rule: &Rule, server: &ProblemList) {
    for problem in &server.problems {
        let key = problem_key(rule, "", problem);
        if problem.severity == Severity::Critical {
            findings.critical.insert(key.clone());
        }
        if matches!(problem.code, ProblemCode::Damage | ProblemCode::DamageHealed) {
            findings.immediate.insert(key.clone());
        }
        findings.add(rule, None, key, problem_facts(problem));
    }
    findings.unknown_of_server = server.unknown.iter().map(|id| escape(id).to_string()).collect();
}

fn gateway_key(rule: &Rule, gateway: &str) -> Key {
    Key { rule: rule.name.clone(), gateway: gateway.to_owned(), ..Key::default() }
}

/// The server has an empty `gateway`.
fn problem_key(rule: &Rule, gateway: &str, problem: &Problem) -> Key {
    Key { series: escape(&problem.id()).to_string(), ..gateway_key(rule, gateway) }
}

fn problem_facts(problem: &Problem) -> Facts {
    Facts::Problem { text: shorten(&escape(&problem.text()), TEXT_BYTES_MAX).into_owned() }
}
