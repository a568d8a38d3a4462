//! Lists every API route with its required role, body and parameters. Both request routing and `openapi.json` are
//! derived from this table. `[pure]`

use percent_encoding::percent_decode_str;
use warp::http::{Method, StatusCode};

use super::operators::Role::{self, Admin, Guest, Operator, Viewer};
use super::response::{PATHS, Problem};
use tidegate_control::rollouts::operator_requests::ACTIONS;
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

/// Route that returns the operator who owns the presented credentials.
pub const OPERATOR: &str = "/v1/operator";

/// Route that signs a browser in and out.
pub const SESSION: &str = "/v1/session";

pub const SIGN_IN_LINKS: &str = "/v1/sign-in-links";

pub const STREAM: &str = "/v1/stream";

/// The metrics route. Prometheus may scrape it under any host name.
pub const METRICS: &str = "/metrics";

/// The query parameter that allows a change to end watches.
pub const CONFIRM: &str = "confirm";

const WORKER_PATHS: [&str; 5] = ["/healthz", "/readyz", "/v1/status", METRICS, STREAM];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyKind {
    /// The body is not read.
    Nothing,
    /// JSON, with its size limit in bytes.
    Json(usize),
    /// A signed manifest and a model file, which are streamed instead of buffered.
    Model,
}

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
}

