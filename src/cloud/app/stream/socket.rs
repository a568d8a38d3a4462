//! Serves a WebSocket subscriber over plain TCP. Each connection costs a socket and a few hundred bytes, because it
//! keeps no HTTP state and no read or write buffers.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Subscription;
use tidegate_common::websocket::{CloseCode, FrameBuf, FrameDecoder};

/// Time without write progress after which a subscriber is disconnected.
pub(super) const STALL_MAX: Duration = Duration::from_secs(30);

/// Maximum number of buffers in one vectored write.
const PIECES_MAX: usize = 64;

/// Kernel send buffer size per subscriber, in bytes. Without this limit, a stalled subscriber could hold megabytes.
const SEND_BYTES_MAX: usize = 64 << 10;

/// Kernel receive buffer size per subscriber, in bytes. Subscribers send only small control frames.
const RECEIVE_BYTES_MAX: usize = 8 << 10;

/// Sends the events of `feed` over `stream` until the subscription or the connection ends.
///
/// `early` holds bytes received after the upgrade request. It is a `Vec`, because even an empty `Bytes` can keep the
/// whole HTTP read buffer alive.
pub async fn serve(stream: TcpStream, early: Vec<u8>, feed: Subscription) {
    let socket = socket2::SockRef::from(&stream);
    let limited =
        socket.set_send_buffer_size(SEND_BYTES_MAX).and_then(|()| socket.set_recv_buffer_size(RECEIVE_BYTES_MAX));
    if let Err(error) = limited {
        tracing::debug!(%error, "cannot limit a subscriber's socket buffers");
    }
    let mut listener = SocketSubscriber { stream, feed, reader: FrameDecoder::accepting_text(), out: VecDeque::new() };
    match listener.run(early).await {
        Err(e) if e.kind() == io::ErrorKind::TimedOut => listener.feed.count_dropped(),
        ended => tracing::debug!(?ended, "a live stream subscriber disconnected"),
    }
}

struct SocketSubscriber {
    stream: TcpStream,
    feed: Subscription,
    reader: FrameDecoder,
    /// Frames waiting to be written. The first may be partly written.
    out: VecDeque<Bytes>,
}

impl SocketSubscriber {
    async fn run(&mut self, mut early: Vec<u8>) -> io::Result<()> {
        let mut is_connected = handle_input(&mut self.reader, &mut early, &mut self.out);
        self.write().await?;
        while is_connected {
            let mut is_open = true;
            tokio::select! {
                more = self.feed.fill(&mut self.out) => is_open = more,
                ready = self.stream.readable() => {
                    ready?;
                    is_connected = self.read()?;
                }
            }
            if !is_open {
                self.out.push_back(close_frame(&self.feed));
            }
            self.write().await?;
            is_connected &= is_open;
        }
        Ok(())
    }

    /// Reads and handles the subscriber's control frames. Returns `false` if it has closed the connection.
    fn read(&mut self) -> io::Result<bool> {
        let mut buffer = [0; 1024];
        match self.stream.try_read(&mut buffer) {
            Ok(0) => Ok(false),
            Ok(length) => Ok(handle_input(&mut self.reader, &mut buffer[..length], &mut self.out)),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => Ok(true),
            Err(e) => Err(e),
        }
    }

    async fn write(&mut self) -> io::Result<()> {
        while !self.out.is_empty() {
            match self.try_write() {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    timeout(STALL_MAX, self.stream.writable()).await.map_err(|_| io::ErrorKind::TimedOut)??;
                }
                written => written?,
            }
        }
        // Free the queue's memory, because most of up to 100,000 subscribers are idle at any time.
        self.out = VecDeque::new();
        Ok(())
    }

    fn try_write(&mut self) -> io::Result<()> {
        let mut pieces = [IoSlice::new(&[]); PIECES_MAX];
        let count = self.out.len().min(PIECES_MAX);
        for (piece, bytes) in pieces.iter_mut().zip(&self.out) {
            *piece = IoSlice::new(bytes);
        }
        let mut written = self.stream.try_write_vectored(&pieces[..count])?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        while let Some(first) = self.out.front_mut() {
            let of_first = written.min(first.len());
            first.advance(of_first);
            written -= of_first;
            if !first.is_empty() {
                break;
            }
            self.out.pop_front();
        }
        Ok(())
    }
}

/// Builds the WebSocket close frame, with the reason why the subscription ended.
pub(super) fn close_frame(feed: &Subscription) -> Bytes {
    let is_revoked = feed.recheck.as_ref().is_some_and(|recheck| recheck.is_revoked);
    let frame = if feed.is_closed() {
        FrameBuf::close_with(CloseCode::GoingAway, "the server is shutting down; reconnect with the last id")
    } else if is_revoked {
        FrameBuf::close_with(CloseCode::Policy, "the operator was removed")
    } else {
        FrameBuf::close_with(CloseCode::Policy, "the subscriber is too slow; use a filter")
    };
    to_bytes(&frame)
}

/// Decodes what the subscriber sent and queues the reply in `out`. Returns whether the connection stays open.
pub(super) fn handle_input(reader: &mut FrameDecoder, input: &mut [u8], out: &mut VecDeque<Bytes>) -> bool {
    let (answer, is_open) = match reader.feed(input) {
        Ok(fed) => (fed.reply, !fed.closed),
        Err(fault) => (Some(FrameBuf::close_for_error(fault)), false),
    };
    out.extend(answer.as_ref().map(to_bytes));
    is_open
}

fn to_bytes(frame: &FrameBuf) -> Bytes {
    Bytes::copy_from_slice(frame.remaining())
}
