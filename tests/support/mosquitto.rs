//! Runs a real mosquitto with its own port and directory until dropped.
//!
//! mosquitto persists only periodically and never syncs, so kill -9 leaves stale state. Tests that need its state
//! therefore stop it with SIGTERM, which saves everything.

use std::fs::File;
use std::io::Write;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::ports::free_port;

/// Timeout for a start, a stop or a publisher.
const PATIENCE: Duration = Duration::from_secs(60);

const LOG: &str = "mosquitto.log";

/// A mosquitto broker that keeps its data across restarts.
pub struct Mosquitto {
    dir: tempfile::TempDir,
    port: u16,
    child: Option<Child>,
}

/// Debian installs mosquitto in /usr/sbin, which is only on root's PATH.
fn program() -> PathBuf {
    let known = Path::new("/usr/sbin/mosquitto");
    if known.exists() { known.to_owned() } else { "mosquitto".into() }
}

impl Mosquitto {
    /// Starts a broker with persistence, unlimited offline queues and anonymous access.
    pub fn start() -> Self {
        Self::with("persistence true\nallow_anonymous true\n")
    }

    /// Starts a broker with `lines` after the listener in its configuration. `{dir}` expands to its directory.
    pub fn with(lines: &str) -> Self {
        Self::prepared(|_| lines.to_owned())
    }

    /// Starts a broker after `prepare` has written files to its directory and returned the configuration lines.
    pub fn prepared(prepare: impl FnOnce(&Path) -> String) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = free_port();
        let lines = prepare(dir.path());
        let place = dir.path().display();
        let text = format!(
            "user root\nlistener {port} 127.0.0.1\nmax_queued_messages 0\nlog_dest stderr\nlog_type all\n\
             persistence_location {place}/\n{}\n",
            lines.replace("{dir}", &place.to_string())
        );
        std::fs::write(dir.path().join("mosquitto.conf"), text).unwrap();
        let mut broker = Self { dir, port, child: None };
        broker.restart();
        broker
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// `mqtt://127.0.0.1:port`
    pub fn url(&self) -> String {
        format!("mqtt://127.0.0.1:{}", self.port)
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Starts it (again) and waits until it listens.
    pub fn restart(&mut self) {
        assert!(self.child.is_none(), "mosquitto still runs");
        let log = File::options().create(true).append(true).open(self.dir.path().join(LOG)).unwrap();
        let child = Command::new(program())
            .arg("-c")
            .arg(self.dir.path().join("mosquitto.conf"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap_or_else(|e| panic!("cannot start mosquitto: {e}; install the Debian package mosquitto"));
        self.child = Some(child);
        let end = Instant::now() + PATIENCE;
        while TcpStream::connect(("127.0.0.1", self.port)).is_err() {
            let ended = self.child.as_mut().and_then(|child| child.try_wait().ok().flatten());
            assert!(ended.is_none(), "mosquitto ended: {ended:?}\n{}", self.log());
            assert!(Instant::now() < end, "mosquitto does not listen\n{}", self.log());
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Sends SIGTERM, which makes mosquitto save its state and exit.
    pub fn stop(&mut self) {
        let Some(mut child) = self.child.take() else { return };
        let _ = Command::new("kill").args(["-TERM", &child.id().to_string()]).status();
        let end = Instant::now() + PATIENCE;
        while child.try_wait().ok().flatten().is_none() {
            assert!(Instant::now() < end, "mosquitto does not stop");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    pub fn kill9(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Pauses (SIGSTOP) or resumes the process. Its connections stay open but silent.
    pub fn freeze(&self, frozen: bool) {
        let Some(child) = &self.child else { return };
        let signal = if frozen { "-STOP" } else { "-CONT" };
        let _ = Command::new("kill").args([signal, &child.id().to_string()]).status();
    }

    /// Returns the logs of all runs.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.dir.path().join(LOG)).unwrap()).into_owned()
    }

    /// Returns the topics of the messages that all runs have accepted, in their order.
    pub fn received_topics(&self) -> Vec<String> {
        let topic = |line: &str| Some(line.split_once("Received PUBLISH")?.1.split('\'').nth(1)?.to_owned());
        self.log().lines().filter_map(topic).collect()
    }

    /// Runs `mosquitto_pub` against this broker and asserts success, so QoS 1 and 2 messages have been accepted.
    pub fn publish(&self, arguments: &[&str]) {
        self.publish_lines(arguments, "");
    }

    /// Runs `mosquitto_pub` with `lines` as input; with `-l`, each line is one message.
    pub fn publish_lines(&self, arguments: &[&str], lines: &str) {
        publish(self.port, arguments, lines);
    }
}

/// See [`Mosquitto::publish_lines`].
pub fn publish(port: u16, arguments: &[&str], lines: &str) {
    let mut child = Command::new("mosquitto_pub")
        .args(["-h", "127.0.0.1", "-p", &port.to_string()])
        .args(arguments)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap_or_else(|e| panic!("cannot start mosquitto_pub: {e}; install the Debian package mosquitto-clients"));
    child.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
    let status = child.wait().unwrap();
    assert!(status.success(), "mosquitto_pub {arguments:?}: {status}");
}

impl Drop for Mosquitto {
    fn drop(&mut self) {
        self.kill9();
    }
}
