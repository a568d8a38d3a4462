//! Generates `openapi.json` from the route table, the types of the bodies and the descriptions below.
//!
//! Run `TIDEGATE_REWRITE_OPENAPI=1 cargo test --lib openapi` to update the file. `tests/fleet/control/openapi.rs`
//! checks the responses of a running process against it.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::audit::{ActionRequest, AuditResponse};
use super::operators::{Operator, Role};
use super::response::{PAGE_MAX, PATHS};
use super::routes::{BodyKind, OPERATOR, ROUTES, Route};
use super::{Status, operator_log};
use crate::alerts::AlertsView;
use crate::fleet::joining::approval::UnknownKeyList;
use crate::fleet::joining::gateway_changes::{
    ApproveRequest, GatewayChange, JoinTokenRequest, ReplaceRequest, SetRequest, TokenRevocation, TokenView,
};
use crate::fleet::models::assignment::{AssignRequest, ModelRolloutRequest};
use crate::fleet::models::views::VersionView;
use crate::fleet::requests::commands::{ActionRequest, CommandRequest};
use crate::fleet::rollouts::operator_requests::{RolloutActionRequest, RolloutRequest};
use crate::fleet::views::gateway::GatewayView;
use crate::fleet::views::{DocumentView, RolloutLogView, RolloutView};
use crate::history::query::{Chart, DevicePage, EventPage};
use crate::replay::{ReplayRequest, ReplayView};
use tidegate_common::openapi::{self, AddSchema, content, reference};
use tidegate_common::{schema_types, untyped_bodies};
use tidegate_fleet::artifact::request::AnswerPart;
use tidegate_fleet::artifact::{Mode, Sha256Digest};
use tidegate_fleet::join::{Greeting, JoinReply};

