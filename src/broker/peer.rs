//! The side of a client connection that topics see: its output queue, and a check that it is still alive.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use prost::Message;
use pulsar::message::proto::{
    CommandActiveConsumerChange, CommandMessage, CommandPing, MessageIdData, base_command::Type,
};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::entry::Entry;
use crate::frame;
use crate::roles::{Account, Permit};
use crate::store::lock;
use crate::subscription::Outlet;

/// Queued bytes at which a connection gets no more entries.
pub const OUTPUT_BYTES_MAX: usize = 512 << 10;

/// Entries up to this size are copied into the output, which is cheaper than a separate slice to write.
const COPY_BYTES_MAX: usize = 1 << 10;

/// Time in which a client must respond when another one asks for its place (Pulsar's default).
const PROBE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 3 } else { 5 });

/// The request ID of a command that the broker sends unasked.
pub const UNASKED: u64 = u64::MAX;

pub struct Peer {
    pub address: SocketAddr,
    pub role: Arc<str>,
    /// The account that the client's resources count toward, or `None` for an admin.
    pub account: Option<Arc<Account>>,
    /// Equal for the connections of one running gateway.
    instance: Option<u64>,
    output: Mutex<Output>,
    /// Bytes that are queued or being written.
    queued: AtomicUsize,
    has_output: Notify,
    /// Whether a subscription found the queue full, and waits to be called again.
    is_awaited: AtomicBool,
    /// Number of reads that returned bytes.
    pub reads: AtomicU64,
    pub pong: Notify,
    /// Canceled to close the connection.
    pub close: CancellationToken,
    /// Canceled once the connection's producers and consumers are gone.
    pub closed: CancellationToken,
}

#[derive(Default)]
struct Output {
    parts: Vec<Bytes>,
    /// The bytes that follow `parts`.
    tail: BytesMut,
}

impl Peer {
    pub fn new(address: SocketAddr, account: &Arc<Account>, is_admin: bool, instance: Option<u64>) -> Self {
        Self {
            address,
            role: account.role.clone(),
            account: (!is_admin).then(|| account.clone()),
            instance,
            output: Mutex::default(),
            queued: AtomicUsize::new(0),
            has_output: Notify::new(),
            is_awaited: AtomicBool::new(false),
            reads: AtomicU64::new(0),
            pong: Notify::new(),
            close: account.close_token(),
            closed: CancellationToken::new(),
        }
    }

    pub fn is_gateway(&self) -> bool {
        self.instance.is_some()
    }

    pub fn send(&self, kind: Type, command: &impl Message) {
        self.queue(|out| frame::put(out, kind, command, 0), &Bytes::new());
    }

    pub fn send_frame(&self, frame: &Bytes) {
        self.queue(|_| {}, frame);
    }

    fn queue(&self, head: impl FnOnce(&mut BytesMut), rest: &Bytes) {
        let mut output = lock(&self.output);
        let Output { parts, tail } = &mut *output;
        let before = tail.len();
        head(tail);
        self.queued.fetch_add(tail.len() - before + rest.len(), SeqCst);
        if rest.len() <= COPY_BYTES_MAX {
            tail.extend_from_slice(rest);
        } else {
            parts.extend([tail.split().freeze(), rest.clone()]);
        }
        drop(output);
        self.has_output.notify_one();
    }

    pub fn queued_bytes(&self) -> usize {
        self.queued.load(SeqCst)
    }

    /// Waits for output, and takes all of it. Call [`Self::written`] afterward.
    pub async fn take_output(&self) -> Vec<Bytes> {
        self.has_output.notified().await;
        let Output { mut parts, tail } = std::mem::take(&mut *lock(&self.output));
        parts.push(tail.freeze());
        parts.retain(|part| !part.is_empty());
        parts
    }

    /// Frees room in the queue, and returns whether a subscription waits for it.
    pub fn written(&self, bytes: usize) -> bool {
        self.queued.fetch_sub(bytes, SeqCst);
        self.is_awaited.swap(false, SeqCst)
    }

    /// Pings the client, and closes its connection if it stays silent.
    ///
    /// A client that reconnects after a broken link thereby gets its producer name or subscription back, as with Pulsar
    /// 3.0 and later. If `successor` belongs to the same running gateway, the wait is unnecessary.
    pub async fn close_if_dead(&self, successor: &Self) {
        let is_replaced =
            self.instance.is_some() && (self.instance, &self.role) == (successor.instance, &successor.role);
        if is_replaced || !self.responds().await {
            self.close.cancel();
            self.closed.cancelled().await;
        }
    }

    async fn responds(&self) -> bool {
        let pong = self.pong.notified();
        let reads = self.reads.load(SeqCst);
        self.send(Type::Ping, &CommandPing {});
        let answer = tokio::time::timeout(PROBE_TIMEOUT, self.closed.run_until_cancelled(pong)).await;
        // On a slow link, the pong can be stuck behind the client's messages.
        answer.is_ok() || self.reads.load(SeqCst) != reads
    }
}

/// Identifies a producer or consumer on its client's connection.
#[derive(Clone)]
pub struct Link {
    pub peer: Arc<Peer>,
    /// The producer or consumer ID that the client chose.
    pub id: u64,
    /// The topic's partition index, or -1.
    pub partition: i32,
    /// The part of its role's share that the producer or consumer holds.
    pub permit: Option<Arc<Permit>>,
}

impl Link {
    pub fn message_id(&self, (ledger_id, entry_id): (u64, u64)) -> MessageIdData {
        MessageIdData { ledger_id, entry_id, partition: Some(self.partition), ..MessageIdData::default() }
    }
}

impl Outlet for Link {
    fn has_room(&self) -> bool {
        let has_room = || self.peer.queued_bytes() < OUTPUT_BYTES_MAX;
        // Look again after setting the flag, because the queue may have been written just before.
        has_room() || {
            self.peer.is_awaited.store(true, SeqCst);
            has_room()
        }
    }

    fn deliver(&self, entry: &Entry, redeliveries: u32, unacknowledged: &[i64], redelivery_round: Option<u64>) {
        let message = CommandMessage {
            consumer_id: self.id,
            message_id: self.message_id(entry.id),
            redelivery_count: (redeliveries > 0).then_some(redeliveries),
            ack_set: unacknowledged.to_vec(),
            consumer_epoch: redelivery_round,
        };
        self.peer.queue(|out| frame::put(out, Type::Message, &message, entry.bytes.len()), &entry.bytes);
    }

    fn set_active(&self, is_active: bool) {
        let change = CommandActiveConsumerChange { consumer_id: self.id, is_active: Some(is_active) };
        self.peer.send(Type::ActiveConsumerChange, &change);
    }
}
