//! Shapes the error responses of InfluxDB's write endpoints, `/write` and `/api/v2/write`. [pure]

use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};

use super::problem::{self, FullResponse};
use tidegate_decode::rejection::Rejection;

/// Builds an error response in the format that InfluxDB clients expect.
///
/// They display the key `error` (version 1) or `message` (version 2). Telegraf's output for version 1 drops its batch
/// after any 4xx status, so 429 becomes 503.
pub fn respond(rejection: &Rejection) -> FullResponse {
    let (mut response, detail) = (problem::respond(rejection), &*rejection.detail);
    if response.status() == StatusCode::TOO_MANY_REQUESTS {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }
    let body = serde_json::json!({"code": rejection.kind.info().slug, "message": detail, "error": detail});
    *response.body_mut() = body.to_string().into();
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

#[cfg(test)]
mod tests {
    use hyper::header::RETRY_AFTER;

    use super::*;
    use tidegate_decode::rejection::RejectionKind;

    #[test]
    fn influx_backpressure_uses_a_status_that_clients_retry() {
        let response = respond(&Rejection::new(RejectionKind::QuotaExceeded, "wait"));
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert!(response.headers().contains_key(RETRY_AFTER));
    }
}
