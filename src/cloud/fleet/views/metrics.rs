//! Defines the Prometheus metrics of the control plane.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use crate::fleet::Control;
use crate::fleet::joining::JoinError;
use crate::fleet::state::ControlState;
use crate::fleet::state::membership::Members;
use crate::fleet::state::reports::ReportedState;
use crate::fleet::state::reports::rejection::ReportRejection;
use crate::fleet::state::rollout::GatewayName;
use tidegate_common::observe::metrics::family;
use tidegate_fleet::health::Problem;
use tidegate_fleet::join::JoinReply;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabel {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PresenceLabel {
    state: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OutcomeLabel {
    result: &'static str,
}

tidegate_common::metrics! {
    /// Metrics of gateways, assignments and rollouts. Clones share their values.
    pub struct ControlMetrics {
        gateways: Family<PresenceLabel, Gauge> = "cloud_gateways", "Known gateways, by whether they are online (present) or offline (away)",
            family(["present", "away"].map(|state| PresenceLabel { state }));
        assignments: Family<OutcomeLabel, Counter> = "cloud_assignments",
            "Attempts to write an assignment to an inbox, by result",
            family(["sent", "failed"].map(|result| OutcomeLabel { result }));
        pub waiting: Gauge = "cloud_inboxes_waiting", "Inboxes whose write failed and will be retried";
        dropped: Family<ReasonLabel, Counter> = "cloud_reports_dropped", "Gateway reports that were rejected, by reason",
            family(ReportRejection::CODES.map(|reason| ReasonLabel { reason }));
        joins: Family<OutcomeLabel, Counter> = "cloud_join_requests",
            "Requests to join or to renew credentials, by result",
            family(["granted", "pending", "renamed", "refused", "limited", "failed"]
                .map(|result| OutcomeLabel { result }));
        pending: Gauge = "cloud_gateways_pending", "Gateways that wait for an operator's approval";
        clones: Gauge = "cloud_clones", "Machines that use the key of another gateway";
        active: Gauge = "cloud_rollouts_active", "Rollouts that have not finished";
        paused: Gauge = "cloud_rollouts_paused", "Active rollouts that are paused";
        aborted_s: Gauge = "cloud_rollout_aborted_timestamp_seconds",
            "Unix time at which the cloud last aborted a rollout because of failures, or 0 if it never did";
        pub leader: Gauge = "cloud_leader", "1 while this process is the rollout leader";
    }
}

impl ControlMetrics {
    /// Sets the numbers of gateways that are online and offline.
    pub fn gateways(&self, present: i64, away: i64) {
        self.gateways.get_or_create(&PresenceLabel { state: "present" }).set(present);
        self.gateways.get_or_create(&PresenceLabel { state: "away" }).set(away);
    }

    /// Counts one attempt, successful or not, to publish a gateway's desired configuration and models to its Pulsar
    /// topic.
    pub fn assigned(&self, is_sent: bool) {
        self.assignments.get_or_create(&OutcomeLabel { result: if is_sent { "sent" } else { "failed" } }).inc();
    }

    pub fn rollouts(&self, state: &ControlState) {
        let (mut active, mut paused) = (0, 0);
        for progress in state.rollouts.ids().filter_map(|id| state.rollouts.progress(id)) {
            active += i64::from(progress.stage.is_active());
            paused += i64::from(progress.paused.is_some());
        }
        self.active.set(active);
        self.paused.set(paused);
        self.aborted_s.set(i64::try_from(state.aborted_ms / 1000).unwrap_or(i64::MAX));
    }

    pub fn members(&self, members: &Members) {
        let (mut pending, mut clones) = (0, 0);
        for (_, gateway) in members.after(None) {
            pending += i64::from(gateway.needs_approval());
            clones += gateway.clones() as i64;
        }
        self.pending.set(pending);
        self.clones.set(clones);
    }

    pub fn join_answered(&self, answer: &Result<JoinReply, JoinError>) {
        let result = match answer {
            Ok(JoinReply::Granted(_)) => "granted",
            Ok(JoinReply::Pending { .. }) => "pending",
            Ok(JoinReply::Renamed { .. }) => "renamed",
            Ok(JoinReply::Refused { .. }) | Err(JoinError::Off | JoinError::Invalid(_)) => "refused",
            Err(JoinError::TooMany(_)) => "limited",
            Err(JoinError::Unavailable(_)) => "failed",
        };
        self.joins.get_or_create(&OutcomeLabel { result }).inc();
    }

    /// Counts a rejected gateway report.
    pub fn dropped(&self, reason: &'static str) {
        self.dropped.get_or_create(&ReasonLabel { reason }).inc();
    }
}

/// Exports what each gateway reports about itself, so that alerts need no scrape of a gateway.
pub struct GatewayCollector(pub Control);

/// A gauge per gateway: its name, its help text, and its value if the gateway has reported one.
type GatewayGauge = (&'static str, &'static str, fn(&ReportedState) -> Option<i64>);

/// Maximum number of gateways that get the gauges of [`GATEWAY_GAUGES`], and of problems, in one scrape.
const SERIES_MAX: usize = 5_000;
const GATEWAY_GAUGES: [GatewayGauge; 7] = [
    ("cloud_gateway_backlog_events", "Events that wait in a gateway's outbox", |seen| {
        seen.lanes.iter().fold(0_u64, |sum, lane| sum.saturating_add(lane.events)).try_into().ok()
    }),
    ("cloud_gateway_free_bytes", "Free space in a gateway's data directory", |seen| {
        seen.health.as_ref()?.free_bytes?.try_into().ok()
    }),
    ("cloud_gateway_flash_bytes_per_day", "Bytes that a gateway writes to its flash per day", |seen| {
        seen.health.as_ref()?.flash_bytes_per_day?.try_into().ok()
    }),
    ("cloud_gateway_link_bytes", "Bytes on a gateway's link since its start", |seen| {
        seen.health.as_ref()?.link_bytes.try_into().ok()
    }),
    ("cloud_gateway_certificate_expiry_timestamp_seconds", "When a gateway's first certificate expires", |seen| {
        seen.health.as_ref()?.certificate_expiry_s
    }),
    ("cloud_gateway_clock_offset_seconds", "A gateway's clock minus the cloud's", |seen| {
        Some(seen.clock_offset_ms? / 1000)
    }),
    ("cloud_gateway_restarts", "Starts of a gateway after its first", |seen| {
        seen.health.as_ref()?.restarts.try_into().ok()
    }),
];

impl Collector for GatewayCollector {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> fmt::Result {
        type Gauges = Family<Vec<(&'static str, String)>, Gauge>;
        let (now_ms, present_ms) = (self.0.now_ms(), self.0.present_ms());
        let (online, problems, gauges) =
            (Gauges::default(), Gauges::default(), GATEWAY_GAUGES.map(|_| Gauges::default()));
        self.0.with(|state| {
            let of = |gateway: &GatewayName| vec![("gateway", gateway.to_string())];
            for (gateway, seen) in state.fleet.after(None).take(SERIES_MAX) {
                online.get_or_create(&of(gateway)).set(seen.is_present(now_ms, present_ms).into());
                for (family, (.., value)) in gauges.iter().zip(GATEWAY_GAUGES) {
                    value(seen).map(|value| family.get_or_create(&of(gateway)).set(value));
                }
            }
            let all = state.fleet.after(None).flat_map(|(gateway, _)| {
                state.problems(gateway, now_ms, present_ms).into_iter().map(move |problem| (gateway, problem))
            });
            for (gateway, Problem { code, severity, .. }) in all.take(SERIES_MAX) {
                let labels = [of(gateway), vec![("problem", code), ("severity", severity.text().to_owned())]].concat();
                problems.get_or_create(&labels).set(1);
            }
        });
        let own = [
            (&online, "cloud_gateway_online", "1 while a gateway reports"),
            (&problems, "cloud_gateway_problem", "1 while a gateway that is online has this problem"),
        ];
        let reported = gauges.iter().zip(GATEWAY_GAUGES).map(|(family, (name, help, _))| (family, name, help));
        for (family, name, help) in own.into_iter().chain(reported) {
            family.encode(to.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        Ok(())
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
    use crate::fleet::state::rollout::{Audience, Author, Event, EventKind, GatewayName, RolloutId, RolloutPlan};
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_fleet::artifact::TrustStore;

    #[test]
    fn rollout_metrics_count_automatic_stops_but_not_operator_aborts() {
        let metrics = Metrics::default();
        let (meters, mut state) = (ControlMetrics::new(&metrics), ControlState::new(TrustStore::default()));
        let lead = Author::Controller { epoch: 1, name: "cloud-a".into() };
        let operator = Author::Operator { name: "ada".into() };
        let mut log = |at_ms, by: &Author, what| {
            let event = Event { at_ms, by: by.clone(), what };
            state.apply_event(Some(&serde_json::to_vec(&event).unwrap())).result.unwrap();
            meters.rollouts(&state);
            let text = metrics.text().unwrap();
            ["rollouts_paused", "rollout_aborted_timestamp_seconds"].map(|name| {
                let value = text.lines().find_map(|line| line.strip_prefix(&format!("tidegate_cloud_{name} ")));
                value.unwrap().to_owned()
            })
        };
        let created = |rollout: &RolloutId| {
            let (plan, audience, reason) = (RolloutPlan::default(), Audience::default(), String::new());
            let rollout = rollout.clone();
            EventKind::Created {
                layer: None,
                rollout,
                target: None,
                model: None,
                plan,
                reason,
                audience,
                rollback: false,
            }
        };
        log(0, &lead, EventKind::Claimed);
        for (number, by, shows) in [(1, &lead, ["0", "1"]), (2, &operator, ["0", "1"]), (3, &lead, ["0", "3"])] {
            let (rollout, at_ms) = (RolloutId::from(format!("r{number}")), number * 1000);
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
