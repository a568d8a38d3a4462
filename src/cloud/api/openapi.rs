//! Generates `openapi.json` from the route table and the descriptions below.
//!
//! Run `TIDEGATE_REWRITE_OPENAPI=1 cargo test --lib openapi` to update the file. `tests/fleet/control/openapi.rs` checks the
//! responses of a running process against it.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::operators::Role;
use super::response::{PAGE_MAX, PATHS};
use super::routes::{BodyKind, OPERATOR, ROUTES, Route};
use tidegate_common::openapi::{self, Schemas, content, reference};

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
        "Returns one sink's delivery audit per stream: acknowledged = delivered + reported lost + waiting + accepted + missing. With a limit, lists the streams with the most missing events",
        "",
        "200 Audit, 404",
    ),
    (
        "POST /v1/audit/accept",
        "Accepts the missing and unchecked events of a gateway's streams. A node that ends in * is a prefix",
        "AuditActionRequest",
        "200 AuditActionResult, 404",
    ),
    (
        "POST /v1/audit/close",
        "Removes a gateway's streams from the audit, until they get a new event. A node that ends in * is a prefix",
        "AuditActionRequest",
        "200 AuditActionResult, 404",
    ),
    (
        "GET /v1/stream",
        "Streams live events over Server-Sent Events or WebSocket",
        "",
        "200 text/event-stream, 101, 404",
    ),
    ("GET /v1/readings", "Lists the devices with their last values and the last hour, by name", "", "200 Readings"),
    ("GET /v1/operator", "Returns the operator who owns this request's token or certificate", "", "200 Operator"),
    ("GET /v1/operator-log", "Lists who requested which change and its result, newest first", "", "200 OperatorLog"),
    ("GET /v1/history", "Lists the history of rollouts and assignments, newest first", "", "200 History"),
    (
        "POST /v1/log/raise",
        "Raises future assignment numbers above a given value",
        "RenumberRequest",
        "200 RenumberResult",
    ),
    ("GET /v1/nodes", "Lists the gateways, ordered by name", "", "200 NodePage"),
    ("GET /v1/nodes/{node}", "Returns a gateway's reported state and assignment", "", "200 Node"),
    ("DELETE /v1/nodes/{node}", "Removes a decommissioned gateway", "", "200 NodeName"),
    (
        "DELETE /v1/nodes/{node}/key",
        "Resets a gateway's pinned key, for example after a disk replacement",
        "",
        "200 NodeName",
    ),
    (
        "POST /v1/nodes/{node}/devices/{device}/commands",
        "Sends a command to a device",
        "CommandRequest",
        "201 SentCommand",
    ),
    ("GET /v1/documents", "Lists the stored configuration documents, newest first", "", "200 DocumentPage"),
    ("GET /v1/documents/{sha256}", "Returns one signed configuration document", "", "200 Envelope"),
    (
        "POST /v1/documents",
        "Stores a signed configuration document",
        "Envelope",
        "200 StoredDocument, 201 StoredDocument",
    ),
    ("POST /v1/keyrings", "Stores a signed keyring", "Envelope", "200 StoredKeyring, 201 StoredKeyring"),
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
        "Replays events that Pulsar still holds. With the target \"download\", the response contains the events, one per line",
        "ReplayRequest",
        "200 application/x-ndjson, 201 Replay",
    ),
    ("POST /v1/replays/{replay}/{action}", "Pauses or resumes a replay", "", "200 Replay"),
    ("DELETE /v1/replays/{replay}", "Stops a replay", "", "200 Replay"),
    ("GET /trigger/consume", "Lists the replays, like /v1/replays", "", "200 ReplayList"),
    ("POST /trigger/consume", "Replays a whole topic", "", "202 Replay"),
    ("DELETE /trigger/consume", "Stops a replay", "", "200 Replay, 404"),
];

