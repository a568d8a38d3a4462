//! Implements MQTT over WebSocket (MQTT 5.0 §6, 3.1.1 §6): performs the upgrade and exposes binary frames as a byte
//! stream.
//!
//! Frame and packet boundaries are independent, so frames are decoded incrementally and never buffered whole.
//! tungstenite is used only for the upgrade. As seen in its source (0.30), it would buffer whole messages outside our
//! memory budgets, keep the largest frame's buffer for the life of the connection, and queue pongs for a peer that does
//! not read.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio_tungstenite::tungstenite::error::Error;
use tokio_tungstenite::tungstenite::handshake::machine::TryParse;
use tokio_tungstenite::tungstenite::handshake::server::{Request, create_response, write_response};
use tokio_tungstenite::tungstenite::http::header::SEC_WEBSOCKET_PROTOCOL;
use tokio_tungstenite::tungstenite::http::{HeaderMap, HeaderValue, Response, StatusCode};

use tidegate_common::websocket::{FrameBuf, FrameDecoder};

/// The WebSocket subprotocol name for MQTT (MQTT-6.0.0-3).
const PROTOCOL: &str = "mqtt";

/// Maximum size of the HTTP upgrade request in bytes, with room for browser cookies.
const REQUEST_BYTES_MAX: usize = 16 << 10;

/// Maximum payload of an outgoing WebSocket frame in bytes. Kept small, because most clients buffer a whole frame and a
/// partly written frame cannot be interrupted.
const FRAME_BYTES_MAX: usize = 64 << 10;

/// A byte stream carried in binary WebSocket frames.
pub struct WebSocket<S> {
    stream: S,
    reader: FrameDecoder,
    /// Bytes that arrived together with the upgrade request and are not consumed yet.
    early: Vec<u8>,
    /// A frame header or control frame that must be written before anything else.
    out: FrameBuf,
    /// Number of payload bytes still to write for the current frame.
    frame_left: usize,
    /// A control frame to send once the current frame is complete. A newer one replaces it.
    pending_control: Option<FrameBuf>,
    closing: bool,
}

/// Performs the WebSocket upgrade. Returns the socket and the headers of the request.
///
/// Fails if the request is not an upgrade, or, after a 400 response, if it does not offer the subprotocol `mqtt`.
pub async fn accept<S>(mut stream: S) -> io::Result<(WebSocket<S>, HeaderMap)>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut head = Vec::new();
    let (used, request) = loop {
        if let Some(parsed) = Request::try_parse(&head).map_err(io_error)? {
            break parsed;
        }
        if head.len() >= REQUEST_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the WebSocket upgrade request is too long"));
        }
        let remaining = REQUEST_BYTES_MAX - head.len();
        if (&mut stream).take(remaining as u64).read_buf(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    };
    let mut response = create_response(&request).map_err(io_error)?;
    let mut answer = Vec::new();
    if !offers(&request) {
        let text = "this is MQTT: offer the WebSocket sub-protocol \"mqtt\" (MQTT 5.0 section 6)\n";
        let mut refusal = Response::new(());
        *refusal.status_mut() = StatusCode::BAD_REQUEST;
        refusal.headers_mut().insert("content-length", text.len().into());
        write_response(&mut answer, &refusal).map_err(io_error)?;
        answer.extend_from_slice(text.as_bytes());
        stream.write_all(&answer).await?;
        stream.flush().await?;
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the sub-protocol mqtt is not offered"));
    }
    response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(PROTOCOL));
    write_response(&mut answer, &response).map_err(io_error)?;
    stream.write_all(&answer).await?;
    stream.flush().await?;
    let early = head.split_off(used);
    let reader = FrameDecoder::default();
    let out = FrameBuf::EMPTY;
    let socket = WebSocket { stream, reader, early, out, frame_left: 0, pending_control: None, closing: false };
    Ok((socket, request.into_parts().0.headers))
}

