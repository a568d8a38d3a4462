//! Sends read requests over one connection or serial port, and never takes a reply for that of another request.
//!
//! tokio-modbus 0.17 stays one reply behind after a late one, so its client is dropped after anything but a reply or an
//! exception. Over TCP that settles it, because the connection goes with it.
//!
//! An RTU reply does not say which request it answers, and a serial port cannot be closed on it. A unit that has left a
//! request unanswered therefore gets no other until its late reply was seen, or is long overdue. In case it comes even
//! later, the unit's next reply is thrown away, and the line must then fall silent.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::OwnedFd;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{self, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use rustix::fs::{Mode, OFlags};
use rustix::termios::{self, ControlModes, InputModes, OptionalActions};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::unix::pipe;
use tokio::time::{Instant, sleep, timeout};
use tokio_modbus::client::{Client as _, Context, rtu, tcp};
use tokio_modbus::slave::SlaveContext as _;
use tokio_modbus::{Request, Response, Slave};

use tidegate_config::modbus::{Endpoint, Modbus, Parity, Span, Table};
use tidegate_config::units::format_duration;

/// Maximum number of pauses in which an RTU line may still carry bytes before a request fails.
const NOISY_PAUSES_MAX: usize = 4;

/// An RTU reply is overdue after this many timeouts, but not before the minimum.
const OVERDUE_TIMEOUTS: u32 = 5;
const OVERDUE_MIN: Duration = Duration::from_secs(5);

/// Maximum time for which an RTU line must be silent after a failure. A shorter timeout replaces it.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// Minimum silence between RTU frames (Modbus over Serial Line 1.02, §2.5.1.1).
const FRAME_GAP_MIN: Duration = Duration::from_micros(1750);
/// That silence at slower speeds, in bits: 3.5 characters of 11 bits.
const FRAME_GAP_BITS: u32 = 39;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("{0}")]
    Unreachable(String),
    #[error("no complete reply within {}; check the unit, or raise the timeout", format_duration(*.0))]
    Timeout(Duration),
    #[error("an earlier request is still without a reply")]
    Unanswered,
    #[error("the connection was closed")]
    Closed,
    #[error("the reply is damaged or belongs to another request")]
    WrongReply,
    #[error("the line does not fall silent; check for noise or a second master")]
    Noisy,
    /// The device's exception code (Modbus Application Protocol 1.1b3, §7).
    #[error("exception {0} ({meaning})", meaning = exception_meaning(*.0))]
    Exception(u8),
}

fn exception_meaning(code: u8) -> &'static str {
    match code {
        1 => "the device cannot read this table",
        2 => "no such address; the first one is 0",
        3 => "the device refuses this count",
        4 => "the device has failed",
        5 | 6 => "the device is busy",
        10 => "the converter has no path to this unit",
        11 => "the unit behind the converter does not answer",
        _ => "see the device's manual",
    }
}

/// A connection or serial port. It opens on demand. A read may be canceled at any point.
#[derive(Default)]
pub struct Line {
    tcp: Option<Context>,
    /// The serial port or socket for RTU, with the settings that it was opened with.
    rtu: Option<(File, (u32, Parity, u8))>,
    /// How long the line must be silent before the next request, because a reply may be on its way.
    silence: Duration,
    units: BTreeMap<u8, UnitState>,
}

/// What an RTU unit may still send.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnitState {
    /// Its last reply answered the last request.
    InStep,
    /// It owes a reply, which is overdue at this time.
    Owing(Instant),
    /// It might owe one, also to an earlier process.
    Doubtful,
}

impl Line {
    /// Reads `span`, which one request must be able to hold. A coil becomes 0 or 1.
    pub async fn read(&mut self, device: &Modbus, span: Span) -> Result<Vec<u16>, ReadError> {
        let was_open = self.tcp.is_some() || self.rtu.is_some();
        match self.read_once(device, span).await {
            // Many devices close a connection that is idle between two polls.
            Err(ReadError::Closed) if was_open => self.read_once(device, span).await,
            result => result,
        }
    }

