//! A TCP proxy that can cut its connections, or go silent as a dead link does.

use std::collections::VecDeque;
use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The name of each thread of a proxy, by which a test finds them in `/proc`.
pub const THREAD_NAME: &str = "test-proxy";

/// Forwards 127.0.0.1:port to a broker.
pub struct Proxy {
    port: u16,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    open: Mutex<Vec<TcpStream>>,
    silent: AtomicBool,
    ended: AtomicBool,
    forwarded: AtomicU64,
    /// Rate limit in bytes per second for each connection and direction; 0 is unlimited.
    rate: AtomicU64,
    /// Shared queue toward the broker; see [`Proxy::share_line`].
    line: Mutex<Option<Line>>,
    /// Whether each of the next connections is accepted.
    fates: Mutex<VecDeque<bool>>,
    refused: AtomicU64,
    closed: AtomicBool,
    portal: AtomicBool,
    slices: AtomicBool,
    /// See [`Proxy::lose_writes_above`].
    write_bytes_max: Mutex<Option<usize>>,
}

/// A modem-like link with one queue for all connections.
struct Line {
    bytes_per_s: u64,
    /// Maximum queuing delay.
    depth: Duration,
    /// The time at which the queue will be empty.
    free: Instant,
}

impl Proxy {
    /// Listens on `port` and forwards to `to`.
    pub fn start(port: u16, to: u16) -> Self {
        Self::listen(port, move |_| Some(to))
    }

    /// Listens on `port` as an HTTP proxy, and forwards to the port of this machine that each client asks for.
    pub fn start_tunnels(port: u16) -> Self {
        Self::listen(port, accept_tunnel)
    }

