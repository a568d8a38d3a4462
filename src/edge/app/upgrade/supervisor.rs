//! Watches a release on trial as a child process, and commits it.
//!
//! The supervisor acts as the child's service manager: it speaks sd_notify(3), and passes signals and notifications on.
//! It stays the parent after the commit, so that the commit costs no second restart.
//!
//! The release on trial is the *candidate*. It marks itself as *proven* in the state file once the broker has confirmed
//! an event. The supervisor commits it if it is proven, has run for the trial's time, and serves devices.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg, sockopt};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{TcpStream, UnixDatagram};
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, interval, timeout};

use super::child_output::ChildOutput;
use super::programs::Programs;
use super::state::{Program, Stage, UpgradeState};
use tidegate_common::sys::run::{EXIT_RESTART, SUPERVISED_VARIABLE, listen_for_reloads};
use tidegate_common::sys::{random, sd_notify};
use tidegate_config::edge::{EdgeConfig, Protocol};

const TICK: Duration = Duration::from_millis(500);
/// The time limit for a start is `downlink.upgrade_trial`, within these bounds.
const START_TIME_MIN: Duration = Duration::from_secs(20);
const START_TIME_MAX: Duration = Duration::from_secs(300);
/// The time after which a silent child counts as hung is `downlink.upgrade_trial`, within these bounds.
const SILENCE_MIN: Duration = Duration::from_secs(12);
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The time that a candidate has at least to get an event confirmed.
const PROOF_TIME_MIN: Duration = Duration::from_secs(15);
const CONNECT_MAX: Duration = Duration::from_secs(5);
/// Time that the child gets to stop before it is killed.
const STOP_MAX: Duration = Duration::from_secs(20);
/// Interval for checking whether the child has stopped.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time limit for reading the child's last output.
const DRAIN_MAX: Duration = Duration::from_millis(10);
/// A longer notification is cut off.
const NOTIFICATION_BYTES_MAX: usize = 1024;

pub enum Ending {
    /// The process must end with this code.
    Exit(i32),
    /// The child has asked to be started again.
    Restart,
    /// The child ran, but delivered nothing. The text is for the report to the cloud.
    Unconfirmed(String),
    /// The child has failed its trial. The text is for the report to the cloud.
    Failed(String),
}

/// What the candidate did wrong. The message follows the words "version X".
#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error("did not start within {0:?}")]
    SlowStart(Duration),
    #[error("hung for {0:?}")]
    Hung(Duration),
    #[error("got no event confirmed within {0:?}")]
    NoDelivery(Duration),
    #[error("does not serve devices at {address}: {source}")]
    NotServing { address: SocketAddr, source: io::Error },
    #[error("ended with {0}")]
    Ended(ExitStatus),
}

struct Supervisor<'s> {
    child: Child,
    output: ChildOutput,
    programs: &'s Programs,
    program: Program,
    config: &'s EdgeConfig,
    started_at: Instant,
    /// When the child first reported that it is ready.
    ready_at: Option<Instant>,
    /// The child's last sign of life.
    heard_at: Instant,
    silence_max: Duration,
    is_committed: bool,
    /// Whether a signal has told the supervisor to stop. The child's exit is then no fault.
    is_stopping: bool,
}

/// Runs `command` until it ends or fails its trial.
pub fn watch(command: Command, programs: &Programs, program: Program, config: &EdgeConfig) -> Ending {
    // The runtime has only this thread, because the child dies with the thread that has started it.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ending = runtime.and_then(|runtime| runtime.block_on(run(command, programs, program, config)));
    ending.unwrap_or_else(|error| Ending::Failed(format!("cannot start the program: {error}")))
}

