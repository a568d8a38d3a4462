//! Generates the `openapi.json` that the gateway serves. Run `TIDEGATE_REWRITE_OPENAPI=1 cargo test --lib openapi` to
//! update the file.
//!
//! `tests/ingest_http/openapi.rs` checks against a running gateway that responses have no undocumented fields. The Dapr
//! calls are documented by Dapr and are not included.

use serde_json::{Map, Value, json};

use tidegate_common::openapi::{self, Schemas, content, reference};

struct Operation {
    /// The method and path, such as `GET /v1/status`.
    route: &'static str,
    /// The `operationId`, which generated clients use as the method name.
    id: &'static str,
    /// The summary, also used as the description of successful responses.
    text: &'static str,
    /// Query parameters as pairs of name and description.
    query: &'static [(&'static str, &'static str)],
    /// Schema name or media type of the request body, or empty if there is no body.
    body: &'static str,
    /// Comma-separated success responses, each a status code with an optional schema name or media type.
    responses: &'static str,
    /// Space-separated HTTP status codes of the operation's error responses.
    rejections: &'static str,
}

/// Special value of the `body` field for operations that accept events in any supported content type.
const EVENTS: &str = "events";

const EVENT_DEFAULTS: &[(&str, &str)] = &[
    ("type", "Default type for events that have none"),
    ("subject", "Default subject (the device) for events that have none"),
    ("source", "Default source for events that have none"),
];
const WAIT: (&str, &str) = ("wait", "Maximum time to wait for a change, such as 30s");
const INGEST_ERRORS: &str = "400 401 403 408 413 415 429 500 503";
const COMMAND_ERRORS: &str = "400 401 403 404 408 409 413 415 429 500 503 507";
const CONFIG_CHANGE_ERRORS: &str = "400 401 403 404 408 409 412 413 415 429 500 503 507";
const OPERATOR_ERRORS: &str = "401 403 429 503";

const OPERATIONS: &[Operation] = &[
    Operation {
        route: "POST /v1/events",
        id: "postEvents",
        text: "Stores events on disk atomically. Events acknowledged with 202 are delivered to Pulsar",
        query: EVENT_DEFAULTS,
        body: EVENTS,
        responses: "202 Accepted",
        rejections: INGEST_ERRORS,
    },
    Operation {
        route: "POST /v1/devices/{device}/events",
        id: "postEventsOfDevice",
        text: "Stores events of one device. Any JSON value can be the data. An event resent with the same source, id \
             and content is stored once",
        query: EVENT_DEFAULTS,
        body: EVENTS,
        responses: "202 Accepted",
        rejections: INGEST_ERRORS,
    },
    Operation {
        route: "GET /v1/devices/{device}/commands",
        id: "takeCommands",
        text: "Returns the device's waiting commands with \"wait\" or \"Accept: application/json\", and otherwise \
             streams them as Server-Sent Events",
        query: &[WAIT, ("after", "ID of the last command that the device has received")],
        body: "",
        responses: "200 Commands",
        rejections: COMMAND_ERRORS,
    },
    Operation {
        route: "POST /v1/devices/{device}/commands",
        id: "sendCommand",
        text: "Sends a command, which stays on disk until the device reports a result. Resending the same id has no \
             effect. Operators only",
        query: &[],
        body: "CommandOrder",
        responses: "200 Command, 201 Command",
        rejections: COMMAND_ERRORS,
    },
    Operation {
        route: "GET /v1/devices/{device}/commands/{id}",
        id: "lookAtCommand",
        text: "Returns the state of a command. With \"wait\", waits for the command to finish",
        query: &[WAIT],
        body: "",
        responses: "200 Command",
        rejections: COMMAND_ERRORS,
    },
    Operation {
        route: "DELETE /v1/devices/{device}/commands/{id}",
        id: "cancelCommand",
        text: "Cancels a waiting command. Operators only",
        query: &[],
        body: "",
        responses: "200 Command",
        rejections: COMMAND_ERRORS,
    },
    Operation {
        route: "POST /v1/devices/{device}/commands/{id}/result",
        id: "answerCommand",
        text: "Reports the result of a command. An empty body means \"done\"",
        query: &[],
        body: "Result",
        responses: "200 Answered",
        rejections: COMMAND_ERRORS,
    },
    Operation {
        route: "GET /v1/devices/{device}/config",
        id: "takeConfig",
        text: "Returns the device's configuration. With \"If-None-Match\" and \"wait\", waits until it changes",
        query: &[WAIT],
        body: "",
        responses: "200 */*, 304",
        rejections: COMMAND_ERRORS,
    },
    Operation {
        route: "PUT /v1/devices/{device}/config",
        id: "setConfig",
        text: "Sets the device's configuration, conditionally with \"If-Match\". Operators only",
        query: &[],
        body: "*/*",
        responses: "200 ConfigSet, 201 ConfigSet",
        rejections: CONFIG_CHANGE_ERRORS,
    },
    Operation {
        route: "DELETE /v1/devices/{device}/config",
        id: "removeConfig",
        text: "Removes the device's configuration, conditionally with \"If-Match\". Operators only",
        query: &[],
        body: "",
        responses: "204",
        rejections: CONFIG_CHANGE_ERRORS,
    },
    Operation {
        route: "GET /v1/devices",
        id: "devices",
        text: "Lists devices that have sent events, are in the devices file, or have an MQTT session",
        query: &[("name", "Lists only devices whose name contains this text")],
        body: "",
        responses: "200 Devices",
        rejections: "400 401 403 429 503",
    },
    Operation {
        route: "GET /v1/status",
        id: "status",
        text: "Returns the gateway's status, including each lane's backlog and link state",
        query: &[],
        body: "",
        responses: "200 Status",
        rejections: OPERATOR_ERRORS,
    },
    Operation {
        route: "GET /v1/status/history",
        id: "history",
        text: "Returns each lane's history for the last day. Each point lists: age in seconds, last accepted and last \
             confirmed sequence number, backlog in bytes, 1 if the link was up",
        query: &[],
        body: "",
        responses: "200 History",
        rejections: OPERATOR_ERRORS,
    },
    Operation {
        route: "GET /metrics",
        id: "metrics",
        text: "Returns metrics for Prometheus",
        query: &[],
        body: "",
        responses: "200 application/openmetrics-text",
        rejections: OPERATOR_ERRORS,
    },
    Operation {
        route: "GET /healthz",
        id: "alive",
        text: "Liveness check, which succeeds whenever the process responds",
        query: &[],
        body: "",
        responses: "200 Alive",
        rejections: "",
    },
    Operation {
        route: "GET /readyz",
        id: "ready",
        text: "Readiness check, which succeeds while the gateway accepts events",
        query: &[],
        body: "",
        responses: "200 Ready",
        rejections: "503",
    },
    Operation {
        route: "GET /openapi.json",
        id: "openapi",
        text: "Returns this OpenAPI document",
        query: &[],
        body: "",
        responses: "200 application/json",
        rejections: "",
    },
];

