//! The binary format of the broker's journal records. `[pure]`
//!
//! A record is `version | kind | fields`, with one byte each for version and kind. Numbers are LEB128 of at most ten
//! bytes. Session IDs are random, so they use eight little-endian bytes. Strings and byte strings are prefixed with
//! their length, and lists with their count. Optional fields have a bit in a flags byte.
//!
//! The fields of a kind never change within a version. To add a field, write a new version and keep reading the old
//! ones.

mod decode;
mod encode;
#[cfg(test)]
mod tests;

use tidegate_storage::journal::timeline::TimeSample;

pub use decode::decode;
pub use encode::encode;

/// The record format version. Readers reject every other version.
const VERSION: u8 = 5;

/// Format version of clock sample records, which have never changed.
const CLOCK_VERSION: u8 = 1;

/// Values of a record's second byte, which identifies its kind.
mod kind {
    pub const SESSION: u8 = 1;
    pub const SESSION_ENDED: u8 = 2;
    pub const SESSION_EXPIRY: u8 = 3;
    pub const SUBSCRIBED: u8 = 4;
    pub const UNSUBSCRIBED: u8 = 5;
    pub const INTENT: u8 = 6;
    pub const RECEIVED: u8 = 7;
    pub const RELEASED: u8 = 8;
    pub const QUEUED: u8 = 9;
    pub const OUTGOING_RECEIVED: u8 = 10;
    pub const OUTGOING_DONE: u8 = 11;
    pub const RETAINED: u8 = 12;
    pub const WILL: u8 = 13;
    pub const TIME: u8 = 14;
    /// A clock sample, written by the session store rather than by the broker.
    pub const CLOCK: u8 = 15;
    pub const STORED: u8 = 16;
    pub const OUTGOING_SENT: u8 = 17;
}

/// Encodes a sample of the session store's clocks as a record.
pub fn encode_clock(sample: &TimeSample) -> Vec<u8> {
    [&[CLOCK_VERSION, kind::CLOCK], &sample.encode()[..]].concat()
}

/// Decodes a clock sample, or returns `None` if `bytes` is not such a record.
pub fn decode_clock(bytes: &[u8]) -> Option<TimeSample> {
    TimeSample::decode(bytes.strip_prefix(&[CLOCK_VERSION, kind::CLOCK])?)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The record was written by another release, or is not a Tidegate record.
    #[error(
        "the MQTT session record has version {0}, but this Tidegate reads only version {VERSION}; run the release \
         that wrote it"
    )]
    Version(u8),
    #[error("MQTT session record of unknown kind {0}")]
    Kind(u8),
    #[error("the MQTT session record is truncated in its {0}")]
    Short(&'static str),
    #[error("the MQTT session record has an invalid {0}")]
    Value(&'static str),
    #[error("the MQTT session record has {0} trailing bytes")]
    Long(usize),
}
