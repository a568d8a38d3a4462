//! Tests event, byte and disk quotas: a device over its quota is throttled or rejected without affecting others.

use std::time::{Duration, Instant};

use super::harness::{Answer, Http, SOON, bearer, closed_gateway, device, publish, start_gateway, with_token};
use crate::support::mqtt::{Client, Options, Reply};
use crate::support::process::Tidegate;

/// Posts until a request is rejected; returns the accepted count and the response.
async fn until_told(http: &mut Http, name: &str, body: &str) -> (usize, Answer) {
    for sent in 0..10_000 {
        let answer = http.call(&format!("POST /v1/devices/{name}/events"), &bearer(name), body).await;
        if answer.status != 202 {
            return (sent, answer);
        }
    }
    panic!("10,000 were taken");
}

fn check_told(answer: &Answer, of_whom: &str) {
    assert_eq!(answer.problem(), (429, "quota-exceeded".to_owned()));
    assert!(answer.body.contains(of_whom), "{answer:?}");
    assert!(answer.retry_after() >= 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn http_over_quota_is_rejected_with_retry_after() {
    let devices = device("few", "max_events_per_second = 3")
        + &device("small", "max_bytes_per_second = 1000")
        + &device("free", "");
    let mut gateway = closed_gateway(&devices);
    let mut http = gateway.connect().await;
    let (sent, told) = until_told(&mut http, "few", "{}").await;
    check_told(&told, "this device's events");
    assert!(sent >= 3, "a second's worth at once");
    gateway.was_refused("quota", "few", "this device's events per second");
    let body = format!("\"{}\"", "x".repeat(598));
    let (sent, told) = until_told(&mut http, "small", &body).await;
    check_told(&told, "this device's bytes");
    assert!(sent >= 1);
    assert_eq!(gateway.post("free", &bearer("free")).await.status, 202);
    tokio::time::sleep(Duration::from_secs(told.retry_after())).await;
    assert_eq!(http.call("POST /v1/devices/small/events", &bearer("small"), &body).await.status, 202, "as it was told");
}

#[tokio::test(flavor = "multi_thread")]
async fn total_quota_limits_all_devices_together() {
    let devices = device("a", "") + &device("b", "");
    let gateway = start_gateway("mode = \"required\"\ntotal_events_per_second = 4", &devices, "");
    let mut http = gateway.connect().await;
    let (_, told) = until_told(&mut http, "a", "{}").await;
    check_told(&told, "all devices' events");
    let mut other = gateway.client(with_token(Options::new("b"), "b")).await;
    let reasons = flood(&mut other, "b", 30).await;
    assert!(reasons.contains(&0x97), "{reasons:?}");
}

/// There is no uplink, so nothing that is stored is ever delivered.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_accepts_other_devices_after_one_exhausts_its_disk_quota() {
    let devices = device("loud", "") + &device("quiet", "");
    let gateway = start_gateway("mode = \"required\"", &devices, "[outbox]\nmax_bytes = \"16MiB\"");
    let mut http = gateway.connect().await;
    let (sent, full) = until_told(&mut http, "loud", &format!("\"{}\"", "x".repeat(100_000))).await;
    assert_eq!(full.problem(), (503, "outbox-full".to_owned()));
    assert!(full.body.contains("loud has used up its share of the disk") && sent > 100, "{sent}: {full:?}");
    for _ in 0..200 {
        assert_eq!(gateway.post("quiet", &bearer("quiet")).await.status, 202);
    }
    let mut loud = gateway.client(with_token(Options::new("l"), "loud")).await;
    assert_eq!(publish(&mut loud, "devices/loud/x", &"x".repeat(100_000)).await, 0x97, "the share counts by MQTT too");
    let lane = &gateway.status()["lanes"][0];
    assert_eq!((&lane["largest_devices"][0]["name"], &lane["refusing"]), (&"loud".into(), &serde_json::Value::Null));
}

/// Pipelines `messages` QoS 1 messages and returns their PUBACK reason codes.
async fn flood(client: &mut Client, name: &str, messages: u16) -> Vec<u8> {
    let mut all = Vec::new();
    for id in 1..=messages {
        all.extend(client.publish_bytes(&format!("devices/{name}/x"), b"{}", 1, id));
    }
    all.extend([0xC0, 0]);
    client.write(&all).await;
    let (mut reasons, mut alive) = (Vec::new(), None);
    while reasons.len() < usize::from(messages) || alive.is_none() {
        match client.next().await {
            Reply::Pingresp => alive = Some(reasons.len()),
            Reply::Puback { id, reason, text } => {
                assert_eq!(usize::from(id), reasons.len() + 1, "in order");
                assert!(reason == 0 || text.contains("quota of"), "{reason:#x} {text:?}");
                reasons.push(reason);
            }
            other => panic!("{other:?}"),
        }
    }
    if messages > 40 {
        assert!(alive < Some(reasons.len()), "PINGREQ does not wait for the quota");
    }
    reasons
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_5_over_quota_gets_reason_code_and_stays_connected() {
    let devices = device("few", "max_events_per_second = 5") + &device("free", "");
    let mut gateway = closed_gateway(&devices);
    let mut free = gateway.client(with_token(Options::new("f"), "free")).await;
    let mut few = gateway.client(with_token(Options::new("c"), "few")).await;
    let reasons = flood(&mut few, "few", 60).await;
    let taken = reasons.iter().filter(|reason| **reason == 0).count();
    assert!(reasons[..5] == [0; 5] && reasons.contains(&0x97), "{reasons:?}");
    assert_eq!(gateway.status()["lanes"][0]["last_seq"], taken, "what was refused was not stored");
    let counted = gateway.process.metric("tidegate_mqtt_refused_total{reason=\"quota\"}");
    assert!(counted as usize == 60 - taken, "{counted}");
    gateway.was_refused("quota", "few", "this device's events per second");
    for _ in 0..100 {
        free.publish_and_wait("devices/free/x", "{}").await;
    }
    super::harness::eventually("a quota to be there again", async || {
        publish(&mut few, "devices/few/x", "{}").await == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_3_over_quota_is_throttled_without_loss() {
    let devices = device("few", "max_events_per_second = 20") + &device("free", "");
    let gateway = closed_gateway(&devices);
    let mut free = gateway.client(with_token(Options::v311("f"), "free")).await;
    let mut few = gateway.client(with_token(Options::v311("c"), "few")).await;
    let begun = Instant::now();
    let (reasons, ()) = tokio::join!(flood(&mut few, "few", 100), async {
        for _ in 0..100 {
            free.publish_and_wait("devices/free/x", "{}").await;
        }
    });
    assert_eq!(reasons, [0; 100]);
    // A burst of one second's quota, then 20 per second.
    assert!(begun.elapsed() >= Duration::from_millis(3900), "{:?}", begun.elapsed());
    assert_eq!(gateway.status()["lanes"][0]["last_seq"], 200);
}

/// Each connection sends a single unacknowledged message.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_client_reconnecting_per_message_is_throttled_without_loss() {
    const MESSAGES: u64 = 150;
    let mut gateway =
        start_gateway("mode = \"required\"\nmax_connections = 1", &device("few", "max_events_per_second = 50"), "");
    for n in 0..MESSAGES {
        let options = if n % 2 == 0 { Options::new("c") } else { Options::v311("c") };
        let mut client = gateway.client(with_token(options.will("devices/few/x", "gone"), "few")).await;
        let mut last = client.publish_bytes("devices/few/x", b"{}", 0, 0);
        last.extend([0xE0, 0]);
        client.write(&last).await;
    }
    let stored = |process: &Tidegate| process.get("/v1/status").and_then(|s| s["lanes"][0]["last_seq"].as_u64());
    gateway.process.wait_for("to store all", SOON, |process| stored(process) >= Some(MESSAGES));
    assert_eq!(stored(&gateway.process), Some(MESSAGES));
}