    fn listen(port: u16, destination: impl Fn(&TcpStream) -> Option<u16> + Send + 'static) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let state = Arc::new(State::default());
        let shared = state.clone();
        spawn(move || {
            for client in listener.incoming().flatten() {
                if shared.ended.load(Ordering::Relaxed) {
                    return;
                }
                let fate = shared.fates.lock().pop_front();
                if fate == Some(false) || shared.closed.load(Ordering::Relaxed) {
                    shared.refused.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
                if shared.portal.load(Ordering::Relaxed) {
                    spawn(move || ask_for_login(client));
                    continue;
                }
                let Some(to) = destination(&client) else { continue };
                let Ok(broker) = TcpStream::connect(("127.0.0.1", to)) else { continue };
                let mut open = shared.open.lock();
                open.retain(|s| s.peer_addr().is_ok());
                for (from, into, up) in [(&client, &broker, true), (&broker, &client, false)] {
                    let (from, into) = (from.try_clone().unwrap(), into.try_clone().unwrap());
                    open.push(from.try_clone().unwrap());
                    let state = shared.clone();
                    if up && shared.line.lock().is_some() {
                        spawn(move || queue(from, into, &state));
                    } else {
                        spawn(move || forward(from, into, &state));
                    }
                }
            }
        });
        Self { port, state }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Closes all current connections, but accepts new ones.
    pub fn cut(&self) {
        for stream in self.state.open.lock().drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Accepts or closes the next connections according to `fates`. Later ones are accepted.
    pub fn let_through(&self, fates: &[bool]) {
        *self.state.fates.lock() = fates.iter().copied().collect();
    }

    /// Closes all connections and refuses new ones.
    pub fn close(&self) {
        self.refuse_new();
        self.cut();
    }

    /// Refuses new connections, and keeps the current ones.
    pub fn refuse_new(&self) {
        self.state.closed.store(true, Ordering::Relaxed);
    }

    /// Accepts connections again.
    pub fn open(&self) {
        self.state.closed.store(false, Ordering::Relaxed);
    }

    /// Turns the captive portal on or off. While on, every connection gets an HTTP redirect.
    pub fn portal(&self, on: bool) {
        self.state.portal.store(on, Ordering::Relaxed);
        self.cut();
    }

    /// Connections that were not let through.
    pub fn refused(&self) -> u64 {
        self.state.refused.load(Ordering::Relaxed)
    }

    /// Drops all traffic without closing connections. A connection that has lost data stays silent permanently.
    pub fn silence(&self, silent: bool) {
        self.state.silent.store(silent, Ordering::Relaxed);
    }

    /// Silences each connection from its first write of more than `bytes` on, like a link that drops large packets.
    pub fn lose_writes_above(&self, bytes: Option<usize>) {
        *self.state.write_bytes_max.lock() = bytes;
    }

    /// Limits each connection to `bytes_per_s` in each direction; 0 is unlimited.
    pub fn slow(&self, bytes_per_s: u64) {
        self.state.rate.store(bytes_per_s, Ordering::Relaxed);
    }

    /// Turns byte-by-byte forwarding on or off.
    pub fn slices(&self, on: bool) {
        self.state.slices.store(on, Ordering::Relaxed);
    }

    /// Makes new connections share one queue to the broker, with rate `bytes_per_s` and a maximum delay of `depth`.
    pub fn share_line(&self, bytes_per_s: u64, depth: Duration) {
        *self.state.line.lock() = Some(Line { bytes_per_s, depth, free: Instant::now() });
    }

    /// Number of connections that are open now.
    pub fn connections(&self) -> usize {
        self.state.open.lock().iter().filter(|end| end.peer_addr().is_ok()).count().div_ceil(2)
    }

    /// Bytes forwarded so far, both ways.
    pub fn forwarded(&self) -> u64 {
        self.state.forwarded.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.state.ended.store(true, Ordering::Relaxed);
        self.cut();
        let _ = TcpStream::connect_timeout(&([127, 0, 0, 1], self.port).into(), Duration::from_secs(1));
    }
}

/// Answers a `CONNECT` request, and returns its port. The client sends nothing more before it has the answer.
fn accept_tunnel(mut client: &TcpStream) -> Option<u16> {
    let lines = BufReader::new(client).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let (_, port) = head.first()?.split(' ').nth(1)?.rsplit_once(':')?;
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").ok()?;
    port.parse().ok()
}

fn ask_for_login(mut client: TcpStream) {
    let _ = client.set_read_timeout(Some(Duration::from_secs(5)));
    // Read first: closing with unread data sends a reset, which would discard the response.
    let _ = client.read(&mut [0; 4096]);
    let _ = client.write_all(
        b"HTTP/1.1 302 Found\r\nLocation: http://login.example/\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
    );
}

fn forward(mut from: TcpStream, mut into: TcpStream, state: &State) {
    let (mut buffer, mut is_lost) = (vec![0; 64 << 10], false);
    let _ = into.set_nodelay(true);
    while let Ok(n) = from.read(&mut buffer) {
        if n == 0 {
            break;
        }
        state.forwarded.fetch_add(n as u64, Ordering::Relaxed);
        // Reread the rate while waiting, because setting it to 0 ends the delay.
        let begun = Instant::now();
        let takes =
            || (n as u64 * 1_000_000).checked_div(state.rate.load(Ordering::Relaxed)).map(Duration::from_micros);
        while let Some(left) = takes().and_then(|takes| takes.checked_sub(begun.elapsed())) {
            std::thread::sleep(left.min(Duration::from_millis(20)));
        }
        // TCP has no gaps, so nothing may follow dropped data on this connection.
        is_lost |= state.silent.load(Ordering::Relaxed);
        is_lost |= state.write_bytes_max.lock().is_some_and(|max| n > max);
        let size = if state.slices.load(Ordering::Relaxed) { 1 } else { n };
        if !is_lost && buffer[..n].chunks(size).any(|piece| into.write_all(piece).is_err()) {
            break;
        }
    }
    let _ = into.shutdown(Shutdown::Both);
    let _ = from.shutdown(Shutdown::Both);
}

/// Forwards data through the queue that all connections share, in arrival order.
fn queue(mut from: TcpStream, mut into: TcpStream, state: &State) {
    let (line, leaving) = mpsc::channel::<(Instant, Vec<u8>)>();
    spawn(move || {
        for (at, bytes) in leaving {
            std::thread::sleep(at.saturating_duration_since(Instant::now()));
            if into.write_all(&bytes).is_err() {
                break;
            }
        }
        let _ = into.shutdown(Shutdown::Both);
    });
    let mut packet = [0; 1460];
    while let Ok(n) = from.read(&mut packet) {
        let full_until = {
            let mut shared = state.line.lock();
            let shared = shared.as_mut().unwrap();
            shared.free =
                shared.free.max(Instant::now()) + Duration::from_micros(n as u64 * 1_000_000 / shared.bytes_per_s);
            if n == 0 || line.send((shared.free, packet[..n].to_vec())).is_err() {
                break;
            }
            shared.free - shared.depth
        };
        state.forwarded.fetch_add(n as u64, Ordering::Relaxed);
        std::thread::sleep(full_until.saturating_duration_since(Instant::now()));
    }
    let _ = from.shutdown(Shutdown::Read);
}

fn spawn(work: impl FnOnce() + Send + 'static) {
    std::thread::Builder::new().name(THREAD_NAME.to_owned()).spawn(work).unwrap();
}
