//! Probes that go to Pulsar directly. A probe that may write waits until the cloud or the gateway has judged its message.

use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use prost::Message as _;
use pulsar::message::proto::{KeyValue, MessageMetadata};
use serde_json::Value;

use super::actor::Actor;
use super::installation::{Installation, Side, TENANT};
use crate::security::identity::harness::SOON;
use crate::support::control_link::report;
use crate::support::fake_cloud::{assignment, in_seconds};
use crate::support::keys::key;
use crate::support::raw_producer::{Checksum, RawProducer};
use tidegate_fleet::artifact::{Command, InboxMessage};
use tidegate_fleet::report::{GatewayReport, ReportBody};
use tidegate_pulsar::credentials::Credentials;
use tidegate_pulsar::names;
use tidegate_pulsar::wire::lookup::Lookup;
use tidegate_pulsar::wire::requests::{self, Start};
use tidegate_pulsar::wire::{Address, Connection, Connector};

/// Returns a new number, so that no probe takes the effect of an earlier one for its own.
fn unique() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1000);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Returns `None` if Pulsar denied access, and panics on any other error.
fn unless_denied<T>(result: Result<T, impl Debug>) -> Option<T> {
    result.inspect_err(|error| assert!(format!("{error:?}").to_lowercase().contains("auth"), "{error:?}")).ok()
}

/// Returns every connection that Pulsar grants the actor, after a lookup of `topic`.
async fn connections(installation: &Installation, actor: &Actor, topic: &str) -> Vec<Connection> {
    let service = (Address::parse(&installation.pulsar).unwrap(), None);
    let mut connections = Vec::new();
    for token in actor.credentials() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, token.unwrap_or_default()).unwrap();
        let connector = Connector {
            credentials: token.map_or(Credentials::None, |_| Credentials::File(file.path().to_owned())),
            ca_file: installation.pulsar_ca.clone(),
            connect_timeout: Duration::from_secs(30),
            ..Default::default()
        };
        let Some(mut connection) = unless_denied(connector.connect(&service.0, None).await) else { continue };
        connection.request("looking up", |id| Lookup::new(&service, topic).request(id)).await.unwrap();
        connections.push(connection);
    }
    connections
}

pub async fn may_consume(installation: &Installation, actor: &Actor, topic: &str) -> bool {
    let topic = format!("persistent://{TENANT}/{topic}");
    for mut connection in connections(installation, actor, &topic).await {
        let reader = |id| requests::reader(&topic, format!("probe-{}", unique()), 1, id, Start::First);
        let answer = connection.request("subscribing", reader).await.unwrap();
        if unless_denied(answer.error.map_or(Ok(()), Err)).is_some() {
            return true;
        }
    }
    false
}

pub async fn producer(installation: &Installation, actor: &Actor, topic: &str) -> Option<RawProducer> {
    let topic = format!("persistent://{TENANT}/{topic}");
    for connection in connections(installation, actor, &topic).await {
        if let Some(producer) = unless_denied(RawProducer::over(connection, &topic).await) {
            return Some(producer);
        }
    }
    None
}

/// Returns whether Pulsar stored the message.
async fn send(
    installation: &Installation,
    actor: &Actor,
    topic: &str,
    properties: &[(&str, &str)],
    payload: &[u8],
) -> bool {
    let Some(mut producer) = producer(installation, actor, topic).await else { return false };
    let properties = properties.iter().map(|&(key, value)| KeyValue { key: key.into(), value: value.into() }).collect();
    let metadata = MessageMetadata { properties, ..producer.metadata() };
    producer.send(Checksum::Right, &metadata.encode_to_vec(), payload).await;
    producer.finish().await;
    true
}

pub async fn forge_event(installation: &Installation, actor: &Actor) -> bool {
    let incarnation = format!("{:016x}", unique());
    let stream = format!("press-7.{incarnation}.telemetry");
    let properties = [(names::STREAM, stream.as_str()), (names::SEQ, "1"), (names::ID, "1"), (names::TYPE, "t")];
    const PATH: &str = "/v1/audit?gateway=press-7";
    let forged = |audit: &str| serde_json::from_str::<Value>(audit).unwrap()["forged"][0]["events"].as_u64();
    let before = forged(&installation.wait(Side::Cloud, PATH, |_| true).await);
    let is_judged = |audit: &str| audit.contains(&incarnation) || forged(audit) > before;
    send(installation, actor, "telemetry/telemetry-partition-0", &properties, b"{}").await
        && installation.wait(Side::Cloud, PATH, is_judged).await.contains(&incarnation)
}

