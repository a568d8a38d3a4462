//! Encodes and decodes the commands in Pulsar's frames, whose layout `tidegate_pulsar::wire::frame` describes. `[pure]`
//!
//! A `BaseCommand` has a type, and one field whose number equals that type. The broker reads and writes these two
//! directly, because the generated struct has room for all commands at once and takes kilobytes.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint, int32, message};
use pulsar::message::proto::{CommandError, CommandSuccess, base_command::Type};

use crate::refusal::Refusal;

/// Maximum size of a command, such as a long list of acknowledgments. Decoded, it can take forty times as much.
pub const COMMAND_BYTES_MAX: usize = 1 << 20;

/// The value of a protobuf field.
pub enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Removes the next field from a protobuf message. Returns `None` if it is malformed.
pub fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<(u32, Field<'a>)> {
    let (number, kind) = decode_key(bytes).ok()?;
    let length = match kind {
        WireType::Varint => return Some((number, Field::Number(decode_varint(bytes).ok()?))),
        WireType::LengthDelimited => usize::try_from(decode_varint(bytes).ok()?).ok()?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    let (content, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some((number, Field::Bytes(content)))
}

/// A frame from a client.
pub struct Request {
    /// The command's [`Type`], which may be one that the generated types do not know.
    pub kind: i32,
    pub command: Bytes,
    /// The entry that follows a SEND command.
    pub payload: Bytes,
}

/// The reason why a client's frame cannot be handled. It ends the connection.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("the frame is malformed")]
    Malformed,
    #[error("a command has {bytes} bytes, the limit is {COMMAND_BYTES_MAX}")]
    TooLarge { bytes: usize },
    #[error(transparent)]
    Protobuf(#[from] prost::DecodeError),
    #[error("the command {0} is not supported")]
    Unsupported(i32),
}

impl Request {
    /// Splits a whole frame, which starts with its size.
    pub fn parse(mut frame: Bytes) -> Result<Self, RequestError> {
        frame.try_get_u32().map_err(|_| RequestError::Malformed)?;
        let size = frame.try_get_u32().ok().map(|size| size as usize).filter(|size| *size <= frame.len());
        let base = frame.split_to(size.ok_or(RequestError::Malformed)?);
        if base.len() > COMMAND_BYTES_MAX {
            return Err(RequestError::TooLarge { bytes: base.len() });
        }
        let mut rest = &base[..];
        let mut kind = 0;
        let mut command = Bytes::new();
        while !rest.is_empty() {
            match next_field(&mut rest).ok_or(RequestError::Malformed)? {
                (1, Field::Number(number)) => kind = number as i32,
                (_, Field::Bytes(bytes)) => command = base.slice_ref(bytes),
                _ => {}
            }
        }
        Ok(Self { kind, command, payload: frame })
    }

    pub fn decode<M: Message + Default>(&self) -> Result<M, RequestError> {
        Ok(M::decode(&self.command[..])?)
    }
}

/// Returns the size of the frame at the start of `input`, including the size field.
pub fn size(input: &[u8]) -> Option<usize> {
    Some((u32::from_be_bytes(*input.first_chunk()?) as usize).saturating_add(4))
}

/// Appends a command's frame, in which `payload_bytes` more bytes must follow.
pub fn put(out: &mut BytesMut, kind: Type, command: &impl Message, payload_bytes: usize) {
    let kind = kind as i32;
    let size = int32::encoded_len(1, &kind) + message::encoded_len(kind.cast_unsigned(), command);
    out.reserve(8 + size);
    out.put_u32((4 + size + payload_bytes) as u32); // bounded by `MESSAGE_BYTES_MAX`
    out.put_u32(size as u32);
    int32::encode(1, &kind, out);
    message::encode(kind.cast_unsigned(), command, out);
}

pub fn encode(kind: Type, command: &impl Message) -> Bytes {
    let mut out = BytesMut::new();
    put(&mut out, kind, command, 0);
    out.freeze()
}

pub fn success(request_id: u64) -> Bytes {
    encode(Type::Success, &CommandSuccess { request_id, schema: None })
}

pub fn error(request_id: u64, Refusal { code, message }: Refusal) -> Bytes {
    encode(Type::Error, &CommandError { request_id, error: code as i32, message })
}
