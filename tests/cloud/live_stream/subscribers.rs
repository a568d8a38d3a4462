//! Tests that subscribers receive matching events, can resume, and do not block others.

use std::time::Duration;

use futures_util::StreamExt as _;
use pulsar::producer::Message;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

use super::client::Listener;
use crate::support::broker::Broker;
use crate::support::cloud::{Cloud, NO_HISTORY};
use crate::support::lane_producer::{LaneProducer, PARTITIONS};

/// A cloud with one lane in a tenant of its own, and a gateway that sends to it.
pub async fn site(broker: &Broker, tenant: &str, dir: &std::path::Path, more: &str) -> (Cloud, LaneProducer) {
    broker.create_namespace(&format!("{tenant}/telemetry"));
    broker.create_partitioned_topic(&format!("{tenant}/telemetry/telemetry"), PARTITIONS);
    let mut cloud = Cloud::start_with(broker, tenant, &["telemetry"], dir, more);
    cloud.wait_for("/v1/status", |status| status["ready"] == true);
    (cloud, LaneProducer::connect(broker, tenant, "telemetry").await)
}

pub fn stream_of(gateway: &str) -> String {
    format!("{gateway}.00ff00ff00ff00ff.telemetry")
}

pub async fn send(gateway: &mut LaneProducer, seqs: std::ops::Range<u64>) {
    for seq in seqs {
        for name in ["press-7", "oven"] {
            gateway.send(&stream_of(name), seq).await;
        }
    }
    gateway.flush().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn live_subscriber_gets_filtered_events_and_resumes_at_its_position() {
    let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
    let (cloud, mut gateway) = site(&broker, "live", dir.path(), "").await;
    let address = cloud.address();

    // Use a third-party WebSocket client.
    let url = |query: &str| format!("ws://{address}/v1/stream?{query}");
    let connect =
        async |request| tokio_tungstenite::client_async(request, TcpStream::connect(address).await.unwrap()).await;
    let (mut client, _) =
        connect(url("gateway=oven&lane=telemetry&$.n=3").into_client_request().unwrap()).await.unwrap();
    let mut next =
        async || serde_json::from_str::<Value>(client.next().await.unwrap().unwrap().to_text().unwrap()).unwrap();
    assert_eq!(next().await["event"], "listening");
    let mut all = Listener::connect(address, "/v1/stream?gateway=oven", 0).await;
    send(&mut gateway, 1..6).await;
    let event = next().await;
    assert_eq!((&event["data"]["gateway"], &event["data"]["seq"]), (&"oven".into(), &3.into()), "{event}");

    // Partitions come in any order; what matters is that all come, each once.
    let mut seqs = Vec::new();
    let mut last = Value::Null;
    for _ in 1..4 {
        last = all.event().await;
        seqs.push(last["data"]["seq"].as_u64().unwrap());
    }
    drop(all);
    send(&mut gateway, 6..9).await;
    let path = format!("/v1/stream?gateway=oven&after={}", last["id"].as_str().unwrap());
    let mut again = Listener::connect(address, &path, 0).await;
    for _ in 0..5 {
        seqs.push(again.event().await["data"]["seq"].as_u64().unwrap());
    }
    seqs.sort_unstable();
    assert_eq!(seqs, (1..9).collect::<Vec<_>>());

    // Browsers allow cross-origin WebSockets, so the server must check the origin.
    let mut request = url("").into_client_request().unwrap();
    request.headers_mut().insert("origin", "http://evil.example".parse().unwrap());
    assert!(connect(request).await.unwrap_err().to_string().contains("403"));
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_live_subscriber_blocks_no_others_and_gets_lag_notice() {
    // The stream's buffer holds about 360. All must be stored before a stalled subscriber is disconnected, after 30 s.
    const EVENTS: usize = 500;
    let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
    let (mut cloud, mut gateway) = site(&broker, "slow", dir.path(), NO_HISTORY).await;
    let mut slow = Listener::connect(cloud.address(), "/v1/stream", 0).await;
    let _never_reads = Listener::connect(cloud.address(), "/v1/stream", 0).await;
    let payload = format!("\"{}\"", "x".repeat(60 << 10)).into_bytes();
    for seq in 1..=EVENTS {
        let properties = [("tg_stream", stream_of("press-7")), ("tg_seq", seq.to_string())];
        let properties = properties.map(|(key, value)| (key.to_owned(), value)).into();
        gateway.message(0, Message { payload: payload.clone(), properties, ..Message::default() }).await;
    }
    gateway.flush().await;
    cloud.wait_delivered(EVENTS);

    let (mut heard, mut skipped) = (0, 0);
    while heard + skipped < EVENTS {
        let message = tokio::time::timeout(Duration::from_secs(20), slow.next()).await.unwrap().unwrap();
        match message["event"].as_str() {
            None => heard += 1,
            Some("lagged") => skipped += usize::try_from(message["data"]["skipped"].as_u64().unwrap()).unwrap(),
            Some(other) => panic!("{other}"),
        }
    }
    assert!(skipped > 0 && heard + skipped == EVENTS, "{heard} heard, {skipped} skipped");
    cloud.stop();
}