/// The API operations in the OpenAPI document, as (route, summary, request schema, responses).
///
/// Responses are comma-separated. Each is a status with an optional schema or media type. The common error responses
/// are added automatically.
const OPERATIONS: &[(&str, &str, &str, &str)] = &[
    ("GET /healthz", "Checks that the process is alive", "", "200 Health"),
    ("GET /readyz", "Checks that every lane is being written to its sinks", "", "200 Health, 503"),
    ("GET /openapi.json", "Returns this OpenAPI document", "", "200 application/json"),
    ("GET /metrics", "Returns the Prometheus metrics", "", "200 application/openmetrics-text"),
    ("GET /v1/status", "Returns the status of this process", "", "200 Status"),
    (
        "GET /v1/audit",
        "Returns one sink's delivery audit per stream. With a limit, lists the streams that miss the most events",
        "",
        "200 Audit, 404",
    ),
    (
        "POST /v1/audit/accept",
        "Accepts the missing and unchecked events of a gateway's streams. A gateway that ends in * is a prefix",
        "AuditActionRequest",
        "200 AuditActionResult, 404",
    ),
    (
        "POST /v1/audit/close",
        "Removes a gateway's streams from the audit, until they get a new event. A gateway that ends in * is a prefix",
        "AuditActionRequest",
        "200 AuditActionResult, 404",
    ),
    (
        "GET /v1/stream",
        "Streams live events over Server-Sent Events or WebSocket",
        "",
        "200 text/event-stream, 101, 404",
    ),
    ("GET /v1/devices", "Lists the devices by name, with their first series", "", "200 DevicePage, 404"),
    ("GET /v1/series", "Returns a device's series between two times in RFC 3339", "", "200 Chart, 404"),
    ("GET /v1/events", "Returns a device's last stored events between two times", "", "200 EventPage, 404"),
    ("GET /v1/export", "Streams the stored events between two times as csv, parquet or ndjson", "", "200 */*"),
    ("GET /v1/exports/{export}", "Returns the progress of the export whose Location this is", "", "200 Export"),
    ("GET /v1/alerts", "Lists the alerts, silences, rules and receivers", "", "200 Alerts, 404"),
    ("POST /v1/alerts/test", "Sends a sample to every receiver", "", "200 ReceiverList"),
    ("POST /v1/alerts/silences", "Keeps matching alerts from being sent", "SilenceRequest", "200 Silence"),
    ("DELETE /v1/alerts/silences/{silence}", "Ends a silence", "", "200 Silence"),
    ("GET /v1/operator", "Returns the operator who owns this request's token or certificate", "", "200 Operator"),
    ("GET /v1/operator-log", "Lists who requested which change and its result, newest first", "", "200 OperatorLog"),
    ("GET /v1/rollout-log", "Lists the events of the rollout log, newest first", "", "200 RolloutLog"),
    ("GET /v1/gateways", "Lists the gateways, ordered by name", "", "200 GatewayPage"),
    ("GET /v1/gateways/{gateway}", "Returns a gateway's reported state and assignment", "", "200 Gateway"),
    (
        "DELETE /v1/gateways/{gateway}",
        "Locks a gateway out, deletes its topics and frees its name",
        "",
        "200 GatewayChange",
    ),
    (
        "POST /v1/gateways/{gateway}/approve",
        "Lets a pending gateway in, or decides about a clone",
        "ApproveRequest",
        "200 GatewayChange",
    ),
    ("POST /v1/gateways/{gateway}/revoke", "Locks a gateway out, and keeps its name blocked", "", "200 GatewayChange"),
    (
        "POST /v1/gateways/{gateway}/replace",
        "Locks a gateway out, and reserves its name for another",
        "ReplaceRequest",
        "200 GatewayChange",
    ),
    ("POST /v1/gateways/{gateway}/set", "Changes a gateway's groups and labels", "SetRequest", "200 GatewayChange"),
    (
        "GET /v1/join",
        "Returns a challenge, and the trust bundles unless the newest has the given version",
        "",
        "200 Greeting, 404",
    ),
    (
        "POST /v1/join",
        "Registers a gateway's key, or renews its credentials",
        "Envelope",
        "200 JoinReply, 202 JoinReply, 403 JoinReply, 409 JoinReply, 429, 503",
    ),
    ("GET /v1/join-tokens", "Lists the join tokens, newest first", "", "200 JoinTokenList"),
    ("POST /v1/join-tokens", "Creates a join token", "JoinTokenRequest", "201 JoinToken"),
    ("DELETE /v1/join-tokens/{token}", "Revokes the join token with this ID", "", "200 TokenRevocation"),
    (
        "GET /v1/unknown-keys",
        "Lists the keys that have asked this process, and are not registered",
        "",
        "200 UnknownKeyList",
    ),
    (
        "POST /v1/gateways/{gateway}/devices/{device}/commands",
        "Sends a command to a device",
        "CommandRequest",
        "201 SentCommand",
    ),
    (
        "POST /v1/gateways/{gateway}/requests",
        "Asks a gateway for a diagnosis, or restarts it",
        "ActionRequest",
        "201 SentCommand",
    ),
    (
        "GET /v1/gateways/{gateway}/requests/{request}",
        "Returns the parts of a gateway's answer that have arrived",
        "",
        "200 Answer",
    ),
    (
        "GET /v1/gateways/{gateway}/requests/{request}/text",
        "Returns that answer as text, once it is complete",
        "",
        "200 AnswerText",
    ),
    (
        "GET /v1/device-lists/{owner}",
        "Returns the signed device list of group:NAME or gateway:NAME",
        "",
        "200 Envelope",
    ),
    (
        "POST /v1/device-lists",
        "Stores a signed device list, and sends it to its gateways",
        "Envelope",
        "201 StoredDeviceList",
    ),
    ("GET /v1/in-use", "Lists the signed items that a rotation of keys must keep valid", "", "200 InUse"),
    ("GET /v1/documents", "Lists the stored configuration documents, newest first", "", "200 DocumentPage"),
    ("GET /v1/documents/{sha256}", "Returns one signed configuration document", "", "200 Envelope"),
    (
        "POST /v1/documents",
        "Stores a signed configuration document",
        "Envelope",
        "200 StoredDocument, 201 StoredDocument",
    ),
    ("GET /v1/rollouts", "Lists the rollouts, newest first", "", "200 RolloutList"),
    ("GET /v1/rollouts/{rollout}", "Returns a rollout's plan and progress", "", "200 Rollout"),
    (
        "POST /v1/rollouts",
        "Creates a rollout of a document. Repeating the request has no further effect",
        "RolloutRequest",
        "200 CreatedRollout, 201 CreatedRollout",
    ),
    (
        "POST /v1/rollouts/{rollout}/{action}",
        "Applies an action to a rollout",
        "RolloutActionRequest",
        "200 RolloutActionResult",
    ),
    ("GET /v1/models", "Lists the newest version of each model", "", "200 ModelPage"),
    ("GET /v1/models/{model}", "Lists all versions of a model", "", "200 Model"),
    (
        "POST /v1/models/{model}/versions",
        "Publishes a model version. The body is one line with the signed manifest, followed by the file",
        "application/octet-stream",
        "200 ModelVersion, 201 ModelVersion",
    ),
    (
        "POST /v1/models/{model}/assign",
        "Assigns a model version to gateways immediately",
        "AssignRequest",
        "200 AssignResult",
    ),
    (
        "POST /v1/models/{model}/rollouts",
        "Creates a rollout of a model version",
        "ModelRolloutRequest",
        "200 CreatedRollout, 201 CreatedRollout",
    ),
    ("GET /v1/replays", "Lists the replays of this process, newest first", "", "200 ReplayList"),
    ("GET /v1/replays/{replay}", "Returns a replay's state and progress", "", "200 Replay"),
    (
        "POST /v1/replays",
        "Replays events that Pulsar still holds. With the target \"download\", the response contains the \
         events, one per line",
        "ReplayRequest",
        "200 application/x-ndjson, 201 Replay",
    ),
    ("POST /v1/replays/{replay}/{action}", "Pauses or resumes a replay", "", "200 Replay"),
    ("DELETE /v1/replays/{replay}", "Stops a replay", "", "200 Replay"),
    ("GET /trigger/consume", "Lists the replays, like /v1/replays", "", "200 ReplayList"),
    ("POST /trigger/consume", "Replays a whole topic", "", "202 Replay"),
    ("DELETE /trigger/consume", "Stops a replay", "", "200 Replay, 404"),
];

