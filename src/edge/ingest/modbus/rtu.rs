//! Exchanges a request and its reply in RTU frames, over a serial port or a socket.
//!
//! An RTU reply does not say which request it answers, so a late one could pass for the next. Closing a serial port
//! does not discard it. The line therefore keeps a state for each *unit*, which is one device on it:
//! - A unit that *owes* a reply gets no other request until that reply was seen, or is long overdue.
//! - A unit that may still send an old reply is *doubtful*. The caller throws its next reply away, and the line must
//!   then fall silent.
//! - A unit whose last reply answered the last request is *in step*.
//!
//! A frame that no request accounts for is a *surplus* reply, and goes to the [`SurplusWatch`].

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use rustix::termios::{self, ControlModes, InputModes, OptionalActions, Termios};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::unix::pipe;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::error::{OpenError, ReadError, ReadResult, SystemError, is_reply};
use super::frame::{Request, rtu_senders};
use super::surplus::SurplusWatch;
use super::tcp::{Network as _, Sockets};
use tidegate_config::modbus::{Endpoint, Modbus, Parity, SerialSettings};

/// Maximum number of pauses in which a line may still carry bytes before a request fails.
const NOISY_PAUSES_MAX: usize = 4;

/// Maximum number of bytes that may arrive without a reply among them. An echo and the longest reply have 264.
const INPUT_BYTES_MAX: usize = 512;

/// A reply is overdue after this many timeouts, but not before the minimum.
const OVERDUE_TIMEOUTS: u32 = 5;
const OVERDUE_MIN: Duration = Duration::from_secs(5);

/// Maximum time for which a line must be silent after a failure. A shorter timeout replaces it.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// Minimum silence between frames (Modbus over Serial Line 1.02, §2.5.1.1).
const FRAME_GAP_MIN: Duration = Duration::from_micros(1750);
/// That silence at slower speeds, in bits: 3.5 characters of 11 bits, rounded up.
const FRAME_GAP_BITS: u32 = 39;

#[derive(Default)]
pub struct RtuLine {
    port: Option<Port>,
    /// How long the line must be silent before the next request, because a reply may be in flight.
    silence: Duration,
    units: BTreeMap<u8, UnitState>,
    pub surplus: SurplusWatch,
}

/// A serial port or a socket.
struct Port {
    file: File,
    settings: SerialSettings,
    opened_at: Instant,
}

/// The replies that a unit may still send.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnitState {
    /// Its last reply answered the last request.
    InStep,
    /// It owes a reply, which is overdue at this time.
    Owing(Instant),
    /// It may owe a reply, for example to an earlier process.
    Doubtful,
}

impl RtuLine {
    /// Returns whether the next reply of `unit` can only be the one to its next request.
    pub fn is_in_step(&self, unit: u8) -> bool {
        self.units.get(&unit) == Some(&UnitState::InStep)
    }

    /// Lets the next request wait for a reply that may still be in flight.
    pub fn require_silence(&mut self, device: &Modbus) {
        self.silence = device.timeout.min(SILENCE_MAX);
    }

    /// Counts and discards the frames that have arrived since the last request.
    pub fn drain(&mut self, device: &Modbus) {
        let Some(port) = self.port.take() else { return };
        if self.discard_input(&port, device).is_ok() {
            self.port = Some(port);
        }
    }

    pub async fn exchange(&mut self, device: &Modbus, request: Request) -> ReadResult {
        if let Some(time) = self.surplus.blocked_until() {
            sleep_until(time).await;
        }
        let port = self.silent_port(device).await?;
        self.silence = Duration::ZERO;
        if self.owes_reply(request.unit) {
            self.port = Some(port);
            return Err(ReadError::Unanswered);
        }
        let overdue = Instant::now() + (device.timeout * OVERDUE_TIMEOUTS).max(OVERDUE_MIN);
        // Failure is assumed until the reply has come, because this future may be dropped at any `await`.
        self.units.insert(request.unit, UnitState::Owing(overdue));
        self.require_silence(device);
        let mut input = Vec::new();
        let asked_at = Instant::now();
        let reply = timeout(device.timeout, send_and_receive(&port.file, request, &mut input)).await;
        let received = request.skip_echo(&input);
        let result = match reply {
            Ok(result) => result,
            Err(_) if input.is_empty() => Err(ReadError::Timeout(device.timeout)),
            Err(_) if received.is_empty() => Err(ReadError::Echo),
            Err(_) => Err(ReadError::Damaged),
        };
        // This leaves each sender doubtful, so it must come before the unit is marked as in step.
        self.count_frames(received, device);
        if is_reply(&result) {
            self.silence = Duration::ZERO;
            self.units.insert(request.unit, UnitState::InStep);
            self.surplus.record_reply(device, asked_at.elapsed());
        } else if result == Err(ReadError::OtherRequest) {
            // It may be the true reply to the request before.
            self.surplus.record_surplus(device, request.unit);
        }
        // A socket is closed after a failure, which may discard a late reply. That would not help with a serial port.
        let is_open_serial_port = matches!(device.url, Endpoint::Serial(_)) && result != Err(ReadError::Closed);
        if is_reply(&result) || is_open_serial_port {
            self.port = Some(port);
        }
        result
    }