/// Returns `true` if the client offers the subprotocol `mqtt`, as it must (MQTT-6.0.0-3, MQTT-6.0.0-4).
fn offers(request: &Request) -> bool {
    let offers = request.headers().get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|v| v.to_str().ok());
    offers.flat_map(|v| v.split(',')).any(|offer| offer.trim() == PROTOCOL)
}

fn io_error(e: Error) -> io::Error {
    match e {
        Error::Io(e) => e,
        other => io::Error::new(io::ErrorKind::InvalidData, other),
    }
}

impl<S> WebSocket<S> {
    pub fn get_ref(&self) -> &S {
        &self.stream
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> WebSocket<S> {
    /// Decodes the frames in `buf` from `start` in place, leaving only their payload. Returns `true` if the peer sent a
    /// close frame.
    fn decode_frames(&mut self, buf: &mut ReadBuf<'_>, start: usize, cx: &mut Context<'_>) -> io::Result<bool> {
        let fed = self.reader.feed(&mut buf.filled_mut()[start..]).map_err(|fault| {
            self.pending_control = Some(FrameBuf::close_for_error(fault));
            self.closing = true;
            io::Error::new(io::ErrorKind::InvalidData, fault)
        });
        let fed = match fed {
            Ok(fed) => fed,
            Err(fault) => {
                buf.set_filled(start);
                let _ = self.poll_write_control(cx);
                return Err(fault);
            }
        };
        buf.set_filled(start + fed.payload);
        if let Some(answer) = fed.reply {
            self.pending_control = Some(answer);
            self.closing |= fed.closed;
        }
        self.try_write_control(cx);
        Ok(fed.closed)
    }

    /// Tries to write the pending control frame. Errors are ignored, so that data from a client that has already closed
    /// can still be read.
    fn try_write_control(&mut self, cx: &mut Context<'_>) {
        if self.pending_control.is_some() {
            let _ = self.poll_write_control(cx);
        }
    }

    /// Writes the pending control frame, unless a data frame is partially written.
    fn poll_write_control(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_out(cx))?;
        if self.frame_left == 0
            && let Some(answer) = self.pending_control.take()
        {
            self.out = answer;
            ready!(self.poll_out(cx))?;
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_out(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.out.remaining().is_empty() && self.frame_left == 0 {
            let n = ready!(Pin::new(&mut self.stream).poll_write(cx, self.out.remaining()))?;
            if n == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.out.advance(n);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for WebSocket<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        this.try_write_control(cx);
        let start = buf.filled().len();
        loop {
            if this.early.is_empty() {
                ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
            } else {
                let n = this.early.len().min(buf.remaining());
                buf.put_slice(&this.early[..n]);
                this.early = this.early.split_off(n);
            }
            if buf.filled().len() == start {
                return Poll::Ready(Ok(()));
            }
            let closed = this.decode_frames(buf, start, cx)?;
            if closed || buf.filled().len() > start {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for WebSocket<S> {
    /// Writes `buf` as a binary frame. After a partial write the caller must continue with the same data, because the
    /// frame header has announced its length.
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        if this.frame_left == 0 {
            ready!(this.poll_write_control(cx))?;
            if buf.is_empty() {
                return Poll::Ready(Ok(0));
            }
            this.frame_left = buf.len().min(FRAME_BYTES_MAX);
            this.out = FrameBuf::header(this.frame_left);
        }
        loop {
            let payload = &buf[..buf.len().min(this.frame_left)];
            let slices = [IoSlice::new(this.out.remaining()), IoSlice::new(payload)];
            let slices = if this.out.remaining().is_empty() { &slices[1..] } else { &slices };
            let n = ready!(Pin::new(&mut this.stream).poll_write_vectored(cx, slices))?;
            if n == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let of_payload = n.saturating_sub(this.out.remaining().len());
            this.out.advance(n);
            this.frame_left -= of_payload;
            if of_payload > 0 {
                return Poll::Ready(Ok(of_payload));
            }
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_control(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The close frame is not sent if a data frame is only partially written.
        if !std::mem::replace(&mut self.closing, true) {
            self.pending_control = Some(FrameBuf::close_normal());
        }
        ready!(self.poll_write_control(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
