//! Tests that invalid requests get the exact status and a problem document with the error's position, and store
//! nothing.

use std::io::Write;
use std::time::Duration;

use serde_json::json;
use tidegate_config::edge::Lane;

use super::harness::{HttpServer, request};

const JSON: &str = "content-type: application/json\r\n";
const LINES: &str = "content-type: application/x-ndjson\r\n";
const BATCH: &str = "content-type: application/cloudevents-batch+json\r\n";

fn event(id: &str, ty: &str) -> serde_json::Value {
    json!({"specversion": "1.0", "id": id, "source": "s", "type": ty})
}

#[tokio::test]
async fn malformed_json_returns_400_with_position() {
    let server = HttpServer::start(|_| {});
    let detail = server.post("/v1/events", JSON, "{\"a\":\n tru}").await.problem(400, "malformed-body");
    assert!(detail.contains("line 2, column"), "{detail}");
    let deep = "[".repeat(100_000);
    let detail = server.post("/v1/events", JSON, deep).await.problem(400, "malformed-body");
    assert!(detail.contains("deeper than 128"), "{detail}");
    assert_eq!(server.metric("tidegate_http_refused_total{reason=\"malformed-body\"}").await, 2.0);
    assert_eq!(server.metric("tidegate_http_requests_total{code=\"400\"}").await, 2.0);
    assert!(server.stored("telemetry").await.is_empty());
}

#[tokio::test]
async fn one_invalid_event_rejects_the_batch_and_is_named() {
    let server = HttpServer::start(|_| {});
    let reply = server.post("/v1/events", BATCH, json!([event("1", "t"), event("2", "")]).to_string()).await;
    let detail = reply.problem(400, "invalid-event");
    assert!(detail.starts_with("event 1: ") && detail.contains("\"type\""), "{detail}");
    assert_eq!(reply.json()["index"], 1);
    let reply = server.post("/v1/events", LINES, "1\n\n{\"a\"}\n").await;
    assert!(reply.problem(400, "malformed-body").starts_with("line 3: "));
    assert_eq!(reply.json()["line"], 3);
    assert!(server.stored("telemetry").await.is_empty(), "all or nothing");
}

#[tokio::test]
async fn http_event_whose_subject_differs_from_device_in_url_returns_400() {
    let server = HttpServer::start(|_| {});
    let mut other = event("1", "t");
    other["subject"] = "b".into();
    let reply = server.post("/v1/devices/a/events", BATCH, json!([event("0", "t"), other]).to_string()).await;
    assert!(reply.problem(400, "subject-mismatch").starts_with("event 1: subject \"b\""));
    server.post("/v1/devices/a/events?subject=b", JSON, "1").await.problem(400, "subject-mismatch");
}

#[tokio::test]
async fn request_with_events_for_two_lanes_returns_400() {
    let server = HttpServer::start(|c| {
        c.lanes.insert(0, Lane { name: "alarms".into(), types: vec!["*.alarm".into()], ..Lane::default() })
    });
    let body = json!([event("1", "t"), event("2", "t"), event("3", "x.alarm")]).to_string();
    let reply = server.post("/v1/events", BATCH, body).await;
    let detail = reply.problem(400, "mixed-lanes");
    assert_eq!(reply.json()["index"], 2);
    assert!(detail.contains("\"alarms\"") && detail.contains("\"telemetry\""), "{detail}");
    assert!(server.stored("telemetry").await.is_empty() && server.stored("alarms").await.is_empty());
}

#[tokio::test]
async fn invalid_ingest_query_parameters_are_rejected() {
    let server = HttpServer::start(|_| {});
    for (query, word) in [("type=", "\"type\""), ("type=a&type=b", "twice"), ("type=%FF", "UTF-8")] {
        let detail = server.post(&format!("/v1/events?{query}"), JSON, "1").await.problem(400, "bad-request");
        assert!(detail.contains(word), "{detail}");
    }
    server.post("/v1/devices/%FF/events", JSON, "1").await.problem(400, "bad-request");
}

