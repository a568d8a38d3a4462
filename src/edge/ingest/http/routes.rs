//! Finds the route of a request with warp's filters: those of `paths`, and those for Dapr and InfluxDB.
//!
//! warp gets only the method and the URI. The handlers then take hyper's own request, because they borrow the headers,
//! and must know how much of the body is unread (docs/decisions/warp.md).

use std::future::ready;

use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body_util::Empty;
use hyper::service::Service as _;
use hyper::{Method, Request, Uri};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use warp::path::FullPath;
use warp::{Filter, Rejection, Reply, path};

use super::admin::Page;
use super::commands::{self, Resource};
use super::influx::Probe;
use super::{dapr, events, paths};

/// Bounds the memory that [`LastRoute`] takes in an idle connection.
const REMEMBERED_PATH_BYTES_MAX: usize = 128;

/// The handler of a request, with the parameters from its path. Those are still percent-encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// A POST of events.
    Events(events::Target),
    /// Another method on a path that takes events.
    PostOnly,
    Commands(commands::Target),
    Dapr,
    InfluxProbe(Probe),
    Admin(Page),
    /// A static file of the status page, or nothing.
    Other,
}

/// The filters, built once for all connections.
pub struct Routes {
    /// Nearly all requests match these. They are kept apart, because a filter's cost grows with its alternatives.
    events: Matcher,
    others: Matcher,
}

/// Runs a filter on a method and a URI, and returns `None` if the filter rejects them.
type Matcher = Box<dyn Fn(&Method, &Uri) -> Option<Route> + Send + Sync>;

impl Routes {
    pub fn new() -> Self {
        let others = commands().or(other_apis()).unify().or(admin()).unify();
        Self { events: matcher(events()), others: matcher(others) }
    }

    /// Returns the route of a request. One slash at the end of its path is ignored.
    pub fn find(&self, method: &Method, uri: &Uri) -> Route {
        // warp's filters expect a path.
        if !uri.path().starts_with('/') {
            return Route::Other;
        }
        (self.events)(method, uri).or_else(|| (self.others)(method, uri)).unwrap_or(Route::Other)
    }
}

fn matcher(filter: impl Filter<Extract = (Route,), Error = Rejection> + Copy + Send + Sync + 'static) -> Matcher {
    let service = TowerToHyperService::new(warp::service(filter));
    Box::new(move |method, uri| {
        let mut request = Request::new(Empty::<Bytes>::new());
        *request.method_mut() = method.clone();
        *request.uri_mut() = uri.clone();
        // None of the filters waits for anything.
        let Ok(mut response) = service.call(request).now_or_never()?;
        // warp's own rejection has no route, and never reaches the client.
        response.extensions_mut().remove::<Route>()
    })
}

/// The route of a connection's latest request. A device posts to the same path again and again.
#[derive(Default)]
pub struct LastRoute(Mutex<Option<(Method, String, Route)>>);

impl LastRoute {
    /// Like [`Routes::find`], but runs no filter if method and path are those of the latest request.
    pub fn find(&self, routes: &Routes, method: &Method, uri: &Uri) -> Route {
        let mut last = self.0.lock();
        if let Some((last_method, last_path, route)) = &*last
            && last_method == method
            && last_path == uri.path()
        {
            return route.clone();
        }
        let route = routes.find(method, uri);
        if uri.path().len() <= REMEMBERED_PATH_BYTES_MAX {
            *last = Some((method.clone(), uri.path().to_owned(), route.clone()));
        }
        route
    }
}

/// A filter's result leaves warp only as a response.
impl Reply for Route {
    fn into_response(self) -> warp::reply::Response {
        let mut response = warp::reply::Response::default();
        response.extensions_mut().insert(self);
        response
    }
}

fn events() -> impl Filter<Extract = (Route,), Error = Rejection> + Copy {
    let any_device = paths::events().map(|| events::Target::Events);
    let one_device = paths::device_events().map(events::Target::Device);
    let route = |target, method: Method| if method == Method::POST { Route::Events(target) } else { Route::PostOnly };
    let tidegate = one_device.or(any_device).unify().and(warp::method()).map(route);
    let influx = path!("write").or(path!("api" / "v2" / "write")).unify().and(warp::post());
    tidegate.or(influx.map(|| Route::Events(events::Target::Influx))).unify()
}

fn commands() -> impl Filter<Extract = (Route,), Error = Rejection> + Copy {
    let route = |device, resource| Route::Commands(commands::Target { device, resource });
    let all = paths::commands().map(move |device| route(device, Resource::Commands));
    let one = paths::command().map(move |device, id| route(device, Resource::Command(id)));
    let result = paths::command_result().map(move |device, id| route(device, Resource::Result(id)));
    let config = paths::config().map(move |device| route(device, Resource::Config));
    all.or(one).unify().or(result).unify().or(config).unify()
}

