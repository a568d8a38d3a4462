//! Runs the real line against a simulated Modbus TCP bridge that spoils replies at random, in simulated time.
//!
//! The seeds are fixed, because a stray reply can have the right transaction ID by chance.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::*;
use tidegate_common::testing::size;
use tidegate_config::modbus::Table;
use tidegate_storage::testing::Seeded;

const IDS_PER_ROUND: u64 = 32_640;
const STEPS: usize = 60;

/// A bridge that hands each reply to the connection that reads next, whichever has asked.
struct Bridge {
    random: Seeded,
    fault_percent: u64,
    /// Number of requests so far. Each reply has the unit, the address and this number as its registers.
    requests: u16,
    replies: Vec<Reply>,
    /// Replies to an earlier process come before those to the next one, as in the bridge's one queue.
    busy_until: Instant,
}

struct Reply {
    due: Instant,
    /// `None` closes the connection.
    frame: Option<Vec<u8>>,
    /// Whether it is the first reply to a request of the running process.
    is_owed: bool,
}

#[derive(Clone)]
struct SharedBridge(Arc<Mutex<Bridge>>);

struct BridgeStream {
    bridge: SharedBridge,
    arrived: VecDeque<u8>,
    timer: Pin<Box<Sleep>>,
}

impl Bridge {
    fn handle(&mut self, request: &[u8]) {
        self.requests += 1;
        let serial = self.requests.to_be_bytes();
        let reply_of = |unit: u8| {
            let registers = [0, unit, request[8], request[9], serial[0], serial[1]];
            let data = &registers[..2 * usize::from(request[11])];
            Some([&request[..5], &[3 + data.len() as u8, unit, request[7], data.len() as u8], data].concat())
        };
        let unit = request[6];
        let soon = Instant::now().max(self.busy_until) + Duration::from_millis(1 + self.random.below(50));
        let late = soon + Duration::from_millis(900 + self.random.below(5000));
        let owed = |due| Reply { due, frame: reply_of(unit), is_owed: true };
        let extra = |due, frame| Reply { due, frame, is_owed: false };
        let is_spoiled = self.random.below(100) < self.fault_percent;
        let replies = match is_spoiled.then(|| self.random.below(8)) {
            None => vec![owed(soon)],
            Some(0) => vec![],
            Some(1) => vec![owed(soon), extra(soon, reply_of(unit))],
            Some(2) => vec![owed(soon), extra(late, reply_of(unit))],
            Some(3) => vec![extra(soon, reply_of(unit % 3 + 1)), owed(late)],
            Some(4) => vec![extra(soon, None), owed(late)],
            Some(5) => vec![extra(soon, Some(request.to_vec())), owed(late)],
            Some(_) => vec![owed(late)],
        };
        self.replies.extend(replies);
        self.replies.sort_by_key(|reply| reply.due);
    }
}

impl SharedBridge {
    fn new(seed: u64, fault_percent: u64) -> Self {
        let bridge = Bridge {
            random: Seeded(seed),
            fault_percent,
            requests: 0,
            replies: Vec::new(),
            busy_until: Instant::now(),
        };
        Self(Arc::new(Mutex::new(bridge)))
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, Bridge> {
        self.0.lock()
    }

    fn below(&self, bound: u64) -> u64 {
        self.lock().random.below(bound)
    }

    /// Returns the IDs of a new process.
    fn start_process(&self, random: u64) -> SharedIds {
        let mut bridge = self.lock();
        bridge.busy_until = bridge.replies.last().map_or(bridge.busy_until, |last| last.due);
        bridge.replies.iter_mut().for_each(|reply| reply.is_owed = false);
        Arc::new(Mutex::new(TransactionIds::new(random)))
    }

    /// Lets nearly a whole round of requests succeed, so that the next ones reach the IDs of the last ones again.
    fn wrap_around(&self, ids: &SharedIds) {
        self.lock().replies.retain(|reply| reply.is_owed);
        let mut ids = ids.lock();
        for _ in 0..IDS_PER_ROUND - self.below(30) {
            let id = ids.issue();
            ids.mark_answered(id);
        }
    }
}

impl Network for SharedBridge {
    type Stream = BridgeStream;