#[tokio::test]
async fn unknown_content_type_or_encoding_returns_415_with_remedy() {
    let server = HttpServer::start(|_| {});
    let form = server.post("/v1/events", "content-type: application/x-www-form-urlencoded\r\n", "{}").await;
    assert!(form.problem(415, "unsupported-media-type").contains("-H 'Content-Type: application/json'"));
    assert!(form.headers["accept-post"].contains("application/x-ndjson"));
    let event = server.post("/v1/events", JSON, event("1", "t").to_string()).await;
    assert!(event.problem(415, "unsupported-media-type").contains("application/cloudevents+json"));
    let brotli = server.post("/v1/events", &format!("{JSON}content-encoding: br\r\n"), "{}").await;
    assert!(brotli.problem(415, "unsupported-encoding").contains("gzip, zstd"));
    assert_eq!(brotli.headers["accept-encoding"], "gzip, zstd");
}

#[tokio::test]
async fn unknown_path_returns_404_and_wrong_method_405() {
    let server = HttpServer::start(|_| {});
    for path in ["/console", "/v1/events//", "/v1/devices/a/b/events", "/v2/events", "/v1/devices//events"] {
        assert!(server.post(path, JSON, "1").await.problem(404, "not-found").contains("POST /v1/events"), "{path}");
    }
    for (path, allow) in [("/v1/events", "POST"), ("/v1/devices/d/events", "POST")] {
        let reply = server.get(path).await;
        reply.problem(405, "method-not-allowed");
        assert_eq!(reply.headers["allow"], allow);
    }
    for path in ["/v1/status", "/healthz", "/readyz", "/metrics"] {
        let reply = server.post(path, JSON, "1").await;
        reply.problem(405, "method-not-allowed");
        assert_eq!(reply.headers["allow"], "GET, HEAD");
    }
}

