//! Computes the Prometheus gauges of the fleet and of each gateway from the state.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use tokio_util::sync::CancellationToken;

use super::problems::problems;
use crate::state::ControlState;
use crate::topics::Replica;
use tidegate_common::observe::metrics::{Metrics, family};
use tidegate_fleet::problem::Problem;

/// Interval between updates of the fleet's gauges.
const UPDATE_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of gateways that get their own gauges, and of problems, in one scrape.
const SERIES_MAX: usize = 5_000;

/// The task that keeps the fleet's gauges up to date.
pub struct FleetGauges {
    replica: Arc<Replica>,
    metrics: FleetMetrics,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PresenceLabel {
    state: &'static str,
}

tidegate_common::metrics! {
    struct FleetMetrics {
        gateways: Family<PresenceLabel, Gauge> = "cloud_gateways",
            "Known gateways, by whether they are online (present) or offline (away)",
            family(["present", "away"].map(|state| PresenceLabel { state }));
        active: Gauge = "cloud_rollouts_active", "Rollouts that have not finished";
        paused: Gauge = "cloud_rollouts_paused", "Active rollouts that are paused";
        aborted_s: Gauge = "cloud_rollout_aborted_timestamp_seconds",
            "Unix time at which the server last aborted a rollout because of failures, or 0 if it never did";
    }
}

impl FleetGauges {
    /// Registers the gauges of the fleet, and those of each gateway.
    pub fn register(replica: Arc<Replica>, metrics: &Metrics) -> Self {
        metrics.register(|registry| registry.register_collector(Box::new(GatewayCollector(replica.clone()))));
        Self { replica, metrics: FleetMetrics::new(metrics) }
    }

    /// Periodically updates the gauges, until `stop` is canceled.
    pub async fn run(self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            self.update();
            stop.run_until_cancelled(tokio::time::sleep(UPDATE_INTERVAL)).await;
        }
    }

    fn update(&self) {
        let now_ms = self.replica.now_ms();
        let shared = self.replica.lock();
        let state = &shared.state;
        let present = state.fleet.count_online(now_ms, self.replica.present_ms);
        let unreported = if shared.progress.is_all_read() { state.unreported().count() } else { 0 };
        self.metrics.gateways("present", present);
        self.metrics.gateways("away", state.fleet.len() - present + unreported);
        self.metrics.rollouts(state);
    }
}

impl FleetMetrics {
    fn gateways(&self, state: &'static str, count: usize) {
        self.gateways.get_or_create(&PresenceLabel { state }).set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    fn rollouts(&self, state: &ControlState) {
        let mut active = 0;
        let mut paused = 0;
        for progress in state.rollouts.ids().filter_map(|id| state.rollouts.progress(id)) {
            active += i64::from(progress.stage.is_active());
            paused += i64::from(progress.paused.is_some());
        }
        self.active.set(active);
        self.paused.set(paused);
        self.aborted_s.set(i64::try_from(state.aborted_ms / 1000).unwrap_or(i64::MAX));
    }
}

/// Exports what each gateway reports about itself, so that alerts need no scrape of a gateway.
struct GatewayCollector(Arc<Replica>);

impl Collector for GatewayCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        type Gauges = Family<Vec<(&'static str, String)>, Gauge>;
        let now_ms = self.0.now_ms();
        let present_ms = self.0.present_ms;
        let online = Gauges::default();
        let problem_gauges = Gauges::default();
        let restarts = Gauges::default();
        // While the reports are still being read, a gateway without one may well be online.
        let unreported_max = if self.0.lock().progress.is_all_read() { SERIES_MAX } else { 0 };
        self.0.with(|state| {
            for (gateway, reported) in state.fleet.after(None).take(SERIES_MAX) {
                let labels = vec![("gateway", gateway.to_string())];
                online.get_or_create(&labels).set(reported.is_online(now_ms, present_ms).into());
                if let Some(health) = &reported.health
                    && let Ok(count) = health.restarts.try_into()
                {
                    restarts.get_or_create(&labels).set(count);
                }
            }
            for gateway in state.unreported().take(unreported_max.saturating_sub(state.fleet.len())) {
                online.get_or_create(&vec![("gateway", gateway.to_string())]).set(0);
            }
            let all_problems = state.fleet.after(None).flat_map(|(gateway, _)| {
                problems(state, gateway, now_ms, present_ms).into_iter().map(move |problem| (gateway, problem))
            });
            for (gateway, Problem { code, severity, .. }) in all_problems.take(SERIES_MAX) {
                let labels = vec![
                    ("gateway", gateway.to_string()),
                    ("problem", code.to_string()),
                    ("severity", severity.text().to_owned()),
                ];
                problem_gauges.get_or_create(&labels).set(1);
            }
        });
        let mut encode = |family: &Gauges, name, help| {
            family.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)
        };
        encode(&online, "cloud_gateway_online", "1 while a gateway reports")?;
        encode(&problem_gauges, "cloud_gateway_problem", "1 while a gateway that is online has this problem")?;
        encode(&restarts, "cloud_gateway_restarts", "Starts of a gateway after its first")
    }
}

impl fmt::Debug for GatewayCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GatewayCollector")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::rollout::{Audience, Author, Event, EventKind, GatewayName, RolloutId, RolloutPlan};
    use tidegate_fleet::artifact::TrustStore;

    #[test]
    fn rollout_metrics_count_automatic_stops_but_not_operator_aborts() {
        let metrics = Metrics::default();
        let meters = FleetMetrics::new(&metrics);
        let mut state = ControlState::new(TrustStore::default());
        let lead = Author::Controller { term: 1, name: "cloud-a".into() };
        let operator = Author::Operator { name: "ada".into() };
        let mut log = |at_ms, by: &Author, what| {
            let event = Event { at_ms, by: by.clone(), what, based_on: None };
            state.apply_event(Some(&serde_json::to_vec(&event).unwrap())).result.unwrap();
            meters.rollouts(&state);
            let text = metrics.text().unwrap();
            ["rollouts_paused", "rollout_aborted_timestamp_seconds"].map(|name| {
                let value = text.lines().find_map(|line| line.strip_prefix(&format!("tidegate_cloud_{name} ")));
                value.unwrap().to_owned()
            })
        };
        let created = |rollout: &RolloutId| {
            let plan = RolloutPlan::default();
            let audience = Audience::default();
            let reason = String::new();
            let rollout = rollout.clone();
            EventKind::Created { rollout, revision: None.into(), model: None, plan, reason, audience, rollback: false }
        };
        log(0, &lead, EventKind::Claimed);
        for (number, by, shows) in [(1, &lead, ["0", "1"]), (2, &operator, ["0", "1"]), (3, &lead, ["0", "3"])] {
            let rollout = RolloutId::from(format!("r{number}"));
            let at_ms = number * 1000;
            log(at_ms, &operator, created(&rollout));
            log(
                at_ms,
                &operator,
                EventKind::Enrolled { rollout: rollout.clone(), gateways: vec![GatewayName::from("press-7")] },
            );
            log(at_ms, &operator, EventKind::Started { rollout: rollout.clone() });
            let paused = log(at_ms, by, EventKind::Paused { rollout: rollout.clone(), reason: String::new() });
            assert_eq!(paused[0], "1");
            assert_eq!(log(at_ms, by, EventKind::Aborted { rollout, reason: String::new() }), shows);
        }
        let draft = RolloutId::from("forgotten");
        log(4000, &operator, created(&draft));
        let aborted = log(90_000_000, &lead, EventKind::Aborted { rollout: draft, reason: String::new() });
        assert_eq!(aborted, ["0", "3"], "no gateway had begun it");
    }
}
