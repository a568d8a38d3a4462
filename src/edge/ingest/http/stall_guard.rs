//! Adds two things that hyper lacks to a stream: a write timeout, and a lingering close that lets the peer read a
//! rejection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// Maximum time that a write may make no progress. Responses are small, so only a peer that never reads or has vanished
/// hits it.
const WRITE_STALL_MAX: Duration = Duration::from_secs(30);

/// Maximum time to read and discard the rest of a rejected request's body before closing.
///
/// Closing immediately makes the kernel send a TCP reset, and a sender that is still writing may never see the
/// response.
const LINGER_MAX: Duration = Duration::from_secs(5);

/// Maximum bytes of a rejected request's body to read and discard before closing. Enough for a client that sends 100 MB
/// before it reads the response.
const LINGER_BYTES_MAX: usize = 256 << 20;

/// Responses up to this many bytes are copied into one buffer before writing, because `send` is cheaper than `writev`.
const JOINED_BYTES_MAX: usize = 256;

/// Wraps a plain or TLS stream with a write timeout and a lingering close.
pub struct StallGuard<S> {
    stream: S,
    /// Set by the request handler when it leaves part of a body unread.
    unread: Arc<AtomicBool>,
    stall: Option<Pin<Box<Sleep>>>,
    linger: Option<Linger>,
}

struct Linger {
    until: Pin<Box<Sleep>>,
    bytes_left: usize,
}

impl<S> StallGuard<S> {
    pub fn new(stream: S, unread: Arc<AtomicBool>) -> Self {
        Self { stream, unread, stall: None, linger: None }
    }

    /// Returns `result`, or a timeout error if the write has been pending for [`WRITE_STALL_MAX`].
    fn bounded<T>(&mut self, cx: &mut Context<'_>, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.stall = None;
            return result;
        }
        let stall = self.stall.get_or_insert_with(|| Box::pin(sleep_until(Instant::now() + WRITE_STALL_MAX)));
        ready!(stall.as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the peer is not reading its responses")))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for StallGuard<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for StallGuard<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.bounded(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut joined = [0; JOINED_BYTES_MAX];
        let mut free = &mut joined[..];
        if bufs.iter().all(|buf| io::Write::write_all(&mut free, buf).is_ok()) {
            let length = JOINED_BYTES_MAX - free.len();
            return self.poll_write(cx, &joined[..length]);
        }
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.bounded(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(cx);
        self.bounded(cx, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.linger.is_none() {
            let result = Pin::new(&mut self.stream).poll_shutdown(cx);
            ready!(self.bounded(cx, result))?;
            if !self.unread.load(Ordering::Relaxed) {
                return Poll::Ready(Ok(()));
            }
        }
        let this = &mut *self;
        let linger = this.linger.get_or_insert_with(|| Linger {
            until: Box::pin(sleep_until(Instant::now() + LINGER_MAX)),
            bytes_left: LINGER_BYTES_MAX,
        });
        let mut scratch = [0; 16 << 10];
        loop {
            if linger.until.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Ok(()));
            }
            let mut buf = ReadBuf::new(&mut scratch);
            // Tokio's cooperative budget makes this read yield regularly, however fast the peer sends.
            let read = ready!(Pin::new(&mut this.stream).poll_read(cx, &mut buf));
            let n = buf.filled().len();
            linger.bytes_left = linger.bytes_left.saturating_sub(n);
            if read.is_err() || n == 0 || linger.bytes_left == 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncWriteExt, duplex};

    #[tokio::test(start_paused = true)]
    async fn http_write_times_out_when_client_never_reads() {
        let (ours, _theirs) = duplex(8);
        let mut guarded = StallGuard::new(ours, Arc::default());
        let e = guarded.write_all(&[0; 9]).await.unwrap_err();
        assert_eq!(e.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn http_write_does_not_time_out_while_client_reads_slowly() {
        use tokio::io::AsyncReadExt;
        let (ours, mut theirs) = duplex(1);
        let mut guarded = StallGuard::new(ours, Arc::default());
        let reader = async {
            for _ in 0..5 {
                tokio::time::sleep(WRITE_STALL_MAX - Duration::from_secs(1)).await;
                theirs.read_u8().await.unwrap();
            }
        };
        let (written, ()) = tokio::join!(guarded.write_all(&[0; 5]), reader);
        written.unwrap();
    }

    #[tokio::test]
    async fn http_response_head_and_body_are_written_in_order_at_any_size() {
        use tokio::io::AsyncReadExt;
        for length in [1, JOINED_BYTES_MAX - 4, JOINED_BYTES_MAX - 3, 1000] {
            let (ours, mut theirs) = duplex(2000);
            let body = vec![7; length];
            let mut received = Vec::new();
            let parts = [io::IoSlice::new(b"head"), io::IoSlice::new(&body)];
            let written = StallGuard::new(ours, Arc::default()).write_vectored(&parts).await.unwrap();
            theirs.read_to_end(&mut received).await.unwrap();
            assert_eq!((written, received), (4 + length, [b"head", &body[..]].concat()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn http_connection_delays_closing_only_if_request_data_is_unread() {
        for (unread, expected) in [(false, Duration::ZERO), (true, LINGER_MAX)] {
            let (ours, theirs) = duplex(1024);
            let mut guarded = StallGuard::new(ours, Arc::new(AtomicBool::new(unread)));
            let begun = Instant::now();
            guarded.shutdown().await.unwrap();
            assert_eq!(begun.elapsed().as_secs(), expected.as_secs());
            drop(theirs);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn http_connection_stops_draining_unread_request_when_client_closes() {
        let (ours, mut theirs) = duplex(1024);
        let mut guarded = StallGuard::new(ours, Arc::new(AtomicBool::new(true)));
        let sender = async {
            theirs.write_all(&[0; 100_000]).await.unwrap();
            drop(theirs);
        };
        let begun = Instant::now();
        let (closed, ()) = tokio::join!(guarded.shutdown(), sender);
        closed.unwrap();
        assert!(begun.elapsed() < LINGER_MAX);
    }
}
