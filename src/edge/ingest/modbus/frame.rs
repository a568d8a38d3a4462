//! Encodes the four read requests, and finds their replies in the bytes of a TCP or RTU line. `[pure]`
//!
//! A frame's *body* has the unit (the device's address), the function code and the data. TCP puts a header before it,
//! and RTU a checksum behind it. The reads have the function codes 1 to 4, and their exceptions 0x81 to 0x84.
//!
//! tokio-modbus 0.17 does not serve here. It starts every connection with the same transaction ID, and does not say
//! what came in place of a reply.

use super::error::{ReadError, ReadResult};
use tidegate_config::modbus::{Span, Table};

const CRC: crc::Crc<u16> = crc::Crc::<u16>::new(&crc::CRC_16_MODBUS);
const CRC_BYTES: usize = 2;

/// The bit that turns a function code into that of its exception.
const EXCEPTION: u8 = 0x80;

/// The highest address of a unit on a serial line. The stray byte of an RS-485 driver is usually higher, or 0.
const UNIT_MAX: u8 = 247;

/// Transaction ID, protocol ID and length (Modbus Messaging on TCP/IP 1.0b, §3.1.3).
const TCP_HEADER_BYTES: usize = 6;
const TCP_PROTOCOL_ID: u16 = 0;

#[derive(Clone, Copy, Debug)]
pub struct Request {
    pub unit: u8,
    pub span: Span,
}

pub struct TcpFrame {
    pub transaction: u16,
    /// The unit, the function code and the data. It has at least two bytes.
    pub body: Vec<u8>,
}

impl Request {
    /// Returns the part that TCP and RTU have in common.
    pub fn body(self) -> Vec<u8> {
        [[self.unit, self.function()], self.span.address.to_be_bytes(), self.span.count.to_be_bytes()].concat()
    }

    pub fn tcp_frame(self, transaction: u16) -> Vec<u8> {
        let body = self.body();
        let header = [transaction, TCP_PROTOCOL_ID, body.len() as u16].map(u16::to_be_bytes);
        [header.as_flattened(), &body].concat()
    }

    pub fn rtu_frame(self) -> Vec<u8> {
        let mut frame = self.body();
        frame.extend(CRC.checksum(&frame).to_le_bytes());
        frame
    }

    /// Returns the registers in the `body` of a frame, if it answers this request.
    pub fn parse_reply(self, body: &[u8]) -> ReadResult {
        let count = usize::from(self.span.count);
        let data_bytes = if self.span.table.has_bits() { count.div_ceil(8) } else { 2 * count };
        let data = match body {
            [unit, ..] if *unit != self.unit => return Err(ReadError::OtherUnit(*unit)),
            [_, function, code] if *function == self.function() | EXCEPTION => return Err(ReadError::Exception(*code)),
            [_, function, length, data @ ..] if *function == self.function() && usize::from(*length) == data_bytes => {
                data
            }
            _ => return Err(ReadError::OtherRequest),
        };
        if data.len() != data_bytes {
            return Err(ReadError::Damaged);
        }
        if self.span.table.has_bits() {
            let bit_at = |index: usize| u16::from((data[index / 8] >> (index % 8)) & 1);
            return Ok((0..count).map(bit_at).collect());
        }
        Ok(data.as_chunks().0.iter().copied().map(u16::from_be_bytes).collect())
    }

    /// Returns the RTU `input` behind the echo of this request, which many RS-485 adapters send, or all of it.
    pub fn skip_echo(self, input: &[u8]) -> &[u8] {
        let sent = self.rtu_frame();
        match input.windows(sent.len()).position(|bytes| bytes == sent) {
            Some(start) => &input[start + sent.len()..],
            None => input,
        }
    }

    /// Returns the result once the RTU `input` has a whole frame. Noise may come before this request's reply.
    pub fn find_rtu_reply(self, input: &[u8]) -> Option<ReadResult> {
        let sent = self.rtu_frame();
        let input = self.skip_echo(input);
        for start in 0..input.len() {
            let rest = &input[start..];
            // An echo that has not fully arrived can look like a reply with a valid checksum. For example, the request
            // `01 03 02 ..` for a register at 0x02xx starts like a reply with 2 data bytes.
            if sent.starts_with(rest) {
                continue;
            }
            // Noise can look like a frame by chance, so a frame behind it must also start with this unit. For unit 1
            // and the input `00 ff 01 03 ..`, only the offsets 0 and 2 are tried.
            if start > 0 && rest[0] != self.unit {
                continue;
            }
            if let Some(body) = rtu_body(rest) {
                return Some(self.parse_reply(body));
            }
        }
        None
    }

    fn function(self) -> u8 {
        match self.span.table {
            Table::Coil => 1,
            Table::Discrete => 2,
            Table::Holding => 3,
            Table::Input => 4,
        }
    }
}