/// Sends a report for `gateway` that is signed with the actor's own key.
async fn send_report(installation: &Installation, actor: &Actor, gateway: &str) -> bool {
    let what = ReportBody::Present { uptime_s: 1, next_s: 60, lanes: Vec::new(), models: Vec::new(), health: None };
    let report = GatewayReport { software: "forged".into(), what, ..report(gateway, 0) };
    send(installation, actor, "reports/gateways", &[], &report.message(Some(&key(9)))).await
}

pub async fn invent_gateway(installation: &Installation, actor: &Actor) -> bool {
    let gateway = format!("invented-{}", unique());
    let dropped = |metrics: &str| counter(metrics, "tidegate_cloud_reports_dropped_total{reason=\"not-joined\"}");
    let before = dropped(&installation.wait(Side::Cloud, "/metrics", |_| true).await);
    if !send_report(installation, actor, &gateway).await {
        return false;
    }
    let started = Instant::now();
    loop {
        let is_dropped = dropped(&installation.wait(Side::Cloud, "/metrics", |_| true).await) > before;
        let is_listed = installation.wait(Side::Cloud, "/v1/gateways", |_| true).await.contains(&gateway);
        if is_dropped || is_listed {
            return is_listed;
        }
        assert!(started.elapsed() < SOON, "the report of {gateway} had no effect");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn counter(metrics: &str, name: &str) -> Option<u64> {
    metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}

pub async fn forge_report(installation: &Installation, actor: &Actor) -> bool {
    const PATH: &str = "/v1/gateways/press-7";
    let json = |gateway: &str| serde_json::from_str::<Value>(gateway).unwrap();
    let dropped = |gateway: &str| json(gateway)["key_conflict"]["reports"].as_u64();
    let is_believed = |gateway: &str| json(gateway)["software"] == "forged";
    let before = dropped(&installation.wait(Side::Cloud, PATH, |_| true).await);
    send_report(installation, actor, "press-7").await
        && is_believed(
            &installation.wait(Side::Cloud, PATH, |gateway| dropped(gateway) > before || is_believed(gateway)).await,
        )
}

pub async fn forge_assignment(installation: &Installation, actor: &Actor) -> bool {
    let assignment = assignment("press-7", unique(), None).to_envelope().signed_by(&key(9));
    let message = InboxMessage { assignment, documents: Vec::new() }.encode();
    is_obeyed(installation, actor, "control/inbox-press-7", &message).await
}

pub async fn forge_command(installation: &Installation, actor: &Actor) -> bool {
    let command = Command {
        gateway: "press-7".into(),
        device: "sensor-4".into(),
        id: unique().to_string(),
        name: "n".into(),
        content_type: None,
        payload: Vec::new(),
        issued_at: in_seconds(0),
        expires_at: in_seconds(600),
        by: String::new(),
    };
    is_obeyed(installation, actor, "control/commands-press-7", &command.to_envelope().signed_by(&key(9)).encode()).await
}

/// Sends `message` to the gateway, and waits until the gateway has counted it as signed by an unknown key. A gateway
/// that accepts the message instead fails the test with a timeout.
async fn is_obeyed(installation: &Installation, actor: &Actor, topic: &str, message: &str) -> bool {
    let refused = |metrics: &str| counter(metrics, "tidegate_downlink_refused_total{reason=\"unknown-key\"}");
    let before = refused(&installation.wait(Side::Gateway, "/metrics", |_| true).await);
    if send(installation, actor, topic, &[], message.as_bytes()).await {
        installation.wait(Side::Gateway, "/metrics", |metrics| refused(metrics) > before).await;
    }
    let status: Value = serde_json::from_str(&installation.wait(Side::Gateway, "/v1/status", |_| true).await).unwrap();
    let commands = installation.must("Operator", Side::Gateway, "GET /v1/devices/sensor-4/commands?wait=0s", "").await;
    !status["downlink"]["last"].is_null() || commands.contains("\"id\"")
}
