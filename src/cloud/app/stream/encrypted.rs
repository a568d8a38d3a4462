//! Serves a WebSocket subscriber over TLS. The TLS buffers take many times the memory of a plain `socket` connection,
//! so use a TLS-terminating proxy for 100,000 subscribers.

use std::collections::VecDeque;
use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use super::Subscription;
use super::socket::{STALL_MAX, close_frame, handle_input};
use tidegate_common::websocket::FrameDecoder;

/// Sends the events of `feed` over `stream` until the subscription or the connection ends.
pub async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, mut feed: Subscription) {
    let ended = run(stream, &mut feed).await;
    if matches!(&ended, Err(e) if e.kind() == io::ErrorKind::TimedOut) {
        feed.count_dropped();
    }
    tracing::debug!(?ended, "a live stream subscriber disconnected");
}

async fn run(stream: impl AsyncRead + AsyncWrite + Unpin, feed: &mut Subscription) -> io::Result<()> {
    let (mut input, mut output) = tokio::io::split(stream);
    let mut reader = FrameDecoder::accepting_text();
    let mut out = VecDeque::new();
    let mut buffer = [0; 1024];
    let mut is_connected = true;
    let mut is_open = true;
    while is_connected && is_open {
        tokio::select! {
            more = feed.fill(&mut out) => is_open = more,
            read = input.read(&mut buffer) => {
                let read = read?;
                is_connected = handle_input(&mut reader, &mut buffer[..read], &mut out) && read > 0;
            }
        }
        if !is_open {
            out.push_back(close_frame(feed));
        }
        while let Some(bytes) = out.front_mut() {
            let written = with_stall_timeout(output.write_buf(bytes)).await?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            if bytes.is_empty() {
                out.pop_front();
            }
        }
        with_stall_timeout(output.flush()).await?;
    }
    output.shutdown().await
}

/// Applies [`STALL_MAX`] to a single write, so that a subscriber stays connected as long as it makes any progress.
async fn with_stall_timeout<T>(write: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(STALL_MAX, write).await.map_err(|_| io::ErrorKind::TimedOut)?
}
