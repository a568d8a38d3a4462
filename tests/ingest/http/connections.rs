//! Tests HTTP connections that are numerous, slow, half closed, or open at shutdown.

use std::time::{Duration, Instant};

use tokio::io::AsyncWriteExt;

use super::harness::{HttpServer, PATIENCE, request};

const JSON: &str = "content-type: application/json\r\n";

#[tokio::test]
async fn slow_request_header_and_idle_connection_are_closed() {
    let server = HttpServer::start(|c| c.http.header_timeout = Duration::from_secs(2));
    let mut silent = server.connect().await;
    let mut slow = server.connect().await;
    slow.write("POST /v1/events HTTP/1.1\r\nhos").await;
    let mut idle = server.connect().await;
    idle.write(request("/v1/events", JSON, "1")).await;
    assert_eq!(idle.reply().await.status, 202);
    let begun = Instant::now();
    assert!(silent.ends().await && slow.ends().await && idle.ends().await);
    assert!(begun.elapsed() < PATIENCE / 2);
    assert_eq!(server.post("/v1/events", JSON, "1").await.status, 202);
}

#[tokio::test]
async fn http_connection_stays_open_when_idle_slightly_longer_than_header_timeout() {
    let server = HttpServer::start(|c| c.http.header_timeout = Duration::from_secs(200));
    let mut device = server.connect().await;
    device.write(request("/v1/events", JSON, "1")).await;
    assert_eq!(device.reply().await.status, 202);
    // Idle slightly longer, like a device that pauses between requests.
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(210)).await;
    tokio::time::resume();
    // Lets the server act on a timer that has expired.
    tokio::time::sleep(Duration::from_millis(20)).await;
    device.write(request("/v1/events", JSON, "2")).await;
    assert_eq!(device.reply().await.json()["last"], 2);
}

#[tokio::test]
async fn trickled_bytes_do_not_extend_the_header_timeout() {
    let server = HttpServer::start(|c| c.http.header_timeout = Duration::from_millis(300));
    let mut slow = server.connect().await;
    slow.write("GET / HTTP/1.1\r\n").await;
    let drip = async {
        while slow.stream.write_all(b"a").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(PATIENCE, drip).await.expect("the gateway closed");
}

#[tokio::test]
async fn oversized_request_header_returns_431() {
    let server = HttpServer::start(|_| {});
    let mut client = server.connect().await;
    // Slightly more than the header buffer. hyper itself responds, without a problem document.
    client.write(format!("GET /healthz HTTP/1.1\r\nx: {}", "a".repeat(33 << 10))).await;
    assert_eq!(client.reply().await.status, 431);
    assert!(client.ends().await);
    assert_eq!(server.get("/healthz").await.status, 200);
}

#[tokio::test]
async fn half_closed_connection_still_gets_its_response() {
    let server = HttpServer::start(|_| {});
    let mut client = server.connect().await;
    client.write(request("/v1/events", JSON, "1")).await;
    client.stream.shutdown().await.unwrap();
    assert_eq!(client.reply().await.status, 202);
    assert!(client.ends().await);
}

#[tokio::test]
async fn pipelined_requests_are_answered_in_order() {
    let server = HttpServer::start(|_| {});
    let mut client = server.connect().await;
    client.write([request("/v1/events", JSON, "1"), request("/v1/events", JSON, "2")].concat()).await;
    assert_eq!(client.reply().await.json()["last"], 1);
    assert_eq!(client.reply().await.json()["last"], 2);
}

#[tokio::test]
async fn http_connections_beyond_the_limit_wait_and_are_served_later() {
    let server = HttpServer::start(|c| c.http.max_connections = 2);
    let (first, mut second) = (server.connect().await, server.connect().await);
    second.write(request("/v1/events", JSON, "1")).await;
    assert_eq!(second.reply().await.status, 202);
    // The kernel accepts the connection, but it is not served while both permits are taken.
    let mut third = server.connect().await;
    third.write(request("/v1/events", JSON, "2")).await;
    let early = tokio::time::timeout(Duration::from_millis(300), third.stream.readable()).await;
    assert!(early.is_err(), "answered beyond the cap");
    drop(first);
    assert_eq!(third.reply().await.json()["last"], 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs many open files"]
async fn http_serves_requests_with_thousands_of_idle_connections() {
    // Both ends are in this process, two descriptors a connection: 10,000 of them need a limit of 22,000 open files.
    let files = tidegate_common::sys::limits::raise_open_files(22_000).unwrap();
    assert!(files >= 10_500, "see `ulimit -Hn`");
    let count = (usize::try_from(files).unwrap() - 2000).min(20_000) / 2;
    let server = HttpServer::start(|c| c.http.header_timeout = Duration::from_secs(600));
    let mut idle = Vec::with_capacity(count);
    for _ in 0..count {
        idle.push(server.connect().await);
    }
    while server.metric("tidegate_http_connections_open").await < count as f64 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // No idle connection times out before this request does.
    assert_eq!(server.post("/v1/events", JSON, "1").await.status, 202);
    let last = idle.last_mut().unwrap();
    last.write(request("/v1/events", JSON, "2")).await;
    assert_eq!(last.reply().await.status, 202);
    drop(idle);
    while server.metric("tidegate_http_connections_open").await > 2.0 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn in_flight_http_request_is_stored_and_answered_at_shutdown() {
    let server = HttpServer::start(|_| {});
    let mut idle = server.connect().await;
    idle.write(request("/v1/events", JSON, "1")).await;
    assert_eq!(idle.reply().await.status, 202);
    let mut busy = server.connect().await;
    let whole = request("/v1/events", JSON, "[1,2]");
    let (early, late) = whole.split_at(whole.len() - 2);
    busy.write(early).await;
    // Reserved body memory shows that the headers have arrived.
    while server.metric("tidegate_http_body_memory_bytes").await < 3.0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let tasks = server.tasks.clone();
    let finish = async {
        assert!(idle.ends().await, "an idle connection is closed");
        busy.write(late).await;
        let reply = busy.reply().await;
        assert_eq!((reply.status, reply.headers["connection"].as_str()), (202, "close"));
        assert!(busy.ends().await);
    };
    let (stopped, ()) = tokio::join!(tasks.stop(PATIENCE), finish);
    assert!(stopped && tasks.failure().is_none());
    assert_eq!(server.stored("telemetry").await.len(), 2);
    assert!(tokio::net::TcpStream::connect(server.address).await.is_err(), "nobody listens any more");
}

#[tokio::test]
async fn unfinished_request_cannot_block_shutdown() {
    let server = HttpServer::start(|_| {});
    let mut stuck = server.connect().await;
    stuck
        .write("POST /v1/events HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\ncontent-length: 9\r\n\r\n1")
        .await;
    let mut half_head = server.connect().await;
    half_head.write("POST /v1/ev").await;
    while server.metric("tidegate_http_body_memory_bytes").await < 1.0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(server.tasks.stop(PATIENCE).await);
    assert!(server.stored("telemetry").await.is_empty());
}

/// nginx buffers a response unless a response header disables that.
#[tokio::test]
async fn command_stream_disables_proxy_buffering() {
    let server = HttpServer::start(|_| {});
    let commands = server.get("/v1/devices/press-7/commands").await;
    assert_eq!((commands.status, commands.headers["x-accel-buffering"].as_str()), (200, "no"));
}