    async fn connect(&self, _: &str, _: Duration) -> Result<BridgeStream, ReadError> {
        Ok(BridgeStream { bridge: self.clone(), arrived: VecDeque::new(), timer: Box::pin(sleep(Duration::ZERO)) })
    }
}

impl AsyncRead for BridgeStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let stream = self.get_mut();
        let mut bridge = stream.bridge.lock();
        if stream.arrived.is_empty() {
            // Only a request adds a reply, and the reader's own timeout wakes it.
            let Some(next) = bridge.replies.first() else { return Poll::Pending };
            stream.timer.as_mut().reset(next.due);
            ready!(stream.timer.as_mut().poll(cx));
            let due = next.due;
            while bridge.replies.first().is_some_and(|reply| reply.due == due) {
                let Some(frame) = bridge.replies.remove(0).frame else { return Poll::Ready(Ok(())) };
                stream.arrived.extend(frame);
            }
        }
        let count = stream.arrived.len().min(1 + bridge.random.below(40) as usize);
        buffer.put_slice(&stream.arrived.drain(..count).collect::<Vec<_>>());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BridgeStream {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, request: &[u8]) -> Poll<io::Result<usize>> {
        self.bridge.lock().handle(request);
        Poll::Ready(Ok(request.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Reads three registers, and returns whether that gave a value. Panics unless it is the reply to the last request.
async fn read_checked(line: &mut Line<SharedBridge>, bridge: &SharedBridge, unit: u8, address: u16) -> bool {
    let device = Modbus { unit, ..Modbus::default() };
    let Ok(registers) = line.read(&device, Span { table: Table::Holding, address, count: 3 }).await else {
        return false;
    };
    let requests = bridge.lock().requests;
    assert_eq!(registers, [unit.into(), address, requests], "wrong value");
    true
}

/// Returns the number of reads that gave a value.
async fn run_history(seed: u64) -> u64 {
    let bridge = SharedBridge::new(seed, 10 + seed % 60);
    let two_lines = |ids: &SharedIds| [(); 2].map(|()| Line::new(bridge.clone(), ids.clone()));
    let mut ids = bridge.start_process(bridge.below(1 << 31));
    let mut lines = two_lines(&ids);
    let mut values = 0;
    for _ in 0..STEPS {
        let line = &mut lines[bridge.below(2) as usize];
        let unit = 1 + bridge.below(3) as u8;
        let address = bridge.below(4) as u16;
        match bridge.below(600) {
            0 => bridge.wrap_around(&ids),
            // A restart, or `tidegate devices modbus read`.
            1..20 => {
                ids = bridge.start_process(bridge.below(1 << 31));
                lines = two_lines(&ids);
            }
            // A reload, which cancels a read and replaces its line.
            20..60 => {
                let patience = Duration::from_millis(bridge.below(100));
                let _ = timeout(patience, read_checked(line, &bridge, unit, address)).await;
                *line = Line::new(bridge.clone(), ids.clone());
            }
            60..100 => sleep(Duration::from_millis(bridge.below(3000))).await,
            _ => values += u64::from(read_checked(line, &bridge, unit, address).await),
        }
    }
    values
}

#[tokio::test(start_paused = true)]
async fn random_modbus_histories_give_no_wrong_value() {
    let histories = size(50, 200, 10_000);
    let mut values = 0;
    for seed in 0..histories {
        println!("seed {seed}");
        values += run_history(seed).await;
    }
    println!("{histories} histories gave {values} right values");
    assert!(values > 10 * histories);
}

#[tokio::test(start_paused = true)]
async fn restart_with_the_same_modbus_transaction_id_gives_no_wrong_value() {
    let bridge = SharedBridge::new(0, 0);
    let same_random = 7;
    let id = TransactionIds::new(same_random).issue();
    let span = Span { table: Table::Holding, address: 7, count: 3 };
    bridge.lock().handle(&Request { unit: 1, span }.tcp_frame(id));
    let mut line = Line::new(bridge.clone(), bridge.start_process(same_random));
    // Without a probe, the old reply also has the right length.
    line.units.entry(1).or_default().longest = 3;
    assert!(read_checked(&mut line, &bridge, 1, 8).await);
}
