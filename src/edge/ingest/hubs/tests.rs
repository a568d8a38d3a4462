//! Tests when the devices of a hub die, with the real forwarder and outbox.

use super::*;
use crate::mqtt::event_forwarder::EventForwarder;
use tidegate_common::formats::{Sample, Unknown};
use tidegate_config::edge::Mapping;
use tidegate_mqtt::packet::QoS;
use tidegate_storage::outbox::{Outbox, testing};

struct Rig {
    forwarder: EventForwarder,
    outbox: Outbox,
    clock: Clock,
    _dir: tempfile::TempDir,
}

impl Rig {
    fn new() -> Self {
        let (dir, mut config) = testing::config(&["telemetry"]);
        let mapping = |topic: &str| Mapping { preset: Some("zigbee2mqtt"), topic: topic.into(), ..Mapping::default() };
        config.mappings = vec![mapping("{hall}/bridge/state"), mapping("{hall}/{device}")];
        let outbox = testing::open(&config);
        let router = Router::new(&config.lanes, &outbox).unwrap();
        let (clock, _) = Clock::set_to(Clock::system().unix_ms());
        Self { forwarder: EventForwarder::new(&config, &router, clock.clone()), outbox, clock, _dir: dir }
    }

    /// Passes a message to the forwarder without storing its events, so that the outbox holds only deaths.
    fn receive(&self, bridge: &str, topic: &str, payload: &'static str) {
        let message = AppMessage::new(topic.into(), QoS::AtMostOnce, false, Bytes::from(payload));
        self.forwarder.rules().events(&self.forwarder.origin("", bridge).trusted(), &message, None).unwrap();
    }

    async fn deaths_after(&self, time_ms: i64) -> u64 {
        self.clock.skip_ms(time_ms);
        self.forwarder.hubs().store_due_deaths().await.unwrap();
        self.outbox.status().iter().map(|lane| lane.backlog_events).sum()
    }
}

#[tokio::test]
async fn will_ends_only_its_own_devices_and_only_once() {
    let rig = Rig::new();
    rig.receive("a", "north/door", "1");
    rig.receive("a", "south/lamp", "1");
    rig.receive("b", "north/pump", "1");
    rig.receive("a", "north/removed", "1");
    rig.forwarder.hubs().forget_device("removed");
    rig.receive("a", "north/bridge/state", "offline");
    assert_eq!(rig.deaths_after(GRACE_MS).await, 1);
    assert_eq!(rig.deaths_after(GRACE_MS).await, 1);
    assert_eq!(rig.forwarder.hub_problems().len(), 1);
    rig.receive("operator", "north/bridge/state", "");
    assert!(rig.forwarder.hub_problems().is_empty());
}

#[tokio::test]
async fn hubs_on_one_topic_have_different_problems() {
    let rig = Rig::new();
    for bridge in ["a", "b"] {
        rig.receive(bridge, "north/door", "1");
        rig.receive(bridge, "north/bridge/state", "offline");
        rig.deaths_after(GRACE_MS).await;
    }
    let problems = rig.forwarder.hub_problems();
    assert_ne!(problems[0].summary, problems[1].summary);
}

#[tokio::test]
async fn short_restart_of_a_hub_ends_nothing() {
    let rig = Rig::new();
    rig.receive("a", "north/door", "1");
    for (topic, payload) in [("north/bridge/state", "online"), ("north/lamp", "1")] {
        rig.receive("a", "north/bridge/state", "offline");
        assert_eq!(rig.deaths_after(GRACE_MS / 2).await, 0);
        assert!(rig.forwarder.hub_problems().is_empty());
        rig.receive("a", topic, payload);
        assert_eq!(rig.deaths_after(GRACE_MS).await, 0);
    }
}

#[tokio::test]
async fn full_table_is_reported_and_readings_cause_no_write() {
    let rig = Rig::new();
    let hubs = rig.forwarder.hubs();
    let receive_all = || (0..=HUBS_MAX).for_each(|hall| rig.receive("a", &format!("{hall}/door"), "1"));
    receive_all();
    hubs.save().await;
    receive_all();
    assert!(!hubs.table.lock().is_unsaved);
    assert_eq!(rig.forwarder.hub_problems()[0].code, tidegate_fleet::problem::ProblemCode::HubsLimited);
}

#[test]
fn hubs_file_keeps_its_format() {
    Sample::named("hubs.json").check_state_file::<Table>(FORMAT, Unknown::FieldsIgnored);
}
