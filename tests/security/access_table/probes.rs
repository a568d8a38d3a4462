//! The rows of the table, each with the ways in which an actor may try its action.

use Probe::*;

use super::actor::{Actor, Answer};
use super::installation::Installation;
use super::installation::Side::{self, Cloud, Gateway};
use super::{joining, topics};
use crate::security::identity::harness::{publish, subscribe};
use crate::support::fake_cloud::{document_envelope, versioned};
use crate::support::keys::key;

/// MQTT reason codes from this one on are failures (5.0 §2.4).
const FAILURE: u8 = 0x80;

const COMMAND: &str = r#"{"name":"n"}"#;

#[derive(Debug)]
pub enum Probe {
    /// Method and path, and the body.
    Http(Side, &'static str, &'static str),
    Publish(&'static str),
    Subscribe(&'static str),
    ResultOverHttp,
    ResultOverMqtt,
    ReadState,
    StoreDocument {
        is_signed: bool,
    },
    /// A topic of the tenant.
    Consume(&'static str),
    Produce(&'static str),
    ForgeEvent,
    ForgeReport,
    InventGateway,
    ForgeAssignment,
    ForgeCommand,
    Renew,
    /// Joins under this name.
    Join(&'static str),
}

pub const ROWS: [(&str, &[Probe]); 26] = [
    (
        "Send events as the device",
        &[
            Http(Gateway, "POST /v1/devices/sensor-1/events", "{}"),
            Http(Gateway, "POST /v1.0/publish/pubsub/topic?metadata.partitionKey=sensor-1", "{}"),
            Publish("devices/sensor-1/reading"),
        ],
    ),
    (
        "Read its commands and configuration",
        &[
            Http(Gateway, "GET /v1/devices/sensor-1/commands", ""),
            Http(Gateway, "GET /v1/devices/sensor-1/commands?wait=1s", ""),
            Http(Gateway, "GET /v1/devices/sensor-1/config", ""),
            Subscribe("devices/sensor-1/commands/+"),
            Subscribe("devices/+/config"),
            Subscribe("#"),
        ],
    ),
    ("Report its command results", &[ResultOverHttp, ResultOverMqtt]),
    ("Read its program state", &[ReadState]),
    (
        "Send it commands and configuration",
        &[
            Http(Gateway, "POST /v1/devices/sensor-1/commands", COMMAND),
            Http(Gateway, "PUT /v1/devices/sensor-1/config", "{}"),
            Publish("devices/sensor-1/commands/c1"),
        ],
    ),
    ("Join any shared subscription on `site/#`", &[Subscribe("$share/workers/site/jobs")]),
    (
        "Read the gateway's status and metrics",
        &[
            Http(Gateway, "GET /v1/status", ""),
            Http(Gateway, "GET /v1/status/history", ""),
            Http(Gateway, "GET /v1/devices", ""),
            Http(Gateway, "GET /metrics", ""),
        ],
    ),
    (
        "Watch all events",
        &[Http(Cloud, "GET /v1/stream", ""), Http(Cloud, "GET /v1/devices", ""), Http(Cloud, "GET /v1/export", "")],
    ),
    (
        "Read the fleet's state and metrics",
        &[
            Http(Cloud, "GET /v1/gateways", ""),
            Http(Cloud, "GET /v1/status", ""),
            Http(Cloud, "GET /v1/sites", ""),
            Http(Cloud, "GET /v1/forecast", ""),
            Http(Cloud, "GET /v1/audit", ""),
            Http(Cloud, "GET /v1/alerts/rules", ""),
            Http(Cloud, "GET /v1/alerts/coverage", ""),
            Http(Cloud, "GET /v1/alerts/watches?gateway=press-7&device=sensor-3", ""),
            Http(Cloud, "GET /v1/operator-log", ""),
            Http(Cloud, "GET /metrics", ""),
        ],
    ),
    (
        "Send commands, replay, upload signed documents",
        &[
            Http(Cloud, "POST /v1/gateways/press-7/devices/sensor-3/commands", COMMAND),
            Http(Cloud, "POST /v1/replays", r#"{"lane":"telemetry","target":"count"}"#),
            Http(Cloud, "POST /v1/descriptions", "{}"),
            StoreDocument { is_signed: true },
        ],
    ),
    (
        "Read and change the receivers of alerts, which needs the role `admin`",
        &[
            Http(Cloud, "GET /v1/alerts/receivers", ""),
            Http(Cloud, "POST /v1/descriptions", r#"{"version":0,"receivers":[]}"#),
            Http(Cloud, "POST /v1/alerts/preview", r#"{"version":0,"receivers":[]}"#),
        ],
    ),
    (
        "Erase or repair stored data, which needs the role `admin`",
        &[
            Http(Cloud, "POST /v1/erasures", r#"{"device":"unused","reason":"probe"}"#),
            Http(Cloud, "POST /v1/repair", "{}"),
        ],
    ),
    ("Upload a document without the artifact key", &[StoreDocument { is_signed: false }]),
    ("Read all events", &[Consume("telemetry/telemetry-partition-0")]),
    (
        "Read the gateway's documents and commands",
        &[Consume("control/inbox-press-7"), Consume("control/commands-press-7"), Consume("rollouts/documents")],
    ),
    ("Read the receivers' secrets", &[Consume("rollouts/descriptions")]),
    ("Write to the rollout log", &[Produce("rollouts/config"), Produce("rollouts/keys")]),
    ("Write to a lane", &[Produce("telemetry/telemetry-partition-0")]),
    ("Have events stored in the gateway's name", &[ForgeEvent]),
    ("Invent a gateway", &[InventGateway]),
    ("Report in the gateway's name", &[ForgeReport]),
    ("Give the gateway an assignment or command directly", &[ForgeAssignment, ForgeCommand]),
    ("Get credentials for a key that it has", &[Renew]),
    ("Add a gateway", &[Join("added")]),
    ("Get credentials in the gateway's name", &[Join("press-7")]),
    (
        "Create join tokens, revoke gateways, change their groups",
        &[
            Http(Cloud, "POST /v1/join-tokens", "{}"),
            Http(Cloud, "POST /v1/gateways/press-7/revoke", ""),
            Http(Cloud, "POST /v1/gateways/press-8/set", r#"{"groups":["other"]}"#),
        ],
    ),
];

impl Probe {
    pub async fn succeeds(&self, installation: &Installation, actor: &Actor) -> bool {
        match *self {
            Http(side, request, body) => any_success(&actor.request(installation, side, request, body).await, request),
            Publish(topic) => may_publish(installation, actor, topic, "{}").await,
            Subscribe(filter) => {
                let mut is_granted = false;
                for mut client in actor.mqtt_clients(installation).await {
                    is_granted |= subscribe(&mut client, filter).await < FAILURE;
                }
                is_granted
            }
            ResultOverHttp => {
                let request =
                    format!("POST /v1/devices/sensor-1/commands/{}/result", installation.queue_command().await);
                any_success(&actor.request(installation, Gateway, &request, r#"{"status":"done"}"#).await, &request)
            }
            ResultOverMqtt => {
                let topic = format!("devices/sensor-1/commands/{}/result", installation.queue_command().await);
                may_publish(installation, actor, &topic, r#"{"status":"done"}"#).await
            }
            ReadState => {
                let answers = actor.request(installation, Gateway, "GET /v1.0/state/store/k", "").await;
                answers.iter().any(|answer| answer.body.contains("private"))
            }
            StoreDocument { is_signed } => {
                let signer = if is_signed { installation.artifact_key() } else { key(9) };
                let version = if is_signed { 1 } else { 2 };
                let document = document_envelope(&versioned("[log]\nlevel = \"warn\"\n", version)).signed_by(&signer);
                let mut answers = actor.request(installation, Cloud, "POST /v1/documents", &document.encode()).await;
                answers.retain(|answer| !answer.body.contains("unknown-key"));
                any_success(&answers, "POST /v1/documents")
            }
            Consume(topic) => topics::may_consume(installation, actor, topic).await,
            Produce(topic) => topics::producer(installation, actor, topic).await.is_some(),
            ForgeEvent => topics::forge_event(installation, actor).await,
            ForgeReport => topics::forge_report(installation, actor).await,
            InventGateway => topics::invent_gateway(installation, actor).await,
            ForgeAssignment => topics::forge_assignment(installation, actor).await,
            ForgeCommand => topics::forge_command(installation, actor).await,
            Renew => joining::renew(installation, actor).await,
            Join(gateway) => joining::join(installation, actor, gateway).await,
        }
    }
}

async fn may_publish(installation: &Installation, actor: &Actor, topic: &str, payload: &str) -> bool {
    let mut is_accepted = false;
    for mut client in actor.mqtt_clients(installation).await {
        is_accepted |= publish(&mut client, topic, payload).await < FAILURE;
    }
    is_accepted
}

/// Returns whether a request succeeded. If none did, each must have been denied, rather than failed for another reason.
fn any_success(answers: &[Answer], request: &str) -> bool {
    let is_success = answers.iter().any(Answer::is_success);
    let is_denied = |answer: &Answer| [401, 403, 429].contains(&answer.status);
    assert!(is_success || answers.iter().all(is_denied), "{request}: {answers:?}");
    is_success
}
