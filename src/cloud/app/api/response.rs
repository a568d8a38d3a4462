//! Parses query strings and builds responses, as JSON or as problem documents (RFC 9457).

use std::net::IpAddr;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use serde::Serialize;
use tidegate_api::ProblemDocument;
use tidegate_api::routes::PATHS;
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::refusals;
use warp::http::{HeaderValue, StatusCode, header};
use warp::reply::Response;

use crate::monitoring::QueryError;
use crate::record::RecordError;
use tidegate_alerts::AlertsError;
use tidegate_history::HistoryError;

const QUERY_BYTES_MAX: usize = 4096;

/// Maximum number of items in one page of a list response.
pub const PAGE_MAX: usize = 1_000;

/// Page size when the request has no `limit` parameter.
const PAGE: usize = 100;

/// An error response, rendered as a problem document (RFC 9457).
#[derive(Debug)]
pub struct ApiError {
    status: StatusCode,
    detail: String,
    /// Methods to list in the `Allow` header of a 405 response.
    allow: Option<String>,
    /// Value of the `Retry-After` header, in seconds.
    retry_after: Option<u64>,
    /// The limit to report to the operator.
    limit: Option<Limit>,
}

/// `Retry-After` value for 503 responses, in seconds.
const RETRY_AFTER: u64 = 5;

/// Description of the change that a request made. It is attached to the response and recorded in the operator log.
#[derive(Clone, Debug)]
pub struct RequestSummary(pub String);

impl ApiError {
    pub fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        let retry_after = (status == StatusCode::SERVICE_UNAVAILABLE).then_some(RETRY_AFTER);
        Self { status, detail: detail.into(), allow: None, retry_after, limit: None }
    }

    pub fn bad_request(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, detail)
    }

    pub fn not_found(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, detail)
    }

    pub fn unavailable(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, detail)
    }

    #[must_use]
    pub fn allowing(mut self, methods: String) -> Self {
        self.allow = Some(methods);
        self
    }

    /// Names the limit that caused this problem.
    #[must_use]
    pub fn for_limit(self, limit: Limit) -> Self {
        Self { limit: Some(limit), ..self }
    }

    /// Reports `client` to the operator, if a limit caused this problem.
    pub fn report(&self, client: IpAddr) {
        if let Some(limit) = self.limit {
            refusals::report(limit, client.to_canonical());
        }
    }

    /// Creates a 429 response that asks the client to retry after `wait`.
    pub fn too_many(limit: Limit, detail: impl Into<String>, wait: Duration) -> Self {
        let retry_after = Some(wait.as_millis().div_ceil(1000).try_into().unwrap_or(u64::MAX));
        Self { retry_after, limit: Some(limit), ..Self::new(StatusCode::TOO_MANY_REQUESTS, detail) }
    }

    pub fn status(&self) -> StatusCode {
        self.status
    }

    pub fn detail(&self) -> &str {
        &self.detail
    }

    pub fn response(self) -> Response {
        let title = self.status.canonical_reason().unwrap_or("refused");
        let document = ProblemDocument { title: title.to_owned(), status: self.status.as_u16(), detail: self.detail };
        // Serializing strings and numbers cannot fail.
        let body = serde_json::to_string(&document).unwrap_or_default();
        let mut response = typed(self.status, "application/problem+json", body);
        if let Some(methods) = self.allow.and_then(|methods| HeaderValue::from_str(&methods).ok()) {
            response.headers_mut().insert(header::ALLOW, methods);
        }
        if self.status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if let Some(seconds) = self.retry_after {
            response.headers_mut().insert(header::RETRY_AFTER, seconds.into());
        }
        response
    }
}

impl From<QueryError> for ApiError {
    fn from(error: QueryError) -> Self {
        let text = error.to_string();
        match error {
            QueryError::NoHistory | QueryError::NoAlerts => Self::not_found(text),
            QueryError::History(HistoryError::Axis(_)) => Self::bad_request(text),
            QueryError::History(_) | QueryError::Busy | QueryError::DryRunInProgress | QueryError::Fleet(_) => {
                Self::unavailable(text)
            }
            QueryError::Task(_) => Self::new(StatusCode::INTERNAL_SERVER_ERROR, text),
        }
    }
}

impl From<AlertsError> for ApiError {
    fn from(error: AlertsError) -> Self {
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, error.to_string())
    }
}

impl From<RecordError> for ApiError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::NoDevice(_) => {
                Self::not_found("no device has sent readings there; choose another site or group")
            }
            RecordError::TooManyValues(limit) => record_too_large(&format!("has more than {limit} values")),
            RecordError::TooManySeries(limit) => record_too_large(&format!("has more than {limit} series")),
            RecordError::Calendar(_) | RecordError::TooManyRows(_) => Self::bad_request(error.to_string()),
            RecordError::Sorting(_) | RecordError::TemporaryFile(_) | RecordError::Writing(_) => {
                Self::unavailable(error.to_string())
            }
        }
    }
}

