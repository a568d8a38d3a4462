//! The table of the API's operations, each with its method, path, required role, body and parameters. `[pure]`
//!
//! Architecture invariant: no other file spells a path. Routing, access control, the handlers, `openapi.json` and the
//! commands all name an [`Operation`].

use self::BodyKind::{Json, Model};
use self::Prerequisite::{Catalog, Fleet};
use crate::call::Call;
use crate::imports;
use crate::operators::Role::{self, Admin, Guest, Operator, Viewer};
use crate::rollouts::ACTIONS;
use tidegate_fleet::artifact::envelope::ENVELOPE_BYTES_MAX;
use tidegate_fleet::join;

/// Maximum body size of a request that lists gateways, in bytes. It fits 100,000 names of 64 characters, with a margin.
const GATEWAY_LIST_BYTES_MAX: usize = 8 << 20;

/// Maximum body size, in bytes, of a request such as pausing or aborting a rollout. The body holds only a reason and a
/// few group names.
const ACTION_BYTES_MAX: usize = 64 << 10;

/// Maximum body size of a change of the descriptions, in bytes. It fits all of them, and one message of the broker.
const DESCRIPTIONS_BYTES_MAX: usize = 4 << 20;

/// Maximum body size of a request to join, in bytes. It fits a receipt with the most groups and labels.
const JOIN_BYTES_MAX: usize = 32 << 10;

/// Maximum body size of a request to sign in, in bytes.
const SIGN_IN_BYTES_MAX: usize = 1 << 10;

/// The query parameter that allows a change to end watches.
pub const CONFIRM: &str = "confirm";

/// The query parameter that allows the ID of a gateway that the server does not know.
pub const RESERVE: &str = "reserve";

/// Wildcard in a route's list of allowed query parameters. It permits filters on event data, such as
/// `$.motor.state=on`.
pub const PATHS: &str = "$…";

#[derive(Debug)]
pub struct Route {
    pub method: &'static str,
    /// Path template, with placeholders in braces.
    pub path: &'static str,
    /// Allowed values of the `{action}` placeholder in the path, such as `pause` or `abort`.
    pub actions: &'static [&'static str],
    pub role: Role,
    pub body: BodyKind,
    /// Names of the allowed query parameters.
    pub query: &'static [&'static str],
    pub prerequisite: Prerequisite,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyKind {
    /// The body is not read.
    Nothing,
    /// JSON, with its size limit in bytes.
    Json(usize),
    /// A signed manifest and a model file, which are streamed instead of buffered.
    Model,
}

/// The state for which a request waits briefly while the server starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prerequisite {
    Nothing,
    /// The fleet's state.
    Fleet,
    /// The catalog of models, and the fleet's state.
    Catalog,
}

macro_rules! operations {
    ($($name:ident = $route:expr;)*) => {
        /// One method on one path. The pages of the web console are not included.
        ///
        /// A variant's name is also its `operationId`, so a new name breaks the programs that use a generated client.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Operation {
            $($name,)*
        }

        impl Operation {
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            pub fn route(self) -> &'static Route {
                static ROUTES: &[Route] = &[$($route,)*];
                &ROUTES[self as usize]
            }
        }
    };
}

