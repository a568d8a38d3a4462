//! Finds the operation of a request in the table of `tidegate_api::routes`. `[pure]`

use percent_encoding::percent_decode_str;
use warp::http::{Method, StatusCode};

use super::response::ApiError;
use tidegate_api::routes::{Operation, Route};

const WORKER_OPERATIONS: [Operation; 5] = [
    Operation::CheckLiveness,
    Operation::CheckReadiness,
    Operation::GetStatus,
    Operation::GetMetrics,
    Operation::StreamEvents,
];

/// Returns the matching operation, and the decoded values of its placeholders.
pub fn find(method: &Method, path: &str) -> Result<(Operation, Vec<String>), ApiError> {
    let parts = path.split('/').skip(1).map(decoded).collect::<Result<Vec<_>, _>>()?;
    let requested = if *method == Method::HEAD { "GET" } else { method.as_str() };
    let mut candidates = Vec::new();
    for &operation in Operation::ALL {
        let route = operation.route();
        if !matches(route, &parts) {
            continue;
        }
        if route.method == requested {
            let values = route.segments().zip(parts).filter(|(pattern, _)| pattern.starts_with('{'));
            return Ok((operation, values.map(|(_, value)| value).collect()));
        }
        candidates.push(route);
    }
    Err(no_match(path, &candidates))
}

pub fn require_served_by_worker(path: &str) -> Result<(), ApiError> {
    let paths = WORKER_OPERATIONS.map(|operation| operation.route().path);
    if paths.contains(&path) {
        return Ok(());
    }
    let paths = paths.join(", ");
    let text = format!("this process is a worker, and serves only {paths}; send this request to the control process");
    Err(ApiError::new(StatusCode::MISDIRECTED_REQUEST, text))
}

fn matches(route: &Route, path: &[String]) -> bool {
    let segment_matches = |(pattern, given): (&str, &String)| match pattern {
        "{action}" => route.actions.contains(&given.as_str()),
        placeholder if placeholder.starts_with('{') => !given.is_empty(),
        literal => literal == given,
    };
    route.segments().count() == path.len() && route.segments().zip(path).all(segment_matches)
}

fn decoded(part: &str) -> Result<String, ApiError> {
    let decoded = percent_decode_str(part).decode_utf8().map(|text| text.into_owned());
    decoded.map_err(|_| ApiError::bad_request("the request path is not valid UTF-8"))
}

/// Returns 404 if no route has this path, or 405 if only the method is wrong.
fn no_match(path: &str, candidates: &[&Route]) -> ApiError {
    if candidates.is_empty() {
        let paths = Operation::ALL.iter().map(|operation| operation.route().path);
        let mut whole: Vec<&str> = paths.filter(|path| !path.contains('{')).collect();
        whole.dedup();
        let text = format!("unknown path {path}; see /openapi.json for the available paths: {}", whole.join(", "));
        return ApiError::not_found(text);
    }
    let with_head = |route: &&Route| if route.method == "GET" { "GET, HEAD" } else { route.method };
    let methods = candidates.iter().map(with_head).collect::<Vec<_>>().join(", ");
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, format!("{path} supports only {methods}")).allowing(methods)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(method: Method, path: &str) -> Result<(&'static str, Vec<String>), u16> {
        let found = find(&method, path).map(|(operation, parts)| (operation.route().path, parts));
        found.map_err(|problem| problem.response().status().as_u16())
    }

    #[test]
    fn cloud_router_matches_the_whole_request_path() {
        let parts = |all: &[&str]| all.iter().map(|part| (*part).to_owned()).collect::<Vec<_>>();
        assert_eq!(found(Method::HEAD, "/healthz"), Ok(("/healthz", parts(&[]))));
        let key = found(Method::POST, "/v1/gateways/press%207/revoke");
        assert_eq!(key, Ok(("/v1/gateways/{gateway}/revoke", parts(&["press 7"]))));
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
}
