//! Server-side WebSocket framing (RFC 6455 §5). Frames are decoded in place, without buffering their payload. `[pure]`
//!
//! Used by MQTT over WebSocket (`ingest::mqtt::websocket`) and by the cloud's live stream (`cloud::stream`).
//!
//! A frame may declare any length. The caller enforces its own size limits, and frame boundaries are unrelated to its
//! message boundaries.

/// Maximum payload size of a control frame (RFC 6455 §5.5).
const CONTROL_BYTES_MAX: usize = 125;

/// Maximum size of a client's frame header: 2 fixed bytes, an 8-byte length and a 4-byte mask.
const HEADER_BYTES_MAX: usize = 14;

/// Maximum size of a server's frame header, which has no mask.
const OUT_HEADER_BYTES_MAX: usize = 10;

mod opcode {
    pub const CONTINUATION: u8 = 0x0;
    pub const TEXT: u8 = 0x1;
    pub const BINARY: u8 = 0x2;
    pub const CLOSE: u8 = 0x8;
    pub const PING: u8 = 0x9;
    pub const PONG: u8 = 0xA;
}

const FIN: u8 = 0x80;
const RESERVED: u8 = 0x70;
const MASKED: u8 = 0x80;

/// Close status codes (RFC 6455 §7.4.1).
mod code {
    pub const NORMAL: u16 = 1000;
    pub const PROTOCOL_ERROR: u16 = 1002;
    pub const UNSUPPORTED: u16 = 1003;
}

