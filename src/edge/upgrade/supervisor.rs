//! Watches a release on trial as a child process, and commits it. Towards the child, this is the service manager: it
//! speaks sd_notify(3), and passes signals and notifications on. It stays the parent after the commit, so that the
//! commit costs no second restart.

use std::io::{self, IoSliceMut, Write as _};
use std::mem::MaybeUninit;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg, sockopt};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{TcpStream, UnixDatagram};
use tokio::process::{Child, ChildStderr};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, interval, timeout};

use super::programs::Programs;
use super::state::{Program, Stage};
use tidegate_common::sys::run::{EXIT_RESTART, SUPERVISED_VARIABLE, listen_for_reloads};
use tidegate_common::sys::{random, sd_notify, text};
use tidegate_config::edge::EdgeConfig;

const TICK: Duration = Duration::from_millis(500);
/// The limits for a start, and for a running program's silence, follow `downlink.upgrade_trial` within these bounds.
const START_TIME: (Duration, Duration) = (Duration::from_secs(20), Duration::from_secs(300));
const SILENCE: (Duration, Duration) = (Duration::from_secs(12), Duration::from_secs(60));
/// The time that a candidate has at least to get an event confirmed.
const PROOF_TIME_MIN: Duration = Duration::from_secs(15);
const CONNECT_MAX: Duration = Duration::from_secs(5);
/// Time that the child gets to stop before it is killed.
const STOP_MAX: Duration = Duration::from_secs(20);
/// Number of the child's last bytes on standard error that a failure quotes.
const TAIL_BYTES: usize = 520;
/// A longer notification is cut off.
const NOTIFICATION_BYTES_MAX: usize = 1024;

pub enum Ending {
    /// The process must end with this code.
    Exit(i32),
    /// The child has asked to be started again.
    Restart,
    /// The child ran, but delivered nothing.
    Unconfirmed(String),
    Failed(String),
}

struct Supervisor<'s> {
    child: Child,
    stderr: Option<ChildStderr>,
    tail: Vec<u8>,
    programs: &'s Programs,
    program: Program,
    config: &'s EdgeConfig,
    started: Instant,
    ready_at: Option<Instant>,
    heard_at: Instant,
    is_committed: bool,
    is_stopping: bool,
}

/// Runs `command` until it ends or fails its trial.
pub fn watch(command: Command, programs: &Programs, program: Program, config: &EdgeConfig) -> Ending {
    // The child dies with the thread that has started it.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ending = runtime.and_then(|runtime| runtime.block_on(run(command, programs, program, config)));
    ending.unwrap_or_else(|error| Ending::Failed(format!("cannot start the program: {error}")))
}