operations! {
    CheckLiveness = get("/healthz", Guest);
    CheckReadiness = get("/readyz", Guest);
    GetOpenApi = get("/openapi.json", Guest);
    GetMetrics = get("/metrics", Viewer);
    GetStatus = get("/v1/status", Viewer);
    GetForecast = get("/v1/forecast", Viewer);
    StartRepair = post("/v1/repair", Admin).body(Json(ACTION_BYTES_MAX)).needs(Fleet);

    GetAudit = get("/v1/audit", Viewer).query(&["gateway", "lane", "sink", "limit"]);
    AcceptGaps = post("/v1/audit/accept", Admin).body(Json(ACTION_BYTES_MAX));
    CloseStreams = post("/v1/audit/close", Admin).body(Json(ACTION_BYTES_MAX));
    StreamEvents = get("/v1/stream", Viewer).query(&["gateway", "device", "type", "lane", "after", PATHS]);
    ListDevices = get("/v1/devices", Viewer)
        .query(&["gateway", "name", "group", "label", "state", "sort", "offset", "hidden", "removed"]);
    GetSeries = get("/v1/series", Viewer)
        .query(&["gateway", "device", "name", "offset", "from", "to", "step", "time_zone", "hidden"]);
    CompareDevices = get("/v1/comparison", Viewer).query(&["devices", "name", "from", "to"]);
    ListEvents = get("/v1/events", Viewer).query(&["gateway", "device", "from", "to"]);

    GetDescriptions = get("/v1/descriptions", Viewer).needs(Fleet);
    ChangeDescriptions = post("/v1/descriptions", Operator)
        .body(Json(DESCRIPTIONS_BYTES_MAX))
        .query(&[CONFIRM])
        .needs(Fleet);
    GetDirectories = get("/v1/directories", Viewer).needs(Fleet);
    ReplaceDirectories = post("/v1/directories", Operator).body(Json(DESCRIPTIONS_BYTES_MAX)).needs(Fleet);
    ListRules = get("/v1/alerts/rules", Viewer).needs(Fleet);
    ListReceivers = get("/v1/alerts/receivers", Admin).needs(Fleet);
    GetCoverage = get("/v1/alerts/coverage", Viewer).query(&["gateway", "brief"]).needs(Fleet);
    ListWatches = get("/v1/alerts/watches", Viewer).query(&["gateway", "device"]).needs(Fleet);
    PreviewCoverage = post("/v1/alerts/preview", Operator).body(Json(DESCRIPTIONS_BYTES_MAX)).needs(Fleet);
    DryRunRules = post("/v1/alerts/dry-run", Operator).body(Json(DESCRIPTIONS_BYTES_MAX)).needs(Fleet);

    ExportEvents = get("/v1/export", Viewer)
        .query(&["format", "gateway", "device", "type", "lane", "series", "from", "to", "partial", PATHS])
        .needs(Fleet);
    GetExport = get("/v1/exports/{export}", Viewer);
    GetRecord = get("/v1/record", Viewer).query(&["gateway", "group", "month", "time_zone"]).needs(Fleet);
    ListEpisodes = get("/v1/episodes", Viewer).query(&["gateway", "group", "device", "from", "to"]);
    ImportEvents = post("/v1/gateways/{gateway}/imports", Operator).body(Json(imports::BODY_BYTES_MAX)).needs(Fleet);
    ListErasures = get("/v1/erasures", Viewer).query(&["id"]).needs(Fleet);
    CreateErasure = post("/v1/erasures", Admin).body(Json(ACTION_BYTES_MAX)).needs(Fleet);

    ListAlerts = get("/v1/alerts", Viewer);
    TestReceivers = post("/v1/alerts/test", Operator).query(&["receiver"]).needs(Fleet);
    AcknowledgeAlerts = post("/v1/alerts/ack", Operator).body(Json(ACTION_BYTES_MAX)).needs(Fleet);
    AddSilence = post("/v1/alerts/silences", Operator).body(Json(ACTION_BYTES_MAX)).needs(Fleet);
    RemoveSilence = delete("/v1/alerts/silences/{silence}", Operator);

    GetOperator = get("/v1/operator", Guest);
    CreateSignInLink = post("/v1/sign-in-links", Viewer);
    // The link or the cookie proves these requests.
    SignIn = post("/v1/session", Guest).body(Json(SIGN_IN_BYTES_MAX));
    SignOut = delete("/v1/session", Guest);
    ListOperators = get("/v1/operators", Admin).needs(Fleet);
    AddOperator = post("/v1/operators", Admin).body(Json(ACTION_BYTES_MAX)).needs(Fleet);
    RemoveOperator = delete("/v1/operators/{name}", Admin).needs(Fleet);
    GetOperatorLog = get("/v1/operator-log", Viewer).query(&["limit"]);
    GetRolloutLog = get("/v1/rollout-log", Viewer).query(&["gateway", "limit"]).needs(Fleet);
    // A gateway's request proves itself, with a signature.
    GetGreeting = get(join::PATH, Guest).query(&["bundle"]);
    Join = post(join::PATH, Guest).body(Json(JOIN_BYTES_MAX));
    ListJoinTokens = get("/v1/join-tokens", Admin).needs(Fleet);
    CreateJoinToken = post("/v1/join-tokens", Admin).body(Json(ACTION_BYTES_MAX)).needs(Fleet);
    RevokeJoinToken = delete("/v1/join-tokens/{token}", Admin).query(&["gateways"]).needs(Fleet);
    ListUnknownKeys = get("/v1/unknown-keys", Viewer);

    GetNames = get("/v1/names", Viewer).needs(Fleet);
    ListSites = get("/v1/sites", Viewer).query(&["gateway", "limit"]);
    ListGateways = get("/v1/gateways", Viewer).query(&["group", "name", "state", "after", "limit"]).needs(Fleet);
    GetGateway = get("/v1/gateways/{gateway}", Viewer).needs(Fleet);
    RemoveGateway = delete("/v1/gateways/{gateway}", Admin).query(&[RESERVE, CONFIRM]).needs(Fleet);
    ApproveGateway = post("/v1/gateways/{gateway}/approve", Admin)
        .body(Json(ACTION_BYTES_MAX))
        .query(&[RESERVE])
        .needs(Fleet);
    RevokeGateway = post("/v1/gateways/{gateway}/revoke", Admin).query(&[RESERVE]).needs(Fleet);
    ReplaceGateway = post("/v1/gateways/{gateway}/replace", Admin)
        .body(Json(ACTION_BYTES_MAX))
        .query(&[RESERVE])
        .needs(Fleet);
    SetGateway = post("/v1/gateways/{gateway}/set", Operator)
        .body(Json(ACTION_BYTES_MAX))
        .query(&[RESERVE, CONFIRM])
        .needs(Fleet);
    SendCommand = post("/v1/gateways/{gateway}/devices/{device}/commands", Operator)
        .body(Json(ENVELOPE_BYTES_MAX))
        .needs(Fleet);
    SendRequest = post("/v1/gateways/{gateway}/requests", Operator).body(Json(ACTION_BYTES_MAX)).needs(Fleet);
    // Logs name devices and addresses.
    GetAnswer = get("/v1/gateways/{gateway}/requests/{request}", Operator).query(&["offset"]).needs(Fleet);
    GetAnswerText = get("/v1/gateways/{gateway}/requests/{request}/text", Operator).needs(Fleet);
    // A list has the hashes of passwords.
    GetDeviceList = get("/v1/device-lists/{owner}", Operator).needs(Fleet);
    StoreDeviceList = post("/v1/device-lists", Operator).body(Json(ENVELOPE_BYTES_MAX)).needs(Fleet);

    ListDeviceConfigs = get("/v1/device-configs", Viewer).query(&["gateway", "after", "limit"]).needs(Fleet);
    // A configuration may contain credentials.
    GetDeviceConfig = get("/v1/device-configs/{gateway}/{device}", Operator).needs(Fleet);
    SetDeviceConfigs = post("/v1/device-configs", Operator).body(Json(DESCRIPTIONS_BYTES_MAX)).needs(Fleet);
    UnsetDeviceConfigs = post("/v1/device-configs/unset", Operator).body(Json(DESCRIPTIONS_BYTES_MAX)).needs(Fleet);

    ListDocuments = get("/v1/documents", Viewer).query(&["after", "limit"]).needs(Fleet);
    // A document may contain credentials.
    GetDocument = get("/v1/documents/{sha256}", Operator).needs(Fleet);
    GetDocumentText = get("/v1/documents/{sha256}/text", Viewer).needs(Fleet);
    StoreDocument = post("/v1/documents", Operator).body(Json(ENVELOPE_BYTES_MAX)).needs(Fleet);
    ListItemsInUse = get("/v1/in-use", Operator).needs(Catalog);
    ListRollouts = get("/v1/rollouts", Viewer).needs(Fleet);
    GetRollout = get("/v1/rollouts/{rollout}", Viewer).needs(Fleet);
    CreateRollout = post("/v1/rollouts", Operator).body(Json(GATEWAY_LIST_BYTES_MAX)).query(&[CONFIRM]).needs(Fleet);
    ActOnRollout = post("/v1/rollouts/{rollout}/{action}", Operator)
        .body(Json(ACTION_BYTES_MAX))
        .actions(&ACTIONS)
        .needs(Fleet);

    ListModels = get("/v1/models", Viewer).query(&["after", "limit"]).needs(Catalog);
    GetModel = get("/v1/models/{model}", Viewer).needs(Catalog);
    PublishModel = post("/v1/models/{model}/versions", Operator).body(Model).needs(Catalog);
    AssignModel = post("/v1/models/{model}/assign", Operator).body(Json(GATEWAY_LIST_BYTES_MAX)).needs(Catalog);
    CreateModelRollout = post("/v1/models/{model}/rollouts", Operator)
        .body(Json(GATEWAY_LIST_BYTES_MAX))
        .needs(Catalog);

    GetReplay = get("/v1/replays/{replay}", Viewer);
    CreateReplay = post("/v1/replays", Operator).body(Json(ACTION_BYTES_MAX));
    StopReplay = delete("/v1/replays/{replay}", Operator);
    ListReplays = get("/trigger/consume", Viewer);
    TriggerReplay = post("/trigger/consume", Operator).query(&["topic", "partition", "target"]);
    StopTriggeredReplay = delete("/trigger/consume", Operator).query(&["id"]);
}

