//! Implements systemd's sd_notify(3) protocol without libsystemd.
//!
//! Datagrams with `NAME=VALUE` lines are sent to the socket in `NOTIFY_SOCKET`. If the variable is not set, all
//! functions do nothing.

use std::ffi::OsString;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::LazyLock;
use std::time::Duration;
use std::{env, io, process};

use rustix::time::{ClockId, clock_gettime};

/// Send timeout, so that a service manager that stops reading cannot block the caller.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum length of the status text. `systemctl status` shows one line, but a broker error can fill a page.
const STATUS_CHARS_MAX: usize = 300;

/// The process-wide connection to the service manager, opened on first use.
static MANAGER: LazyLock<Option<NotifySocket>> = LazyLock::new(|| {
    let name = env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty())?;
    NotifySocket::connect(&name)
        .inspect_err(|error| {
            tracing::warn!(
                ?name,
                %error,
                "cannot connect to NOTIFY_SOCKET; the service manager will not receive notifications"
            )
        })
        .ok()
});

#[derive(Debug)]
struct NotifySocket(UnixDatagram);

impl NotifySocket {
    /// Connects to a socket path, or to an abstract socket if `name` starts with `@`.
    fn connect(name: &OsString) -> io::Result<Self> {
        let address = match name.as_bytes() {
            [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
            _ => SocketAddr::from_pathname(name)?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.connect_addr(&address)?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        Ok(Self(socket))
    }

    fn send(&self, words: &str) {
        if let Err(error) = self.0.send(words.as_bytes()) {
            tracing::warn!(%error, words, "cannot notify the service manager");
        }
    }
}

fn send(words: &str) {
    if let Some(manager) = &*MANAGER {
        manager.send(words);
    }
}

/// Returns whether a service manager is listening for notifications.
pub fn is_enabled() -> bool {
    MANAGER.is_some()
}

/// Reports that startup, or a reload announced with [`reloading`], has finished.
pub fn ready() {
    send("READY=1");
}

/// Reports that the configuration is being reloaded. `Type=notify-reload` uses the timestamp to tell this reload from
/// earlier ones.
pub fn reloading() {
    send(&format!("RELOADING=1\nMONOTONIC_USEC={}", monotonic_us()));
}

pub fn stopping() {
    send("STOPPING=1");
}

/// Sets the status line that `systemctl status` shows.
pub fn status(line: &str) {
    send(&format!("STATUS={}", one_line(line)));
}

/// Sends a watchdog keepalive. It must be sent more often than the [`watchdog`] timeout to prevent a restart.
pub fn alive() {
    send("WATCHDOG=1");
}

/// Returns how long the service manager waits for [`alive`] before it restarts the process, or `None` if the watchdog
/// is disabled.
pub fn watchdog() -> Option<Duration> {
    let of = |name| env::var(name).ok();
    watchdog_of(of("WATCHDOG_USEC"), of("WATCHDOG_PID"), process::id())
}

fn watchdog_of(micros: Option<String>, pid: Option<String>, own_pid: u32) -> Option<Duration> {
    // Child processes inherit both variables, so check that they are meant for this process.
    let ours = pid.is_none_or(|pid| pid.parse() == Ok(own_pid));
    micros.filter(|_| ours)?.parse().ok().filter(|us| *us > 0).map(Duration::from_micros)
}

/// Replaces control characters and truncates the text, so that remote input in a status line cannot inject sd_notify
/// commands.
fn one_line(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(STATUS_CHARS_MAX).collect()
}

fn monotonic_us() -> i64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec * 1_000_000 + now.tv_nsec / 1_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_notify_works_with_path_and_abstract_sockets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let name = format!("tidegate-test-{}", process::id());
        let by_name = SocketAddr::from_abstract_name(&name).unwrap();
        let listeners = [UnixDatagram::bind(&path).unwrap(), UnixDatagram::bind_addr(&by_name).unwrap()];
        for (listener, address) in listeners.iter().zip([path.into_os_string(), format!("@{name}").into()]) {
            listener.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
            NotifySocket::connect(&address).unwrap().send("READY=1");
            let mut heard = [0; 64];
            let len = listener.recv(&mut heard).unwrap();
            assert_eq!(&heard[..len], b"READY=1");
        }
        assert!(NotifySocket::connect(&"/nobody/listens/here".into()).is_err());
    }

    #[test]
    fn systemd_watchdog_is_disabled_when_watchdog_pid_names_another_process() {
        let of = |micros: &str, pid: Option<&str>| watchdog_of(Some(micros.into()), pid.map(Into::into), 7);
        assert_eq!(of("60000000", None), Some(Duration::from_secs(60)));
        assert_eq!(of("60000000", Some("7")), Some(Duration::from_secs(60)));
        assert_eq!(of("60000000", Some("8")), None, "a child's environment");
        assert_eq!(of("0", None), None);
        assert_eq!(of("soon", None), None);
        assert_eq!(watchdog_of(None, None, 7), None);
    }

    #[test]
    fn systemd_status_is_one_bounded_line() {
        assert_eq!(one_line("down: no\nWATCHDOG=trigger"), "down: no WATCHDOG=trigger");
        assert_eq!(one_line(&"é".repeat(999)).chars().count(), STATUS_CHARS_MAX);
    }

    #[test]
    fn monotonic_clock_never_goes_backward() {
        let before = monotonic_us();
        assert!(before > 0 && monotonic_us() >= before);
    }
}