const SCHEMAS: &Schemas = &[
    ("Problem", "title: string, status: integer, detail: string"),
    ("Health", "status: alive|ready"),
    (
        "Status",
        "ready: boolean, version: string, listeners: integer, lanes: [LaneStatus], control: ControlStatus, \
         refused: [RefusalSummary]",
    ),
    ("RefusalSummary", "limit, what, remedy: string, count, last_seconds_ago: integer, clients: [string]"),
    (
        "LaneStatus",
        "lane, sink: string, ready, standby: boolean, partitions: integer?, connected: integer, problems: {LaneProblem}, last_problem: LaneProblem?",
    ),
    ("LaneProblem", "text: string, since_ms: integer"),
    (
        "ControlStatus",
        "has_controller_key, is_leader: boolean, leader: string?, \
         epoch, nodes, present, documents, keyring, log: integer, log_id: string?, \
         keyring_epoch: integer, ahead: [ConflictGroup], to_send: integer, problems: [string], reading: boolean",
    ),
    ("ConflictGroup", "how: log|any-log|keyring, nodes: integer, highest: AssignmentNumber, node: string"),
    ("AssignmentNumber", "epoch*, number: integer"),
    ("Audit", "sink: string, totals: AuditTotals, streams: [StreamAudit], streams_left_out: integer"),
    (
        "AuditTotals",
        "streams, closed_streams, acknowledged, delivered, reported_lost, waiting, accepted, missing, unknown_ends, \
         duplicates_removed, order_violations, unchecked: integer, without_stream: integer?",
    ),
    (
        "StreamAudit",
        "node, lane: string, first, last, acknowledged, delivered, reported_lost, waiting, accepted, missing, unknown_ends, \
         duplicates_removed, order_violations, unchecked: integer, lost: {integer}, runs: [RunSummary], first_at, last_at: time?",
    ),
    (
        "RunSummary",
        "run: string, first, last: integer, end_known: boolean, missing: integer, missing_ranges: [[integer]]",
    ),
    ("AuditActionRequest", "node, lane*, sink*, reason: string"),
    ("AuditActionResult", "streams, events: integer"),
    ("Readings", "now_ms, total: integer, devices_left_out: boolean, limits: ReadingsLimits, items: [DeviceReadings]"),
    ("ReadingsLimits", "page, devices, fields, name_bytes, data_bytes: integer"),
    (
        "DeviceReadings",
        "device: string, node: string?, seen_ms: integer, clock_offset_ms: integer?, \
         fields_left_out, events_too_large, sampled: boolean, fields: [FieldReadings]",
    ),
    ("FieldReadings", "name, text: string, number: number?, at_ms: integer, points*: [[number]]"),
    ("Operator", "name: string, role: viewer|operator|admin"),
    ("OperatorLog", "items: [OperatorLogEntry], truncated: boolean"),
    ("OperatorLogEntry", "at: time, by, from, order: string, status: integer, what: string"),
    ("History", "lines: [HistoryEntry], truncated: boolean, assignments: [AssignmentChange]"),
    (
        "HistoryEntry",
        "number: integer, at: time, by, what: string, rollout: string?, document: DocumentVersion?, wave: integer?, reason: string, \
         nodes: integer, rejected: string?",
    ),
    (
        "AssignmentChange",
        "number: integer, at: time, document: DocumentVersion, rollout: string?, outcome: success|failure?, reason: string?, outcome_at: time?",
    ),
    ("DocumentVersion", "sha256: string?, version: integer?"),
    ("RenumberRequest", "to*: integer?"),
    ("RenumberResult", "log: integer"),
    ("NodePage", "items: [Node], next: string?"),
    ("NodeName", "node: string"),
    (
        "Node",
        "node: string, present: boolean, last_seen_at: time?, \
         stopped, duplicate_identity: boolean, groups: [string], software, incarnation: string?, \
         uptime_s: integer?, lanes: [LaneBacklog], committed, trial: RunningConfig?, assignment: Assignment?, rollout: string?, previous: DocumentVersion?, \
         decided: AssignmentResult?, refused: Rejection?, key: string?, key_conflict: KeyConflict?, accepted: AssignmentNumber?, ahead: log|any-log|keyring?, \
         models*: NodeModels",
    ),
    ("LaneBacklog", "name: string, events, bytes: integer"),
    ("RunningConfig", "number: integer, sha256: string?, version: integer?"),
    (
        "Assignment",
        "number: integer, sha256: string?, version: integer?, at: time, rollout, document_rollout: string?, outstanding: boolean",
    ),
    (
        "AssignmentResult",
        "number: integer, outcome: committed|reverted|refused|superseded|fallback, reason: string, at: time",
    ),
    ("Rejection", "reason: string, at: time"),
    ("KeyConflict", "key: string, reports: integer, at: time"),
    ("NodeModels", "assigned: [ModelAssignment], present: [ModelStatus], reported: [ModelResult]"),
    ("ModelAssignment", "name: string, version: integer, digest: string, mode: active|shadow|off"),
    (
        "ModelStatus",
        "name: string, version*, previous*, shadow*: integer, fetching*: FetchProgress, scores*: ModelScores",
    ),
    ("FetchProgress", "version, bytes, of_bytes: integer"),
    ("ModelScores", "active*, shadow*: VersionScores, compared*, disagreed*: integer"),
    ("VersionScores", "version, scored, failed, alarms, held_us, held_us_max: integer"),
    (
        "ModelResult",
        "name: string, version, number: integer, outcome: fetched|active|shadowing|off|reverted|refused, reason: string, at: time",
    ),
    ("CommandRequest", "name: string, id*, expires_in*: string?, data*: any, data_base64*, datacontenttype*: string?"),
    ("SentCommand", "id: string, expires: time"),
    ("DocumentPage", "items: [Document], next: string?, version_max: integer"),
    (
        "Document",
        "sha256: string, version: integer, expires: time?, bytes: integer, signer, by: string, at: time, sets: [string]",
    ),
    ("Envelope", "payloadType, payload: string, signatures: [Signature]"),
    ("Signature", "keyid*, sig: string"),
    ("StoredDocument", "sha256: string, version: integer, warnings: [string]"),
    ("StoredKeyring", "version: integer, warnings: [string]"),
    ("RolloutList", "items: [Rollout]"),
    (
        "Rollout",
        "id: string, document: DocumentVersion, reason: string, audience, retired: Audience, rollback: boolean, plan: RolloutPlan, number: integer, \
         stage: any, target: string?, model*: ModelAssignment, paused: string?, wave, waves, members, held, exposed, succeeded, failed, \
         absent, needed: integer, soaks_until_ms: integer?, waits_for_approval: boolean, failures: [[string]], waiting: [PendingNode], \
         waiting_for: integer, problems: [string]",
    ),
    (
        "PendingNode",
        "node: string, present: boolean, refused: string?, model: fetched|active|shadowing|off|reverted|refused?, scored*: integer",
    ),
    ("Audience", "all*: boolean, groups*: [string]"),
    (
        "RolloutPlan",
        "waves: [Wave], failures_max, failures_share_max_ppm, successes_share_min_ppm: integer, on_failure: abort|pause, \
         wait_for_all*: boolean, gates*: Gates",
    ),
    ("Wave", "share_ppm, soak_ms: integer, approval: boolean"),
    (
        "Gates",
        "events_min*, errors_share_max_ppm*, alarms_share_max_ppm*, disagreed_share_max_ppm*, held_mean_max_us*, \
         backlog_growth_max_bytes*: integer?",
    ),
    (
        "RolloutRequest",
        "id: string, document*: string?, nodes*, groups*: [string], all*: boolean, plan*: RolloutPlan, reason*: string, start*, rollback*, \
         skip_busy*: boolean",
    ),
    ("CreatedRollout", "rollout: Rollout?, warnings: [string]"),
    ("RolloutActionRequest", "reason*: string, wave*: integer?, groups*: [string]"),
    ("RolloutActionResult", "rollout: Rollout?"),
    ("ModelPage", "items: [ModelVersion], next: string?"),
    ("Model", "name: string, highest: integer, publishing: PublishProgress?, versions: [ModelVersion]"),
    ("PublishProgress", "version, messages, of: integer"),
    (
        "ModelVersion",
        "name: string, version: integer, format: onnx|opaque, size: integer, blake3, sha256: string, parent*: integer, \
         metadata*: {string}, self_test_rows*: integer, signer: string, revoked*: boolean, by: string, at: time, \
         pack: Pack, versions*: integer",
    ),
    ("Pack", "messages, bytes, chunks: integer"),
    (
        "AssignRequest",
        "version*: integer?, mode*: active|shadow|off, nodes*, groups*: [string], all*: boolean, reason*: string",
    ),
    (
        "AssignResult",
        "name: string, version: integer, mode: active|shadow|off, nodes: integer, named, warnings: [string]",
    ),
    (
        "ModelRolloutRequest",
        "version*: integer?, mode*: active|shadow|off, id: string, nodes*, groups*: [string], all*: boolean, plan*: RolloutPlan, \
         reason*: string, start*, rollback*, skip_busy*: boolean",
    ),
    ("ReplayList", "items: [Replay]"),
    (
        "Replay",
        "id: string, state: running|paused|done|stopped|failed, topic: string, partition: integer?, at: string?, target: string, \
         read, events, bytes, unreadable: integer, problem: string?, by: string, began: time, ended: time?",
    ),
    (
        "ReplayRequest",
        "lane*, topic*: string?, partition*: integer?, from*, to*, node*, device*, type*: string?, where*: {string}, \
         target*: string?, rate*: integer?",
    ),
];

/// Example values for path parameters.
const EXAMPLES: [(&str, &str); 5] = [
    ("node", "press-7"),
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
            "description": "Required values at JSON paths in the event data, such as $.motor.state=on",
            "schema": { "type": "object", "propertyNames": { "pattern": "^\\$" }, "additionalProperties": { "type": "string" } },
        }),
        "limit" => json!({ "name": name, "in": "query", "schema": { "type": "integer", "minimum": 1, "maximum": PAGE_MAX } }),
        "points" => json!({ "name": name, "in": "query", "schema": { "type": "boolean" } }),
        "partition" | "offset" => json!({ "name": name, "in": "query", "schema": { "type": "integer", "minimum": 0 } }),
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
    let (title, refused) = ("Tidegate cloud API for operators", "The request was rejected or is still pending");
    openapi::document(title, &paths, &openapi::schemas(SCHEMAS), &security, refused)
}

#[test]
fn cloud_openapi_file_matches_the_routes() {
    openapi::assert_up_to_date("src/cloud/api/openapi.json", &document());
}
