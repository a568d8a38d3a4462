//! Tests the parts of the protocol and the admin API that Tidegate's own programs do not use.

use std::assert_matches;

use pulsar::message::proto::{CommandConnect, CommandSeek, base_command::Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn seeking_reader_is_closed_and_reconnects_at_new_position() {
    let site = Site::start().await;
    let (mut producer, _) = site.producer().await.unwrap();
    for sequence in [10, 20, 30] {
        producer.send(sequence, 10).await.unwrap();
    }
    let mut reader = site.connect().await;
    reader.subscribe(false).await;
    for _ in 0..3 {
        reader.receive().await;
    }
    let seek = Some(CommandSeek { request_id: 99, message_publish_time: Some(15), ..Default::default() });
    reader.0.queue(&BaseCommand { r#type: Type::Seek as i32, seek, ..Default::default() });
    assert!(reader.command().await.close_consumer.is_some() && reader.command().await.success.is_some());
    reader.subscribe(false).await;
    assert_eq!(reader.receive().await.0, 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn producer_name_is_taken_over_only_from_unresponsive_client() {
    let site = Site::start().await;
    let (mut first, _) = site.producer().await.unwrap();
    tokio::select! {
        _ = first.frame() => panic!("the first producer was disturbed"),
        second = site.producer() => assert_eq!(second.err(), Some(ServerError::ProducerBusy)),
    }
    site.producer().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn producer_waits_for_exclusive_access_until_current_producer_leaves() {
    let site = Site::start().await;
    let ((first, _), mut second) = (site.producer().await.unwrap(), site.connect().await);
    second.0.queue(&requests::producer(TOPIC, 1, 1, "q", ProducerAccessMode::WaitForExclusive));
    assert!(!second.command().await.producer_success.unwrap().producer_ready());
    drop(first);
    let success = second.command().await.producer_success.unwrap();
    assert_eq!((success.producer_ready(), success.topic_epoch), (true, Some(0)));
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_broker_client_may_send_only_small_frames() {
    let site = Site::start().await;
    for (bytes, is_answered) in [(1 << 10, true), (20 << 10, false)] {
        let connect = CommandConnect { client_version: "x".repeat(bytes), ..Default::default() };
        let mut stream = tokio::net::TcpStream::connect(site.broker.address).await.unwrap();
        let _ = stream.write_all(&crate::frame::encode(Type::Connect, &connect)).await;
        assert_eq!(stream.read_u8().await.is_ok(), is_answered, "{bytes}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_admin_api_denies_requests_from_web_pages() {
    let site = Site::start().await;
    for (method, path, header, value) in [
        ("PUT", "tenants/t", "origin", "http://evil.example"),
        ("GET", "tenants", "sec-fetch-site", "cross-site"),
        ("GET", "tenants", "host", "rebound.example:6650"),
    ] {
        let request = site.request(method, path).header(header, value).body("").unwrap();
        let outcome = tokio::task::block_in_place(|| run(request));
        assert_matches!(outcome, Err(ureq::Error::StatusCode(403)), "{header}: {outcome:?}");
    }
}
