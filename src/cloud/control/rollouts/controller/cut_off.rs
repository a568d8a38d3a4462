//! Tests the decisions of a cloud process during and after an outage of the reports topic.

use super::*;
use crate::state::rollout::{Audience, GatewayName, GatewayVerdict, RolloutId, RolloutPlan, Verdict};
use crate::topics::{ReaderId, TopicInputs};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::report::{self, RunningConfig};
use tidegate_topics::{Entry, EntryId};

const NOW_MS: i64 = 1_800_000_000_000;
const HOUR_MS: u64 = 3_600_000;
const DAY: Duration = Duration::from_secs(86_400);

const REPORTS: ReaderId = ReaderId::Reports { partition: 0 };

/// Returns topics that nobody reads. The tests supply their entries.
fn open_topics(metrics: &Metrics) -> ControlTopics {
    let (clock, _) = Clock::set_to(NOW_MS);
    ControlTopics::open(&Tasks::new(), &CloudConfig::default(), TopicInputs::default(), &clock, metrics).unwrap()
}

fn controller(topics: &ControlTopics) -> Controller {
    let mut config = CloudConfig::default();
    config.control.absent_after = DAY;
    Controller::new(topics, &config)
}

fn log(topics: &ControlTopics, at_ms: u64, what: EventKind) {
    let event = Event { at_ms, by: Author::Operator { name: "anna".into() }, what, based_on: None };
    topics.replica.lock().state.apply_event(Some(&serde_json::to_vec(&event).unwrap())).result.unwrap();
}

/// Starts a rollout to `gateway` only.
fn roll_out(topics: &ControlTopics, at_ms: u64, rollout: &RolloutId, gateway: &GatewayName) {
    let mut plan = RolloutPlan::default();
    plan.waves.iter_mut().for_each(|wave| wave.soak_ms = 0);
    let id = rollout.clone();
    let reason = String::new();
    let audience = Audience::default();
    for what in [
        EventKind::Created { rollout: id, revision: None.into(), model: None, plan, reason, audience, rollback: false },
        EventKind::Enrolled { rollout: rollout.clone(), gateways: vec![gateway.clone()] },
        EventKind::Started { rollout: rollout.clone() },
    ] {
        log(topics, at_ms, what);
    }
}

/// Simulates a report reader that caught up and then lost the topic.
fn cut_off(topics: &ControlTopics) {
    topics.replica.caught_up(REPORTS);
    topics.replica.set_problem(REPORTS, "the broker is away".to_owned());
}

#[tokio::test]
async fn wave_does_not_advance_while_reports_cannot_be_read() {
    let topics = open_topics(&Metrics::default());
    let rollout = RolloutId::from("r");
    let gateway = GatewayName::from("press-7");
    roll_out(&topics, 1, &rollout, &gateway);
    let told = GatewayVerdict {
        gateway,
        number: 3,
        model: None,
        verdict: Verdict::Success,
        code: String::new(),
        reason: String::new(),
    };
    log(&topics, 1, EventKind::Reported { reports: vec![told] });
    let mut memory = ControllerMemory::default();
    cut_off(&topics);
    assert_eq!(controller(&topics).due_events(&mut memory, 1), []);
    topics.replica.caught_up(REPORTS);
    assert_eq!(controller(&topics).due_events(&mut memory, 1), [EventKind::Advanced { rollout, wave: 1 }]);
}

/// Topics can move between brokers several times while a gateway is offline.
#[tokio::test]
async fn rollout_marks_day_long_offline_gateway_absent_despite_report_topic_interruptions() {
    let topics = open_topics(&Metrics::default());
    let rollout = RolloutId::from("r");
    let gateway = GatewayName::from("press-7");
    let ago = |time: Duration| Instant::now().checked_sub(time);
    roll_out(&topics, NOW_MS as u64 - 25 * HOUR_MS, &rollout, &gateway);
    topics.replica.caught_up(REPORTS);
    topics.replica.lock().progress.reports[0].since = ago(2 * DAY);
    topics.replica.set_problem(REPORTS, "the topic moves".to_owned());
    let mut memory = ControllerMemory { last_caught_up_at: ago(2 * DAY), ..ControllerMemory::default() };
    assert_eq!(controller(&topics).due_events(&mut memory, 1), []);
    topics.replica.caught_up(REPORTS);
    assert_eq!(
        controller(&topics).due_events(&mut memory, 1),
        [],
        "it may have spoken with a wrong clock, and speaks again"
    );
    memory.last_caught_up_at = ago(REPORT_GAP_GRACE);
    assert_eq!(
        controller(&topics).due_events(&mut memory, 1),
        [EventKind::Absent { rollout, gateways: vec![gateway] }]
    );
}

#[tokio::test]
async fn stale_report_read_after_outage_does_not_mark_gateway_present() {
    for was_read in [false, true] {
        let topics = open_topics(&Metrics::default());
        let gateway = GatewayName::from("press-7");
        topics.replica.lock().state.join_for_test("press-7", 1);
        if was_read {
            cut_off(&topics);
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
        let present_ms = topics.replica.present_ms;
        let is_there =
            || topics.replica.with(|state| state.fleet.get(&gateway).unwrap().is_present(NOW_MS as u64, present_ms));
        topics.reports.apply(0, &entry);
        assert!(!is_there(), "it was an hour ago");
        topics.replica.caught_up(REPORTS);
        topics.reports.apply(0, &entry);
        assert!(is_there(), "it speaks now, and its clock is behind");
    }
}

#[tokio::test]
async fn dropped_reports_metric_ignores_gateway_reports_from_before_cloud_start() {
    let metrics = Metrics::default();
    let topics = open_topics(&metrics);
    let position = EntryId { ledger: 1, entry: 1 };
    let properties = Vec::new();
    let entry = Entry { position, key: None, properties, published_ms: NOW_MS as u64, sequence_id: 0, payload: None };
    let counted = |count: u8| {
        topics.reports.apply(0, &entry);
        let line = format!("tidegate_cloud_reports_dropped_total{{reason=\"unreadable\"}} {count}\n");
        metrics.text().unwrap().contains(&line)
    };
    assert!(counted(0), "it lay there before this process began");
    cut_off(&topics);
    assert!(counted(1), "it came while this process had lost the topic");
}
