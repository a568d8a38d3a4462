//! Tests that a configuration on trial does not harm events accepted before the trial.

use std::sync::Arc;

use super::RunningEdge;
use crate::agents::config::gateway::Reconfigurable as _;
use crate::run::{Components, summaries};
use tidegate_common::event::Event;
use tidegate_common::event::testing::sample;
use tidegate_common::observe::logs::Logs;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::status::Links;
use tidegate_common::security::certificates::ClientCertificateMonitor;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::{Bridge, OnFull};
use tidegate_identity::Authenticator;
use tidegate_ingest::http_settings::Settings;
use tidegate_ingest::listeners::{Listeners, LocalSockets};
use tidegate_storage::outbox::{AppendError, testing};
use tidegate_uplink::{AddressAllowlist, Uplink};

const MIB: u64 = 1 << 20;

/// Starts a gateway with `config` and no Pulsar.
fn running(config: &EdgeConfig) -> RunningEdge {
    let clock = Clock::system();
    let metrics = Metrics::default();
    let tasks = Tasks::new();
    let Components { outbox, router, broker, forwarder, bridges, modbus, inference, alerts, .. } =
        Components::open(config, &clock, &metrics, &tasks, &Authenticator::open()).unwrap();
    RunningEdge {
        summaries: summaries(config, &outbox, &router, &alerts, &Links::default(), &clock),
        listeners: Listeners::open(&tasks, config, LocalSockets::default()),
        outbox,
        router,
        forwarder,
        uplink: Uplink::new(Links::default(), clock.clone(), &metrics),
        bridges,
        modbus,
        clock,
        inference,
        alerts,
        authenticator: Authenticator::open(),
        broker,
        certificates: ClientCertificateMonitor::start(&tasks, &metrics),
        http: Settings::new(&config.http),
        logs: Logs::none(),
        tasks: tasks.clone(),
        uplink_tasks: tasks,
        config: config.clone(),
        allowlist: AddressAllowlist::All,
        on_trial: None,
        probes: Arc::default(),
        partly_applied: false,
    }
}

/// Sends more than the outbox can hold. Returns the number of events evicted since it was opened, and the amount it
/// holds.
async fn overfill(live: &RunningEdge) -> (u64, u64) {
    let writer = live.outbox.writer("a").unwrap();
    for _ in 0..100 {
        let event = Event { id_is_ours: true, data: vec![b'x'; 10_000].into(), ..sample("x") };
        match writer.append(vec![event; 20]).await {
            Ok(_) => {}
            Err(AppendError::Full { .. }) => break,
            Err(e) => panic!("{e}"),
        }
    }
    let lane = live.outbox.status().remove(0);
    (lane.lost.iter().map(|(_, events)| events).sum(), lane.disk_bytes)
}

#[tokio::test]
async fn eviction_policy_of_pushed_document_takes_effect_only_after_commit() {
    let (_dir, mut refuses) = testing::config(&["a"]);
    refuses.http.listen.set_port(0);
    refuses.mqtt.listen = None;
    refuses.outbox.max_bytes = 16 * MIB;
    let mut drops = refuses.clone();
    drops.outbox.max_bytes = 8 * MIB;
    (drops.lanes[0].on_full, drops.lanes[0].max_bytes) = (OnFull::DropOldest, Some(7 * MIB));

    let mut live = running(&refuses);
    live.apply_provisionally(drops.clone()).await.unwrap();
    let (lost, held) = overfill(&live).await;
    assert!(lost == 0 && held > 8 * MIB, "on trial: {lost} lost, {held} bytes held");
    live.apply(refuses.clone(), AddressAllowlist::All).await.unwrap();
    assert_eq!(overfill(&live).await.0, 0, "undone");
    live.apply_provisionally(drops.clone()).await.unwrap();
    live.commit().await.unwrap();
    let (kept, _) = overfill(&live).await;
    assert!(kept > 0, "kept");

    // A policy that rejects events when full also ends when its trial is reverted.
    live.apply_provisionally(refuses).await.unwrap();
    let (on_trial, _) = overfill(&live).await;
    live.apply(drops, AddressAllowlist::All).await.unwrap();
    let (undone, _) = overfill(&live).await;
    assert!(kept < on_trial && on_trial < undone, "{kept}, {on_trial}, {undone} lost");
}

#[tokio::test]
async fn failed_reload_keeps_the_document_on_trial() {
    let (dir, mut local) = testing::config(&["a"]);
    local.http.listen.set_port(0);
    local.mqtt.listen = None;
    let mut pushed = local.clone();
    pushed.lanes[0].on_full = OnFull::DropOldest;
    let mut reloaded = pushed.clone();
    reloaded.identity.jwt_key_file = Some(dir.path().join("missing.pem"));

    let mut live = running(&local);
    live.apply_provisionally(pushed).await.unwrap();
    live.apply_provisionally(reloaded).await.unwrap_err();
    live.commit().await.unwrap();
    assert_eq!(live.config.lanes[0].on_full, OnFull::DropOldest);
}

#[tokio::test]
async fn removed_bridge_is_not_reported_as_down() {
    let (_dir, without) = testing::config(&["a"]);
    let bridge = Bridge { name: "hall".to_owned(), url: "mqtt://127.0.0.1:1".to_owned(), ..Bridge::default() };
    let with = EdgeConfig { bridges: vec![bridge], ..without.clone() };
    let metrics = Metrics::default();
    let tasks = Tasks::new();
    let Components { mut bridges, .. } =
        Components::open(&with, &Clock::system(), &metrics, &tasks, &Authenticator::open()).unwrap();
    let is_down = || metrics.text().unwrap().contains("tidegate_bridge_connected{bridge=\"hall\"} 0");
    bridges.configure(&tasks, &with).await;
    assert!(is_down());
    bridges.configure(&tasks, &without).await;
    assert!(!is_down());
}
