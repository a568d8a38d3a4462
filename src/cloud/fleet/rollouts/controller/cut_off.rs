//! Tests the decisions of a cloud process during and after an outage of the reports topic.

use super::*;
use crate::fleet::state::rollout::{Audience, Event, RolloutPlan};
use crate::topics::{Entry, EntryId};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::CloudConfig;
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::report::{self, RunningConfig};

const NOW_MS: i64 = 1_800_000_000_000;
const HOUR_MS: u64 = 3_600_000;
const DAY: Duration = Duration::from_secs(86_400);

/// Returns a control plane whose tasks never run; the tests supply their inputs.
fn control() -> Control {
    let (clock, mut config) = (Clock::set_to(NOW_MS).0, CloudConfig::default());
    config.control.absent_after = DAY;
    Control::start(&Tasks::new(), &config, Default::default(), &clock, &Metrics::default()).unwrap()
}

fn log(control: &Control, at_ms: u64, what: EventKind) {
    let event = Event { at_ms, by: Author::Operator { name: "anna".into() }, what };
    control.lock().state.apply_event(Some(&serde_json::to_vec(&event).unwrap())).result.unwrap();
}

/// Starts a rollout to `gateway` only.
fn roll_out(control: &Control, at_ms: u64, rollout: &RolloutId, gateway: &GatewayName) {
    let mut plan = RolloutPlan::default();
    plan.waves.iter_mut().for_each(|wave| wave.soak_ms = 0);
    let (id, reason, audience) = (rollout.clone(), String::new(), Audience::default());
    for what in [
        EventKind::Created {
            layer: None,
            rollout: id,
            target: None,
            model: None,
            plan,
            reason,
            audience,
            rollback: false,
        },
        EventKind::Enrolled { rollout: rollout.clone(), gateways: vec![gateway.clone()] },
        EventKind::Started { rollout: rollout.clone() },
    ] {
        log(control, at_ms, what);
    }
}

/// Simulates a report reader that caught up and then lost the topic.
fn cut_off(control: &Control) {
    control.caught_up(REPORTS);
    control.set_problem(REPORTS, "the broker is away".to_owned());
}

#[tokio::test]
async fn wave_does_not_advance_while_reports_cannot_be_read() {
    let (control, rollout, gateway) = (control(), RolloutId::from("r"), GatewayName::from("press-7"));
    roll_out(&control, 1, &rollout, &gateway);
    let told = GatewayVerdict { gateway, number: 3, model: None, verdict: Verdict::Success, reason: String::new() };
    log(&control, 1, EventKind::Reported { reports: vec![told] });
    let mut watch = ControllerMemory::default();
    cut_off(&control);
    assert_eq!(control.due_events(&mut watch, 1), []);
    control.caught_up(REPORTS);
    assert_eq!(control.due_events(&mut watch, 1), [EventKind::Advanced { rollout, wave: 1 }]);
}

/// Topics can move between brokers several times while a gateway is offline.
#[tokio::test]
async fn rollout_marks_day_long_offline_gateway_absent_despite_report_topic_interruptions() {
    let (control, rollout, gateway) = (control(), RolloutId::from("r"), GatewayName::from("press-7"));
    let ago = |time: Duration| Instant::now().checked_sub(time);
    roll_out(&control, NOW_MS as u64 - 25 * HOUR_MS, &rollout, &gateway);
    control.caught_up(REPORTS);
    control.lock().topics[REPORTS].since = ago(2 * DAY);
    control.set_problem(REPORTS, "the topic moves".to_owned());
    let mut watch = ControllerMemory { reports_since: ago(2 * DAY), ..ControllerMemory::default() };
    assert_eq!(control.due_events(&mut watch, 1), []);
    control.caught_up(REPORTS);
    assert_eq!(control.due_events(&mut watch, 1), [], "it may have spoken with a wrong clock, and speaks again");
    watch.reports_since = ago(REPORT_GAP_GRACE);
    assert_eq!(control.due_events(&mut watch, 1), [EventKind::Absent { rollout, gateways: vec![gateway] }]);
}

#[tokio::test]
async fn stale_report_read_after_outage_does_not_mark_gateway_present() {
    for was_read in [false, true] {
        let (control, gateway) = (control(), GatewayName::from("press-7"));
        control.lock().state.join_for_test("press-7", 1);
        if was_read {
            cut_off(&control);
        }
        let said = report::GatewayReport {
            gateway: "press-7".into(),
            incarnation: "0".into(),
            process: String::new(),
            at_ms: None,
            software: "1".into(),
            committed: RunningConfig { epoch: 0, number: 0, sha256: None },
            trial: None,
            accepted: None,
            progress: Vec::new(),
            what: report::ReportBody::Present {
                uptime_s: 1,
                next_s: 60,
                lanes: Vec::new(),
                models: Vec::new(),
                health: None,
            },
        };
        let entry = Entry {
            position: EntryId { ledger: 1, entry: 1 },
            key: Some("press-7".to_owned()),
            properties: Vec::new(),
            published_ms: NOW_MS as u64 - HOUR_MS,
            sequence_id: 0,
            payload: Some(said.message(Some(&SecretKey::from_seed(&[1; 32]).unwrap()))),
        };
        let present_ms = control.present_ms();
        let is_there =
            || control.with(|state| state.fleet.get(&gateway).unwrap().is_present(NOW_MS as u64, present_ms));
        control.handle_report(0, entry.clone());
        assert!(!is_there(), "it was an hour ago");
        control.caught_up(REPORTS);
        control.handle_report(0, entry);
        assert!(is_there(), "it speaks now, and its clock is behind");
    }
}

#[tokio::test]
async fn dropped_reports_metric_ignores_gateway_reports_from_before_cloud_start() {
    let (clock, metrics) = (Clock::set_to(NOW_MS).0, Metrics::default());
    let control = Control::start(&Tasks::new(), &CloudConfig::default(), Default::default(), &clock, &metrics).unwrap();
    let (position, properties) = (EntryId { ledger: 1, entry: 1 }, Vec::new());
    let entry = Entry { position, key: None, properties, published_ms: NOW_MS as u64, sequence_id: 0, payload: None };
    let counted = |count: u8| {
        control.handle_report(0, entry.clone());
        let line = format!("tidegate_cloud_reports_dropped_total{{reason=\"unreadable\"}} {count}\n");
        metrics.text().unwrap().contains(&line)
    };
    assert!(counted(0), "it lay there before this process began");
    cut_off(&control);
    assert!(counted(1), "it came while this process had lost the topic");
}
