//! Runs the built binary with small limits and observes it from outside during attacks.

use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::bystander::Bystander;
use crate::support::certificates::certificates;
use crate::support::eventually;
use crate::support::gateway::Gateway;
use crate::support::mqtt::{Options, Reply, parse, split};

/// Timeout for the gateway to clean up after an attack.
const RECOVERY: Duration = Duration::from_secs(40);

/// `mqtt.connect_timeout`
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Allowed growth of resident memory during an attack. Covers the `[mqtt]` limits below, 64 MiB for large packets and
/// messages in flight to disk, the outbox's cached segments, and as much again for the allocator.
pub const GROWTH_BYTES_MAX: u64 = 160 << 20;

const SECTION: &str = "connect_timeout = \"2s\"\nmax_sessions = 400\nsession_expiry_max = \"2s\"\nmax_queued = 200\n\
    max_queued_bytes = \"256KiB\"\nmax_total_bytes = \"8MiB\"\n\
    receive_max = 20\n\n[outbox]\nmax_bytes = \"64MiB\"\n\n[[mapping]]\ntopic = \"flood/#\"\nupstream = false\n\n";

/// Starts a gateway with small limits. The CA certificate of its TLS listener is `ca.pem`.
pub fn start_gateway() -> Gateway {
    start_gateway_retaining("4MiB")
}

/// Like [`start_gateway`], with the given `mqtt.max_retained_bytes`.
pub fn start_gateway_retaining(size: &str) -> Gateway {
    let section = format!("max_retained_bytes = {size:?}\n{SECTION}");
    let builder = Gateway::builder().mqtt(&section).mqtts().ws();
    let [certificate, key, _] = certificates(builder.dir(), &["localhost"]);
    builder.sections(&format!("[tls]\ncertificate_file = {certificate:?}\nkey_file = {key:?}\n")).start()
}

impl Gateway {
    /// Runs `attack` alongside a well-behaved client, then checks the gateway. Also returns that client's longest wait.
    pub async fn under_attack<T: Send + 'static>(
        &self,
        attack: impl Future<Output = T> + Send + 'static,
    ) -> (T, Duration) {
        let mut honest = Bystander::connect(self.mqtt).await;
        honest.exchange().await;
        let (memory, files) = (self.process.own_bytes(), self.open_files());
        let mut most = memory;
        let attack = tokio::spawn(attack);
        while !attack.is_finished() {
            honest.exchange().await;
            most = most.max(self.process.own_bytes());
        }
        let result = attack.await.unwrap();
        honest.exchange().await;
        let open = || {
            ["tcp", "tls", "ws"].map(|kind| self.metric(&format!("tidegate_mqtt_connections_open{{kind=\"{kind}\"}}")))
        };
        eventually("the attackers' connections are closed", RECOVERY, open, |open| *open == [1.0, 0.0, 0.0]).await;
        let sessions = || self.metric("tidegate_mqtt_sessions");
        eventually("the attackers' sessions have ended", RECOVERY, sessions, |n| *n == 1.0).await;
        let queued = || {
            (
                self.metric("tidegate_mqtt_queued_messages"),
                self.metric("tidegate_mqtt_queued_bytes"),
                self.metric("tidegate_mqtt_memory_bytes"),
            )
        };
        eventually("nothing waits any more", RECOVERY, queued, |q| *q == (0.0, 0.0, 0.0)).await;
        assert_eq!(self.metric("tidegate_mqtt_subscriptions"), 1.0);
        honest.exchange().await;
        // HTTP connections and outbox segments may add a few files.
        assert!(self.open_files() <= files + 8, "{} files are open, {files} before", self.open_files());
        let log = self.process.log();
        assert!(!log.contains("panicked"), "{}", self.process.log_tail());
        let grown = most.saturating_sub(memory);
        println!("memory grew by at most {} KiB; the honest client waited at most {:?}", grown >> 10, honest.longest);
        assert!(grown < GROWTH_BYTES_MAX, "{grown} bytes more than before");
        (result, honest.longest)
    }

    fn open_files(&self) -> usize {
        std::fs::read_dir(format!("/proc/{}/fd", self.process.pid().unwrap())).unwrap().count()
    }
}

/// A client that writes arbitrary bytes while a task reads and counts the replies.
pub struct Flooder {
    write: OwnedWriteHalf,
    read: JoinHandle<ReceivedPackets>,
    so_far: watch::Receiver<[u64; 16]>,
}

/// Packets received until the connection closed.
#[derive(Clone, Debug, Default)]
pub struct ReceivedPackets {
    /// Packet counts by packet type.
    pub packets: [u64; 16],
    pub last: Vec<Reply>,
}

impl Flooder {
    /// Connects and sends CONNECT.
    pub async fn connect(address: SocketAddr, options: Options) -> Self {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(&options.bytes()).await.unwrap();
        let (mut read, write) = stream.into_split();
        let v5 = options.v5;
        let (tell, so_far) = watch::channel([0; 16]);
        let read = tokio::spawn(async move {
            let (mut heard, mut buffer) = (ReceivedPackets::default(), Vec::new());
            while read.read_buf(&mut buffer).await.is_ok_and(|n| n > 0) {
                let mut taken = 0;
                while let Some((first, body, used)) = split(&buffer[taken..]) {
                    heard.packets[usize::from(first >> 4)] += 1;
                    heard.last = vec![parse(first, &body, v5)];
                    taken += used;
                }
                let _ = tell.send(heard.packets);
                buffer.drain(..taken);
            }
            heard
        });
        Self { write, read, so_far }
    }

    /// Returns `false` if the connection is closed.
    pub async fn write(&mut self, bytes: &[u8]) -> bool {
        self.write.write_all(bytes).await.is_ok()
    }

    /// Waits until `count` packets of type `kind` have arrived or the server has closed.
    pub async fn hear(&mut self, kind: usize, count: u64) {
        let enough = self.so_far.wait_for(|packets| packets[kind] >= count);
        let _ = timeout(RECOVERY, enough).await.unwrap_or_else(|_| panic!("not {count} packets of kind {kind}"));
    }

    /// Shuts down the write side and returns everything received until the server closes.
    pub async fn end(mut self) -> ReceivedPackets {
        let _ = self.write.shutdown().await;
        timeout(RECOVERY, self.read).await.expect("an end in time").unwrap()
    }
}