async fn run(mut command: Command, programs: &Programs, program: Program, config: &EdgeConfig) -> io::Result<Ending> {
    let name = format!("tidegate-{}", random::hex16());
    let socket = net::UnixDatagram::bind_addr(&net::SocketAddr::from_abstract_name(&name)?)?;
    socket.set_nonblocking(true)?;
    sockopt::set_socket_passcred(&socket, true)?;
    let socket = UnixDatagram::from_std(socket)?;
    let silence = config.downlink.upgrade_trial.clamp(SILENCE.0, SILENCE.1);
    let silence = sd_notify::watchdog().map_or(silence, |own| own.min(silence));
    command.env("NOTIFY_SOCKET", format!("@{name}")).env("WATCHDOG_USEC", silence.as_micros().to_string());
    command.env_remove("WATCHDOG_PID").env(SUPERVISED_VARIABLE, std::process::id().to_string()).stderr(Stdio::piped());
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut child = tokio::process::Command::from(command).kill_on_drop(true).spawn()?;
    // Only now, so that the child also starts with SIGHUP deferred.
    let mut hang_up = listen_for_reloads().map_err(io::Error::other)?;
    // Counting while the child starts keeps the time without listeners short.
    programs.update(|state| state.candidate.iter_mut().for_each(|candidate| candidate.starts += 1))?;
    let (started, stderr) = (Instant::now(), child.stderr.take());
    let mut this = Supervisor {
        child,
        stderr,
        tail: Vec::new(),
        programs,
        program,
        config,
        started,
        ready_at: None,
        heard_at: started,
        is_committed: false,
        is_stopping: false,
    };
    let (mut ticks, mut output) = (interval(TICK), [0; 8192]);
    loop {
        tokio::select! {
            status = this.child.wait() => return Ok(this.ended(status?).await),
            Ok((sender, message)) = socket.async_io(Interest::READABLE, || receive(&socket)) => {
                // An abstract socket has no permissions, so every local user can reach it.
                if sender.is_some() && sender == this.child_pid() {
                    this.notified(&message);
                }
            }
            count = read(&mut this.stderr, &mut output) => this.pass_on(&output[..count]),
            _ = terminate.recv() => this.stop(),
            _ = interrupt.recv() => this.stop(),
            _ = hang_up.recv() => this.signal(Signal::HUP),
            _ = ticks.tick(), if !this.is_committed && !this.is_stopping => {
                sd_notify::alive();
                if let Some(ending) = this.judge(silence).await {
                    return Ok(ending);
                }
            }
        }
    }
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

/// Reads from the child's standard error. Never completes after its end.
async fn read(stderr: &mut Option<ChildStderr>, buffer: &mut [u8]) -> usize {
    if let Some(pipe) = stderr
        && let Ok(count @ 1..) = pipe.read(buffer).await
    {
        return count;
    }
    *stderr = None;
    std::future::pending().await
}

impl Supervisor<'_> {
    /// Commits the candidate or ends its trial, if it is time for either.
    async fn judge(&mut self, silence: Duration) -> Option<Ending> {
        let trial = self.config.downlink.upgrade_trial;
        let Some(ready_at) = self.ready_at else {
            let limit = trial.clamp(START_TIME.0, START_TIME.1);
            return match self.started.elapsed() > limit {
                true => {
                    Some(Ending::Failed(self.end(Duration::ZERO, &format!("did not start within {limit:?}")).await))
                }
                false => None,
            };
        };
        if self.heard_at.elapsed() > silence {
            return Some(Ending::Failed(self.end(Duration::ZERO, &format!("hung for {silence:?}")).await));
        }
        if ready_at.elapsed() < trial {
            return None;
        }
        let proven = Stage::Trial { is_proven: true };
        match self.programs.state().candidate.map(|candidate| candidate.stage) {
            Some(stage) if stage == proven => {}
            _ if ready_at.elapsed() < PROOF_TIME_MIN => return None,
            Some(Stage::Trial { .. }) => {
                let what = format!("got no event confirmed within {:?}", trial.max(PROOF_TIME_MIN));
                return Some(Ending::Unconfirmed(self.end(STOP_MAX, &what).await));
            }
            // The candidate has given up, but has not stopped.
            _ => {
                self.end(STOP_MAX, "").await;
                return Some(Ending::Restart);
            }
        }
        if let Err(what) = check_listeners(self.config).await {
            return Some(Ending::Failed(self.end(Duration::ZERO, &what).await));
        }
        let committed = self.programs.update(|state| {
            if state.on_trial().is_some() {
                state.commit(self.program);
            }
        });
        // On a full disk, the next tick tries again.
        self.is_committed = committed.is_ok_and(|state| state.committed == Some(self.program));
        None
    }

    async fn ended(&mut self, status: ExitStatus) -> Ending {
        self.drain().await;
        match status.code() {
            Some(EXIT_RESTART) if !self.is_stopping => Ending::Restart,
            Some(EXIT_RESTART) => Ending::Exit(0),
            code if self.is_stopping || self.is_committed => Ending::Exit(code.unwrap_or(1)),
            _ => Ending::Failed(self.describe(&format!("ended with {status}"))),
        }
    }

    /// Stops the child, kills it after `grace`, and returns the description of `what` it did.
    async fn end(&mut self, grace: Duration, what: &str) -> String {
        self.drain().await;
        let description = self.describe(what);
        self.signal(Signal::TERM);
        let (until, mut output) = (Instant::now() + grace, [0; 8192]);
        while Instant::now() < until && self.child.try_wait().is_ok_and(|status| status.is_none()) {
            sd_notify::alive();
            if let Ok(count) = timeout(Duration::from_millis(20), read(&mut self.stderr, &mut output)).await {
                self.pass_on(&output[..count]);
            }
        }
        let _ = timeout(STOP_MAX, self.child.kill()).await;
        description
    }

    /// Passes on what is in the pipe.
    async fn drain(&mut self) {
        let mut output = vec![0; 64 << 10];
        if let Ok(count) = timeout(Duration::from_millis(10), read(&mut self.stderr, &mut output)).await {
            self.pass_on(&output[..count]);
        }
    }

    fn describe(&self, what: &str) -> String {
        let tail = String::from_utf8_lossy(&self.tail);
        // The first line has lost its start.
        let whole =
            tail.trim_end().split_once('\n').filter(|_| self.tail.len() == TAIL_BYTES).map_or(&*tail, |(_, rest)| rest);
        let lines = text::mask_tokens(whole.trim()).replace('\n', " | ");
        let end = if lines.is_empty() { " and logged nothing" } else { "; its last lines: " };
        format!("version {} {what}{end}{lines}", self.program.version)
    }

    fn pass_on(&mut self, output: &[u8]) {
        // A failed write to the log cannot be reported anywhere.
        let _ = io::stderr().write_all(output);
        self.tail.extend_from_slice(output);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL_BYTES));
    }

    fn notified(&mut self, message: &str) {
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
        let again = std::mem::replace(&mut self.is_stopping, true);
        self.signal(if again { Signal::KILL } else { Signal::TERM });
    }

    fn child_pid(&self) -> Option<Pid> {
        Pid::from_raw(i32::try_from(self.child.id()?).ok()?)
    }

    fn signal(&self, signal: Signal) {
        // The child may just have ended.
        let _ = self.child_pid().map(|pid| kill_process(pid, signal));
    }
}

/// Connects to the plain HTTP and MQTT ports as a device would. HTTP must also answer.
async fn check_listeners(config: &EdgeConfig) -> Result<(), String> {
    let ports = [(Some(config.http.listen), true), (config.mqtt.listen, false)];
    for (mut address, is_http) in ports.into_iter().filter_map(|(address, is_http)| Some((address?, is_http))) {
        if address.port() == 0 {
            continue;
        }
        if address.ip().is_unspecified() {
            address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
        }
        let connect = async {
            let mut stream = TcpStream::connect(address).await?;
            if is_http {
                stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await?;
                stream.read_exact(&mut [0; 12]).await?;
            }
            Ok::<(), io::Error>(())
        };
        let connected = timeout(CONNECT_MAX, connect).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        connected.map_err(|e| format!("does not serve devices at {address}: {e}"))?;
    }
    Ok(())
}