const SCHEMAS: &Schemas = &[
    ("Problem", "type, title: string, status: integer, detail: string, index*, line*: integer"),
    ("Accepted", "accepted: integer, lane: string, first, last, repeated*: integer"),
    ("Commands", "commands: [Command]"),
    (
        "Command",
        "id, device, name: string, state: waiting|done|failed|rejected|expired|cancelled, created, expires, ended*: time, \
         datacontenttype*: string, data*: any, data_base64*: string, detail*: any",
    ),
    ("CommandOrder", "name: string, id*, expires_in*: string?, data*: any, data_base64*, datacontenttype*: string?"),
    ("Result", "status*: done|failed|rejected?, detail*: any"),
    ("Answered", "id: string, state: done|failed|rejected"),
    ("ConfigSet", "version: integer, changed: boolean"),
    ("Devices", "devices: [Device], left_out: integer, forgotten: boolean"),
    (
        "Device",
        "name: string, events: integer, seconds_ago: integer?, role: device|operator?, disabled: boolean, mqtt: Session?",
    ),
    ("Session", "connected: boolean, queued: integer"),
    (
        "Status",
        "node, incarnation, version: string, uptime_seconds: integer, ready: boolean, lanes: [Lane], wear: Wear, commands: Waiting, \
         bridges*: {Bridge}, mqtt*: Mqtt, identity: Identity, tls*: Tls, downlink: any, limits: {integer}, warnings*: [string]",
    ),
    (
        "Lane",
        "name: string, last_seq, confirmed_seq, backlog_events, backlog_bytes, oldest_accepted_unix_ms*, oldest_age_seconds*: integer, \
         accepted_per_second*, delivered_per_second*: number, drained_in_seconds*, disk_bytes, dead_letters: integer, \
         largest_devices: [Holder], refusing: string?, lost: {integer}, link: Link",
    ),
    ("Holder", "name: string, disk_bytes: integer"),
    (
        "Link",
        "state: off|connecting|resuming|up|down|held, since_ms: integer, last_error: string?, last_error_ms: integer?, \
         paused_by*, ~held*, duplicate_identity*, ~twin*, \
         cluster*: string, in_flight, wire_bytes, wire_bytes_today*, wire_bytes_month*: integer, warning: string?",
    ),
    (
        "Wear",
        "seconds, events_bytes, written_bytes: integer, amplification: number?, written_bytes_per_day, disk_written_bytes, \
         disk_written_bytes_per_day: integer?",
    ),
    ("Waiting", "waiting, unreported, configs, devices, held_bytes: integer"),
    (
        "Bridge",
        "connected: boolean, since_ms: integer, last_error: string?, last_error_ms: integer?, messages, unacknowledged, refused: integer",
    ),
    ("Mqtt", "connections, sessions, subscriptions, retained, retained_bytes, queued, queued_bytes: integer"),
    ("Identity", "mode: open|required, devices: integer, devices_file_error*, jwt_key_file_error*: string"),
    ("Tls", "certificates: [Certificate], error*: string"),
    ("Certificate", "file: string, expires_unix_s, days_left: integer"),
    ("History", "uptime_seconds: integer, rings: [Ring]"),
    ("Ring", "step_seconds: integer, lanes: {[[integer]]}"),
    ("Alive", "alive: boolean"),
    ("Ready", "ready: boolean, warnings*: [string]"),
];

