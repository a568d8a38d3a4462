//! Two MQTT clients that check the gateway's memory of them whenever they connect again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::oracle::{Fault, Promise};
use crate::support::mqtt::{Options, Reply, packet, publish_bytes, retained, text};
use crate::support::mqtt_devices::next;

const RETRY_DELAY: Duration = Duration::from_millis(100);
const PANEL_INTERVAL: Duration = Duration::from_millis(400);
const RETAINED_TOPICS: u64 = 4;
/// The one packet ID, because each client waits for every answer.
const ID: u16 = 1;

/// The observations of both clients.
#[derive(Default)]
pub struct Observations {
    pub panel_steps: u64,
    pub received_commands: BTreeSet<String>,
    pub faults: Vec<Fault>,
}

type Shared = Arc<Mutex<Observations>>;

/// A client with a persistent session. Each of its steps replaces a retained message, and adds a subscription.
#[derive(Default)]
struct Panel {
    step: u64,
    /// The last acknowledged step of each topic.
    retained: BTreeMap<String, u64>,
    newest_subscription: Option<String>,
}

pub async fn run_panel(address: SocketAddr, shared: Shared) {
    let mut panel = Panel::default();
    loop {
        let Err(_cut) = panel.work(address, &shared).await;
        sleep(RETRY_DELAY).await;
    }
}

/// Runs a device that answers each command with the command's data.
pub async fn run_valve(address: SocketAddr, shared: Shared) {
    let mut finished = BTreeSet::new();
    loop {
        let Err(_cut) = answer_commands(address, &mut finished, &shared).await;
        sleep(RETRY_DELAY).await;
    }
}

impl Panel {
    async fn work(&mut self, address: SocketAddr, shared: &Shared) -> io::Result<Infallible> {
        let mut connection = Connection::open(address, Options::new("panel").stays()).await?;
        let faults = self.check(&mut connection).await?;
        shared.lock().faults.extend(faults);
        loop {
            self.step += 1;
            let topic = format!("panel/retained/{}", self.step % RETAINED_TOPICS);
            connection.request(&retained(publish(&topic, self.step.to_string().as_bytes()))).await?;
            self.retained.insert(topic, self.step);
            let topic = format!("panel/notes/{}", self.step);
            connection.subscribe(&topic, 0).await?;
            self.newest_subscription = Some(topic);
            shared.lock().panel_steps += 1;
            sleep(PANEL_INTERVAL).await;
        }
    }

    async fn check(&self, connection: &mut Connection) -> io::Result<Vec<Fault>> {
        connection.subscribe("panel/retained/+", 0).await?;
        if let Some(topic) = &self.newest_subscription {
            connection.request(&publish(topic, b"0")).await?;
        }
        connection.subscribe("panel/end", 0).await?;
        connection.request(&publish("panel/end", b"0")).await?;
        let mut found: BTreeMap<String, u64> = BTreeMap::new();
        while !found.contains_key("panel/end") {
            let (topic, payload) = connection.next_message().await?;
            found.insert(topic, payload.parse().unwrap());
        }

        let mut faults = Vec::new();
        if let Some(topic) = self.newest_subscription.as_ref().filter(|topic| !found.contains_key(*topic)) {
            faults.push(Fault::new(Promise::Sessions, format!("the subscription to {topic} is gone")));
        }
        for (topic, step) in self.retained.iter().filter(|(topic, step)| found.get(*topic) < Some(*step)) {
            let text = format!("{topic} has {:?}, but {step} was acknowledged", found.get(topic));
            faults.push(Fault::new(Promise::RetainedMessages, text));
        }
        Ok(faults)
    }
}

async fn answer_commands(
    address: SocketAddr,
    finished: &mut BTreeSet<String>,
    shared: &Shared,
) -> io::Result<Infallible> {
    let finished_earlier = finished.clone();
    let mut connection = Connection::open(address, Options::new("valve")).await?;
    connection.subscribe("valves/valve/commands/+", 1).await?;
    loop {
        let (topic, data) = connection.next_message().await?;
        let id = topic.rsplit('/').next().unwrap().to_owned();
        if finished_earlier.contains(&id) {
            let text = format!("{id} came again after its result was acknowledged");
            shared.lock().faults.push(Fault::new(Promise::Commands, text));
        }
        shared.lock().received_commands.insert(id.clone());
        let result = format!(r#"{{"status":"done","detail":{data}}}"#);
        connection.request(&publish(&format!("{topic}/result"), result.as_bytes())).await?;
        finished.insert(id);
    }
}

fn publish(topic: &str, payload: &[u8]) -> Vec<u8> {
    publish_bytes(true, topic, payload, 1, ID)
}

/// A connection with MQTT 5.0 whose end is an error, and not a failed test.
struct Connection {
    stream: TcpStream,
    unparsed: Vec<u8>,
    /// The topics and payloads of messages that came before an answer.
    messages: VecDeque<(String, String)>,
}

impl Connection {
    async fn open(address: SocketAddr, options: Options) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        let mut connection = Self { stream, unparsed: Vec::new(), messages: VecDeque::new() };
        connection.request(&options.bytes()).await?;
        Ok(connection)
    }

    async fn subscribe(&mut self, filter: &str, qos: u8) -> io::Result<()> {
        let body = [&ID.to_be_bytes()[..], &[0], &text(filter), &[qos]].concat();
        self.request(&packet(0x82, &body)).await
    }

    /// Sends a packet, and waits until the gateway has accepted it.
    async fn request(&mut self, packet: &[u8]) -> io::Result<()> {
        self.stream.write_all(packet).await?;
        loop {
            match self.read().await? {
                None => {}
                Some(Reply::Connack { reason: 0, .. } | Reply::Puback { reason: 0 | 0x10, .. }) => return Ok(()),
                Some(Reply::Suback { reasons, .. }) if reasons[0] <= 2 => return Ok(()),
                Some(refusal) => panic!("{refusal:?}"),
            }
        }
    }

    async fn next_message(&mut self) -> io::Result<(String, String)> {
        loop {
            if let Some(message) = self.messages.pop_front() {
                return Ok(message);
            }
            assert_eq!(self.read().await?, None);
        }
    }

    /// Returns the next packet, unless it is a message.
    async fn read(&mut self) -> io::Result<Option<Reply>> {
        match next(&mut self.stream, &mut self.unparsed, true).await? {
            Reply::Publish { topic, payload, qos, id, .. } => {
                self.messages.push_back((topic, String::from_utf8(payload).unwrap()));
                if qos == 1 {
                    self.stream.write_all(&packet(0x40, &id.to_be_bytes())).await?;
                }
                Ok(None)
            }
            Reply::Disconnect { reason } => Err(io::Error::other(format!("disconnected: {reason:#x}"))),
            other => Ok(Some(other)),
        }
    }
}