impl TcpFrame {
    /// Removes the first frame from `input`, once all of it has arrived.
    pub fn take(input: &mut Vec<u8>) -> Result<Option<Self>, ReadError> {
        let Some(header) = input.first_chunk::<TCP_HEADER_BYTES>() else { return Ok(None) };
        let transaction = u16::from_be_bytes([header[0], header[1]]);
        let protocol = u16::from_be_bytes([header[2], header[3]]);
        let length = usize::from(u16::from_be_bytes([header[4], header[5]]));
        if protocol != TCP_PROTOCOL_ID || !(2..=255).contains(&length) {
            return Err(ReadError::NotTcp);
        }
        if input.len() < TCP_HEADER_BYTES + length {
            return Ok(None);
        }
        let body = input.drain(..TCP_HEADER_BYTES + length).skip(TCP_HEADER_BYTES).collect();
        Ok(Some(Self { transaction, body }))
    }

    pub fn unit(&self) -> u8 {
        self.body[0]
    }

    pub fn is_exception(&self) -> bool {
        self.body[1] & EXCEPTION != 0
    }
}

/// Returns the unit of each RTU frame in `input`. A cut or damaged frame counts if it starts like one of a read.
pub fn rtu_senders(mut input: &[u8]) -> Vec<u8> {
    let mut senders = Vec::new();
    while !input.is_empty() {
        if let Some(body) = rtu_body(input) {
            senders.push(body[0]);
            input = &input[body.len() + CRC_BYTES..];
            continue;
        }
        let next_frame = (1..input.len()).find(|at| rtu_body(&input[*at..]).is_some());
        let (damaged, rest) = input.split_at(next_frame.unwrap_or(input.len()));
        senders.extend(damaged_sender(damaged));
        input = rest;
    }
    senders
}

/// Guesses which unit has sent the damaged frame in `bytes`.
///
/// The guess is the first byte that is a valid unit and is followed either by the function code of a read (or of its
/// exception), or by nothing. For example, both `00 07 03 02` and `00 07` give unit 7.
fn damaged_sender(bytes: &[u8]) -> Option<u8> {
    (0..bytes.len()).find_map(|at| match bytes[at..] {
        [unit @ 1..=UNIT_MAX, 1..=4 | 0x81..=0x84, ..] | [unit @ 1..=UNIT_MAX] => Some(unit),
        _ => None,
    })
}

/// Returns the body of the reply to a read that `input` starts with, if it is whole and its checksum is right.
fn rtu_body(input: &[u8]) -> Option<&[u8]> {
    let length = match input {
        // The unit, the function code, the number of data bytes, and those bytes.
        [_, 1..=4, data_bytes, ..] => 3 + usize::from(*data_bytes),
        // The unit, the function code as an exception, and the exception code.
        [_, 0x81..=0x84, ..] => 3,
        _ => return None,
    };
    let (body, checksum) = input.get(..length + CRC_BYTES)?.split_at(length);
    (checksum == CRC.checksum(body).to_le_bytes()).then_some(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modbus_echo_is_never_taken_for_a_reply() {
        // The request for 24 coils at 0x03xx is also a well-formed reply to itself.
        for (table, count) in [(Table::Coil, 24), (Table::Holding, 1)] {
            for address in 0x200..0x400 {
                let request = Request { unit: 1, span: Span { table, address, count } };
                let echo = request.rtu_frame();
                for length in 0..=echo.len() {
                    assert_eq!(request.find_rtu_reply(&echo[..length]), None, "{request:?}");
                }
            }
        }
    }

    #[test]
    fn modbus_rtu_frames_are_counted_also_if_cut_but_noise_is_not() {
        let reply = [1, 3, 2, 0, 1, 0x79, 0x84];
        assert_eq!(rtu_senders(&[&[0xff], &reply[..], &[0]].concat()), [1]);
        for length in 1..=reply.len() {
            assert_eq!(rtu_senders(&[&reply[..], &reply[..length]].concat()), [1, 1]);
        }
    }

    #[test]
    fn modbus_rtu_reply_is_found_behind_noise_and_echo() {
        let request = Request { unit: 1, span: Span { table: Table::Holding, address: 0, count: 1 } };
        assert_eq!(request.rtu_frame(), [1, 3, 0, 0, 0, 1, 0x84, 0x0a]);
        let reply = [1, 3, 2, 0, 1, 0x79, 0x84];
        for before in [vec![], vec![0, 0xff], request.rtu_frame()] {
            assert_eq!(request.find_rtu_reply(&[&before[..], &reply].concat()), Some(Ok(vec![1])));
        }
        assert_eq!(Request { unit: 2, ..request }.find_rtu_reply(&reply), Some(Err(ReadError::OtherUnit(1))));
    }
}