pub fn record_too_large(reason: &str) -> ApiError {
    ApiError::bad_request(format!("the record {reason}; choose fewer sites, or use \"tidegate export --step 1h\""))
}

pub fn typed(status: StatusCode, content_type: &'static str, body: String) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub fn json(status: StatusCode, value: &impl Serialize) -> Response {
    match serde_json::to_string(value) {
        Ok(body) => typed(status, "application/json", body),
        Err(e) => ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()).response(),
    }
}

/// Builds a JSON response. `about` describes the request's change for the operator log.
pub fn json_with_summary(status: StatusCode, value: &impl Serialize, about: impl Into<String>) -> Response {
    let mut response = json(status, value);
    response.extensions_mut().insert(RequestSummary(about.into()));
    response
}

/// Decoded query parameters with unique names.
#[derive(Debug, Default)]
pub struct Query(Vec<(String, String)>);

impl Query {
    /// Parses a query string such as `a=1&b=x%20y`.
    pub fn parse(text: &str) -> Result<Self, ApiError> {
        if text.len() > QUERY_BYTES_MAX {
            return Err(ApiError::bad_request(format!(
                "the query string has {} bytes, the limit is {QUERY_BYTES_MAX}",
                text.len()
            ))
            .for_limit(Limit::ApiRequestSize));
        }
        let mut query = Self::default();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let decode = |part: &str| {
                let spaced = part.replace('+', " ");
                let decoded = percent_decode_str(&spaced).decode_utf8().map(|text| text.into_owned());
                decoded.map_err(|_| ApiError::bad_request(format!("{part:?} in the query string is not valid UTF-8")))
            };
            let name = decode(name)?;
            let value = decode(value)?;
            if query.get(&name).is_some() {
                return Err(ApiError::bad_request(format!("duplicate query parameter {name:?}")));
            }
            query.0.push((name, value));
        }
        Ok(query)
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
    }

    pub fn get_mut(&mut self, name: &str) -> Option<&mut String> {
        self.0.iter_mut().find(|(n, _)| n == name).map(|(_, value)| value)
    }

    /// Returns the value of a parameter that is false by default.
    pub fn flag(&self, name: &str) -> Result<bool, ApiError> {
        let flag = self.get(name).map_or(Ok(false), str::parse);
        flag.map_err(|_| ApiError::bad_request(format!("the parameter {name} must be true or false")))
    }

    /// Returns the page size from the `limit` parameter, or the default.
    pub fn limit(&self) -> Result<usize, ApiError> {
        let Some(text) = self.get("limit") else { return Ok(PAGE) };
        text.parse()
            .ok()
            .filter(|n| (1..=PAGE_MAX).contains(n))
            .ok_or_else(|| ApiError::bad_request(format!("invalid limit {text:?}; use a number from 1 to {PAGE_MAX}")))
    }

    /// Returns the parameters that start with `$`. Each is a path into the event data and the value to match there.
    pub fn paths(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().filter(|(name, _)| name.starts_with('$')).map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Rejects parameters that are not in `known`, so that a misspelled filter does not silently match everything. `$…`
    /// allows all [paths](Self::paths).
    pub fn reject_unknown(&self, known: &[&str]) -> Result<(), ApiError> {
        let is_known = |name: &str| known.contains(&if name.starts_with('$') { PATHS } else { name });
        match self.0.iter().find(|(name, _)| !is_known(name)) {
            None => Ok(()),
            Some((name, _)) => {
                let detail = format!("unknown query parameter {name:?}; the valid parameters are {}", known.join(", "));
                Err(ApiError::bad_request(detail))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_string_is_parsed_and_invalid_parameters_are_named() {
        let query = Query::parse("gateway=press%207&lane=&x+y=1").unwrap();
        assert_eq!(query.get("gateway"), Some("press 7"));
        assert_eq!(query.get("lane"), Some(""));
        assert_eq!(query.get("x y"), Some("1"));
        assert!(query.reject_unknown(&["gateway", "lane"]).unwrap_err().detail.contains("\"x y\""));
        let query = Query::parse("$.a=1&gateway=x&%24.b.c=2").unwrap();
        assert_eq!(query.paths().collect::<Vec<_>>(), [("$.a", "1"), ("$.b.c", "2")]);
        assert!(query.reject_unknown(&["gateway", PATHS]).is_ok() && query.reject_unknown(&["gateway"]).is_err());
        assert!(Query::parse("a=1&a=2").unwrap_err().detail.contains("duplicate query parameter"));
        assert!(Query::parse("a=%ff").unwrap_err().detail.contains("UTF-8"));
        assert!(Query::parse(&"a".repeat(5000)).unwrap_err().detail.contains("5000"));
    }
}