const fn view(path: &'static str, query: &'static [&'static str]) -> Route {
    Route { method: "GET", path, actions: &[], role: Viewer, body: BodyKind::Nothing, query }
}

const fn open(path: &'static str) -> Route {
    Route { role: Guest, ..view(path, &[]) }
}

const fn change(role: Role, method: &'static str, path: &'static str, body: BodyKind) -> Route {
    Route { method, role, body, ..view(path, &[]) }
}

const fn post(path: &'static str, bytes_max: usize) -> Route {
    change(Operator, "POST", path, BodyKind::Json(bytes_max))
}

/// Lets `route` take the ID of a gateway that the cloud does not know, with `?reserve=true`.
const fn reserving(route: Route) -> Route {
    Route { query: &["reserve"], ..route }
}

/// All routes except the pages of the web console (`tidegate_console`).
pub static ROUTES: &[Route] = &[
    open("/healthz"),
    open("/readyz"),
    open("/openapi.json"),
    view(METRICS, &[]),
    view("/v1/status", &[]),
    view("/v1/forecast", &[]),
    change(Admin, "POST", "/v1/repair", BodyKind::Json(ACTION_BYTES_MAX)),
    view("/v1/audit", &["gateway", "lane", "sink", "limit"]),
    change(Admin, "POST", "/v1/audit/accept", BodyKind::Json(ACTION_BYTES_MAX)),
    change(Admin, "POST", "/v1/audit/close", BodyKind::Json(ACTION_BYTES_MAX)),
    view(STREAM, &["gateway", "device", "type", "lane", "after", PATHS]),
    view("/v1/devices", &["gateway", "name", "group", "label", "state", "sort", "offset", "hidden"]),
    view("/v1/series", &["gateway", "device", "name", "offset", "from", "to", "step", "time_zone", "hidden"]),
    view("/v1/comparison", &["devices", "name", "from", "to"]),
    view("/v1/events", &["gateway", "device", "from", "to"]),
    view("/v1/descriptions", &[]),
    Route { query: &[CONFIRM], ..post("/v1/descriptions", DESCRIPTIONS_BYTES_MAX) },
    view("/v1/alerts/rules", &[]),
    Route { role: Admin, ..view("/v1/alerts/receivers", &[]) },
    view("/v1/alerts/coverage", &["gateway", "brief"]),
    view("/v1/alerts/watches", &["gateway", "device"]),
    post("/v1/alerts/preview", DESCRIPTIONS_BYTES_MAX),
    post("/v1/alerts/dry-run", DESCRIPTIONS_BYTES_MAX),
    view("/v1/export", &["format", "gateway", "device", "type", "lane", "series", "from", "to", "partial", PATHS]),
    view("/v1/exports/{export}", &[]),
    view("/v1/record", &["gateway", "group", "month", "time_zone"]),
    view("/v1/episodes", &["gateway", "group", "device", "from", "to"]),
    view("/v1/erasures", &["id"]),
    change(Admin, "POST", "/v1/erasures", BodyKind::Json(ACTION_BYTES_MAX)),
    view("/v1/alerts", &[]),
    Route { query: &["receiver"], ..change(Operator, "POST", "/v1/alerts/test", BodyKind::Nothing) },
    post("/v1/alerts/ack", ACTION_BYTES_MAX),
    post("/v1/alerts/silences", ACTION_BYTES_MAX),
    change(Operator, "DELETE", "/v1/alerts/silences/{silence}", BodyKind::Nothing),
    open(OPERATOR),
    change(Viewer, "POST", SIGN_IN_LINKS, BodyKind::Nothing),
    // The link or the cookie proves these requests.
    change(Guest, "POST", SESSION, BodyKind::Json(SIGN_IN_BYTES_MAX)),
    change(Guest, "DELETE", SESSION, BodyKind::Nothing),
    Route { role: Admin, ..view("/v1/operators", &[]) },
    change(Admin, "POST", "/v1/operators", BodyKind::Json(ACTION_BYTES_MAX)),
    change(Admin, "DELETE", "/v1/operators/{name}", BodyKind::Nothing),
    view("/v1/operator-log", &["limit"]),
    view("/v1/rollout-log", &["gateway", "limit"]),
    // A gateway's request proves itself, with a signature.
    Route { role: Guest, ..view(join::PATH, &["bundle"]) },
    change(Guest, "POST", join::PATH, BodyKind::Json(JOIN_BYTES_MAX)),
    Route { role: Admin, ..view("/v1/join-tokens", &[]) },
    change(Admin, "POST", "/v1/join-tokens", BodyKind::Json(ACTION_BYTES_MAX)),
    Route { query: &["gateways"], ..change(Admin, "DELETE", "/v1/join-tokens/{token}", BodyKind::Nothing) },
    view("/v1/unknown-keys", &[]),
    view("/v1/names", &[]),
    view("/v1/sites", &["limit"]),
    view("/v1/gateways", &["group", "name", "state", "after", "limit"]),
    view("/v1/gateways/{gateway}", &[]),
    Route { query: &["reserve", CONFIRM], ..change(Admin, "DELETE", "/v1/gateways/{gateway}", BodyKind::Nothing) },
    reserving(change(Admin, "POST", "/v1/gateways/{gateway}/approve", BodyKind::Json(ACTION_BYTES_MAX))),
    reserving(change(Admin, "POST", "/v1/gateways/{gateway}/revoke", BodyKind::Nothing)),
    reserving(change(Admin, "POST", "/v1/gateways/{gateway}/replace", BodyKind::Json(ACTION_BYTES_MAX))),
    Route { query: &["reserve", CONFIRM], ..post("/v1/gateways/{gateway}/set", ACTION_BYTES_MAX) },
    post("/v1/gateways/{gateway}/devices/{device}/commands", ENVELOPE_BYTES_MAX),
    post("/v1/gateways/{gateway}/requests", ACTION_BYTES_MAX),
    // Logs name devices and addresses.
    Route { role: Operator, ..view("/v1/gateways/{gateway}/requests/{request}", &["offset"]) },
    Route { role: Operator, ..view("/v1/gateways/{gateway}/requests/{request}/text", &[]) },
    // A list has the hashes of passwords.
    Route { role: Operator, ..view("/v1/device-lists/{owner}", &[]) },
    post("/v1/device-lists", ENVELOPE_BYTES_MAX),
    view("/v1/device-configs", &["gateway", "after", "limit"]),
    // A configuration may contain credentials.
    Route { role: Operator, ..view("/v1/device-configs/{gateway}/{device}", &[]) },
    post("/v1/device-configs", DESCRIPTIONS_BYTES_MAX),
    post("/v1/device-configs/unset", DESCRIPTIONS_BYTES_MAX),
    view("/v1/documents", &["after", "limit"]),
    // A document may contain credentials.
    Route { role: Operator, ..view("/v1/documents/{sha256}", &[]) },
    post("/v1/documents", ENVELOPE_BYTES_MAX),
    Route { role: Operator, ..view("/v1/in-use", &[]) },
    view("/v1/rollouts", &[]),
    view("/v1/rollouts/{rollout}", &[]),
    Route { query: &[CONFIRM], ..post("/v1/rollouts", GATEWAY_LIST_BYTES_MAX) },
    Route { actions: &ACTIONS, ..post("/v1/rollouts/{rollout}/{action}", ACTION_BYTES_MAX) },
    view("/v1/models", &["after", "limit"]),
    view("/v1/models/{model}", &[]),
    change(Operator, "POST", "/v1/models/{model}/versions", BodyKind::Model),
    post("/v1/models/{model}/assign", GATEWAY_LIST_BYTES_MAX),
    post("/v1/models/{model}/rollouts", GATEWAY_LIST_BYTES_MAX),
    view("/v1/replays/{replay}", &[]),
    post("/v1/replays", ACTION_BYTES_MAX),
    change(Operator, "DELETE", "/v1/replays/{replay}", BodyKind::Nothing),
    view("/trigger/consume", &[]),
    Route {
        query: &["topic", "partition", "target"],
        ..change(Operator, "POST", "/trigger/consume", BodyKind::Nothing)
    },
    Route { query: &["id"], ..change(Operator, "DELETE", "/trigger/consume", BodyKind::Nothing) },
];

impl Route {
    fn matches(&self, path: &[String]) -> bool {
        let template = self.path.split('/').skip(1);
        let segment_matches = |(pattern, given): (&str, &String)| match pattern {
            "{action}" => self.actions.contains(&given.as_str()),
            placeholder if placeholder.starts_with('{') => !given.is_empty(),
            literal => literal == given,
        };
        template.clone().count() == path.len() && template.zip(path).all(segment_matches)
    }
}

/// Returns the matching route and the decoded path segments without the version prefix.
pub fn find(method: &Method, path: &str) -> Result<(&'static Route, Vec<String>), Problem> {
    let mut parts = path.split('/').skip(1).map(decoded).collect::<Result<Vec<_>, _>>()?;
    let candidates: Vec<&Route> = ROUTES.iter().filter(|route| route.matches(&parts)).collect();
    let requested = if *method == Method::HEAD { "GET" } else { method.as_str() };
    let Some(route) = candidates.iter().find(|route| route.method == requested) else {
        return Err(no_match(path, &candidates));
    };
    if parts.first().is_some_and(|version| version == "v1") {
        parts.remove(0);
    }
    Ok((route, parts))
}

pub fn require_served_by_worker(path: &str) -> Result<(), Problem> {
    if WORKER_PATHS.contains(&path) {
        return Ok(());
    }
    let paths = WORKER_PATHS.join(", ");
    let text = format!("this process is a worker, and serves only {paths}; send this request to the control process");
    Err(Problem::new(StatusCode::MISDIRECTED_REQUEST, text))
}

fn decoded(part: &str) -> Result<String, Problem> {
    let decoded = percent_decode_str(part).decode_utf8().map(|text| text.into_owned());
    decoded.map_err(|_| Problem::bad_request("the request path is not valid UTF-8"))
}

/// Returns 404 if no route has this path, or 405 if only the method is wrong.
fn no_match(path: &str, candidates: &[&Route]) -> Problem {
    if candidates.is_empty() {
        let mut whole: Vec<&str> = ROUTES.iter().map(|route| route.path).filter(|path| !path.contains('{')).collect();
        whole.dedup();
        let text = format!("unknown path {path}; see /openapi.json for the available paths: {}", whole.join(", "));
        return Problem::not_found(text);
    }
    let with_head = |route: &&Route| if route.method == "GET" { "GET, HEAD" } else { route.method };
    let methods = candidates.iter().map(with_head).collect::<Vec<_>>().join(", ");
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, format!("{path} supports only {methods}")).allowing(methods)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(method: Method, path: &str) -> Result<(&'static str, Vec<String>), u16> {
        let found = find(&method, path).map(|(route, parts)| (route.path, parts));
        found.map_err(|problem| problem.response().status().as_u16())
    }

    #[test]
    fn cloud_router_matches_the_whole_request_path() {
        let parts = |all: &[&str]| all.iter().map(|part| (*part).to_owned()).collect::<Vec<_>>();
        assert_eq!(found(Method::HEAD, "/healthz"), Ok(("/healthz", parts(&["healthz"]))));
        let key = found(Method::POST, "/v1/gateways/press%207/revoke");
        assert_eq!(key, Ok(("/v1/gateways/{gateway}/revoke", parts(&["gateways", "press 7", "revoke"]))));
        let act = |action: &str| found(Method::POST, &format!("/v1/rollouts/r1/{action}")).map(|(path, _)| path);
        assert_eq!((act("pause"), act("dance")), (Ok("/v1/rollouts/{rollout}/{action}"), Err(404)));
        for (method, path, status) in [
            (Method::GET, "/v1/gateways/", 404),
            (Method::GET, "/v1/gateways/a/b", 404),
            (Method::GET, "/v2/gateways", 404),
            (Method::GET, "/v1/audit/close", 405),
            (Method::PUT, "/v1/rollouts", 405),
            (Method::GET, "/v1/gateways/%ff", 400),
        ] {
            assert_eq!(found(method, path), Err(status), "{path}");
        }
    }

    #[test]
    fn cloud_api_routes_are_unique() {
        for (at, route) in ROUTES.iter().enumerate() {
            let same = |other: &&Route| (other.method, other.path) == (route.method, route.path);
            assert!(!ROUTES[..at].iter().any(|other| same(&other)), "{} {}", route.method, route.path);
            assert_eq!(route.path.contains("{action}"), !route.actions.is_empty(), "{}", route.path);
        }
    }
}
