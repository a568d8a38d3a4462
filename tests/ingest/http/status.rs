//! Status, liveness, readiness and metrics.

use std::sync::atomic::Ordering;

use tidegate_common::observe::status::LinkState;

use super::harness::HttpServer;

const JSON: &str = "content-type: application/json\r\n";

#[tokio::test]
async fn gateway_status_reports_gateway_lanes_and_limits() {
    let server = HttpServer::start(|_| {});
    server.links.update("telemetry", |l| {
        l.state = LinkState::Down;
        l.last_error = Some("refused".into());
    });
    server.post("/v1/events", JSON, "1").await;
    let status = server.get("/v1/status").await;
    assert_eq!((status.status, status.headers["content-type"].as_str()), (200, "application/json"));
    let status = status.json();
    assert_eq!(status["gateway"], "press-7");
    assert_eq!(status["incarnation"].as_str().unwrap().len(), 16);
    assert_eq!(status["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(status["ready"], true);
    let lane = &status["lanes"][0];
    assert_eq!((&lane["name"], &lane["last_seq"], &lane["confirmed_seq"]), (&"telemetry".into(), &1.into(), &0.into()));
    assert_eq!(lane["backlog_events"], 1);
    assert_eq!((&lane["link"]["state"], &lane["link"]["last_error"]), (&"down".into(), &"refused".into()));
    assert_eq!(status["limits"]["body_bytes_max"], 16 << 20);
    assert_eq!(status["limits"]["header_timeout_ms"], 10_000);
}

#[tokio::test]
async fn liveness_does_not_depend_on_readiness_or_the_cloud() {
    let server = HttpServer::start(|_| {});
    server.links.update("telemetry", |l| l.state = LinkState::Down);
    assert_eq!(server.get("/readyz").await.status, 200);
    server.ready.store(false, Ordering::Release);
    let reply = server.get("/readyz").await;
    reply.problem(503, "not-ready");
    assert_eq!(reply.headers["retry-after"], "5");
    assert_eq!(server.get("/healthz").await.status, 200);
}

#[tokio::test]
async fn metrics_endpoint_serves_openmetrics_with_request_counts() {
    let server = HttpServer::start(|_| {});
    server.post("/v1/events", JSON, "{\"a\":1}").await;
    let reply = server.get("/metrics").await;
    assert!(reply.headers["content-type"].starts_with("application/openmetrics-text; version=1.0.0"));
    for (line, value) in [
        ("tidegate_http_requests_total{code=\"202\"}", 1.0),
        ("tidegate_http_accepted_events_total", 1.0),
        ("tidegate_http_accepted_data_bytes_total", 7.0),
        ("tidegate_http_refused_total{reason=\"busy\"}", 0.0),
        ("tidegate_http_post_duration_seconds_count", 1.0),
    ] {
        assert_eq!(server.metric(line).await, value, "{line}");
    }
}

#[tokio::test]
async fn gateway_status_page_html_does_not_contain_the_gateway_name() {
    let server = HttpServer::start(|_| {});
    let page = server.get("/").await;
    assert_eq!((page.status, page.headers["content-type"].as_str()), (200, "text/html; charset=utf-8"));
    assert!(page.headers["content-security-policy"].contains("default-src 'none'"));
    let html = String::from_utf8(page.body).unwrap();
    assert!(!html.contains("press-7"), "whoever may see the page may not see the gateway");
    let tag = &page.headers["etag"];
    let again = server.send(format!("GET / HTTP/1.1\r\nhost: x\r\nif-none-match: {tag}\r\n\r\n")).await;
    assert_eq!((again.status, again.body.len()), (304, 0));
    server.get("/console/cloud.js").await.problem(404, "not-found");
    server.post("/", JSON, "1").await.problem(405, "method-not-allowed");
}

#[tokio::test]
async fn device_list_shows_devices_that_sent_events() {
    let server = HttpServer::start(|_| {});
    for device in ["press-1", "Press-2", "press-1"] {
        server.post(&format!("/v1/devices/{device}/events"), JSON, "1").await;
    }
    let all = server.get("/v1/devices").await.json();
    let names: Vec<_> = all["devices"].as_array().unwrap().iter().map(|d| (&d["name"], &d["events"])).collect();
    assert!(names.contains(&(&"press-1".into(), &2.into())) && names.len() == 2, "{all}");
    let found = server.get("/v1/devices?name=press-2").await.json();
    assert_eq!((&found["devices"][0]["name"], &found["devices"][1]), (&"Press-2".into(), &serde_json::Value::Null));
    server.get("/v1/devices?nmae=x").await.problem(400, "bad-request");
    let history = server.get("/v1/status/history").await.json();
    assert_eq!(history["rings"][0]["step_seconds"], 5, "{history}");
}
