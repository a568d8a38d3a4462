//! Tests the requests of senders that cannot change what they send.

use serde_json::json;

use crate::support::gateway::Gateway;
use crate::support::web;

/// Unknown, repeated, empty, nameless, badly encoded and unencoded parameters.
const FOREIGN: &str = "event=up&event=join&empty=&flag&=1&&latin=%E4%FF&%FF=%zz&list[]={a|b}&a=b=c?d;e";

/// Returns the status and the body of the response.
fn send(gateway: &Gateway, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> (u16, String) {
    let agent: ureq::Agent = web::config().http_status_as_error(false).build().into();
    let mut request = ureq::http::Request::builder().method(method).uri(gateway.url() + path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let mut response = if method == "GET" {
        agent.run(request.body(()).unwrap()).unwrap()
    } else {
        agent.run(request.body(body).unwrap()).unwrap()
    };
    (response.status().as_u16(), response.body_mut().read_to_string().unwrap())
}

/// ChirpStack 4 appends `event` to the URL's own parameters, and sends its Protobuf messages in their JSON form.
#[tokio::test]
async fn chirpstack_http_integration_is_accepted() {
    let mut gateway = Gateway::builder().start();
    let device = json!({"applicationName": "cellar", "deviceName": "probe", "devEui": "0101010101010101", "tags": {}});
    let mut bodies = Vec::new();
    for (query, mut body) in [
        ("event=up", json!({"fCnt": 7, "fPort": 1, "data": "qg==", "object": {"t": 4.5}, "rxInfo": [{"rssi": -36}]})),
        ("event=join", json!({"devAddr": "00189440"})),
        ("event=status", json!({"margin": 6, "externalPowerSource": false, "batteryLevel": 88.3})),
        ("event=ack", json!({"acknowledged": true, "fCntDown": 3})),
        ("type=lora&event=txack", json!({"downlinkId": 9, "gatewayId": "0016c001f153a14c"})),
    ] {
        body["time"] = json!("2026-07-18T09:34:15.775023242+00:00");
        body["deviceInfo"] = device.clone();
        let headers = [("content-type", "application/json"), ("accept", "*/*")];
        let (status, text) = send(&gateway, "POST", &format!("/v1/events?{query}"), &headers, &body.to_string());
        assert_eq!(status, 202, "{query}: {text}");
        bodies.push(body.to_string());
    }
    let events = gateway.stop_and_read_events().await;
    assert_eq!(events.iter().map(|event| event.data.clone()).collect::<Vec<_>>(), bodies);
    assert_eq!([events[0].ty.as_str(), events[4].ty.as_str()], ["reading", "lora"]);
}

#[test]
fn no_route_for_devices_fails_for_a_foreign_query_parameter() {
    let gateway = Gateway::builder().start();
    let bearer = gateway.bearer();
    let operator = [("content-type", "application/json"), ("authorization", bearer.as_str())];
    let command = r#"{"id":"1","name":"open"}"#;
    assert_eq!(send(&gateway, "POST", "/v1/devices/d/commands?expires_in=1s", &operator, command).0, 400);
    assert_eq!(send(&gateway, "POST", "/v1/devices/d/commands", &operator, command).0, 201);
    assert_eq!(send(&gateway, "PUT", "/v1/devices/d/config", &operator, "{}").0, 201);
    let mut failures = Vec::new();
    for (method, path, body, expected) in [
        ("POST", "/v1/events?", "1", 202),
        ("POST", "/v1/devices/d/events?type=t&", "1", 202),
        ("POST", "/write?db=plant&", "m v=1", 204),
        ("POST", "/api/v2/write?bucket=plant&precision=s&", "m v=1 1700000000", 204),
        ("GET", "/ping?", "", 204),
        ("POST", "/query?q=SHOW+DATABASES&", "", 200),
        ("POST", "/v1.0/publish/pubsub/orders?", "1", 204),
        ("POST", "/v1.0/state/statestore?", r#"[{"key":"k","value":1}]"#, 204),
        ("GET", "/v1.0/state/statestore/k?", "", 200),
        ("GET", "/v1/devices/d/commands?wait=0s&", "", 200),
        ("GET", "/v1/devices/d/commands/1?", "", 200),
        ("GET", "/v1/devices/d/config?", "", 200),
        ("POST", "/v1/devices/d/commands/1/result?", r#"{"status":"failed"}"#, 200),
        ("GET", "/readyz?", "", 200),
    ] {
        let headers = [("content-type", "application/json")];
        let (status, text) = send(&gateway, method, &format!("{path}{FOREIGN}"), &headers, body);
        if status != expected {
            failures.push(format!("{method} {path}: {status} {text}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test]
async fn every_json_content_type_is_accepted_with_its_data_unchanged() {
    let mut gateway = Gateway::builder().start();
    let pack = "[ {\"bn\": \"urn:dev:ow:10e2073a01080063:\", \"n\": \"voltage\", \"u\": \"V\", \"v\": 120.10} ]\n";
    let post = |content_type, body| send(&gateway, "POST", "/v1/events", &[("content-type", content_type)], body);
    let types =
        ["application/senml+json", "Application/SenML+JSON ; Charset=\"UTF-8\"", "application/ld+json", "text/json"];
    for content_type in types {
        let (status, text) = post(content_type, pack);
        assert_eq!(status, 202, "{content_type}: {text}");
    }
    assert_eq!(post("application/senml+json", "[{").0, 400);
    assert_eq!(post("application/senml+json; charset=utf-16", pack).0, 415);
    assert_eq!(post("application/geo+json-seq", pack).0, 415);
    let events = gateway.stop_and_read_events().await;
    assert_eq!(events.iter().map(|event| event.datacontenttype.as_deref().unwrap()).collect::<Vec<_>>(), types);
    assert!(events.iter().all(|event| event.data == pack), "{events:?}");
}
