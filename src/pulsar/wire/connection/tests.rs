//! Tests connections to slow, unresponsive and unreachable brokers.

use pulsar::message::proto::{
    CommandCloseConsumer, CommandCloseProducer, CommandConnected, CommandGetLastMessageId,
    CommandGetLastMessageIdResponse, CommandProducerSuccess, ProducerAccessMode,
};
use tokio::io::{AsyncWriteExt as _, duplex};
use tokio::time::sleep;

use super::*;

fn connector() -> Connector {
    Connector { connect_timeout: Duration::from_millis(300), ..Default::default() }
}

/// Sends `request`, whose ID must be 1, to a fake broker that accepts the handshake and then sends `answers`.
async fn asked(request: BaseCommand, answers: Vec<BaseCommand>) -> Result<BaseCommand, LinkError> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let broker = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let connected = Some(CommandConnected { server_version: "fake".into(), ..CommandConnected::default() });
        let hello = BaseCommand { r#type: base_command::Type::Connected as i32, connected, ..BaseCommand::default() };
        let mut out = BytesMut::new();
        std::iter::once(&hello).chain(&answers).for_each(|command| frame::command(&mut out, command));
        stream.write_all(&out).await.unwrap();
        stream
    };
    let connector = Connector { connect_timeout: Duration::from_secs(10), ..connector() };
    let address = Address { host: "127.0.0.1".into(), port, tls: false };
    let (connection, _stream) = tokio::join!(connector.connect(&address, None), broker);
    connection.unwrap().request("opening", |_| request).await
}

/// A topic can move to another broker while it is still loading.
#[tokio::test]
async fn pulsar_request_fails_if_broker_closes_its_producer_or_consumer_first() {
    let producer = || requests::producer("topic-1", 1, 1, "me", ProducerAccessMode::Shared);
    let opened = |request_id| BaseCommand {
        r#type: base_command::Type::ProducerSuccess as i32,
        producer_success: Some(CommandProducerSuccess { request_id, ..CommandProducerSuccess::default() }),
        ..BaseCommand::default()
    };
    let closed = |producer_id| BaseCommand {
        r#type: base_command::Type::CloseProducer as i32,
        close_producer: Some(CommandCloseProducer { producer_id, request_id: u64::MAX }),
        ..BaseCommand::default()
    };
    let answers = vec![closed(1), opened(1)];
    let error = asked(producer(), answers).await.err().unwrap().to_string();
    assert!(error.contains("closed the producer of topic-1"), "{error}");
    let answers = vec![closed(3), opened(1)];
    assert_eq!(asked(producer(), answers).await.unwrap(), opened(1), "another one's end");

    let last = BaseCommand {
        r#type: base_command::Type::GetLastMessageId as i32,
        get_last_message_id: Some(CommandGetLastMessageId { consumer_id: 5, request_id: 1 }),
        ..BaseCommand::default()
    };
    let closed = BaseCommand {
        r#type: base_command::Type::CloseConsumer as i32,
        close_consumer: Some(CommandCloseConsumer { consumer_id: 5, request_id: u64::MAX }),
        ..BaseCommand::default()
    };
    let found = CommandGetLastMessageIdResponse { request_id: 1, ..CommandGetLastMessageIdResponse::default() };
    let found = BaseCommand {
        r#type: base_command::Type::GetLastMessageIdResponse as i32,
        get_last_message_id_response: Some(found),
        ..BaseCommand::default()
    };
    let error = asked(last, vec![closed, found]).await.err().unwrap().to_string();
    assert!(error.contains("closed the consumer"), "{error}");
}

#[test]
fn pulsar_service_urls_are_parsed_or_rejected() {
    let address = |host: &str, port, tls| Address { host: host.into(), port, tls };
    assert_eq!(Address::parse("pulsar://a.example").unwrap(), address("a.example", 6650, false));
    assert_eq!(Address::parse("pulsar+ssl://a.example/").unwrap(), address("a.example", 6651, true));
    assert_eq!(Address::parse("pulsar://[::1]:7000").unwrap(), address("::1", 7000, false));
    assert_eq!(Address::parse("pulsar://[::1]").unwrap().authority(), "[::1]:6650");
    for bad in ["http://a", "a:6650", "pulsar://", "pulsar://a:b", "pulsar://a:1,b:2", "pulsar://a:99999"] {
        assert!(Address::parse(bad).unwrap_err().to_string().contains("pulsar://host:6650"), "{bad}");
    }
}

#[tokio::test]
async fn connect_errors_explain_timeout_and_non_pulsar_server() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let connector = connector();
    let address = Address { host: "127.0.0.1".into(), port, tls: false };
    let error = connector.connect(&address, None).await.err().unwrap();
    assert!(error.to_string().contains("connecting took longer than 300 ms"), "{error}");
    let answer = async {
        for _ in 0..2 {
            // The attempt above still waits in the queue.
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        }
        std::future::pending::<()>().await;
    };
    let error = tokio::select! {
        outcome = connector.connect(&address, None) => outcome.err().unwrap(),
        () = answer => unreachable!(),
    };
    let error = error.to_string();
    assert!(error.contains("this is the broker's binary port") && error.contains("captive portal"), "{error}");
    drop(listener);
    let error = connector.connect(&address, None).await.err().unwrap();
    assert!(error.to_string().contains("check that the broker is running there"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn pulsar_connection_tolerates_slow_frames_but_not_silence() {
    let (ours, mut theirs) = duplex(64);
    let mut connection = Connection::from_io(ours);
    let mut frame = BytesMut::new();
    frame::command(&mut frame, &requests::flow(1, 1));
    assert!(PING_AFTER * frame.len() as u32 > 2 * SILENCE_MAX);
    let sends = async {
        for byte in frame {
            sleep(PING_AFTER).await;
            theirs.write_all(&[byte]).await.unwrap();
        }
    };
    let comes = async { while connection.next().await.unwrap().is_none() {} };
    tokio::join!(sends, comes);
    let ended = async { while connection.next().await.is_ok() {} };
    timeout(2 * SILENCE_MAX, ended).await.expect("nobody finds it dead");
}

/// A slow store keeps sending acknowledgements while the broker has nothing to send.
#[tokio::test(start_paused = true)]
async fn idle_pulsar_broker_is_not_declared_dead_before_being_pinged() {
    let (ours, theirs) = duplex(1 << 10);
    let [mut connection, mut other] = [ours, theirs].map(Connection::from_io);
    let answers = async { while other.next().await.is_ok() {} };
    let speaks = async {
        for _ in 0..10 {
            assert!(timeout(PING_AFTER / 2, connection.next()).await.is_err());
            connection.send(&requests::flow(1, 1)).await.unwrap();
        }
        for _ in 0..10 {
            connection.next().await.unwrap();
        }
    };
    tokio::select! {
        () = answers => unreachable!(),
        () = speaks => {}
    }
}

#[tokio::test]
async fn tls_alert_is_a_denial_but_an_interrupted_handshake_is_not() {
    let access_denied = [21, 3, 3, 0, 2, 2, 49];
    for (answer, is_denial) in [(&access_denied[..], true), (&[], false)] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address { host: "127.0.0.1".into(), port: listener.local_addr().unwrap().port(), tls: true };
        let broker = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(answer).await.unwrap();
            stream.shutdown().await.unwrap();
            stream
        };
        let connector = Connector { connect_timeout: Duration::from_secs(10), ..connector() };
        let error = tokio::join!(connector.connect(&address, None), broker).0.err().unwrap();
        assert_eq!((error.class(), error.is_denial()), ("tls", is_denial), "{error}");
    }
}
