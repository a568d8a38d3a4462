//! HTTP load: connections that each post an event and wait for the answer before the next.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Parameters of one load run.
#[derive(Clone, Copy)]
pub struct Load {
    pub connections: u64,
    pub time: Duration,
    /// Events a second of all connections together; `None`: the next one as soon as the last is answered.
    pub rate: Option<u64>,
    /// Bytes of one event; 0: the 330 or so of a reading with six channels.
    pub bytes: usize,
}

/// Result of one load run.
#[derive(Default)]
pub struct LoadResult {
    /// Response latency of every request answered with 202.
    pub latencies: Vec<Duration>,
    /// Number of connections that closed early.
    pub broken: u64,
    /// Each device's name and number of acknowledged events, which are numbered from [`NUMBERS_FROM`].
    pub acknowledged: Vec<(String, u64)>,
}

impl LoadResult {
    pub fn events(&self) -> u64 {
        self.latencies.len() as u64
    }

    pub fn mean(&self) -> Duration {
        self.latencies.iter().sum::<Duration>() / u32::try_from(self.latencies.len().max(1)).unwrap()
    }

    /// Returns the latency at percentile `of_100`.
    pub fn percentile(&mut self, of_100: usize) -> Duration {
        if self.latencies.is_empty() {
            return Duration::ZERO;
        }
        let at = (self.latencies.len() - 1) * of_100 / 100;
        *self.latencies.select_nth_unstable(at).1
    }
}

/// Run counter that makes device names unique, so that late events are not attributed to a later run.
static LOADS: AtomicU64 = AtomicU64::new(100);

/// First event number, chosen so that all numbers have the same length.
pub const NUMBERS_FROM: u64 = 100_000_000;

/// Concurrent connection attempts; more would only wait in the kernel's queue.
const CONNECTING_MAX: u64 = 64;

/// Response timeout, after which the server counts as failed.
const ANSWER_MAX: Duration = Duration::from_secs(30);

pub async fn run(address: SocketAddr, load: Load) -> LoadResult {
    let number = LOADS.fetch_add(1, Ordering::Relaxed);
    let mut devices = Vec::new();
    while (devices.len() as u64) < load.connections {
        let next = devices.len() as u64..load.connections.min(devices.len() as u64 + CONNECTING_MAX);
        let some = next.map(|i| Device::connect(address, format!("press-{number}-{i}"), load.bytes));
        devices.extend(futures_util::future::join_all(some).await);
    }
    let start = Instant::now();
    let work = devices.into_iter().zip(0..).map(|(device, i)| device.post(start, i, load));
    let mut all = LoadResult::default();
    for (name, latencies, broken) in futures_util::future::join_all(work).await {
        all.acknowledged.push((name, latencies.len() as u64));
        all.latencies.extend(latencies);
        all.broken += u64::from(broken);
    }
    all
}

struct Device {
    name: String,
    stream: TcpStream,
    request: Vec<u8>,
    /// Byte range of the event number in the request; `sent_us` is that of the send time.
    seq: Range<usize>,
    sent_us: Range<usize>,
}

impl Device {
    async fn connect(address: SocketAddr, name: String, bytes: usize) -> Self {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let mut body = format!(
            "{{\"device\":\"{name}\",\"seq\":{NUMBERS_FROM},\"sent_us\":1000000000000000,\"readings\":[{}],\"unit\":\"bar\",\"ok\":true}}",
            ["{\"channel\":\"pressure\",\"value\":17.25}"; 6].join(",")
        );
        if let Some(more) = bytes.checked_sub(body.len() + ",\"note\":\"\"".len()) {
            body.insert_str(body.len() - 1, &format!(",\"note\":\"{}\"", "x".repeat(more)));
        }
        let request = format!(
            "POST /v1/devices/{name}/events HTTP/1.1\r\nhost: {address}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let after = |key: &str, digits: usize| {
            let at = request.find(key).unwrap() + key.len();
            at..at + digits
        };
        let (seq, sent_us) = (after("\"seq\":", 9), after("\"sent_us\":", 16));
        Self { name, stream, request: request.into_bytes(), seq, sent_us }
    }

    /// Posts until the run ends. Returns the device name, the latencies and whether the connection closed early.
    async fn post(mut self, start: Instant, i: u64, load: Load) -> (String, Vec<Duration>, bool) {
        let until = start + load.time;
        let every = load.rate.map(|rate| Duration::from_secs(load.connections) / u32::try_from(rate).unwrap());
        let mut due =
            start + every.unwrap_or_default() * u32::try_from(i).unwrap() / u32::try_from(load.connections).unwrap();
        let mut latencies = Vec::new();
        loop {
            if let Some(every) = every {
                tokio::time::sleep_until(due.into()).await;
                due += every;
            }
            let sent = Instant::now();
            if sent >= until {
                return (self.name, latencies, false);
            }
            let answered = tokio::time::timeout(ANSWER_MAX, self.post_one(latencies.len() as u64)).await;
            if answered.expect("an answer in time").is_err() {
                return (self.name, latencies, true);
            }
            latencies.push(sent.elapsed());
        }
    }

    async fn post_one(&mut self, n: u64) -> std::io::Result<()> {
        let now_us = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros();
        self.request[self.seq.clone()].copy_from_slice((NUMBERS_FROM + n).to_string().as_bytes());
        self.request[self.sent_us.clone()].copy_from_slice(now_us.to_string().as_bytes());
        self.stream.write_all(&self.request).await?;
        let mut answer = [0; 4096];
        let mut have = 0;
        // All servers under test end their response body with a newline.
        while have < 4 || answer[have - 1] != b'\n' || answer[..have].ends_with(b"\r\n\r\n") {
            match self.stream.read(&mut answer[have..]).await? {
                0 => return Err(std::io::ErrorKind::UnexpectedEof.into()),
                more => have += more,
            }
        }
        assert!(answer.starts_with(b"HTTP/1.1 202"), "{}", String::from_utf8_lossy(&answer[..have]));
        Ok(())
    }
}
