//! Tests operator requests: signatures, invalid input, policy vetoes, duplicates, disconnected clients and attribution.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};

use super::site::{document, plan, sha256, start_site};
use crate::support::keys::{ARTIFACT, CONTROLLER, signed_document};
use crate::support::site::Site;

#[tokio::test(flavor = "multi_thread")]
async fn document_upload_is_idempotent_and_rejects_invalid_documents() {
    let dir = tempfile::tempdir().unwrap();
    let policy = dir.path().join("policy.rego");
    std::fs::write(&policy, include_str!("../../../config/policy.rego")).unwrap();
    let site = start_site("requests-documents", &format!("policy = {policy:?}"));
    site.wait_ready(0);
    let post = |body: &str| site.request(0, "POST", "/v1/documents", body);
    let refused = |body: &str, words: &str| {
        let (status, answer) = post(body);
        assert_eq!(status, 422, "{answer:#}");
        assert!(answer["detail"].as_str().unwrap().contains(words), "{answer:#}");
    };
    let good = document(7, "max_batch = 5");
    let (status, answer) = post(&signed_document(&good, ARTIFACT));
    assert_eq!((status, &answer["version"], answer["sha256"].as_str()), (201, &json!(7), Some(&*sha256(&good))));
    let (status, again) = post(&signed_document(&good, ARTIFACT));
    assert_eq!((status, again["sha256"].as_str()), (200, answer["sha256"].as_str()));
    refused(&signed_document(&good, 9), "unknown-key");
    refused(&signed_document(&good, CONTROLLER), "wrong-role");
    refused(&signed_document(&good, ARTIFACT).replacen("\"payload\":\"", "\"payload\":\"AAAA", 1), "bad-signature");
    refused(&signed_document("[http]\nmax_batch = 5\n", ARTIFACT), "no [document] version");
    refused(&signed_document(&document(8, "max_batch = \"five\"\nmax_bach = 5"), ARTIFACT), "max_bach");
    refused(&signed_document("[gateway]\nid = \"x\"\n[document]\nversion = 9\n", ARTIFACT), "is a local setting");
    refused(&signed_document("[document]\nversion = 9\nexpires = \"2020-01-01T00:00:00Z\"\n", ARTIFACT), "expired");
    refused(
        &signed_document("[uplink]\npulsar = [\"pulsar://evil.example\"]\n[document]\nversion = 9\n", ARTIFACT),
        "has no TLS",
    );
    refused("{}", "not a signed document");
    let other = document(7, "max_batch = 6");
    let (status, answer) = post(&signed_document(&other, ARTIFACT));
    assert_eq!(status, 201);
    assert!(answer["warnings"][0].as_str().unwrap().contains("also has version 7"), "{answer:#}");
    let list = site.get(0, "/v1/documents?limit=1");
    assert_eq!(list["items"][0]["sha256"].as_str(), Some(&*sha256(&other)));
    assert_eq!(list["items"][0]["by"], "anna (unverified)");
    let list = site.get(0, &format!("/v1/documents?after={}", list["next"].as_str().unwrap()));
    assert_eq!((list["items"].as_array().unwrap().len(), &list["next"]), (1, &json!(null)));
    let (_, envelope) = site.request(0, "GET", &format!("/v1/documents/{}", sha256(&good)), "");
    assert_eq!(envelope["payloadType"], "application/vnd.tidegate.config.v1+toml");

    // The current policy applies, even to a draft that an earlier one allowed.
    let create = |id: &str, gateway: &str| {
        let request = json!({ "id": id, "document": sha256(&good), "gateways": [gateway], "plan": plan(&[100], 0) });
        site.request(0, "POST", "/v1/rollouts", &request.to_string())
    };
    site.reserve("press-7");
    site.reserve("press-8");
    assert_eq!(create("draft", "press-7").0, 201);
    let veto = "package tidegate\n\ndeny contains \"not today\" if { input.http.max_batch == 5 }\n";
    std::fs::write(&policy, veto).unwrap();
    for (status, answer) in [create("another", "press-8"), site.request(0, "POST", "/v1/rollouts/draft/start", "{}")] {
        assert!(status == 422 && answer["detail"].as_str().unwrap().contains("not today"), "{answer:#}");
    }
    assert_eq!(site.get(0, "/v1/rollouts/draft")["stage"], "draft");
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_api_rejects_invalid_requests_with_a_reason() {
    let mut site = start_site("requests-rollouts", "");
    site.wait_ready(0);
    let text = document(1, "max_batch = 5");
    let digest = site.store(0, &text);
    let create = |change: serde_json::Value| {
        let mut request = json!({ "id": "r1", "document": digest, "gateways": ["press-7"], "plan": plan(&[100], 0) });
        for (name, value) in change.as_object().unwrap() {
            request[name] = value.clone();
        }
        site.request(0, "POST", "/v1/rollouts", &request.to_string())
    };
    let refused = |change: serde_json::Value, status: u16, words: &str| {
        let (is, answer) = create(change);
        assert_eq!(is, status, "{answer:#}");
        assert!(answer["detail"].as_str().unwrap().contains(words), "{answer:#}");
    };
    refused(json!({}), 404, "there is no gateway press-7");
    site.reserve("press-7");
    let (status, answer) = site.request(0, "POST", "/v1/gateways/press-7/devices/b/commands", r#"["reboot"]"#);
    assert!(status == 400 && answer.to_string().contains("expected a JSON object"), "{answer:#}");
    refused(json!({ "gateways": [] }), 422, "selects no gateway");
    refused(json!({ "gateways": ["press/7"] }), 404, "invalid gateway name");
    refused(json!({ "id": "a b" }), 422, "invalid rollout ID");
    refused(json!({ "document": sha256("x") }), 404, "there is no document");
    refused(json!({ "document": "x" }), 400, "invalid request body");
    refused(json!({ "plan": plan(&[50], 0) }), 422, "last wave");
    refused(json!({ "extra": 1 }), 400, "extra");
    let (status, answer) = create(json!({}));
    assert_eq!((status, &answer["rollout"]["stage"]), (201, &json!("draft")), "{answer:#}");
    assert!(answer["warnings"][0].as_str().unwrap().contains("never reported"), "{answer:#}");
    assert_eq!(create(json!({})).0, 200, "the same again");
    refused(json!({ "plan": plan(&[10, 100], 0) }), 409, "choose another ID");
    let act = |action: &str, body: &str| site.request(0, "POST", &format!("/v1/rollouts/r1/{action}"), body).0;
    assert_eq!((act("start", ""), act("start", "{}")), (200, 200));
    assert_eq!((act("pause", r#"{"reason":"lunch"}"#), act("pause", "")), (200, 200));
    assert_eq!(site.get(0, "/v1/rollouts/r1")["paused"], "lunch");
    assert_eq!((act("resume", ""), act("resume", ""), act("dance", ""), act("abort", "")), (200, 200, 404, 200));
    assert_eq!((act("abort", ""), act("pause", "")), (200, 409));
    assert_eq!(site.request(0, "POST", "/v1/rollouts/r2/start", "{}").0, 404);
    assert_eq!(site.request(0, "PUT", "/v1/rollouts", "{}").0, 405);
    assert_eq!(site.request(0, "POST", "/v1/gateways", "{}").0, 405);
    // Rejected requests are logged too, with author and reason.
    let is_refused = |request: &Value| {
        (&request["by"], &request["request"], &request["status"])
            == (&json!("anna (unverified)"), &json!("POST /v1/rollouts"), &json!(422))
            && request["what"].as_str().is_some_and(|why| why.contains("selects no gateway"))
    };
    site.wait(0, "/v1/operator-log", |log| log["items"].as_array().is_some_and(|items| items.iter().any(is_refused)));

    // Everything is in the log, and read again after kill -9.
    let lines = |site: &Site| {
        let rollout_log = site.get(0, "/v1/rollout-log");
        let lines = rollout_log["lines"].as_array().unwrap().iter().filter(|line| line["what"] != "claimed");
        lines.map(|line| format!("{} {} {}", line["what"], line["by"], line["rejected"])).collect::<Vec<_>>()
    };
    site.wait_idle_leader();
    let before = lines(&site);
    assert!(before.iter().any(|line| line.starts_with("\"paused\" \"anna (unverified)\"")), "{before:#?}");
    let rollout = site.get(0, "/v1/rollouts/r1");
    site.clouds[0].kill9();
    site.clouds[0].restart();
    site.wait_ready(0);
    assert_eq!(lines(&site), before);
    assert_eq!(site.get(0, "/v1/rollouts/r1"), rollout);
    assert_eq!(site.get(0, "/v1/documents")["items"][0]["sha256"].as_str(), Some(&*digest));
}

/// Number of requests whose client disconnects right after sending.
const GIVEN_UP: usize = 5;

#[tokio::test(flavor = "multi_thread")]
async fn operator_request_completes_and_is_logged_after_client_disconnects() {
    let site = start_site("requests-gone", "");
    site.wait_ready(0);
    site.reserve("press-7");
    let (path, body) = ("/v1/gateways/press-7/devices/sensor-3/commands", r#"{"name":"reboot"}"#);
    let url = site.clouds[0].url();
    let address = url.strip_prefix("http://").unwrap();
    for _ in 0..GIVEN_UP {
        let mut client = TcpStream::connect(address).unwrap();
        let length = body.len();
        let token = site.clouds[0].bearer();
        let head = format!(
            "host: localhost\r\nauthorization: {token}\r\ncontent-type: application/json\r\ncontent-length: {length}"
        );
        write!(client, "POST {path} HTTP/1.1\r\n{head}\r\nexpect: 100-continue\r\n\r\n").unwrap();
        // `100 Continue` shows that the handler has started. An earlier disconnect would not count as a request.
        client.read_exact(&mut [0; "HTTP/1.1 100 Continue\r\n\r\n".len()]).unwrap();
        client.write_all(body.as_bytes()).unwrap();
    }
    let all = |log: &Value| log["items"].as_array().is_some_and(|items| items.len() == GIVEN_UP + 1);
    let log = site.wait(0, "/v1/operator-log", all);
    let sent = log["items"].as_array().unwrap().iter().filter(|request| request["status"] == 201);
    assert_eq!(sent.count(), GIVEN_UP, "{log:#}");
    let (status, answer) = site.request(0, "POST", path, body);
    assert_eq!(status, 201, "{answer:#}");
}
