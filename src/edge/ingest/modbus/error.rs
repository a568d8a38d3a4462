//! Says why a Modbus read has failed, and which configuration key helps.
//!
//! A *unit* is one device on a line. A *converter* connects the units on a serial line to TCP. An *exception* is a
//! reply with an error code in place of data.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tidegate_config::modbus::Span;
use tidegate_config::units::format_duration;

/// The exceptions for a read of a table, an address or a count that the device does not have.
const ILLEGAL_FUNCTION: u8 = 1;
const ILLEGAL_ADDRESS: u8 = 2;
const ILLEGAL_COUNT: u8 = 3;

/// The exceptions that a converter sends in place of a unit's reply.
const NO_PATH: u8 = 10;
const NO_REPLY: u8 = 11;

/// The registers of a reply. A coil is a register with 0 or 1.
pub type ReadResult = Result<Vec<u16>, ReadError>;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Unreachable(#[from] OpenError),
    #[error("no complete reply within {}; check the unit, or raise the timeout", format_duration(*.0))]
    Timeout(Duration),
    #[error(
        "no complete reply within {} on a new connection; check the unit, or raise the timeout or connect_delay",
        format_duration(*.0)
    )]
    FirstTimeout(Duration),
    #[error("replies come later than {}; raise the timeout", format_duration(*.0))]
    Late(Duration),
    #[error(
        "no reply to a read of {0} registers, although shorter ones are answered; lower max_registers, or raise the \
         timeout"
    )]
    TooLong(u16),
    #[error(
        "unit {0} has answered instead; set unit = {0} if that is this device, or else raise the timeout of that unit"
    )]
    OtherUnit(u8),
    #[error(
        "the reply has a transaction ID that is not the request's; stop other clients of this converter, or let it \
         pass RTU frames through and use a url with rtu+tcp://"
    )]
    OtherTransaction,
    #[error(
        "the reply has another function or count than the request; check for a second master, or raise the timeout"
    )]
    OtherRequest,
    #[error(
        "the unit's replies outnumber its requests, so a value could be another register's; check for a second \
         master, or a converter that repeats replies"
    )]
    Surplus,
    #[error("only an echo of the request came back; check url and unit, and that the line is not looped back")]
    Echo,
    #[error("the reply is not Modbus TCP; if the converter passes RTU frames through, use a url with rtu+tcp://")]
    NotTcp,
    #[error("the reply is cut or damaged; check the cable, and the speed and frame in the key serial")]
    Damaged,
    #[error("an earlier request is still without a reply")]
    Unanswered,
    /// An RTU unit is not asked while it owes a reply. The value is the failure of the unanswered request.
    #[error("not asked again yet: {0}")]
    Paused(Box<ReadError>),
    #[error("the connection was closed")]
    Closed,
    #[error("the line does not fall silent; check for noise or a second master")]
    Noisy,
    /// The device's exception code (Modbus Application Protocol 1.1b3, §7).
    #[error("exception {0} ({meaning})", meaning = exception_meaning(*.0))]
    Exception(u8),
}

impl ReadError {
    /// Returns whether the unit itself has refused the request.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Exception(code) if ![NO_PATH, NO_REPLY].contains(code))
    }

    /// Returns whether the unit has refused the addresses of a read, so that a part of them may still be readable.
    pub fn is_refused_span(&self) -> bool {
        matches!(self, Self::Exception(ILLEGAL_ADDRESS | ILLEGAL_COUNT))
    }

    /// Returns whether the unit says that the request is wrong, and not that it is busy or has failed.
    pub fn is_wrong_request(&self) -> bool {
        self.is_refused_span() || *self == Self::Exception(ILLEGAL_FUNCTION)
    }

    /// Returns whether a unit that is switched off fails in this way, with or without its converter.
    pub fn may_be_off(&self) -> bool {
        match self {
            Self::Unreachable(OpenError::Connect { .. }) | Self::Closed | Self::Unanswered => true,
            Self::Exception(NO_PATH) => true,
            Self::Paused(cause) => cause.may_be_off(),
            other => other.is_silence(),
        }
    }

    /// Returns whether nothing at all came from the unit.
    pub fn is_silence(&self) -> bool {
        matches!(self, Self::Timeout(_) | Self::FirstTimeout(_) | Self::Exception(NO_REPLY))
    }
}

impl From<io::Error> for ReadError {
    fn from(_: io::Error) -> Self {
        Self::Closed
    }
}

/// The reason why there is no connection or serial port to send a request on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error("cannot connect to {address}: {cause}")]
    Connect { address: String, cause: SystemError },
    #[error("cannot open {}: {cause}{}", .path.display(), serial_remedy(.cause))]
    Serial { path: PathBuf, cause: SystemError },
    #[error(
        "cannot open {}: it is in use, by another program or under another name; to ask through a running gateway, \
         use --gateway",
        .path.display()
    )]
    InUse { path: PathBuf },
    #[error("cannot open {}: it is not a serial port", .path.display())]
    NotSerial { path: PathBuf },
}

/// An [`io::Error`] that can be cloned, and compared by its kind.
#[derive(Clone, Debug, thiserror::Error)]
#[error(transparent)]
pub struct SystemError(Arc<io::Error>);

impl SystemError {
    pub fn new(error: impl Into<io::Error>) -> Self {
        Self(Arc::new(error.into()))
    }
}

impl PartialEq for SystemError {
    fn eq(&self, other: &Self) -> bool {
        self.0.kind() == other.0.kind()
    }
}

impl Eq for SystemError {}

/// The failure of a read that an operator has asked for.
#[derive(Debug, thiserror::Error)]
pub enum OperatorReadError {
    #[error("no [[modbus]] has the name or url {0:?}; push one first, with values = [] if none is known")]
    UnknownDevice(String),
    #[error("{span} of unit {unit}: {error}")]
    Failed { span: Span, unit: u8, error: ReadError },
}

/// Returns whether the request got its reply, which may be an exception.
pub fn is_reply(result: &ReadResult) -> bool {
    matches!(result, Ok(_) | Err(ReadError::Exception(_)))
}

fn serial_remedy(cause: &SystemError) -> &'static str {
    match cause.0.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied => {
            "; see \"Serial ports\" in docs/reference/modbus.md"
        }
        _ => "",
    }
}

fn exception_meaning(code: u8) -> &'static str {
    match code {
        ILLEGAL_FUNCTION => "the device cannot read this table",
        ILLEGAL_ADDRESS => "no such address; the first one is 0",
        ILLEGAL_COUNT => "the device refuses this count; lower max_registers",
        4 => "the device has failed",
        5 | 6 => "the device is busy",
        NO_PATH => "the converter has no path to this unit",
        NO_REPLY => "the unit behind the converter does not answer",
        _ => "see the device's manual",
    }
}