async fn run(mut command: Command, programs: &Programs, program: Program, config: &EdgeConfig) -> io::Result<Ending> {
    let socket_name = format!("tidegate-{}", random::hex16());
    let socket = bind_notify_socket(&socket_name)?;
    let silence_max = silence_max(config);
    command
        .env("NOTIFY_SOCKET", format!("@{socket_name}"))
        .env("WATCHDOG_USEC", silence_max.as_micros().to_string())
        .env_remove("WATCHDOG_PID")
        .env(SUPERVISED_VARIABLE, std::process::id().to_string())
        .stderr(Stdio::piped());
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut child = tokio::process::Command::from(command).kill_on_drop(true).spawn()?;
    // This comes after the spawn, so that the child also starts with SIGHUP deferred.
    let mut hang_up = listen_for_reloads().map_err(io::Error::other)?;
    // Counting while the child starts keeps the time without listeners short.
    programs.update(UpgradeState::count_candidate_start)?;
    let started_at = Instant::now();
    let mut supervisor = Supervisor {
        output: ChildOutput::new(child.stderr.take()),
        child,
        programs,
        program,
        config,
        started_at,
        ready_at: None,
        heard_at: started_at,
        silence_max,
        is_committed: false,
        is_stopping: false,
    };
    let mut ticks = interval(TICK);
    loop {
        tokio::select! {
            status = supervisor.child.wait() => return Ok(supervisor.handle_exit(status?).await),
            Ok((sender, message)) = socket.async_io(Interest::READABLE, || receive(&socket)) => {
                // An abstract socket has no permissions, so every local user can reach it.
                if sender.is_some() && sender == supervisor.child_pid() {
                    supervisor.handle_notification(&message);
                }
            }
            () = supervisor.output.forward() => {}
            _ = terminate.recv() => supervisor.stop(),
            _ = interrupt.recv() => supervisor.stop(),
            _ = hang_up.recv() => supervisor.signal(Signal::HUP),
            _ = ticks.tick(), if !supervisor.is_committed && !supervisor.is_stopping => {
                sd_notify::alive();
                if let Some(ending) = supervisor.judge().await {
                    return Ok(ending);
                }
            }
        }
    }
}

/// Returns the time after which a silent child counts as hung. The service manager's own watchdog may shorten it.
fn silence_max(config: &EdgeConfig) -> Duration {
    let silence = config.downlink.upgrade_trial.clamp(SILENCE_MIN, SILENCE_MAX);
    match sd_notify::watchdog() {
        Some(watchdog) => watchdog.min(silence),
        None => silence,
    }
}

/// Binds an abstract socket on which each message comes with its sender's credentials.
fn bind_notify_socket(name: &str) -> io::Result<UnixDatagram> {
    let socket = net::UnixDatagram::bind_addr(&net::SocketAddr::from_abstract_name(name)?)?;
    socket.set_nonblocking(true)?;
    sockopt::set_socket_passcred(&socket, true)?;
    UnixDatagram::from_std(socket)
}

/// Returns the next notification, and the process that the kernel names as its sender.
fn receive(socket: &UnixDatagram) -> io::Result<(Option<Pid>, String)> {
    let mut bytes = [0; NOTIFICATION_BYTES_MAX];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmCredentials(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(socket, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let sender = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmCredentials(credentials) => Some(credentials.pid),
        _ => None,
    });
    Ok((sender, String::from_utf8_lossy(&bytes[..received.bytes]).into_owned()))
}

