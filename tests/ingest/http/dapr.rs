//! Tests the Dapr API: responses, published events and saved state.

use serde_json::{Value, json};
use tidegate_config::edge::{Lane, Mapping};

use super::harness::{HttpServer, Reply, request};

const JSON: &str = "content-type: application/json\r\n";

fn fault(reply: &Reply, status: u16, code: &str) -> String {
    assert_eq!(reply.status, status, "{}", String::from_utf8_lossy(&reply.body));
    assert_eq!(reply.headers["content-type"], "application/json");
    let document = reply.json();
    assert_eq!(document["errorCode"], code, "{document}");
    document["message"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn dapr_publish_stores_event_with_dapr_attributes() {
    let server = HttpServer::start(|config| {
        let orders = Lane { name: "orders".into(), types: vec!["shop.*".into()], ..Lane::default() };
        config.lanes.insert(0, orders);
        let urgent = Mapping {
            topic: "$dapr/pubsub/urgent/{region}".into(),
            lane: Some("orders".into()),
            subject: Some("{region}".into()),
            ..Mapping::default()
        };
        config.mappings = vec![urgent];
    });
    let trace = "traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01\r\n";
    let reply = server
        .post("/v1.0/publish/pubsub/orders?metadata.partitionKey=c-7", &format!("{JSON}{trace}"), "{\"n\": 1}")
        .await;
    assert_eq!((reply.status, reply.body.len()), (204, 0), "{reply:?}");
    let event = server.stored("telemetry").await.remove(0);
    assert_eq!((event.ty.as_str(), event.source.as_str(), event.key()), ("com.dapr.event.sent", "press-7", "c-7"));
    assert_eq!(event.data, "{\"n\": 1}");
    let extensions: Vec<(&str, &str)> = event.extensions.iter().map(|(n, v)| (n.as_str(), v.as_str())).collect();
    assert!(
        extensions.contains(&("topic", "orders")) && extensions.contains(&("pubsubname", "pubsub")),
        "{extensions:?}"
    );
    let traced = ("traceparent", "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01");
    assert!(extensions.contains(&traced), "{extensions:?}");

    assert_eq!(
        server.post("/v1.0/publish/pubsub/orders?metadata.cloudevent.type=shop.order", "", "x").await.status,
        204
    );
    assert_eq!(server.post("/v1.0/publish/pubsub/urgent/eu", "", "x").await.status, 204);
    let events = server.stored("orders").await;
    assert_eq!(events[0].datacontenttype.as_deref(), Some("text/plain"));
    assert_eq!((events[1].ty.as_str(), events[1].key()), ("com.dapr.event.sent", "eu"));
}

#[tokio::test]
async fn rejected_dapr_publish_uses_dapr_error_format() {
    let server = HttpServer::start(|config| {
        config.http.dapr_pubsubs = vec!["pubsub".into()];
        config.http.max_body = 10_000;
        config.outbox.max_event = 5_000;
        config.mappings = vec![Mapping { topic: "$dapr/+/secret".into(), upstream: false, ..Mapping::default() }];
    });
    let publish = |path: &'static str, body: Vec<u8>| server.post(path, JSON, body);
    let detail = fault(&publish("/v1.0/publish/other/t", vec![]).await, 404, "ERR_PUBSUB_NOT_FOUND");
    assert!(detail.contains("http.dapr_pubsubs"), "{detail}");
    fault(&publish("/v1.0/publish/pubsub/", vec![]).await, 404, "ERR_TOPIC_NAME_EMPTY");
    fault(&publish("/v1.0/publish/pubsub/secret", b"{}".to_vec()).await, 403, "ERR_PUBSUB_FORBIDDEN");
    fault(&publish("/v1.0/publish/pubsub/t", b"{".to_vec()).await, 400, "ERR_PUBSUB_EVENTS_SER");
    fault(
        &publish("/v1.0/publish/pubsub/t?metadata.rawPayload=x", b"{}".to_vec()).await,
        400,
        "ERR_PUBSUB_REQUEST_METADATA",
    );
    fault(&publish("/v1.0/publish/pubsub/t", vec![b'1'; 20_000]).await, 413, "ERR_BODY_READ");
    fault(&publish("/v1.0/publish/pubsub/t", vec![b'1'; 6_000]).await, 413, "ERR_PUBSUB_PUBLISH_MESSAGE");
    fault(&server.get("/v1.0/publish/pubsub/t").await, 405, "ERR_BAD_REQUEST");
    fault(&server.post("/v1.0/invoke/a/method/b", JSON, "{}").await, 501, "ERR_API_UNIMPLEMENTED");
    assert_eq!(server.stored("telemetry").await, []);
}

#[tokio::test]
async fn dapr_bulk_publish_lists_failed_entries() {
    let server = HttpServer::start(|config| config.outbox.max_event = 2_000);
    let entries = json!([
        {"entryId": "1", "event": "text", "contentType": "text/plain"},
        {"entryID": "2", "event": {"n": 2}, "contentType": "application/json", "metadata": {"partitionKey": "k"}},
        {"entryId": "3", "event": "AAEC", "contentType": "application/octet-stream"},
        {"entryId": "4", "event": {"id": "x"}, "contentType": "application/cloudevents+json"},
    ]);
    let path = "/v1.0-alpha1/publish/bulk/pubsub/orders";
    let reply = server.post(path, JSON, entries.to_string()).await;
    fault(&reply, 400, "ERR_PUBSUB_PUBLISH_MESSAGE");
    let failed = &reply.json()["failedEntries"];
    assert_eq!((failed.as_array().unwrap().len(), &failed[0]["entryId"]), (1, &json!("4")), "{failed}");
    let events = server.stored("telemetry").await;
    let data: Vec<&[u8]> = events.iter().map(|event| &event.data[..]).collect();
    assert_eq!(data, [&b"text"[..], b"{\"n\":2}", &[0, 1, 2]]);
    assert_eq!(events[1].key(), "k");

    let twice = json!([{"entryId": "1", "event": "", "contentType": "text/plain"}, {"entryId": "1"}]);
    fault(&server.post(path, JSON, twice.to_string()).await, 400, "ERR_PUBSUB_EVENTS_SER");
    assert_eq!(server.post(path, JSON, "[]").await.status, 204);
}

struct Store(HttpServer);

impl Store {
    async fn save(&self, items: Value) -> Reply {
        self.0.post("/v1.0/state/statestore", JSON, items.to_string()).await
    }

    async fn delete(&self, key: &str, etag: &str) -> Reply {
        let head = format!("DELETE /v1.0/state/statestore/{key} HTTP/1.1\r\nhost: x\r\nif-match: {etag}\r\n\r\n");
        self.0.send(head).await
    }

    async fn get(&self, key: &str) -> Reply {
        self.0.get(&format!("/v1.0/state/statestore/{key}")).await
    }
}

#[tokio::test]
async fn dapr_state_is_stored_and_guarded_by_etag() {
    let store = Store(HttpServer::start(|_| {}));
    assert_eq!(store.get("a").await.status, 204);
    assert_eq!(store.save(json!([{"key": "a", "value": {"n": 1.50}}, {"key": "b/c", "value": "x"}])).await.status, 204);
    let first = store.get("a").await;
    assert_eq!((first.status, &first.body[..]), (200, &b"{\"n\":1.5}"[..]));
    assert_eq!(store.get("b%2Fc").await.body, b"\"x\"");
    let etag = &first.headers["etag"];

    assert_eq!(store.save(json!([{"key": "a", "value": 2, "etag": etag}])).await.status, 204);
    let stale = store.save(json!([{"key": "new", "value": 1}, {"key": "a", "value": 3, "etag": etag}])).await;
    assert!(fault(&stale, 409, "ERR_STATE_SAVE").contains("\"a\""));
    assert_eq!(store.get("new").await.status, 204, "all or nothing");
    let first_write =
        json!([{"key": "a", "value": 3, "options": {"concurrency": "first-write", "consistency": "strong"}}]);
    fault(&store.save(first_write).await, 409, "ERR_STATE_SAVE");
    fault(&store.delete("a", etag).await, 409, "ERR_STATE_DELETE");
    fault(&store.delete("a", "none").await, 400, "ERR_MALFORMED_REQUEST");
    let second = store.get("a").await;
    assert_eq!(second.body, b"2");
    assert_eq!(store.delete("a", &second.headers["etag"]).await.status, 204);
    assert_eq!(store.get("a").await.status, 204);
}

#[tokio::test]
async fn dapr_transaction_is_atomic_and_bulk_get_returns_keys() {
    let store = Store(HttpServer::start(|_| {}));
    store.save(json!([{"key": "old", "value": 1}])).await;
    let etag = store.get("old").await.headers["etag"].clone();
    let path = "/v1.0/state/statestore/transaction";
    let operations = |etag: Value| {
        json!({"operations": [
            {"operation": "upsert", "request": {"key": "new", "value": [1], "metadata": {"ttlInSeconds": "3600"}}},
            {"operation": "delete", "request": {"key": "old", "etag": etag}},
        ], "metadata": null})
    };
    fault(&store.0.post(path, JSON, operations(json!("1234")).to_string()).await, 409, "ERR_STATE_TRANSACTION");
    assert_eq!(store.get("new").await.status, 204);
    assert_eq!(store.0.post(path, JSON, operations(json!({"value": etag})).to_string()).await.status, 204);
    let other = json!({"operations": [{"operation": "rename", "request": {"key": "new"}}]});
    fault(&store.0.post(path, JSON, other.to_string()).await, 400, "ERR_MALFORMED_REQUEST");

    let keys = json!({"keys": ["new", "old"], "parallelism": 10});
    let found = store.0.post("/v1.0/state/statestore/bulk", JSON, keys.to_string()).await.json();
    assert_eq!((&found[0]["key"], &found[0]["data"], &found[1]), (&json!("new"), &json!([1]), &json!({"key": "old"})));
    let expires = found[0]["metadata"]["ttlExpireTime"].as_str().unwrap();
    assert_eq!(store.get("new").await.headers["metadata.ttlexpiretime"], expires);
    assert_eq!(expires, "2023-11-14T23:13:20Z".replace("20Z", expires.split(':').nth(2).unwrap()));
}

#[tokio::test]
async fn dapr_state_over_limits_is_rejected_with_remedy() {
    let store = Store(HttpServer::start(|config| {
        config.state.stores = vec!["statestore".into()];
        config.state.max_bytes = 64 << 10;
    }));
    let server = &store.0;
    fault(&server.get("/v1.0/state/other/k").await, 400, "ERR_STATE_STORE_NOT_FOUND");
    fault(&server.get("/v1.0/state/statestore/a%7C%7Cb").await, 400, "ERR_MALFORMED_REQUEST");
    fault(&server.post("/v1.0/state/statestore", JSON, "{}").await, 400, "ERR_MALFORMED_REQUEST");
    fault(&server.post("/v1.0-alpha1/state/statestore/query", JSON, "{}").await, 501, "ERR_STATE_STORE_NOT_SUPPORTED");
    let large = store.save(json!([{"key": "a", "value": "x".repeat(5000)}])).await;
    assert!(fault(&large, 413, "ERR_STATE_SAVE").contains("state.max_bytes"));
    let many = store.save((0..300).map(|n| json!({"key": format!("k{n}"), "value": 1})).collect()).await;
    assert!(fault(&many, 507, "ERR_STATE_SAVE").contains("state.max_bytes"));
    // A short request whose response would exceed the memory budget for bodies.
    store.save(json!([{"key": "a", "value": "x".repeat(1000)}])).await;
    let keys = json!({"keys": vec!["a"; 100_000]}).to_string();
    fault(&server.post("/v1.0/state/statestore/bulk", JSON, keys).await, 413, "ERR_STATE_BULK_GET");
}

#[tokio::test]
async fn dapr_health_and_metadata_endpoints_respond() {
    let server = HttpServer::start(|_| {});
    assert_eq!(server.get("/v1.0/healthz").await.status, 204);
    assert_eq!(server.get("/v1.0/healthz/outbound").await.status, 204);
    let about = server.get("/v1.0/metadata").await.json();
    assert_eq!((&about["id"], &about["components"][1]["name"]), (&json!("press-7"), &json!("statestore")));
    server.ready.store(false, std::sync::atomic::Ordering::Release);
    fault(&server.get("/v1.0/healthz").await, 503, "ERR_HEALTH_NOT_READY");
    fault(&server.get("/v1.0/healthz/outbound").await, 503, "ERR_OUTBOUND_HEALTH_NOT_READY");
}

#[tokio::test]
async fn cross_site_page_cannot_publish_or_delete_through_dapr() {
    let server = HttpServer::start(|_| {});
    let browser = "origin: http://evil.example\r\nsec-fetch-site: cross-site\r\n";
    for path in ["/v1.0/publish/pubsub/t", "/v1.0/state/s"] {
        fault(&server.post(path, browser, "[]").await, 403, "ERROR");
    }
    assert_eq!(server.stored("telemetry").await, []);
}

#[tokio::test]
async fn connection_stays_open_after_dapr_call() {
    let server = HttpServer::start(|_| {});
    let mut client = server.connect().await;
    let head = "POST /v1.0/publish/pubsub/t HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\ntracestate: odd\r\n";
    for _ in 0..3 {
        client.write(format!("{head}{JSON}\r\n1\r\n1\r\n0\r\n\r\n")).await;
        assert_eq!(client.reply().await.status, 204);
        client.write(request("/v1.0/publish/pubsub/t", JSON, "1")).await;
        assert_eq!(client.reply().await.status, 204);
        client.write("GET /v1.0/state/s/k HTTP/1.1\r\nhost: x\r\n\r\n").await;
        assert_eq!(client.reply().await.status, 204);
    }
}
