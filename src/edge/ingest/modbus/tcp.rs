//! Exchanges a request and its reply over Modbus TCP.
//!
//! Closing a connection does not cancel a request: a converter may hand the reply to the next connection. So only the
//! transaction ID pairs them, and every other frame is skipped.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::error::{OpenError, ReadError, ReadResult, SystemError, is_reply};
use super::frame::{Request, TcpFrame};
use super::transactions::TransactionIds;
use tidegate_config::modbus::Modbus;

/// A connection is closed after this many requests in a row without a reply. With 1, a single dead device behind a
/// converter would close the connection of the others.
const FAILURES_MAX: u32 = 2;

/// The IDs of all connections to one address.
pub type SharedIds = Arc<Mutex<TransactionIds>>;

/// The network on which connections are opened. Tests simulate one.
pub trait Network: Send + Sync {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send;

    fn connect(&self, address: &str, within: Duration) -> impl Future<Output = Result<Self::Stream, ReadError>> + Send;
}

pub struct Sockets;

impl Network for Sockets {
    type Stream = TcpStream;

    async fn connect(&self, address: &str, within: Duration) -> Result<TcpStream, ReadError> {
        let failed = |cause| OpenError::Connect { address: address.to_owned(), cause };
        let stream = match timeout(within, TcpStream::connect(address)).await {
            Ok(connected) => connected.map_err(|error| failed(SystemError::new(error)))?,
            Err(_) => return Err(failed(SystemError::new(ErrorKind::TimedOut)).into()),
        };
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

pub struct TcpLine<N: Network> {
    network: N,
    ids: SharedIds,
    connection: Option<Connection<N::Stream>>,
}

struct Connection<S> {
    stream: S,
    opened_at: Instant,
    /// Received bytes that are not part of a handled frame.
    input: Vec<u8>,
    /// Number of requests since the last reply.
    failures: u32,
}

impl<N: Network> TcpLine<N> {
    pub fn new(network: N, ids: SharedIds) -> Self {
        Self { network, ids, connection: None }
    }

    pub async fn exchange(&mut self, address: &str, device: &Modbus, request: Request) -> ReadResult {
        if let Some(connection) = self.connection.take() {
            let result = self.exchange_on(connection, device, request).await;
            // Many devices close a connection that is idle between two polls.
            if result != Err(ReadError::Closed) {
                return result;
            }
        }
        let stream = self.network.connect(address, device.timeout).await?;
        let connection = Connection { stream, opened_at: Instant::now(), input: Vec::new(), failures: 0 };
        match self.exchange_on(connection, device, request).await {
            Err(ReadError::Timeout(waited)) => Err(ReadError::FirstTimeout(waited)),
            result => result,
        }
    }

    /// Exchanges `request` on `connection`, and keeps that unless it is broken or has stopped within a frame.
    async fn exchange_on(
        &mut self,
        mut connection: Connection<N::Stream>,
        device: &Modbus,
        request: Request,
    ) -> ReadResult {
        let connect_delay_left = device.connect_delay.saturating_sub(connection.opened_at.elapsed());
        let pause = device.delay.max(connect_delay_left);
        if !pause.is_zero() {
            sleep(pause).await;
        }
        let id = lock(&self.ids).issue();
        // The skipped frames may explain a timeout.
        let mut timeout_cause = ReadError::Timeout(device.timeout);
        let reply = async {
            connection.stream.write_all(&request.tcp_frame(id)).await?;
            loop {
                let frame = connection.next_frame().await?;
                let frame_id = TransactionIds::as_sent(frame.transaction);
                if frame_id == id && frame.body == request.body() {
                    timeout_cause = ReadError::Echo;
                } else if frame_id == id {
                    return request.parse_reply(&frame.body);
                } else if frame.unit() == request.unit && !frame.is_exception() {
                    let is_late = lock(&self.ids).is_unanswered(frame_id);
                    timeout_cause = if is_late { ReadError::Late(device.timeout) } else { ReadError::OtherTransaction };
                }
            }
        };
        let result = match timeout(device.timeout, reply).await {
            Ok(result) => result,
            Err(_) if connection.input.is_empty() => Err(timeout_cause),
            Err(_) => Err(ReadError::Damaged),
        };
        if is_reply(&result) {
            lock(&self.ids).mark_answered(id);
            connection.failures = 0;
        } else {
            connection.failures += 1;
        }
        let is_broken = matches!(result, Err(ReadError::Closed | ReadError::Damaged));
        if !is_broken && connection.input.is_empty() && connection.failures < FAILURES_MAX {
            self.connection = Some(connection);
        }
        result
    }
}

impl<S: AsyncRead + Unpin> Connection<S> {
    async fn next_frame(&mut self) -> Result<TcpFrame, ReadError> {
        loop {
            if let Some(frame) = TcpFrame::take(&mut self.input)? {
                return Ok(frame);
            }
            let mut bytes = [0; 512];
            match self.stream.read(&mut bytes).await? {
                0 => return Err(ReadError::Closed),
                count => self.input.extend_from_slice(&bytes[..count]),
            }
        }
    }
}

fn lock(ids: &SharedIds) -> MutexGuard<'_, TransactionIds> {
    ids.lock()
}