#[tokio::test]
async fn oversized_announced_chunked_or_inflated_body_returns_413() {
    let server = HttpServer::start(|c| {
        c.http.max_body = 1000;
        c.http.max_batch = 3;
        c.outbox.max_event = 900;
    });
    // With a Content-Length, the request is rejected before the body and before "100 Continue".
    let mut client = server.connect().await;
    client
        .write(format!(
            "POST /v1/events HTTP/1.1\r\nhost: x\r\n{JSON}expect: 100-continue\r\ncontent-length: 1001\r\n\r\n"
        ))
        .await;
    assert!(client.reply().await.problem(413, "body-too-large").contains("1000"));
    // A chunked body is rejected as soon as it exceeds the limit.
    let mut client = server.connect().await;
    client.write(format!("POST /v1/events HTTP/1.1\r\nhost: x\r\n{JSON}transfer-encoding: chunked\r\n\r\n")).await;
    for _ in 0..4 {
        client.write(format!("100\r\n{}\r\n", "1".repeat(0x100))).await;
    }
    let reply = client.reply().await;
    reply.problem(413, "body-too-large");
    assert_eq!(reply.headers["connection"], "close");
    // Too large after decompression.
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    gzip.write_all(&[b'1'; 4001]).unwrap();
    let reply = server.post("/v1/events", &format!("{JSON}content-encoding: gzip\r\n"), gzip.finish().unwrap()).await;
    reply.problem(413, "inflated-too-large");
    // Too many, and one too large.
    server.post("/v1/events", LINES, "1\n2\n3\n4\n").await.problem(413, "too-many-events");
    let reply = server.post("/v1/events", LINES, format!("1\n\n\"{}\"", "x".repeat(900))).await;
    assert!(reply.problem(413, "event-too-large").starts_with("line 3: "));
    assert!(server.stored("telemetry").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn decompression_bomb_returns_413_and_gateway_stays_healthy() {
    let server = HttpServer::start(|_| {});
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    let zeros = vec![b' '; 1 << 20];
    for _ in 0..200 {
        gzip.write_all(&zeros).unwrap();
    }
    let gzip = gzip.finish().unwrap();
    assert!(gzip.len() < 1 << 20);
    // Either the decompressed size limit or the memory limit may be hit first.
    let status = server.post("/v1/events", &format!("{JSON}content-encoding: gzip\r\n"), gzip).await.status;
    assert_eq!(status, 413);
    assert_eq!(server.metric("tidegate_http_body_memory_bytes").await, 0.0);
    assert_eq!(server.post("/v1/events", JSON, "1").await.status, 202);
}

#[tokio::test]
async fn http_client_gets_413_even_if_it_reads_only_after_uploading_oversized_body() {
    let server = HttpServer::start(|_| {});
    let mut client = server.connect().await;
    client.write(format!("POST /v1/events HTTP/1.1\r\nhost: x\r\n{JSON}content-length: 100000000\r\n\r\n")).await;
    let part = vec![b'1'; 1_000_000];
    for _ in 0..100 {
        client.write(&part).await;
    }
    client.reply().await.problem(413, "body-too-large");
    assert!(client.ends().await);
}

#[tokio::test]
async fn full_http_memory_budget_rejects_large_body_with_503_but_accepts_small_one() {
    let server = HttpServer::start(|c| c.http.max_memory = 100_000);
    let mut hog = server.connect().await;
    hog.write(&request("/v1/events", JSON, vec![b'1'; 60_000])[..50_000]).await;
    while server.metric("tidegate_http_body_memory_bytes").await < 40_000.0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let reply = server.post("/v1/events", JSON, vec![b'1'; 80_000]).await;
    reply.problem(503, "memory-full");
    assert_eq!(reply.headers["retry-after"], "1");
    assert_eq!(server.post("/v1/events", JSON, "1").await.status, 202, "a small one fits");
}

#[tokio::test]
async fn unfinished_bodies_from_one_address_leave_memory_for_others() {
    let server = HttpServer::start(|c| c.http.max_memory = 100_000);
    let whole = request("/v1/events", JSON, vec![b'1'; 3_000]);
    let (part, held_each) = (&whole[..2_000], 2_000 - (whole.len() - 3_000));
    let mut hogs = Vec::new();
    for _ in 0..60 {
        let mut hog = server.connect().await;
        hog.write(part).await;
        hogs.push(hog);
    }
    let settled = async || {
        let held = server.metric("tidegate_http_body_memory_bytes").await / held_each as f64;
        held + server.metric("tidegate_http_refused_total{reason=\"memory-full\"}").await
    };
    while settled().await < 59.5 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let mut other = server.connect_from([127, 0, 0, 2]).await;
    other.write(request("/v1/events", JSON, format!("\"{}\"", "x".repeat(3_000)))).await;
    assert_eq!(other.reply().await.status, 202);
}

#[tokio::test]
async fn stalled_body_returns_408_and_truncated_body_400() {
    let server = HttpServer::start(|c| c.http.body_timeout = Duration::from_millis(300));
    let mut client = server.connect().await;
    client.write(format!("POST /v1/events HTTP/1.1\r\nhost: x\r\n{JSON}content-length: 10\r\n\r\n[1,")).await;
    let reply = client.reply().await;
    reply.problem(408, "body-timeout");
    assert_eq!(reply.headers["connection"], "close");
    // The body is shorter than its Content-Length.
    let mut client = server.connect().await;
    client.write(format!("POST /v1/events HTTP/1.1\r\nhost: x\r\n{JSON}content-length: 10\r\n\r\n[1]")).await;
    tokio::io::AsyncWriteExt::shutdown(&mut client.stream).await.unwrap();
    client.reply().await.problem(400, "malformed-body");
    // The body is longer than its Content-Length: the excess must not become an event.
    let mut client = server.connect().await;
    client.write(format!("POST /v1/events HTTP/1.1\r\nhost: x\r\n{JSON}content-length: 1\r\n\r\n12\r\n\r\n")).await;
    assert_eq!(client.reply().await.status, 202);
    assert_eq!(client.reply().await.status, 400);
    assert!(client.ends().await);
    assert_eq!(server.stored("telemetry").await.len(), 1);
}