    async fn read_once(&mut self, device: &Modbus, span: Span) -> Result<Vec<u16>, ReadError> {
        let Endpoint::Tcp(address) = &device.url else {
            if self.units.get(&device.unit) != Some(&UnitState::InStep) {
                self.read_rtu(device, span).await.map(drop).or_else(ReadError::unless_exception)?;
                self.silence = device.timeout.min(SILENCE_MAX);
            }
            return self.read_rtu(device, span).await;
        };
        let mut client = match self.tcp.take() {
            Some(client) => client,
            None => tcp::attach(connect(address, device.timeout).await?),
        };
        if !device.delay.is_zero() {
            sleep(device.delay).await;
        }
        let result = request(&mut client, device, span).await;
        self.tcp = is_answer(&result).then_some(client);
        result
    }

    async fn read_rtu(&mut self, device: &Modbus, span: Span) -> Result<Vec<u16>, ReadError> {
        let port = match (self.rtu.take(), &device.url) {
            (Some((port, settings)), _) if settings == device.serial_settings() => port,
            (earlier, Endpoint::Serial(path)) => {
                drop(earlier);
                open_serial(path, device)?
            }
            (_, Endpoint::Tcp(address) | Endpoint::RtuOverTcp(address)) => {
                OwnedFd::from(connect(address, device.timeout).await?.into_std()?).into()
            }
        };
        let frame_gap = (Duration::from_secs(FRAME_GAP_BITS.into()) / device.baud).max(FRAME_GAP_MIN);
        self.wait_for_silence(&port, self.silence.max(device.delay).max(frame_gap)).await?;
        self.silence = Duration::ZERO;
        if matches!(self.units.get(&device.unit), Some(UnitState::Owing(overdue)) if Instant::now() < *overdue) {
            self.rtu = Some((port, device.serial_settings()));
            return Err(ReadError::Unanswered);
        }
        let overdue = Instant::now() + (device.timeout * OVERDUE_TIMEOUTS).max(OVERDUE_MIN);
        self.units.insert(device.unit, UnitState::Owing(overdue));
        self.silence = device.timeout.min(SILENCE_MAX);
        // These types only read and write a descriptor that does not block, so they also serve a terminal or a socket.
        let reader = pipe::Receiver::from_file_unchecked(port.try_clone()?)?;
        let writer = pipe::Sender::from_file_unchecked(port.try_clone()?)?;
        let sender = Arc::new(OnceLock::new());
        let reader = FirstByte(reader, sender.clone());
        let result = request(&mut rtu::attach(tokio::io::join(reader, writer)), device, span).await;
        if is_answer(&result) {
            self.silence = Duration::ZERO;
            self.units.insert(device.unit, UnitState::InStep);
        } else if let Some(unit) = sender.get() {
            self.note_reply_of(*unit);
        }
        let is_serial = matches!(device.url, Endpoint::Serial(_));
        if is_answer(&result) || is_serial && result != Err(ReadError::Closed) {
            self.rtu = Some((port, device.serial_settings()));
        }
        result
    }

    /// Discards input until none has arrived for `pause`.
    async fn wait_for_silence(&mut self, port: &File, pause: Duration) -> Result<(), ReadError> {
        for _ in 0..NOISY_PAUSES_MAX {
            sleep(pause).await;
            let mut bytes = [0; 4096];
            match (&*port).read(&mut bytes) {
                Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(()),
                Ok(0) | Err(_) => return Err(ReadError::Closed),
                Ok(_) => self.note_reply_of(bytes[0]),
            }
        }
        Err(ReadError::Noisy)
    }

    /// Records a frame that was not the expected reply. Its first byte names the unit.
    fn note_reply_of(&mut self, unit: u8) {
        self.units.insert(unit, UnitState::Doubtful);
    }
}

/// Remembers the first byte that it reads.
#[derive(Debug)]
struct FirstByte(pipe::Receiver, Arc<OnceLock<u8>>);