    /// Returns whether `unit` owes a reply that is not overdue yet.
    fn owes_reply(&self, unit: u8) -> bool {
        match self.units.get(&unit) {
            Some(UnitState::Owing(overdue)) => Instant::now() < *overdue,
            _ => false,
        }
    }

    /// Returns the port, opened if necessary, once it may carry a request.
    async fn silent_port(&mut self, device: &Modbus) -> Result<Port, ReadError> {
        if let Some(port) = self.port.take().filter(|port| port.settings == device.serial) {
            match self.wait_for_silence(&port, device).await {
                // Many converters close a connection that is idle between two polls.
                Err(ReadError::Closed) => {}
                Err(error) => return Err(error),
                Ok(()) => return Ok(port),
            }
        }
        let file = match &device.url {
            Endpoint::Serial(path) => open_serial(path, device)?,
            Endpoint::Tcp(address) | Endpoint::RtuOverTcp(address) => {
                let socket = Sockets.connect(address, device.timeout).await?.into_std()?;
                File::from(OwnedFd::from(socket))
            }
        };
        let port = Port { file, settings: device.serial, opened_at: Instant::now() };
        self.wait_for_silence(&port, device).await?;
        Ok(port)
    }

    /// Discards input until none has arrived for the pause that is due.
    async fn wait_for_silence(&mut self, port: &Port, device: &Modbus) -> Result<(), ReadError> {
        let frame_gap = (Duration::from_secs(FRAME_GAP_BITS.into()) / device.serial.baud).max(FRAME_GAP_MIN);
        let pause = self.silence.max(device.delay).max(frame_gap);
        for _ in 0..NOISY_PAUSES_MAX {
            let connect_delay_left = device.connect_delay.saturating_sub(port.opened_at.elapsed());
            sleep(pause.max(connect_delay_left)).await;
            if self.discard_input(port, device)? == 0 {
                return Ok(());
            }
        }
        Err(ReadError::Noisy)
    }

    /// Counts and discards the waiting input, and returns its length.
    fn discard_input(&mut self, port: &Port, device: &Modbus) -> Result<usize, ReadError> {
        let now = Instant::now();
        let mut bytes = [0; 4096];
        let count = match (&port.file).read(&mut bytes) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
            Ok(0) | Err(_) => return Err(ReadError::Closed),
            Ok(count) => count,
        };
        self.count_frames(&bytes[..count], device);
        self.surplus.record_counted(now);
        Ok(count)
    }

    /// Counts each frame as the reply that its unit owes, or else as a surplus. Ignores units that were never asked.
    fn count_frames(&mut self, input: &[u8], device: &Modbus) {
        for unit in rtu_senders(input) {
            let Some(state) = self.units.get_mut(&unit) else { continue };
            if !matches!(state, UnitState::Owing(_)) {
                self.surplus.record_surplus(device, unit);
            }
            *state = UnitState::Doubtful;
        }
    }
}

/// Sends `request`, and reads into `input` until that has a frame.
async fn send_and_receive(port: &File, request: Request, input: &mut Vec<u8>) -> ReadResult {
    // These types only read and write a descriptor that does not block, so they also serve a terminal or a socket.
    let mut reader = pipe::Receiver::from_file_unchecked(port.try_clone()?)?;
    let mut writer = pipe::Sender::from_file_unchecked(port.try_clone()?)?;
    writer.write_all(&request.rtu_frame()).await?;
    while input.len() < INPUT_BYTES_MAX {
        let mut bytes = [0; INPUT_BYTES_MAX];
        match reader.read(&mut bytes).await? {
            0 => return Err(ReadError::Closed),
            count => input.extend_from_slice(&bytes[..count]),
        }
        if let Some(result) = request.find_rtu_reply(input) {
            return result;
        }
    }
    Err(ReadError::Noisy)
}

fn open_serial(path: &Path, device: &Modbus) -> Result<File, OpenError> {
    let failed = |errno| OpenError::Serial { path: path.to_owned(), cause: SystemError::new(errno) };
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let port = File::from(rustix::fs::open(path, flags, Mode::empty()).map_err(failed)?);
    if port.try_lock().is_err() {
        return Err(OpenError::InUse { path: path.to_owned() });
    }
    let Ok(settings) = termios::tcgetattr(&port) else {
        return Err(OpenError::NotSerial { path: path.to_owned() });
    };
    configure_serial(&port, settings, device).map_err(failed)?;
    Ok(port)
}

/// Changes the port's `settings` to raw bytes without flow control, with the speed and the framing of `device`.
fn configure_serial(port: &File, mut settings: Termios, device: &Modbus) -> rustix::io::Result<()> {
    settings.make_raw();
    settings.set_speed(device.serial.baud)?;
    settings.input_modes.remove(InputModes::IXOFF);
    let modes = &mut settings.control_modes;
    modes.insert(ControlModes::CLOCAL | ControlModes::CREAD);
    modes.remove(ControlModes::CRTSCTS);
    modes.set(ControlModes::PARENB, device.serial.parity != Parity::None);
    modes.set(ControlModes::PARODD, device.serial.parity == Parity::Odd);
    modes.set(ControlModes::CSTOPB, device.serial.stop_bits == 2);
    termios::tcsetattr(port, OptionalActions::Now, &settings)
}
