//! Streams a device's commands as Server-Sent Events (WHATWG HTML §9.2) until either side closes the connection.
//!
//! The event `id` is the command's ID. With `Last-Event-ID` the stream resumes after that command. If the header is
//! missing or the ID is no longer known, the stream starts with all waiting commands. A device that has lost its state
//! must therefore omit the header.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{Either, StreamBody};
use hyper::Response;
use hyper::body::Frame;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use tokio_util::sync::CancellationToken;

use super::device::no_store;
use super::{ListenerPermit, ServerState, with_commit_timeout};
use crate::command_json;
use crate::http::problem::HttpResponse;
use tidegate_commands::{Commands, DeviceWatcher};
use tidegate_decode::rejection::Rejection;
use tidegate_identity::Identity;

/// Header in which a reconnecting client names the last command that it received.
pub const LAST_EVENT_ID: &str = "last-event-id";

/// Idle time after which an SSE comment is sent, so that both sides detect a dead connection.
const HEARTBEAT: Duration = Duration::from_secs(15);

/// First bytes of the stream. They flush the response headers and set the client's reconnection delay.
const GREETING: &[u8] = b"retry: 2000\n: listening\n\n";

type Failure = Box<dyn std::error::Error + Send + Sync>;

struct Listener {
    commands: Commands,
    watch: DeviceWatcher,
    after: u64,
    greeted: bool,
    stopping: CancellationToken,
    identity: Identity,
    _permit: ListenerPermit,
}

/// Opens an event stream of the commands whose sequence number is greater than `position`.
pub fn open(shared: &Arc<ServerState>, who: &Identity, device: &str, position: u64) -> Result<HttpResponse, Rejection> {
    let commands = shared.gateway.commands.clone();
    let listener = Listener {
        _permit: ListenerPermit::acquire(shared, who)?,
        watch: commands.subscribe(device),
        commands,
        after: position,
        greeted: false,
        stopping: shared.stopping.child_token(),
        identity: who.clone(),
    };
    let body = UnsyncBoxBody::new(StreamBody::new(frames(listener)));
    let mut response = no_store(Response::new(Either::Right(body)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    // By default nginx buffers several kilobytes, which would delay commands by up to an hour of heartbeats.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

fn frames(listener: Listener) -> impl Stream<Item = Result<Frame<Bytes>, Failure>> + Send {
    futures_util::stream::unfold(listener, |mut listener| async {
        let frame = listener.next().await?;
        Some((Ok(Frame::data(frame)), listener))
    })
}

impl Listener {
    /// Waits for the next chunk to send. `None` ends the stream, after which the device reconnects.
    async fn next(&mut self) -> Option<Bytes> {
        if !std::mem::replace(&mut self.greeted, true) {
            return Some(Bytes::from_static(GREETING));
        }
        loop {
            if self.stopping.is_cancelled() || self.identity.is_revoked() {
                return None;
            }
            // Fetch one command at a time, so that the next is read only after the device has received this one.
            let next = self.commands.waiting(self.watch.device(), self.after, 1);
            if let Some(command) = with_commit_timeout(next).await.ok()?.first() {
                self.after = command.seq;
                return Some(event(&command.id, &command_json::waiting(&|at| self.commands.to_timestamp(at), command)));
            }
            tokio::select! {
                biased;
                () = self.identity.revoked().cancelled() => return None,
                () = self.stopping.cancelled() => return None,
                () = tokio::time::sleep(HEARTBEAT) => return Some(Bytes::from_static(b": still here\n\n")),
                () = self.watch.changed() => {}
            }
        }
    }
}

/// Formats a command as an SSE event. Line breaks become spaces, which is safe because JSON allows them only between
/// tokens.
fn event(id: &str, json: &[u8]) -> Bytes {
    let mut out = format!("id: {id}\nevent: command\ndata: ").into_bytes();
    out.extend(json.iter().map(|b| if matches!(b, b'\n' | b'\r') { b' ' } else { *b }));
    out.extend_from_slice(b"\n\n");
    out.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_sse_event_has_a_single_data_line() {
        assert_eq!(event("a", b"{\"x\":\r\n1}"), "id: a\nevent: command\ndata: {\"x\":  1}\n\n");
    }
}