impl AsyncRead for FirstByte {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.0).poll_read(cx, buffer);
        if let Some(first) = buffer.filled().first() {
            self.1.get_or_init(|| *first);
        }
        polled
    }
}

impl ReadError {
    fn unless_exception(self) -> Result<(), Self> {
        if matches!(self, Self::Exception(_)) { Ok(()) } else { Err(self) }
    }
}

/// The error's own text is not used: for a closed connection, tokio-modbus 0.17 reports the thread's last OS error.
impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        if error.kind() == ErrorKind::InvalidData { Self::WrongReply } else { Self::Closed }
    }
}

fn is_answer(result: &Result<Vec<u16>, ReadError>) -> bool {
    matches!(result, Ok(_) | Err(ReadError::Exception(_)))
}

async fn request(client: &mut Context, device: &Modbus, span: Span) -> Result<Vec<u16>, ReadError> {
    let (Span { table, address, count }, wanted) = (span, usize::from(span.count));
    let request = match table {
        Table::Holding => Request::ReadHoldingRegisters(address, count),
        Table::Input => Request::ReadInputRegisters(address, count),
        Table::Coil => Request::ReadCoils(address, count),
        Table::Discrete => Request::ReadDiscreteInputs(address, count),
    };
    client.set_slave(Slave(device.unit));
    // No reply may end the polling of a device.
    let call = timeout(device.timeout, AssertUnwindSafe(client.call(request)).catch_unwind());
    match call.await.map_err(|_| ReadError::Timeout(device.timeout))?.map_err(|_| ReadError::WrongReply)? {
        Ok(Ok(Response::ReadHoldingRegisters(words) | Response::ReadInputRegisters(words)))
            if words.len() == wanted =>
        {
            Ok(words)
        }
        Ok(Ok(Response::ReadCoils(bits) | Response::ReadDiscreteInputs(bits)))
            if bits.len() == wanted.next_multiple_of(8) =>
        {
            Ok(bits.into_iter().take(wanted).map(u16::from).collect())
        }
        Ok(Err(exception)) => Err(ReadError::Exception(exception.into())),
        Err(tokio_modbus::Error::Transport(error)) => Err(error.into()),
        Ok(Ok(_)) | Err(tokio_modbus::Error::Protocol(_)) => Err(ReadError::WrongReply),
    }
}

async fn connect(address: &str, within: Duration) -> Result<TcpStream, ReadError> {
    let connected = timeout(within, TcpStream::connect(address)).await.unwrap_or(Err(ErrorKind::TimedOut.into()));
    let stream = connected.map_err(|e| ReadError::Unreachable(format!("cannot connect to {address}: {e}")))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn open_serial(path: &Path, device: &Modbus) -> Result<File, ReadError> {
    let open = || {
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let port = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        port.try_lock().map_err(|_| {
            io::Error::other(
                "it is in use, by another program or under another name; to ask through a running gateway, use --node",
            )
        })?;
        let mut settings = termios::tcgetattr(&port).map_err(|_| io::Error::other("it is not a serial port"))?;
        settings.make_raw();
        settings.set_speed(device.baud)?;
        settings.input_modes.remove(InputModes::IXOFF);
        let modes = &mut settings.control_modes;
        modes.insert(ControlModes::CLOCAL | ControlModes::CREAD);
        modes.remove(ControlModes::CRTSCTS);
        modes.set(ControlModes::PARENB, device.parity != Parity::None);
        modes.set(ControlModes::PARODD, device.parity == Parity::Odd);
        modes.set(ControlModes::CSTOPB, device.stop_bits == 2);
        termios::tcsetattr(&port, OptionalActions::Now, &settings)?;
        Ok(port)
    };
    open().map_err(|e: io::Error| {
        let is_hidden = matches!(e.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied);
        let remedy = if is_hidden { "; see \"Serial ports\" in docs/reference/modbus.md" } else { "" };
        ReadError::Unreachable(format!("cannot open {}: {e}{remedy}", path.display()))
    })
}