/// WebSocket status codes with which the server closes a connection early (RFC 6455 §7.4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseCode {
    /// The server is shutting down.
    GoingAway = 1001,
    /// The client violated a server policy.
    Policy = 1008,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WebSocketError {
    /// MQTT packets must be sent in binary frames (MQTT-6.0.0-1).
    #[error("received a text frame, but MQTT requires binary frames (MQTT 5.0 section 6)")]
    Text,
    #[error("invalid WebSocket frame: {0} (RFC 6455 section 5)")]
    Frame(&'static str),
}

/// Fixed-size buffer for an outgoing WebSocket frame header or control frame.
///
/// It must be written to the socket before any further payload.
#[derive(Clone, Copy, Debug)]
pub struct FrameBuf {
    bytes: [u8; OUT_HEADER_BYTES_MAX + CONTROL_BYTES_MAX],
    from: u8,
    to: u8,
}

impl FrameBuf {
    pub const EMPTY: Self = Self { bytes: [0; OUT_HEADER_BYTES_MAX + CONTROL_BYTES_MAX], from: 0, to: 0 };

    fn push(&mut self, bytes: &[u8]) {
        for byte in bytes {
            if let Some(place) = self.bytes.get_mut(usize::from(self.to)) {
                *place = *byte;
                self.to += 1;
            }
        }
    }

    /// Returns the header of a binary frame with `payload` bytes.
    pub fn header(payload: usize) -> Self {
        Self::header_of(opcode::BINARY, payload)
    }

    /// Returns the header of an unfragmented text message with `payload` bytes.
    pub fn text_header(payload: usize) -> Self {
        Self::header_of(opcode::TEXT, payload)
    }

    fn header_of(opcode: u8, payload: usize) -> Self {
        let mut small = Self::EMPTY;
        small.push(&[FIN | opcode]);
        match (u8::try_from(payload), u16::try_from(payload)) {
            (Ok(len @ 0..=125), _) => small.push(&[len]),
            (_, Ok(len)) => {
                small.push(&[126]);
                small.push(&len.to_be_bytes());
            }
            _ => {
                small.push(&[127]);
                small.push(&(payload as u64).to_be_bytes());
            }
        }
        small
    }

    fn control(opcode: u8, payload: &[u8]) -> Self {
        let mut small = Self::EMPTY;
        let payload = &payload[..payload.len().min(CONTROL_BYTES_MAX)];
        small.push(&[FIN | opcode, payload.len() as u8]);
        small.push(payload);
        small
    }

    fn closing(code: u16) -> Self {
        Self::control(opcode::CLOSE, &code.to_be_bytes())
    }

    /// Returns a close frame with status 1000 (normal closure).
    pub fn close_normal() -> Self {
        Self::closing(code::NORMAL)
    }

    /// Returns a close frame with a status code and a reason text.
    pub fn close_with(why: CloseCode, text: &str) -> Self {
        let mut payload = (why as u16).to_be_bytes().to_vec();
        payload.extend_from_slice(text.as_bytes());
        Self::control(opcode::CLOSE, &payload)
    }

    /// Returns the close frame that reports a protocol violation to the client.
    pub fn close_for_error(fault: WebSocketError) -> Self {
        Self::closing(match fault {
            WebSocketError::Text => code::UNSUPPORTED,
            WebSocketError::Frame(_) => code::PROTOCOL_ERROR,
        })
    }

    /// Returns the bytes that have not been written yet.
    pub fn remaining(&self) -> &[u8] {
        &self.bytes[usize::from(self.from)..usize::from(self.to)]
    }

    /// Marks `n` bytes as written.
    pub fn advance(&mut self, n: usize) {
        let n = n.min(self.remaining().len());
        self.from += n as u8; // fewer than 136
    }
}

#[derive(Debug, Default)]
pub struct DecodedInput {
    /// Number of payload bytes, now unmasked and moved to the front of the buffer.
    pub payload: usize,
    /// Control frame to send back: a pong for the last ping (RFC 6455 §5.5.3), or the reply to a close frame.
    pub reply: Option<FrameBuf>,
    /// Whether the client sent a close frame. Any later input is ignored.
    pub closed: bool,
}

/// The decoder's position within the current frame.
#[derive(Clone, Copy, Debug)]
enum DecoderState {
    /// Reading the header; the value is the number of bytes received so far.
    Header(u8),
    Data {
        left: u64,
        mask: [u8; 4],
    },
    Control {
        opcode: u8,
        have: u8,
        len: u8,
        mask: [u8; 4],
    },
    Closed,
}

/// Incremental decoder for the WebSocket frames that a client sends.
#[derive(Debug)]
pub struct FrameDecoder {
    state: DecoderState,
    /// Buffer for the frame header, or for the payload of a control frame.
    buffer: [u8; CONTROL_BYTES_MAX],
    /// Whether a fragmented message is in progress, so that the next data frame must be a continuation.
    fragmented: bool,
    accepts_text: bool,
}

/// Creates a decoder that accepts only binary messages, as MQTT requires.
impl Default for FrameDecoder {
    fn default() -> Self {
        Self { state: DecoderState::Header(0), buffer: [0; CONTROL_BYTES_MAX], fragmented: false, accepts_text: false }
    }
}

impl FrameDecoder {
    /// Creates a decoder that accepts both text and binary messages.
    pub fn accepting_text() -> Self {
        Self { accepts_text: true, ..Self::default() }
    }

    /// Decodes the next received bytes in place, moving their unmasked payload to the front of `bytes`.
    pub fn feed(&mut self, bytes: &mut [u8]) -> Result<DecodedInput, WebSocketError> {
        let mut fed = DecodedInput::default();
        let mut at = 0;
        while at < bytes.len() {
            match self.state {
                DecoderState::Header(have) => {
                    self.buffer[usize::from(have)] = bytes[at];
                    at += 1;
                    self.state = DecoderState::Header(have + 1);
                    self.header(usize::from(have) + 1, &mut fed)?;
                }
                DecoderState::Data { left, mask } => {
                    let n = (bytes.len() - at).min(usize::try_from(left).unwrap_or(usize::MAX));
                    bytes.copy_within(at..at + n, fed.payload);
                    unmask(&mut bytes[fed.payload..fed.payload + n], mask);
                    fed.payload += n;
                    at += n;
                    let left = left - n as u64;
                    let mut mask = mask;
                    mask.rotate_left(n % 4);
                    self.state = if left == 0 { DecoderState::Header(0) } else { DecoderState::Data { left, mask } };
                }
                DecoderState::Control { opcode, have, len, mask } => {
                    self.buffer[usize::from(have)] = bytes[at] ^ mask[usize::from(have % 4)];
                    at += 1;
                    self.state = DecoderState::Control { opcode, have: have + 1, len, mask };
                    if have + 1 == len {
                        self.control(opcode, usize::from(len), &mut fed);
                    }
                }
                DecoderState::Closed => break,
            }
        }
        fed.closed = matches!(self.state, DecoderState::Closed);
        Ok(fed)
    }

    /// Validates the buffered header and, once it is complete, advances to the payload.
    fn header(&mut self, have: usize, fed: &mut DecodedInput) -> Result<(), WebSocketError> {
        if have < 2 {
            return Ok(());
        }
        let [first, second] = [self.buffer[0], self.buffer[1]];
        let short = second & !MASKED;
        let extended = match short {
            126 => 2,
            127 => 8,
            _ => 0,
        };
        if have == 2 {
            self.check(first, second)?;
        }
        if have < 2 + extended + 4 {
            return Ok(());
        }
        debug_assert!(have <= HEADER_BYTES_MAX);
        let len = self.buffer[2..2 + extended].iter().fold(0, |len: u64, byte| len << 8 | u64::from(*byte));
        let len = if extended == 0 { u64::from(short) } else { len };
        if extended == 2 && len < 126 || extended == 8 && (len <= u64::from(u16::MAX) || len > i64::MAX as u64) {
            return Err(WebSocketError::Frame("the payload length is not minimally encoded"));
        }
        let mut mask = [0; 4];
        mask.copy_from_slice(&self.buffer[2 + extended..2 + extended + 4]);
        let opcode = first & 0x0F;
        if opcode < opcode::CLOSE {
            self.fragmented = first & FIN == 0;
            self.state = if len == 0 { DecoderState::Header(0) } else { DecoderState::Data { left: len, mask } };
        } else {
            self.state = DecoderState::Control { opcode, have: 0, len: short, mask };
            if len == 0 {
                self.control(opcode, 0, fed);
            }
        }
        Ok(())
    }

    /// Validates the first two bytes of a frame header (RFC 6455 §5.2, §5.4, §5.5).
    fn check(&self, first: u8, second: u8) -> Result<(), WebSocketError> {
        let fault = |what| Err(WebSocketError::Frame(what));
        if first & RESERVED != 0 {
            return fault("a reserved bit is set, but no extension was negotiated");
        }
        if second & MASKED == 0 {
            return fault("the client frame is not masked");
        }
        match first & 0x0F {
            opcode::CONTINUATION if !self.fragmented => fault("continuation frame without a preceding fragment"),
            opcode::TEXT | opcode::BINARY if self.fragmented => {
                fault("a new message starts before the fragmented one has ended")
            }
            opcode::TEXT if !self.accepts_text => Err(WebSocketError::Text),
            opcode::CONTINUATION | opcode::TEXT | opcode::BINARY => Ok(()),
            opcode::CLOSE | opcode::PING | opcode::PONG => {
                if first & FIN == 0 || usize::from(second & !MASKED) > CONTROL_BYTES_MAX {
                    fault("the control frame is fragmented or longer than 125 bytes")
                } else {
                    Ok(())
                }
            }
            _ => fault("the opcode is reserved"),
        }
    }

    /// Handles a complete control frame and prepares the reply to a ping or close.
    fn control(&mut self, opcode: u8, len: usize, fed: &mut DecodedInput) {
        let payload = &self.buffer[..len];
        self.state = DecoderState::Header(0);
        match opcode {
            opcode::PING => fed.reply = Some(FrameBuf::control(opcode::PONG, payload)),
            opcode::CLOSE => {
                // Echo the status code, as §5.5.1 suggests. A payload shorter than two bytes has no code.
                fed.reply = Some(FrameBuf::control(opcode::CLOSE, if len >= 2 { &payload[..2] } else { &[] }));
                self.state = DecoderState::Closed;
            }
            _ => {}
        }
    }
}

/// Removes the client's XOR mask in place (RFC 6455 §5.3).
fn unmask(bytes: &mut [u8], mask: [u8; 4]) {
    let [a, b, c, d] = mask;
    let long = u64::from_ne_bytes([a, b, c, d, a, b, c, d]);
    let (chunks, rest) = bytes.as_chunks_mut();
    for chunk in chunks {
        *chunk = (u64::from_ne_bytes(*chunk) ^ long).to_ne_bytes();
    }
    rest.iter_mut().zip(mask.iter().cycle()).for_each(|(byte, mask)| *byte ^= mask);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Encodes a masked client frame.
    fn frame(first: u8, payload: &[u8], mask: [u8; 4]) -> Vec<u8> {
        let mut out = vec![first];
        match payload.len() {
            len @ 0..=125 => out.push(0x80 | len as u8),
            len @ 126..=65_535 => {
                out.push(0x80 | 126);
                out.extend((len as u16).to_be_bytes());
            }
            len => {
                out.push(0x80 | 127);
                out.extend((len as u64).to_be_bytes());
            }
        }
        out.extend(mask);
        out.extend(payload.iter().enumerate().map(|(at, byte)| byte ^ mask[at % 4]));
        out
    }

    #[derive(Clone, Debug)]
    enum TestFrame {
        /// One message, split into these fragments.
        Message(Vec<Vec<u8>>),
        Ping(Vec<u8>),
        Pong(Vec<u8>),
    }

    fn piece() -> impl Strategy<Value = TestFrame> {
        let bytes = |max: usize| prop::collection::vec(any::<u8>(), 0..max);
        prop_oneof![
            4 => prop::collection::vec(bytes(300), 1..4).prop_map(TestFrame::Message),
            1 => (65_530..65_540_usize).prop_map(|n| TestFrame::Message(vec![vec![7; n]])),
            2 => bytes(126).prop_map(TestFrame::Ping),
            1 => bytes(126).prop_map(TestFrame::Pong),
        ]
    }

    proptest! {
        #![proptest_config(crate::cases!(500))]

        #[test]
        fn websocket_decoder_yields_payload_at_any_read_boundary(
            pieces in prop::collection::vec(piece(), 0..8),
            mask in any::<[u8; 4]>(),
            cuts in prop::collection::vec(1..400_usize, 1..50),
        ) {
            let (mut sent, mut wanted, mut pings) = (Vec::new(), Vec::<u8>::new(), Vec::new());
            for piece in &pieces {
                match piece {
                    TestFrame::Message(frames) => for (at, payload) in frames.iter().enumerate() {
                        let fin = if at + 1 == frames.len() { FIN } else { 0 };
                        let opcode = if at == 0 { opcode::BINARY } else { opcode::CONTINUATION };
                        sent.extend(frame(fin | opcode, payload, mask));
                        wanted.extend(payload);
                    },
                    TestFrame::Ping(payload) => {
                        sent.extend(frame(FIN | opcode::PING, payload, mask));
                        pings.push(payload.clone());
                    }
                    TestFrame::Pong(payload) => sent.extend(frame(FIN | opcode::PONG, payload, mask)),
                }
            }
            let (mut reader, mut got, mut answers, mut cuts) = (FrameDecoder::default(), Vec::<u8>::new(), Vec::new(), cuts.iter().cycle());
            let mut rest = &sent[..];
            while !rest.is_empty() {
                let n = *cuts.next().unwrap() * if rest.len() > 10_000 { 50 } else { 1 };
                let (now, later) = rest.split_at(n.min(rest.len()));
                let mut now = now.to_vec();
                let fed = reader.feed(&mut now).unwrap();
                got.extend(&now[..fed.payload]);
                answers.extend(fed.reply.map(|answer| answer.remaining()[2..].to_vec()));
                prop_assert!(!fed.closed);
                rest = later;
            }
            prop_assert!(got == wanted);
            // When several pings arrive together, only the last gets a pong.
            let mut asked = pings.iter();
            prop_assert!(answers.iter().all(|answer| asked.any(|ping| ping == answer)));
            prop_assert_eq!(answers.last(), pings.last());
        }

        #[test]
        fn websocket_decoder_survives_arbitrary_bytes(mut bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let len = bytes.len();
            if let Ok(fed) = FrameDecoder::default().feed(&mut bytes) {
                prop_assert!(fed.payload <= len);
            }
        }
    }

    #[test]
    fn websocket_decoder_rejects_frames_the_standard_forbids() {
        let fed = |bytes: &[&[u8]]| {
            let mut reader = FrameDecoder::default();
            bytes.iter().map(|bytes| reader.feed(&mut bytes.to_vec()).map(|fed| fed.payload)).last().unwrap()
        };
        let begun = frame(opcode::BINARY, b"x", [1; 4]);
        for (what, bytes) in [
            ("reserved bit", &[0xC2, 0x80][..]),
            ("no mask", &[0x82, 0x01]),
            ("continuation", &[0x80, 0x80]),
            ("reserved opcode", &[0x83, 0x80]),
            ("control in pieces", &[0x09, 0x80]),
            ("long control", &[0x89, 0x80 | 126]),
            ("126 for 125", &[0x82, 0x80 | 126, 0, 125, 0, 0, 0, 0]),
            ("127 for 65535", &[0x82, 0x80 | 127, 0, 0, 0, 0, 0, 0, 0xFF, 0xFF, 0, 0, 0, 0]),
            ("63 bits", &[0x82, 0x80 | 127, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
        ] {
            assert!(matches!(fed(&[bytes]), Err(WebSocketError::Frame(_))), "{what}");
        }
        assert!(matches!(fed(&[&begun, &frame(FIN | opcode::BINARY, b"y", [1; 4])]), Err(WebSocketError::Frame(_))));
        assert_eq!(fed(&[&frame(FIN | opcode::TEXT, b"y", [1; 4])]), Err(WebSocketError::Text));
        assert_eq!(FrameBuf::close_for_error(WebSocketError::Text).remaining(), [0x88, 2, 0x03, 0xEB]);
        let text = frame(FIN | opcode::TEXT, b"y", [1; 4]);
        assert_eq!(FrameDecoder::accepting_text().feed(&mut text.clone()).unwrap().payload, 1);
    }

    #[test]
    fn websocket_close_is_echoed_and_ends_the_stream() {
        for (payload, answer) in [(&[0x03, 0xE9, b'o', b'k'][..], &[0x88, 2, 0x03, 0xE9][..]), (&[], &[0x88, 0])] {
            let mut bytes = frame(FIN | opcode::BINARY, b"last", [9; 4]);
            bytes.extend(frame(FIN | opcode::CLOSE, payload, [8, 7, 6, 5]));
            bytes.extend(frame(FIN | opcode::BINARY, b"more", [9; 4]));
            let mut reader = FrameDecoder::default();
            let fed = reader.feed(&mut bytes).unwrap();
            assert_eq!((&bytes[..fed.payload], fed.closed), (&b"last"[..], true));
            assert_eq!(fed.reply.unwrap().remaining(), answer);
            let fed = reader.feed(&mut bytes).unwrap();
            assert_eq!((fed.payload, fed.closed), (0, true));
        }
    }

    #[test]
    fn websocket_frame_headers_encode_every_length_class() {
        let header = |n| FrameBuf::header(n).remaining().to_vec();
        assert_eq!(header(125), [0x82, 125]);
        assert_eq!(header(126), [0x82, 126, 0, 126]);
        assert_eq!(header(65_535), [0x82, 126, 0xFF, 0xFF]);
        assert_eq!(header(65_536), [0x82, 127, 0, 0, 0, 0, 0, 1, 0, 0]);
        assert_eq!(FrameBuf::text_header(125).remaining(), [0x81, 125]);
        assert_eq!(
            FrameBuf::close_with(CloseCode::Policy, "slow").remaining(),
            [0x88, 6, 0x03, 0xF0, b's', b'l', b'o', b'w']
        );
    }
}