/// Matches the calls that clients of Dapr and InfluxDB make, apart from InfluxDB's writes.
fn other_apis() -> impl Filter<Extract = (Route,), Error = Rejection> + Copy {
    // Dapr's handler reads the rest of the path, because it also answers unknown calls in Dapr's format.
    let dapr = path::full().and_then(|path: FullPath| {
        ready(if dapr::is_dapr_path(path.as_str()) { Ok(Route::Dapr) } else { Err(warp::reject()) })
    });
    let ping = path!("ping").map(|| Probe::Ping);
    let health = path!("health").map(|| Probe::Health);
    let readiness = path!("ready").map(|| Probe::Ready);
    let query = path!("query").map(|| Probe::Query);
    let influx = ping.or(health).unify().or(readiness).unify().or(query).unify();
    dapr.or(influx.map(Route::InfluxProbe)).unify()
}

fn admin() -> impl Filter<Extract = (Route,), Error = Rejection> + Copy {
    let liveness = paths::liveness().map(|| Page::Liveness);
    let readiness = paths::readiness().map(|| Page::Readiness);
    let metrics = paths::metrics().map(|| Page::Metrics);
    let openapi = paths::openapi().map(|| Page::OpenApi);
    let unversioned = liveness.or(readiness).unify().or(metrics).unify().or(openapi).unify();
    let status = paths::status().map(|| Page::Status);
    let history = paths::history().map(|| Page::History);
    let devices = paths::devices().map(|| Page::Devices);
    let versioned = status.or(history).unify().or(devices).unify();
    unversioned.or(versioned).unify().map(Route::Admin)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(method: Method, uri: &str) -> Route {
        Routes::new().find(&method, &uri.parse().unwrap())
    }

    #[test]
    fn event_api_paths_are_parsed_strictly() {
        let post = |uri| route(Method::POST, uri);
        assert_eq!(post("/v1/events?type=t"), Route::Events(events::Target::Events));
        assert_eq!(post("/v1/events/"), Route::Events(events::Target::Events));
        assert_eq!(post("/v1/devices/a%2Fb/events"), Route::Events(events::Target::Device("a%2Fb".to_owned())));
        assert_eq!(post("/api/v2/write"), Route::Events(events::Target::Influx));
        assert_eq!(route(Method::GET, "/v1/devices/d/events"), Route::PostOnly);
        assert_eq!(route(Method::GET, "/write"), Route::Other);
        for other in ["/v1/events//", "/v1/devices//events", "/v1/devices/a/b/events", "/v1/devices/events", "/"] {
            assert_eq!(post(other), Route::Other, "{other}");
        }
    }

    #[test]
    fn connection_repeats_a_route_only_for_the_same_method_and_path() {
        let routes = Routes::new();
        let last = LastRoute::default();
        for (method, uri) in [
            (Method::POST, "/v1/devices/a/events"),
            (Method::POST, "/v1/devices/a/events?type=t"),
            (Method::POST, "/v1/devices/b/events"),
            (Method::GET, "/v1/devices/b/events"),
            (Method::GET, "/metrics"),
        ] {
            assert_eq!(last.find(&routes, &method, &uri.parse().unwrap()), route(method, uri), "{uri}");
        }
    }

    #[test]
    fn request_target_without_a_path_has_no_route() {
        assert_eq!(route(Method::OPTIONS, "*"), Route::Other);
    }

    #[test]
    fn command_api_paths_are_parsed_strictly() {
        for (path, device, resource) in [
            ("/v1/devices/a%2Fb/commands", "a%2Fb", Resource::Commands),
            ("/v1/devices/d/commands/", "d", Resource::Commands),
            ("/v1/devices/d/commands/1", "d", Resource::Command("1".to_owned())),
            ("/v1/devices/d/commands/1/result", "d", Resource::Result("1".to_owned())),
            ("/v1/devices/d/config", "d", Resource::Config),
        ] {
            let target = commands::Target { device: device.to_owned(), resource };
            assert_eq!(route(Method::GET, path), Route::Commands(target));
        }
        for other in [
            "/v1/devices//commands",
            "/v1/devices/d/command",
            "/v1/devices/d/commands//result",
            "/v1/devices/d/commands/1/result/x",
            "/v1/devices/d/commands/1/results",
            "/v1/devices/d/config/x",
            "/v1/devices/d",
        ] {
            assert_eq!(route(Method::GET, other), Route::Other, "{other}");
        }
    }

    #[test]
    fn gateway_console_page_is_public_but_status_api_is_operator_only() {
        let is_for_operators = |path| match route(Method::GET, path) {
            Route::Admin(page) => page.operator_path().is_some(),
            _ => false,
        };
        for path in
            ["/v1/status", "/v1/status/", "/v1/status/history", "/v1/status/history/", "/v1/devices", "/metrics"]
        {
            assert!(is_for_operators(path), "{path}");
        }
        for path in ["/", "/console/edge.js", "/healthz", "/readyz"] {
            assert!(!is_for_operators(path), "{path}");
        }
    }
}