/// Returns the schema of the CloudEvents JSON format (1.0, §2 and §3). Additional properties are extension attributes.
fn cloud_event() -> Value {
    let text = json!({ "type": "string", "minLength": 1 });
    json!({
        "type": "object",
        "required": ["id", "source", "specversion", "type"],
        "properties": {
            "id": text, "source": text, "type": text, "subject": text, "datacontenttype": text, "dataschema": text,
            "specversion": { "const": "1.0" }, "time": { "type": "string", "format": "date-time" },
            "data": {}, "data_base64": { "type": "string", "contentEncoding": "base64" },
        },
        "additionalProperties": { "type": ["string", "integer", "boolean"] },
    })
}

fn events() -> Value {
    let event = reference("CloudEvent");
    json!({
        "application/json": { "schema": {}, "example": { "temperature": 21.5 } },
        "application/x-ndjson": { "schema": { "type": "string" }, "example": "{\"temperature\":21.5}\n{\"temperature\":21.6}\n" },
        "application/cloudevents+json": { "schema": event },
        "application/cloudevents-batch+json": { "schema": { "type": "array", "items": event } },
    })
}

fn parameter(name: &str, location: &str, text: &str) -> Value {
    let schema = json!({ "type": "string", "minLength": 1 });
    json!({ "name": name, "in": location, "required": location == "path", "description": text, "schema": schema })
}

fn operation(operation: &Operation, path: &str) -> Value {
    let in_path = path.split('{').skip(1).filter_map(|rest| rest.split('}').next());
    let in_path = in_path.map(|name| parameter(name, "path", ""));
    let parameters: Vec<Value> =
        in_path.chain(operation.query.iter().map(|(name, text)| parameter(name, "query", text))).collect();
    let mut responses = Map::new();
    for answer in operation.responses.split(", ") {
        let (status, what) = answer.split_once(' ').unwrap_or((answer, ""));
        let content = if what.is_empty() { json!({}) } else { content(what) };
        responses.insert(status.to_owned(), json!({ "description": operation.text, "content": content }));
    }
    for status in operation.rejections.split_whitespace() {
        responses.insert(status.to_owned(), openapi::error_response());
    }
    let mut out = json!({
        "operationId": operation.id, "summary": operation.text, "parameters": parameters, "responses": responses,
    });
    if !operation.rejections.is_empty() && path != "/readyz" {
        out["security"] = json!([{ "token": [] }, { "password": [] }, { "certificate": [] }, {}]);
    }
    match operation.body {
        "" => {}
        EVENTS => out["requestBody"] = json!({ "required": true, "content": events() }),
        what => out["requestBody"] = json!({ "required": what != "Result", "content": content(what) }),
    }
    out
}

fn document() -> Value {
    let mut paths = json!({});
    for described in OPERATIONS {
        let (method, path) = described.route.split_once(' ').unwrap();
        paths[path][method.to_lowercase()] = operation(described, path);
    }
    let mut schemas = openapi::schemas(SCHEMAS);
    schemas.insert("CloudEvent".to_owned(), cloud_event());
    let security = json!({
        "token": { "type": "http", "scheme": "bearer" },
        "password": { "type": "http", "scheme": "basic" },
        "certificate": { "type": "mutualTLS" },
    });
    let (title, refused) = ("Tidegate gateway API", "The request was rejected. The problem document gives the reason");
    openapi::document(title, &paths, &schemas, &security, refused)
}

#[test]
fn openapi_json_is_what_the_gateway_says() {
    openapi::assert_up_to_date("src/edge/ingest/http/openapi.json", &document());
}
