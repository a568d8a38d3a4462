//! Generates `openapi.json` from the route table, the types of the bodies and the descriptions below.
//!
//! Run `TIDEGATE_REWRITE_OPENAPI=1 cargo test --lib openapi` to update the file. `tests/fleet/control/openapi.rs`
//! checks the responses of a running process against it.

use std::collections::{BTreeMap, BTreeSet};

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};

use super::response::PAGE_MAX;
use tidegate_api::operators::Role;
use tidegate_api::routes::Operation::{self, *};
use tidegate_api::routes::{BodyKind, PATHS, Route};
use tidegate_api::{
    List, Page, ProblemDocument, alerts, audit, damage, descriptions, device_configs, directories, documents, erasures,
    exports, gateways, history, in_use, members, models, operators, replays, requests, rollouts, rules, sites, status,
};
use tidegate_common::openapi::{self, AddSchema, reference};
use tidegate_fleet::artifact::envelope::WireEnvelope;
use tidegate_fleet::join::{Greeting, JoinReply};

/// Returns the description of every route.
fn operations() -> Vec<Description> {
    [
        event_operations(),
        record_operations(),
        operator_operations(),
        gateway_operations(),
        device_config_operations(),
        rollout_operations(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// The process and its events.
fn event_operations() -> Vec<Description> {
    vec![
        Description::new(CheckLiveness, "Checks that the process is alive").returns::<status::Health>(200),
        Description::new(CheckReadiness, "Checks that every lane is being written to its sinks")
            .returns::<status::Health>(200)
            .fails(503),
        Description::new(GetOpenApi, "Returns this OpenAPI document").returns_media(200, "application/json"),
        Description::new(GetMetrics, "Returns the Prometheus metrics")
            .returns_media(200, "application/openmetrics-text"),
        Description::new(GetStatus, "Returns the status of this process").returns::<status::Status>(200),
        Description::new(GetForecast, "Says how long the disks, the broker's retention and history last")
            .returns::<List<status::Prediction>>(200),
        Description::new(
            GetAudit,
            "Returns one sink's delivery audit per stream. With a limit, \
             lists the streams that miss the most events",
        )
        .returns::<audit::AuditResponse>(200)
        .fails(404),
        Description::new(
            AcceptGaps,
            "Accepts the missing and unchecked events of a gateway's streams. \
             A gateway that ends in * is a prefix",
        )
        .takes::<audit::ActionRequest>()
        .returns::<audit::ActionResult>(200)
        .fails(404),
        Description::new(
            CloseStreams,
            "Removes a gateway's streams from the audit, until they get a new event. \
             A gateway that ends in * is a prefix",
        )
        .takes::<audit::ActionRequest>()
        .returns::<audit::ActionResult>(200)
        .fails(404),
        Description::new(StreamEvents, "Streams live events over Server-Sent Events or WebSocket")
            .returns_media(200, "text/event-stream")
            .upgrades()
            .fails(404),
        Description::new(ListDevices, "Lists the devices with their states and last values")
            .returns::<history::DevicePage>(200)
            .fails(404),
        Description::new(GetSeries, "Returns a device's series between two times in RFC 3339")
            .returns::<history::Chart>(200)
            .fails(404),
        Description::new(CompareDevices, "Returns one series of up to 20 devices between two times")
            .returns::<history::Comparison>(200)
            .fails(404),
        Description::new(ListEvents, "Returns a device's last stored events between two times")
            .returns::<history::EventPage>(200)
            .fails(404),
        Description::new(GetDescriptions, "Returns the series tables, the labels of devices and the alert rules")
            .returns::<descriptions::DescriptionsView>(200),
        Description::new(ChangeDescriptions, "Replaces the series tables, alert rules or receivers, or changes labels")
            .takes::<descriptions::DescriptionsChange>()
            .returns::<descriptions::ChangedDescriptions>(200),
        Description::new(GetDirectories, "Returns what config apply has set from each directory")
            .returns::<directories::Directories>(200),
        Description::new(ReplaceDirectories, "Records what config apply sets from each directory")
            .takes::<directories::Directories>()
            .returns::<directories::StoredDirectories>(200),
        Description::new(ExportEvents, "Streams the stored events between two times as csv, parquet or ndjson")
            .returns_media(200, "*/*"),
        Description::new(GetExport, "Returns the progress of the export whose Location this is")
            .returns::<exports::Progress>(200),
        Description::new(ImportEvents, "Stores old readings for a gateway's devices, which no gateway judges")
            .takes::<tidegate_api::imports::ImportRequest>()
            .returns::<tidegate_api::imports::ImportReceipt>(200),
        Description::new(ListErasures, "Lists the erasures with their progress, and what they cannot reach")
            .returns::<erasures::ErasureList>(200),
        Description::new(CreateErasure, "Erases the stored data of a gateway or a device, for good")
            .takes::<erasures::ErasureRequest>()
            .returns::<erasures::Erasure>(201),
    ]
}

fn record_operations() -> Vec<Description> {
    vec![
        Description::new(GetRecord, "Returns the spreadsheet of a month, such as 2026-12, for a gateway or a group")
            .returns_media(200, "*/*"),
        Description::new(ListEpisodes, "Lists the episodes between two times, with their acknowledgments")
            .returns::<alerts::EpisodeList>(200),
    ]
}

/// Repairs, alerts, operators and their logs.
fn operator_operations() -> Vec<Description> {
    vec![
        Description::new(StartRepair, "Begins to read and heal all files and the backup; /v1/status has the result")
            .takes::<damage::RepairRequest>()
            .returns::<damage::ScrubStatus>(200),
        Description::new(ListAlerts, "Lists the alerts, the silences, and how each receiver is doing")
            .returns::<alerts::AlertsView>(200)
            .fails(404),
        Description::new(TestReceivers, "Sends a sample to one receiver, or to all")
            .returns::<List<alerts::ReceiverView>>(200),
        Description::new(AcknowledgeAlerts, "Stops the repeats of matching alerts that fire")
            .takes::<alerts::AckRequest>()
            .returns::<alerts::AckResult>(200),
        Description::new(AddSilence, "Keeps matching alerts from being sent")
            .takes::<alerts::SilenceRequest>()
            .returns::<alerts::AddedSilence>(200),
        Description::new(RemoveSilence, "Ends a silence").returns::<alerts::Silence>(200),
        Description::new(ListRules, "Lists the rules, with their series and the gateways that lack them")
            .returns::<rules::FleetRules>(200),
        Description::new(ListReceivers, "Lists the receivers without their secrets")
            .returns::<rules::FleetReceivers>(200),
        Description::new(GetCoverage, "Lists what each rule watches, and who would be told")
            .returns::<rules::CoverageView>(200),
        Description::new(ListWatches, "Lists the rules that watch one device, and who would be told")
            .returns::<rules::DeviceWatches>(200)
            .fails(404),
        Description::new(PreviewCoverage, "Says what a change of the descriptions would do to the coverage")
            .takes::<descriptions::DescriptionsChange>()
            .returns::<rules::CoveragePreview>(200),
        Description::new(DryRunRules, "Finds the episodes that rules would have had in the last week")
            .takes::<rules::DryRunRequest>()
            .returns::<rules::DryRun>(200),
        Description::new(GetOperator, "Returns the operator who owns this request's token, session or certificate")
            .returns::<operators::Operator>(200),
        Description::new(CreateSignInLink, "Returns a link that signs the caller in to the console, once")
            .returns::<operators::SignInLink>(201),
        Description::new(SignIn, "Uses a sign-in link up, and sets the cookie of a new session")
            .takes::<operators::SignInRequest>()
            .returns::<operators::Operator>(201),
        Description::new(SignOut, "Ends the cookie's session, and the links and sessions that came from it")
            .returns_media(200, "application/json"),
        Description::new(ListOperators, "Lists the operators, ordered by name")
            .returns::<List<operators::OperatorView>>(200),
        Description::new(AddOperator, "Adds an operator, and returns the token")
            .takes::<operators::Operator>()
            .returns::<operators::OperatorToken>(201),
        Description::new(RemoveOperator, "Removes an operator, also one of the operators file")
            .returns::<operators::OperatorRemoval>(200),
        Description::new(GetOperatorLog, "Lists who requested which change and its result, newest first")
            .returns::<operators::OperatorLogView>(200),
        Description::new(GetRolloutLog, "Lists the events of the rollout log, newest first")
            .returns::<rollouts::RolloutLogView>(200),
    ]
}

/// Gateways, and how they join.
fn gateway_operations() -> Vec<Description> {
    vec![
        Description::new(ListGateways, "Lists the gateways, ordered by name")
            .returns::<Page<gateways::GatewayView>>(200),
        Description::new(GetGateway, "Returns a gateway's reported state and assignment")
            .returns::<gateways::GatewayView>(200),
        Description::new(RemoveGateway, "Locks a gateway out, deletes its topics and frees its name")
            .returns::<members::GatewayChange>(200),
        Description::new(ApproveGateway, "Lets a pending gateway in, or decides about a clone")
            .takes::<members::ApproveRequest>()
            .returns::<members::GatewayChange>(200),
        Description::new(RevokeGateway, "Locks a gateway out, and keeps its name blocked")
            .returns::<members::GatewayChange>(200),
        Description::new(ReplaceGateway, "Locks a gateway out, and reserves its name for another")
            .takes::<members::ReplaceRequest>()
            .returns::<members::GatewayChange>(200),
        Description::new(SetGateway, "Changes a gateway's name, groups and labels")
            .takes::<members::SetRequest>()
            .returns::<members::GatewayChange>(200),
        Description::new(
            GetGreeting,
            "Returns a challenge, and the trust bundles unless the newest has the given version",
        )
        .returns::<Greeting>(200)
        .fails(404),
        Description::new(Join, "Registers a gateway's key, or renews its credentials")
            .takes::<WireEnvelope>()
            .returns::<JoinReply>(200)
            .returns::<JoinReply>(202)
            .returns::<JoinReply>(403)
            .returns::<JoinReply>(409)
            .fails(429)
            .fails(503),
        Description::new(ListJoinTokens, "Lists the join tokens, newest first")
            .returns::<List<members::TokenView>>(200),
        Description::new(CreateJoinToken, "Creates a join token")
            .takes::<members::JoinTokenRequest>()
            .returns::<members::TokenView>(201),
        Description::new(RevokeJoinToken, "Revokes the join token with this ID")
            .returns::<members::TokenRevocation>(200),
        Description::new(ListUnknownKeys, "Lists the keys that have asked this process, and are not registered")
            .returns::<members::UnknownKeyList>(200),
        Description::new(ListSites, "Lists the sites with their alerts and values, worst first")
            .returns::<sites::Sites>(200),
        Description::new(GetNames, "Returns the names of gateways").returns::<gateways::Names>(200),
        Description::new(SendCommand, "Sends a command to a device")
            .takes::<requests::CommandRequest>()
            .returns::<requests::SentCommand>(201),
        Description::new(SendRequest, "Asks a gateway for a diagnosis, or restarts it")
            .takes::<requests::GatewayActionRequest>()
            .returns::<requests::SentCommand>(201),
        Description::new(GetAnswer, "Returns the parts of a gateway's answer that have arrived")
            .returns::<requests::Answer>(200),
        Description::new(GetAnswerText, "Returns that answer as text, once it is complete")
            .returns::<requests::AnswerText>(200),
        Description::new(GetDeviceList, "Returns the signed device list of group:NAME or gateway:NAME")
            .returns::<WireEnvelope>(200),
        Description::new(StoreDeviceList, "Stores a signed device list, and sends it to its gateways")
            .takes::<WireEnvelope>()
            .returns::<documents::StoredDeviceList>(201),
    ]
}

fn device_config_operations() -> Vec<Description> {
    vec![
        Description::new(ListDeviceConfigs, "Lists the devices' configurations by gateway, and who has fetched them")
            .returns::<Page<device_configs::GatewayConfigsView>>(200),
        Description::new(GetDeviceConfig, "Returns a device's configuration")
            .returns::<tidegate_fleet::device_configs::Content>(200),
        Description::new(SetDeviceConfigs, "Gives devices a configuration, also while they are offline")
            .takes::<device_configs::SetConfigRequest>()
            .returns::<device_configs::ChangedConfigs>(200),
        Description::new(UnsetDeviceConfigs, "Removes the configurations of devices")
            .takes::<device_configs::UnsetConfigRequest>()
            .returns::<device_configs::ChangedConfigs>(200),
    ]
}

/// Documents, rollouts, models and replays.
fn rollout_operations() -> Vec<Description> {
    vec![
        Description::new(ListItemsInUse, "Lists the signed items that a rotation of keys must keep valid")
            .returns::<in_use::InUse>(200),
        Description::new(ListDocuments, "Lists the stored configuration documents, newest first")
            .returns::<documents::DocumentPage>(200),
        Description::new(GetDocument, "Returns one signed configuration document").returns::<WireEnvelope>(200),
        Description::new(GetDocumentText, "Returns the settings of that document, without its secrets")
            .returns::<documents::DocumentText>(200),
        Description::new(StoreDocument, "Stores a signed configuration document")
            .takes::<WireEnvelope>()
            .returns::<documents::StoredDocument>(200)
            .returns::<documents::StoredDocument>(201),
        Description::new(ListRollouts, "Lists the rollouts, newest first").returns::<List<rollouts::RolloutView>>(200),
        Description::new(GetRollout, "Returns a rollout's plan and progress").returns::<rollouts::RolloutView>(200),
        Description::new(CreateRollout, "Creates a rollout of a document. Repeating the request has no further effect")
            .takes::<rollouts::RolloutRequest>()
            .returns::<rollouts::CreatedRollout>(200)
            .returns::<rollouts::CreatedRollout>(201),
        Description::new(ActOnRollout, "Applies an action to a rollout")
            .takes::<rollouts::RolloutActionRequest>()
            .returns::<rollouts::RolloutActionResult>(200),
        Description::new(ListModels, "Lists the newest version of each model")
            .returns::<Page<models::ModelSummary>>(200),
        Description::new(GetModel, "Lists all versions of a model").returns::<models::ModelView>(200),
        Description::new(
            PublishModel,
            "Publishes a model version. The body is one line with the signed manifest, followed by the file",
        )
        .takes_media("application/octet-stream")
        .returns::<models::VersionView>(200)
        .returns::<models::VersionView>(201),
        Description::new(AssignModel, "Assigns a model version to gateways immediately")
            .takes::<models::AssignRequest>()
            .returns::<models::AssignResult>(200),
        Description::new(CreateModelRollout, "Creates a rollout of a model version")
            .takes::<models::ModelRolloutRequest>()
            .returns::<rollouts::CreatedRollout>(200)
            .returns::<rollouts::CreatedRollout>(201),
        Description::new(GetReplay, "Returns a replay's state and progress").returns::<replays::ReplayView>(200),
        Description::new(
            CreateReplay,
            "Replays events that the broker still holds. With the target \"download\", the response contains the \
         events, one per line",
        )
        .takes::<replays::ReplayRequest>()
        .returns_media(200, "application/x-ndjson")
        .returns::<replays::ReplayView>(201),
        Description::new(StopReplay, "Stops a replay").returns::<replays::ReplayView>(200),
        Description::new(ListReplays, "Lists the replays of this process, newest first")
            .returns::<List<replays::ReplayView>>(200),
        Description::new(TriggerReplay, "Replays a whole topic").returns::<replays::ReplayView>(202),
        Description::new(StopTriggeredReplay, "Stops a replay").returns::<replays::ReplayView>(200).fails(404),
    ]
}

/// The description of one route. The error responses that all routes of its kind share are added later.
struct Description {
    operation: Operation,
    summary: &'static str,
    request: Option<Content>,
    responses: Vec<(u16, Content)>,
}

/// The body of a request or a response.
enum Content {
    Json {
        name: String,
        add_schema: AddSchema,
    },
    /// Bytes of this media type, without a schema.
    Media(&'static str),
    Problem,
    Nothing,
}

impl Description {
    fn new(operation: Operation, summary: &'static str) -> Self {
        Self { operation, summary, request: None, responses: Vec::new() }
    }

    fn takes<T: JsonSchema>(self) -> Self {
        Self { request: Some(Content::json::<T>()), ..self }
    }

    fn takes_media(self, media_type: &'static str) -> Self {
        Self { request: Some(Content::Media(media_type)), ..self }
    }

    fn returns<T: JsonSchema>(self, status: u16) -> Self {
        self.responds(status, Content::json::<T>())
    }

    fn returns_media(self, status: u16, media_type: &'static str) -> Self {
        self.responds(status, Content::Media(media_type))
    }

    fn fails(self, status: u16) -> Self {
        self.responds(status, Content::Problem)
    }

    fn upgrades(self) -> Self {
        self.responds(101, Content::Nothing)
    }

    fn responds(mut self, status: u16, content: Content) -> Self {
        self.responses.push((status, content));
        self
    }
}

impl Content {
    fn json<T: JsonSchema>() -> Self {
        Self::Json { name: T::schema_name().into_owned(), add_schema: SchemaGenerator::subschema_for::<T> }
    }

    fn add_schema(&self) -> Option<AddSchema> {
        if let Self::Json { add_schema, .. } = self { Some(*add_schema) } else { None }
    }

    /// Returns the `content` object of OpenAPI.
    fn describe(&self) -> Value {
        match self {
            Self::Json { name, .. } => openapi::content(name),
            Self::Media(media_type) => openapi::content(media_type),
            Self::Problem => {
                json!({ "application/problem+json": { "schema": reference(&ProblemDocument::schema_name()) } })
            }
            Self::Nothing => json!({}),
        }
    }
}

fn schemas(operations: &[Description]) -> Map<String, Value> {
    let mut requests = Vec::new();
    let mut responses: Vec<AddSchema> = vec![SchemaGenerator::subschema_for::<ProblemDocument>];
    for operation in operations {
        requests.extend(operation.request.iter().filter_map(Content::add_schema));
        responses.extend(operation.responses.iter().filter_map(|(_, content)| content.add_schema()));
    }
    let schemas = openapi::schemas(&requests, &responses);
    // Of two types with the same name, the second gets a number, and references by name would lead to the first.
    for name in schemas.keys() {
        let is_numbered = name.strip_suffix('2').is_some_and(|first| schemas.contains_key(first));
        assert!(!is_numbered, "two types share a schema name, so one became {name}; rename it");
    }
    schemas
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

/// Returns the schema of a parameter of the type `T`.
fn parameter_schema<T: JsonSchema>() -> Value {
    let mut schema = T::json_schema(&mut SchemaSettings::draft2020_12().into_generator());
    // Formats such as `uint64` are Rust's own.
    schema.remove("format");
    schema.to_value()
}

fn path_parameter(route: &Route, name: &str) -> Value {
    let mut schema = parameter_schema::<String>();
    schema["minLength"] = 1.into();
    if name == "action" {
        schema["enum"] = route.actions.into();
    }
    if let Some((_, example)) = EXAMPLES.iter().find(|(parameter, _)| *parameter == name) {
        schema["examples"] = vec![*example].into();
    }
    json!({ "name": name, "in": "path", "required": true, "schema": schema })
}

fn query_parameter(name: &str) -> Value {
    let schema = match name {
        PATHS => return data_conditions(),
        "limit" => {
            let mut schema = parameter_schema::<usize>();
            schema["minimum"] = 1.into();
            schema["maximum"] = PAGE_MAX.into();
            schema
        }
        "gateways" | "reserve" | "brief" | "hidden" | "confirm" => parameter_schema::<bool>(),
        "partition" | "offset" | "bundle" => parameter_schema::<u64>(),
        _ => parameter_schema::<String>(),
    };
    json!({ "name": name, "in": "query", "schema": schema })
}

/// Describes the query parameters whose names are paths into the event data.
fn data_conditions() -> Value {
    let mut schema = parameter_schema::<BTreeMap<String, String>>();
    schema["propertyNames"]["pattern"] = "^\\$".into();
    json!({
        "name": "where", "in": "query", "style": "form", "explode": true, "schema": schema,
        "description": "Conditions on the event data, such as $.motor.state=on or $.temperature>=70",
    })
}

fn parameters(route: &Route) -> Vec<Value> {
    let in_path = route.placeholders().map(|name| path_parameter(route, name));
    in_path.chain(route.query.iter().map(|name| query_parameter(name))).collect()
}

/// Returns the error statuses that every route of this kind can respond with.
fn common_statuses(operation: Operation) -> BTreeSet<&'static str> {
    let route = operation.route();
    let mut all = BTreeSet::from(["400"]);
    if route.role != Role::Guest || matches!(operation, GetOperator | SignIn | SignOut) {
        all.extend(["401", "403", "429", "503"]);
    }
    if route.path.contains('{') || route.query.contains(&"gateway") {
        all.insert("404");
    }
    if route.method != "GET" {
        all.extend(["202", "404", "409", "422"]);
    }
    if route.query.contains(&"confirm") {
        all.insert("428");
    }
    if route.body != BodyKind::Nothing {
        all.extend(["408", "413", "415"]);
    }
    all
}

fn describe(description: &Description) -> Value {
    let route = description.operation.route();
    let summary = description.summary;
    let mut responses = Map::new();
    for status in common_statuses(description.operation) {
        responses.insert(status.to_owned(), openapi::error_response());
    }
    for (status, content) in &description.responses {
        responses.insert(status.to_string(), json!({ "description": summary, "content": content.describe() }));
    }
    let mut id = format!("{:?}", description.operation);
    id[..1].make_ascii_lowercase();
    let mut described =
        json!({ "operationId": id, "summary": summary, "parameters": parameters(route), "responses": responses });
    if route.role != Role::Guest {
        described["description"] = format!("Requires the role {}.", route.role.text()).into();
        described["security"] = json!([{ "token": [] }, { "certificate": [] }, {}]);
    }
    if let Some(content) = &description.request {
        described["requestBody"] = json!({ "required": true, "content": content.describe() });
    }
    described
}

fn document() -> Value {
    let operations = operations();
    assert_eq!(operations.len(), Operation::ALL.len(), "describe each operation once");
    let mut paths = json!({});
    for &operation in Operation::ALL {
        let description = operations.iter().find(|description| description.operation == operation);
        let description = description.unwrap_or_else(|| panic!("{operation:?} is not described"));
        let route = operation.route();
        paths[route.path][route.method.to_lowercase()] = describe(description);
    }
    let security = json!({ "token": { "type": "http", "scheme": "bearer" }, "certificate": { "type": "mutualTLS" } });
    let title = "Tidegate cloud API for operators";
    let error = "The request was rejected or is still pending";
    openapi::document(title, &paths, &schemas(&operations), &security, error)
}

#[test]
fn cloud_openapi_file_matches_the_routes() {
    openapi::assert_up_to_date("src/cloud/app/api/openapi.json", &document());
}
