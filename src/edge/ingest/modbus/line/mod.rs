//! Sends read requests over one connection or serial port, and never takes a reply for that of another request.
//!
//! A *unit* is one device on the line. It is *in step* if its next reply can only answer its next request. A *hold* is
//! the wait after an RTU poll in which a *surplus* reply, one without a request, would show.
//!
//! A read may start with an *extra request*, whose reply is thrown away. There are two reasons for one:
//! - The unit is not in step. Its first reply, for example, may answer a request of an earlier process.
//! - The last request has failed, and the read may be too long for the unit. A *probe*, which asks for only two
//!   registers, shows whether the unit is silent only for longer reads.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::error::{ReadError, ReadResult};
use super::frame::Request;
use super::rtu::RtuLine;
use super::surplus::Hold;
use super::tcp::{Network, SharedIds, Sockets, TcpLine};
use super::transactions::TransactionIds;
use tidegate_common::sys::random;
use tidegate_config::modbus::{Endpoint, Modbus, Span};

/// Length of a probe. Many meters have only floats, and do not answer a read of half of one.
const PROBE_REGISTERS: u16 = 2;

/// A connection or serial port. It opens on demand. A read may be canceled at any point.
pub struct Line<N: Network = Sockets> {
    tcp: TcpLine<N>,
    rtu: RtuLine,
    units: BTreeMap<u8, Unit>,
}

/// The requests of one unit so far.
#[derive(Default)]
struct Unit {
    has_answered: bool,
    /// The most registers in a request that it has answered.
    longest: u16,
    /// Why its last request was not answered.
    failure: Option<ReadError>,
    /// Whether that request was a probe. Some units ignore a read of part of a value, so a full read comes next.
    /// While a unit stays silent, probes and full reads therefore take turns.
    has_ignored_probe: bool,
}

/// The request that goes before a read, and whose reply is thrown away.
enum ExtraRequest {
    Probe,
    /// The same request as the read itself.
    FullRead,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Probe,
    Read,
}

impl Default for Line {
    fn default() -> Self {
        Self::new(Sockets, new_ids())
    }
}

pub(super) fn new_ids() -> SharedIds {
    Arc::new(Mutex::new(TransactionIds::new(random::bits())))
}

impl<N: Network> Line<N> {
    pub(super) fn new(network: N, ids: SharedIds) -> Self {
        Self { tcp: TcpLine::new(network, ids), rtu: RtuLine::default(), units: BTreeMap::new() }
    }

    /// Starts a series of reads. Their values count only if [`Hold::verdict`] finds no surplus reply.
    pub(super) async fn begin_poll(&mut self, device: &Modbus) -> Hold {
        self.finish_hold(device).await;
        self.rtu.surplus.begin_poll(device.unit)
    }

    /// Returns when the hold after the device's last reply ends. Modbus TCP needs none.
    pub(super) fn held_until(&self, device: &Modbus) -> Option<Instant> {
        self.rtu.surplus.held_until(device.unit)
    }

    /// Waits for the end of that hold, and counts the frames that came during it.
    pub(super) async fn finish_hold(&mut self, device: &Modbus) {
        if let Some(time) = self.held_until(device) {
            sleep_until(time).await;
        }
        self.drain(device);
    }

    /// Counts the RTU frames that have come without a request.
    pub(super) fn drain(&mut self, device: &Modbus) {
        self.rtu.drain(device);
    }

    /// Reads `span`, which one request must be able to hold.
    pub async fn read(&mut self, device: &Modbus, span: Span) -> ReadResult {
        let unit = self.units.entry(device.unit).or_default();
        let is_in_step = match device.url {
            Endpoint::Tcp(_) => unit.has_answered,
            Endpoint::RtuOverTcp(_) | Endpoint::Serial(_) => self.rtu.is_in_step(device.unit),
        };
        if let Some(extra) = unit.extra_request(span, is_in_step) {
            self.send_extra_request(device, span, extra).await?;
        }
        self.request(device, span, Purpose::Read).await
    }

    /// Sends the request that goes before the read of `span`, and throws its reply away. Fails if there is no reply.
    async fn send_extra_request(&mut self, device: &Modbus, span: Span, extra: ExtraRequest) -> Result<(), ReadError> {
        let result = match extra {
            ExtraRequest::Probe => self.request(device, Span { count: PROBE_REGISTERS, ..span }, Purpose::Probe).await,
            ExtraRequest::FullRead => self.request(device, span, Purpose::Read).await,
        };
        // A refusal also shows that the unit answers.
        if let Err(error) = result
            && !error.is_refusal()
        {
            return Err(error);
        }
        // If that reply belonged to an earlier request, the true one is still in flight.
        self.rtu.require_silence(device);
        Ok(())
    }

    async fn request(&mut self, device: &Modbus, span: Span, purpose: Purpose) -> ReadResult {
        let request = Request { unit: device.unit, span };
        let result = match &device.url {
            Endpoint::Tcp(address) => self.tcp.exchange(address, device, request).await,
            Endpoint::RtuOverTcp(_) | Endpoint::Serial(_) => self.rtu.exchange(device, request).await,
        };
        let unit = self.units.entry(device.unit).or_default();
        match result {
            // Nothing was sent, because the unit still owes a reply.
            Err(ReadError::Unanswered) => {
                let cause = unit.failure.clone().unwrap_or(ReadError::Unanswered);
                Err(ReadError::Paused(Box::new(cause)))
            }
            Err(error) if !error.is_refusal() => Err(unit.record_failure(span, purpose, error)),
            answer => {
                unit.record_answer(span);
                answer
            }
        }
    }
}

impl Unit {
    /// Returns the request that must go before a read of `span`, if any.
    fn extra_request(&self, span: Span, is_in_step: bool) -> Option<ExtraRequest> {
        let is_probe_useful = self.may_be_too_long(span) && !self.has_ignored_probe;
        if !is_in_step {
            // Any answered request brings the unit in step. A probe also tests the length.
            return Some(if is_probe_useful { ExtraRequest::Probe } else { ExtraRequest::FullRead });
        }
        // A unit in step needs a probe only to explain a failure.
        if self.failure.is_some() && is_probe_useful { Some(ExtraRequest::Probe) } else { None }
    }

    fn is_answering(&self) -> bool {
        self.has_answered && self.failure.is_none()
    }

    /// Returns whether `span` has more registers than any read that the unit has answered, and more than a probe.
    fn may_be_too_long(&self, span: Span) -> bool {
        !span.table.has_bits() && span.count > self.longest.max(PROBE_REGISTERS)
    }

    fn record_answer(&mut self, span: Span) {
        self.has_answered = true;
        self.failure = None;
        self.has_ignored_probe = false;
        if !span.table.has_bits() {
            self.longest = self.longest.max(span.count);
        }
    }

    /// Notes a failed request, and returns the error to report.
    ///
    /// That is [`ReadError::TooLong`] if the unit was answering until now, and is silent for its longest read so far.
    fn record_failure(&mut self, span: Span, purpose: Purpose, error: ReadError) -> ReadError {
        let is_too_long = error.is_silence() && self.is_answering() && self.may_be_too_long(span);
        let error = if is_too_long { ReadError::TooLong(span.count) } else { error };
        self.failure = Some(error.clone());
        self.has_ignored_probe = purpose == Purpose::Probe;
        error
    }
}

#[cfg(test)]
mod tests;