untyped_bodies! {
    Problem { title: String, status: u16, detail: String }
    Health { #[schemars(extend("enum" = ["alive", "ready"]))] status: String }
    AuditActionResult { streams: u64, events: u64 }
    ReceiverList { items: Vec<crate::alerts::ReceiverView> }
    GatewayPage { items: Vec<GatewayView>, next: Option<String> }
    JoinTokenList { items: Vec<TokenView> }
    SentCommand { id: String, #[schemars(extend("format" = "date-time"))] expires: String }
    DocumentPage { items: Vec<DocumentView>, next: Option<String>, version_max: u64 }
    Envelope { #[serde(rename = "payloadType")] payload_type: String, payload: String, signatures: Vec<Signature> }
    Signature { #[serde(default, skip_serializing_if = "String::is_empty")] keyid: String, sig: String }
    StoredDocument { sha256: Sha256Digest, version: u64, warnings: Vec<String> }
    Answer { parts: Vec<AnswerPart> }
    AnswerText { text: Option<String>, error: Option<String> }
    StoredDeviceList { version: u64 }
    RolloutList { items: Vec<RolloutView> }
    CreatedRollout { rollout: Option<RolloutView>, warnings: Vec<String> }
    RolloutActionResult { rollout: Option<RolloutView> }
    ModelPage { items: Vec<ModelSummary>, next: Option<String> }
    ModelSummary { #[serde(flatten)] newest: VersionView, versions: u64 }
    Model { name: String, highest: u64, publishing: Option<PublishProgress>, versions: Vec<VersionView> }
    PublishProgress { version: u64, messages: u64, of: u64 }
    AssignResult { name: String, version: u64, mode: Mode, gateways: u64, named: Vec<String>, warnings: Vec<String> }
    ReplayList { items: Vec<ReplayView> }
}

fn schemas() -> Map<String, Value> {
    let requests: &[AddSchema] = schema_types! {
        ActionRequest, CommandRequest, RolloutRequest, RolloutActionRequest, AssignRequest,
        ModelRolloutRequest, ReplayRequest, JoinTokenRequest, ApproveRequest, ReplaceRequest, SetRequest,
        ActionRequest, super::history::SilenceRequest,
    };
    let responses: &[AddSchema] = schema_types! {
        Problem, Health, Status, AuditResponse, AuditActionResult, Operator, operator_log::View,
        RolloutLogView, GatewayPage, GatewayChange, SentCommand, DocumentPage, Envelope, StoredDocument,
        RolloutList, CreatedRollout, RolloutActionResult, ModelPage, Model, AssignResult, ReplayList,
        Greeting, JoinReply, JoinTokenList, TokenRevocation, UnknownKeyList, crate::fleet::views::in_use::InUse,
        Answer, AnswerText, StoredDeviceList, DevicePage, Chart, EventPage, AlertsView,
        ReceiverList, crate::export::Progress,
    };
    openapi::schemas(requests, responses)
}

/// Example values for path parameters.
const EXAMPLES: [(&str, &str); 6] = [
    ("owner", "group:plant-7"),
    ("gateway", "press-7"),
    ("device", "sensor-3"),
    ("rollout", "push-1"),
    ("model", "press-anomaly"),
    ("sha256", "0000000000000000000000000000000000000000000000000000000000000000"),
];

fn parameters(route: &Route) -> Vec<Value> {
    let in_path = route.path.split('{').skip(1).filter_map(|rest| rest.split('}').next()).map(|name| {
        let mut schema = json!({ "type": "string", "minLength": 1 });
        if name == "action" {
            schema = json!({ "enum": route.actions });
        }
        if let Some((_, example)) = EXAMPLES.iter().find(|(of, _)| *of == name) {
            schema["examples"] = json!([example]);
        }
        json!({ "name": name, "in": "path", "required": true, "schema": schema })
    });
    let in_query = route.query.iter().map(|name| match *name {
        PATHS => json!({
            "name": "where", "in": "query", "style": "form", "explode": true,
            "description": "Conditions on the event data, such as $.motor.state=on or $.temperature>=70",
            "schema": { "type": "object", "propertyNames": { "pattern": "^\\$" }, "additionalProperties": { "type": "string" } },
        }),
        "limit" => json!({ "name": name, "in": "query", "schema": { "type": "integer", "minimum": 1, "maximum": PAGE_MAX } }),
        "gateways" => json!({ "type": "boolean" }),
        "partition" | "offset" | "bundle" => {
            json!({ "name": name, "in": "query", "schema": { "type": "integer", "minimum": 0 } })
        }
        name => json!({ "name": name, "in": "query", "schema": { "type": "string" } }),
    });
    in_path.chain(in_query).collect()
}

/// Returns the error statuses that every route of this kind can respond with.
fn common_statuses(route: &Route) -> BTreeSet<&'static str> {
    let mut all = BTreeSet::from(["400"]);
    if route.role != Role::Guest || route.path == OPERATOR {
        all.extend(["401", "403", "429", "503"]);
    }
    if route.path.contains('{') {
        all.insert("404");
    }
    if route.method != "GET" {
        all.extend(["202", "404", "409", "422"]);
    }
    if route.body != BodyKind::Nothing {
        all.extend(["408", "413", "415"]);
    }
    all
}

fn operation(route: &Route) -> Value {
    let key = format!("{} {}", route.method, route.path);
    let (_, summary, body, answers) =
        OPERATIONS.iter().find(|(of, ..)| *of == key).unwrap_or_else(|| panic!("{key} is not described"));
    let mut responses = Map::new();
    for status in common_statuses(route) {
        responses.insert(status.to_owned(), openapi::error_response());
    }
    for answer in answers.split(", ") {
        let (status, what) = answer.split_once(' ').unwrap_or((answer, ""));
        let content = match (status, what) {
            ("101", _) => json!({}),
            (_, "") => json!({ "application/problem+json": { "schema": reference("Problem") } }),
            _ => content(what),
        };
        responses.insert(status.to_owned(), json!({ "description": summary, "content": content }));
    }
    let mut operation = json!({ "summary": summary, "parameters": parameters(route), "responses": responses });
    if route.role != Role::Guest {
        operation["description"] = format!("Requires the role {}.", route.role.text()).into();
        operation["security"] = json!([{ "token": [] }, { "certificate": [] }, {}]);
    }
    if !body.is_empty() {
        operation["requestBody"] = json!({ "required": true, "content": content(body) });
    }
    operation
}

fn document() -> Value {
    assert_eq!(OPERATIONS.len(), ROUTES.len(), "OPERATIONS and ROUTES must list the same routes");
    let mut paths = json!({});
    for route in ROUTES {
        paths[route.path][route.method.to_lowercase()] = operation(route);
    }
    let security = json!({ "token": { "type": "http", "scheme": "bearer" }, "certificate": { "type": "mutualTLS" } });
    let (title, error) = ("Tidegate cloud API for operators", "The request was rejected or is still pending");
    openapi::document(title, &paths, &schemas(), &security, error)
}

#[test]
fn cloud_openapi_file_matches_the_routes() {
    openapi::assert_up_to_date("src/cloud/api/openapi.json", &document());
}