impl Operation {
    /// Returns a call whose path has `values` in the place of the placeholders, in their order.
    pub fn at(self, values: &[&str]) -> Call {
        Call::new(self.route(), values)
    }

    /// Returns a call with one query parameter, for a path without placeholders.
    pub fn with(self, name: &str, value: &str) -> Call {
        Call::from(self).with(name, value)
    }

    /// Returns whether the operator log records the requests.
    pub fn is_logged(self) -> bool {
        let route = self.route();
        // Signing in changes nothing in the fleet, and must not wait for the broker.
        route.method != "GET" && route.role != Guest && self != Self::CreateSignInLink
    }
}

impl Route {
    /// Returns the segments of the path template.
    pub fn segments(&self) -> impl Iterator<Item = &'static str> {
        self.path.split('/').skip(1)
    }

    /// Returns the names of the path's placeholders.
    pub fn placeholders(&self) -> impl Iterator<Item = &'static str> {
        self.segments().filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'))
    }

    const fn actions(self, actions: &'static [&'static str]) -> Self {
        Self { actions, ..self }
    }

    const fn body(self, body: BodyKind) -> Self {
        Self { body, ..self }
    }

    const fn query(self, query: &'static [&'static str]) -> Self {
        Self { query, ..self }
    }

    const fn needs(self, prerequisite: Prerequisite) -> Self {
        Self { prerequisite, ..self }
    }
}

const fn get(path: &'static str, role: Role) -> Route {
    Route {
        method: "GET",
        path,
        actions: &[],
        role,
        body: BodyKind::Nothing,
        query: &[],
        prerequisite: Prerequisite::Nothing,
    }
}

const fn post(path: &'static str, role: Role) -> Route {
    Route { method: "POST", ..get(path, role) }
}

const fn delete(path: &'static str, role: Role) -> Route {
    Route { method: "DELETE", ..get(path, role) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn cloud_api_routes_are_unique() {
        let mut seen = BTreeSet::new();
        for route in Operation::ALL.iter().map(|operation| operation.route()) {
            assert!(seen.insert((route.method, route.path)), "{} {}", route.method, route.path);
            assert_eq!(route.path.contains("{action}"), !route.actions.is_empty(), "{}", route.path);
        }
    }
}