impl Supervisor<'_> {
    /// Commits the candidate or ends its trial, if it is time for either.
    async fn judge(&mut self) -> Option<Ending> {
        let trial_time = self.config.downlink.upgrade_trial;
        let Some(ready_at) = self.ready_at else {
            let start_time_max = trial_time.clamp(START_TIME_MIN, START_TIME_MAX);
            if self.started_at.elapsed() > start_time_max {
                return Some(self.fail(Fault::SlowStart(start_time_max)).await);
            }
            return None;
        };
        if self.heard_at.elapsed() > self.silence_max {
            return Some(self.fail(Fault::Hung(self.silence_max)).await);
        }
        if ready_at.elapsed() < trial_time {
            return None;
        }
        let stage = self.programs.state().candidate.map(|candidate| candidate.stage);
        match stage {
            Some(Stage::Trial { is_proven: true }) => self.commit_if_serving().await,
            // After a very short trial, a candidate that is not proven gets some more time.
            _ if ready_at.elapsed() < PROOF_TIME_MIN => None,
            Some(Stage::Trial { is_proven: false }) => {
                let description = self.describe(Fault::NoDelivery(trial_time.max(PROOF_TIME_MIN))).await;
                self.end_child(STOP_MAX).await;
                Some(Ending::Unconfirmed(description))
            }
            // The candidate has given up its trial, but has not stopped.
            _ => {
                self.end_child(STOP_MAX).await;
                Some(Ending::Restart)
            }
        }
    }

    /// Commits a proven candidate, which then keeps running. Returns an ending only if devices cannot connect to it.
    async fn commit_if_serving(&mut self) -> Option<Ending> {
        if let Err(fault) = check_listeners(self.config).await {
            return Some(self.fail(fault).await);
        }
        self.commit();
        None
    }

    fn commit(&mut self) {
        let written = self.programs.update(|state| {
            if state.on_trial().is_some() {
                state.commit(self.program);
            }
        });
        // On a full disk, the next tick tries again.
        self.is_committed = written.is_ok_and(|state| state.committed == Some(self.program));
    }

    /// Kills the child for its `fault`.
    async fn fail(&mut self, fault: Fault) -> Ending {
        let description = self.describe(fault).await;
        self.end_child(Duration::ZERO).await;
        Ending::Failed(description)
    }

    async fn handle_exit(&mut self, status: ExitStatus) -> Ending {
        let wants_restart = status.code() == Some(EXIT_RESTART);
        let is_on_trial = !self.is_committed && !self.is_stopping;
        if is_on_trial && !wants_restart {
            return Ending::Failed(self.describe(Fault::Ended(status)).await);
        }
        self.output.forward_within(DRAIN_MAX).await;
        if !wants_restart {
            // A child that a signal has killed has no exit code.
            return Ending::Exit(status.code().unwrap_or(1));
        }
        // The order to stop overrides the child's wish.
        if self.is_stopping { Ending::Exit(0) } else { Ending::Restart }
    }

    /// Asks the child to stop, and kills it after `grace`.
    async fn end_child(&mut self, grace: Duration) {
        self.signal(Signal::TERM);
        let deadline = Instant::now() + grace;
        while Instant::now() < deadline && matches!(self.child.try_wait(), Ok(None)) {
            sd_notify::alive();
            self.output.forward_within(STOP_POLL_INTERVAL).await;
        }
        let _ = timeout(STOP_MAX, self.child.kill()).await;
    }

    /// Describes `fault` for the report to the cloud, with the child's last lines.
    async fn describe(&mut self, fault: Fault) -> String {
        self.output.forward_within(DRAIN_MAX).await;
        let version = self.program.build;
        let lines = self.output.last_lines();
        if lines.is_empty() {
            format!("version {version} {fault} and logged nothing")
        } else {
            format!("version {version} {fault}; its last lines: {lines}")
        }
    }

    fn handle_notification(&mut self, message: &str) {
        match message.lines().next().and_then(|line| line.split_once('=')) {
            Some(("READY", _)) => {
                self.heard_at = Instant::now();
                self.ready_at.get_or_insert(self.heard_at);
                sd_notify::ready();
            }
            Some(("WATCHDOG", _)) => {
                self.heard_at = Instant::now();
                sd_notify::alive();
            }
            Some(("RELOADING", _)) => sd_notify::reloading(),
            Some(("STATUS", line)) => sd_notify::status(line),
            _ => {}
        }
    }

    fn stop(&mut self) {
        sd_notify::stopping();
        // A second signal ends a child that ignores the first.
        let signal = if self.is_stopping { Signal::KILL } else { Signal::TERM };
        self.is_stopping = true;
        self.signal(signal);
    }

    fn child_pid(&self) -> Option<Pid> {
        Pid::from_raw(i32::try_from(self.child.id()?).ok()?)
    }

    fn signal(&self, signal: Signal) {
        if let Some(pid) = self.child_pid() {
            // The child may just have ended.
            let _ = kill_process(pid, signal);
        }
    }
}

/// Connects to the plain HTTP and MQTT ports as a device would. HTTP must also answer.
async fn check_listeners(config: &EdgeConfig) -> Result<(), Fault> {
    // With port 0, the system has chosen the port.
    for listener in config.listeners().iter().filter(|listener| listener.address.port() != 0) {
        let address = listener.local_address();
        match listener.protocol {
            Protocol::Http => check_listener(address, request_health(address)).await?,
            Protocol::Mqtt => check_listener(address, TcpStream::connect(address)).await?,
            Protocol::Https | Protocol::Mqtts | Protocol::Ws | Protocol::Wss => {}
        }
    }
    Ok(())
}

async fn check_listener<T>(address: SocketAddr, attempt: impl Future<Output = io::Result<T>>) -> Result<(), Fault> {
    let source = match timeout(CONNECT_MAX, attempt).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => error,
        Err(_) => io::ErrorKind::TimedOut.into(),
    };
    Err(Fault::NotServing { address, source })
}

/// Sends a request, and waits for the start of any response.
async fn request_health(address: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await?;
    stream.read_exact(&mut [0; "HTTP/1.1 200".len()]).await?;
    Ok(())
}
