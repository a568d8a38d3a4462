//! The link's open connections. One task reads and writes all of them.

use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use pulsar::message::proto::BaseCommand;

use super::MESSAGE_BYTES_MAX;
use tidegate_common::net::Grace;
use tidegate_pulsar::wire::connection::Event;
use tidegate_pulsar::wire::{Connection, frame};

/// Time limit for sending the remaining output when a connection is closed.
pub const FINISH_MAX: Duration = Duration::from_secs(1);

struct ControlConnection {
    id: u64,
    connection: Connection,
    /// Set during a graceful close: the deadline, and whether the write side has been shut down.
    finishing: Option<(Instant, bool)>,
}

#[derive(Default)]
pub struct Connections(Vec<ControlConnection>);

impl Connections {
    pub fn add(&mut self, id: u64, mut connection: Connection) {
        connection.accept_entries(MESSAGE_BYTES_MAX);
        self.0.push(ControlConnection { id, connection, finishing: None });
    }

    /// Drops a connection immediately, without sending its remaining output.
    pub fn remove(&mut self, id: u64) {
        self.0.retain(|w| w.id != id);
    }

    /// Closes a connection after its remaining output is sent.
    pub fn finish(&mut self, id: u64, now: Instant) {
        if let Some(wire) = self.0.iter_mut().find(|w| w.id == id) {
            wire.finishing = Some((now + FINISH_MAX, false));
        }
    }

    /// Sends a command; does nothing if the connection is gone.
    pub fn send(&mut self, id: u64, command: &BaseCommand) {
        self.write(id, |out| frame::command(out, command));
    }

    /// Calls `write` with the send buffer of connection `id`. Does nothing if that connection has been closed.
    pub fn write(&mut self, id: u64, write: impl FnOnce(&mut BytesMut)) {
        if let Some(wire) = self.0.iter_mut().find(|w| w.id == id) {
            write(wire.connection.output());
        }
    }

    /// Returns the time that the slowest connection needs, or `None` if there is none.
    pub fn grace(&self) -> Option<Grace> {
        self.0.iter().map(|w| w.connection.progress.grace()).reduce(Grace::union)
    }

    /// Returns the time at which [`Connections::expire`] must be called next.
    pub fn deadline(&self) -> Option<Instant> {
        self.0.iter().filter_map(|w| w.finishing.map(|(until, _)| until)).min()
    }

    /// Drops connections that were not closed by their deadline.
    pub fn expire(&mut self, now: Instant) {
        self.0.retain(|w| w.finishing.is_none_or(|(until, _)| until > now));
    }

    pub async fn finished(&mut self) {
        std::future::poll_fn(|cx| {
            self.poll_finishing(cx);
            if self.0.iter().any(|w| w.finishing.is_some()) { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
    }

    /// Drives I/O on all connections. Returns the first event that is ready, with its connection ID.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<(u64, Event)> {
        self.poll_finishing(cx);
        for wire in self.0.iter_mut().filter(|w| w.finishing.is_none()) {
            if let Poll::Ready(event) = wire.connection.poll(cx) {
                let id = wire.id;
                if matches!(event, Event::Lost(_)) {
                    self.remove(id);
                }
                return Poll::Ready((id, event));
            }
        }
        Poll::Pending
    }

    fn poll_finishing(&mut self, cx: &mut Context<'_>) {
        self.0.retain_mut(|wire| match &mut wire.finishing {
            Some((_, is_closed)) => wire.connection.poll_close(cx, is_closed).is_pending(),
            None => true,
        });
    }
}
