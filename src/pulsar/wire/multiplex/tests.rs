//! Tests the routing of frames, and shared connections to a scripted broker.

use std::assert_matches;

use bytes::BytesMut;
use pulsar::message::proto::{
    BaseCommand, CommandAuthChallenge, CommandConnected, CommandError, CommandMessage, CommandSend, CommandSendReceipt,
    CommandSuccess, ProducerAccessMode, ServerError, base_command::Type,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::router::{ChannelNumber, Router};
use super::*;
use crate::wire::frame::{self, Frame, Frames};
use crate::wire::requests;

/// Time limit for a test's waits. It is shorter than the keepalive timeout of a shared connection.
const SOON: Duration = Duration::from_secs(15);

fn command(kind: Type, set: impl FnOnce(&mut BaseCommand)) -> BaseCommand {
    let mut command = BaseCommand { r#type: kind as i32, ..BaseCommand::default() };
    set(&mut command);
    command
}

fn producer(id: u64) -> BaseCommand {
    requests::producer("topic", id, 1, "name", ProducerAccessMode::Shared)
}

fn commands(bytes: &mut BytesMut) -> Vec<BaseCommand> {
    std::iter::from_fn(|| frame::next_command(bytes).unwrap()).collect()
}

impl Router {
    /// Returns `command` as the broker receives it.
    fn send(&mut self, channel: ChannelNumber, command: &BaseCommand) -> BaseCommand {
        frame::command(&mut self.channels.get_mut(&channel).unwrap().from_user, command);
        self.route_outgoing(channel).unwrap();
        commands(&mut self.to_broker).pop().unwrap()
    }

    fn answer(&mut self, command: &BaseCommand) {
        frame::command(&mut self.from_broker, command);
        assert_eq!(self.route_incoming().unwrap(), None);
    }

    fn received(&mut self, channel: ChannelNumber) -> &mut BytesMut {
        &mut self.channels.get_mut(&channel).unwrap().to_user
    }
}

#[test]
fn channels_with_equal_request_ids_get_only_their_own_responses() {
    let mut router = Router::default();
    let (a, b) = (router.join(), router.join());
    let success =
        |request_id| command(Type::Success, |c| c.success = Some(CommandSuccess { request_id, schema: None }));
    let [_, of_b] = [a, b].map(|channel| router.send(channel, &producer(0)).producer.unwrap());
    router.answer(&success(of_b.request_id));
    assert_eq!([a, b].map(|channel| commands(router.received(channel))), [vec![], vec![success(1)]]);
    router.send(a, &requests::ping());
    router.send(b, &requests::ping());
    router.answer(&requests::pong());
    assert_eq!([a, b].map(|channel| commands(router.received(channel))), [vec![requests::pong()], vec![]]);
}

#[test]
fn entry_reaches_its_channel_intact_while_it_is_still_arriving() {
    let mut router = Router::default();
    let (other, channel) = (router.join(), router.join());
    let consumer_id = router.send(channel, &requests::flow(7, 1)).flow.unwrap().consumer_id;
    let metadata = frame::Sender { producer_id: 0, name: "cloud", publish_time_ms: 1 }.metadata(1);
    let (mut entry, metadata) = (BytesMut::new(), prost::Message::encode_to_vec(&metadata));
    frame::entry(&mut entry, CommandMessage { consumer_id, ..CommandMessage::default() }, &metadata, &[5; 1000]);
    frame::command(&mut entry, &requests::ping());
    for (arrived, byte) in entry.iter().enumerate() {
        assert!(router.received(channel).len() + 30 > arrived, "bytes are held back");
        router.from_broker.extend_from_slice(&[*byte]);
        router.route_incoming().unwrap();
    }
    let Ok(Some(Frame::Entry(entry))) = Frames::with_entries(2000).next(router.received(channel)) else { panic!() };
    assert_eq!((entry.command.consumer_id, &entry.payload.unwrap().data[..]), (7, &[5; 1000][..]));
    assert!(router.received(channel).is_empty() && router.received(other).is_empty());
    assert_eq!(commands(&mut router.to_broker), [requests::pong()]);
}

fn batch() -> BaseCommand {
    let send = CommandSend { producer_id: 3, highest_sequence_id: Some(1), ..CommandSend::default() };
    command(Type::Send, |c| c.send = Some(send))
}

#[test]
fn leaving_channel_closes_its_producer_or_the_connection_if_messages_are_in_flight() {
    for is_confirmed in [true, false] {
        let mut router = Router::default();
        let channel = router.join();
        let producer_id = router.send(channel, &producer(3)).producer.unwrap().producer_id;
        router.send(channel, &batch());
        if is_confirmed {
            let receipt = CommandSendReceipt { producer_id, ..CommandSendReceipt::default() };
            router.answer(&command(Type::SendReceipt, |c| c.send_receipt = Some(receipt)));
        }
        assert_eq!(router.leave(channel).is_ok(), is_confirmed);
        assert_eq!(commands(&mut router.to_broker), [requests::close_producer(producer_id, 0)]);
    }
}

struct Broker {
    listener: TcpListener,
    address: Address,
    connector: Connector,
}

struct Peer(TcpStream, BytesMut);

impl Broker {
    async fn bind(keep_alive: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address { host: "127.0.0.1".into(), port: listener.local_addr().unwrap().port(), tls: false };
        let (keep_alive, multiplexer) = (Some(keep_alive), Some(Multiplexer::new(&Tasks::new())));
        Self { listener, address, connector: Connector { keep_alive, multiplexer, ..Connector::default() } }
    }

    /// Connects two users, but accepts only one connection, and answers its handshake with `answer`.
    async fn two_users(&self, answer: &BaseCommand) -> (Peer, [Result<Connection, LinkError>; 2]) {
        let accept = async {
            let mut peer = Peer(self.listener.accept().await.unwrap().0, BytesMut::new());
            assert!(peer.next().await.connect.is_some());
            peer.send(answer).await;
            peer
        };
        let connect = || self.connector.connect(&self.address, None);
        let (peer, a, b) = tokio::join!(accept, connect(), connect());
        (peer, [a, b])
    }
}

impl Peer {
    async fn next(&mut self) -> BaseCommand {
        loop {
            if let Some(command) = frame::next_command(&mut self.1).unwrap() {
                return command;
            }
            assert_ne!(self.0.read_buf(&mut self.1).await.unwrap(), 0, "the client has closed the connection");
        }
    }

    async fn send(&mut self, command: &BaseCommand) {
        let mut out = BytesMut::new();
        frame::command(&mut out, command);
        self.0.write_all(&out).await.unwrap();
    }
}

fn connected() -> BaseCommand {
    command(Type::Connected, |c| c.connected = Some(CommandConnected::default()))
}

#[tokio::test]
async fn shared_connection_answers_pings_and_challenges_and_closes_after_its_last_channel() {
    let broker = Broker::bind(Duration::from_secs(3600)).await;
    let (mut peer, [a, b]) = broker.two_users(&connected()).await;
    drop(a.unwrap());
    peer.send(&requests::ping()).await;
    assert!(peer.next().await.pong.is_some());
    peer.send(&command(Type::AuthChallenge, |c| c.auth_challenge = Some(CommandAuthChallenge::default()))).await;
    assert!(peer.next().await.auth_response.is_some());
    drop(b.unwrap());
    assert_eq!(peer.0.read_buf(&mut peer.1).await.unwrap(), 0);
}

#[tokio::test]
async fn users_that_connect_together_share_one_refused_attempt() {
    let broker = Broker::bind(Duration::from_secs(3600)).await;
    let error = CommandError { request_id: 0, error: ServerError::AuthenticationError as i32, message: "no".into() };
    let (_peer, users) = broker.two_users(&command(Type::Error, |c| c.error = Some(error))).await;
    assert_eq!(users.map(|user| user.err().unwrap().class()), ["not-allowed"; 2]);
}

#[tokio::test]
async fn unanswered_ping_fails_every_channel_of_a_shared_connection() {
    let broker = Broker::bind(Duration::from_millis(50)).await;
    let (mut peer, users) = broker.two_users(&connected()).await;
    assert!(peer.next().await.ping.is_some());
    tokio::time::pause();
    for user in users {
        let mut user = user.unwrap();
        let event = std::future::poll_fn(|cx| user.poll(cx)).await;
        assert_matches!(event, crate::wire::connection::Event::Lost(LinkError::Silent { .. }));
    }
}

#[tokio::test]
async fn lane_retries_on_a_new_connection_after_abandoning_unconfirmed_messages() {
    let broker = Broker::bind(Duration::from_secs(3600)).await;
    let (mut old, [lane, _other]) = broker.two_users(&connected()).await;
    let mut lane = lane.unwrap();
    lane.send(&batch()).await.unwrap();
    assert!(old.next().await.send.is_some());
    drop(lane);
    let (mut new, [lane, _other]) = timeout(SOON, broker.two_users(&connected())).await.expect("no new connection");
    lane.unwrap().send(&batch()).await.unwrap();
    assert!(new.next().await.send.is_some());
}

#[tokio::test]
async fn abandoned_messages_close_a_shared_connection_even_if_its_socket_is_full() {
    let broker = Broker::bind(Duration::from_secs(3600)).await;
    let (_never_reads, [lane, other]) = broker.two_users(&connected()).await;
    let (mut lane, mut other) = (lane.unwrap(), other.unwrap());
    let payload = [0; 16 << 10];
    loop {
        frame::head(lane.output(), &batch(), payload.len());
        lane.output().extend_from_slice(&payload);
        if timeout(Duration::from_millis(500), lane.flush()).await.is_err() {
            break;
        }
    }
    drop(lane);
    let event = timeout(SOON, std::future::poll_fn(|cx| other.poll(cx))).await.expect("the connection stays open");
    assert!(format!("{event:?}").contains("closed by the gateway"), "{event:?}");
}

#[tokio::test]
async fn user_with_a_shorter_connect_timeout_does_not_join_an_open_connection() {
    let broker = Broker::bind(Duration::from_secs(3600)).await;
    let _open = broker.two_users(&connected()).await;
    let hasty = Connector { connect_timeout: Duration::from_millis(100), ..broker.connector.clone() };
    assert_eq!(hasty.connect(&broker.address, None).await.err().unwrap().class(), "timeout");
}

#[tokio::test]
async fn user_pays_for_its_frames_at_once_and_only_once() {
    let broker = Broker::bind(Duration::from_secs(3600)).await;
    let (mut peer, [_other, user]) = broker.two_users(&connected()).await;
    let (mut channel, _, _) = user.unwrap().into_parts();
    let mut request = BytesMut::new();
    frame::command(&mut request, &requests::producer(&"t".repeat(10_000), 1, 1, "name", ProducerAccessMode::Shared));
    let traffic = &broker.connector.traffic;
    let before = traffic.bytes();

    // A frame that is not complete cannot have reached the socket.
    channel.write_all(&request[..10_000]).await.unwrap();
    assert!(traffic.bytes() - before >= 10_000, "{traffic:?}");

    channel.write_all(&request[10_000..]).await.unwrap();
    assert!(peer.next().await.producer.is_some());
    assert!(traffic.bytes() - before < 20_000, "{traffic:?}");
}
