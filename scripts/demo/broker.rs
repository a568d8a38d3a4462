//! The demo's broker: `tidegate broker run` or Apache Pulsar. It is a process of its own, so that the demo can kill it.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::PATIENCE;
use tidegate_support::ports::{free_port, free_ports};
use tidegate_support::process::Tidegate;

const PULSAR_SCRIPT: &str = "deploy/pulsar/pulsar.sh";

pub enum Broker {
    Embedded { process: Tidegate, port: u16 },
    Pulsar(Pulsar),
}

impl Broker {
    pub fn embedded(tidegate: &Path, dir: &Path) -> Self {
        let port = free_port();
        let config = format!("[broker]\nlisten = \"127.0.0.1:{port}\"\ndir = {:?}\n", dir.join("broker"));
        let mut process = Tidegate::start(tidegate, "broker", dir, &config);
        wait_until_listening(&mut process, port);
        Self::Embedded { process, port }
    }

    pub fn pulsar(dir: &Path) -> Result<Self, String> {
        let [port, web_port, bookie_port] = free_ports();
        let pulsar = Pulsar { dir: dir.join("pulsar"), port, web_port, bookie_port };
        pulsar.call("start")?;
        Ok(Self::Pulsar(pulsar))
    }

    pub fn service_url(&self) -> String {
        let (Self::Embedded { port, .. } | Self::Pulsar(Pulsar { port, .. })) = self;
        format!("pulsar://127.0.0.1:{port}")
    }

    pub fn admin_url(&self) -> String {
        let (Self::Embedded { port, .. } | Self::Pulsar(Pulsar { web_port: port, .. })) = self;
        format!("http://127.0.0.1:{port}")
    }

    pub fn kill9(&mut self) -> Result<(), String> {
        match self {
            Self::Embedded { process, .. } => process.kill9(),
            Self::Pulsar(pulsar) => pulsar.call("kill")?,
        }
        Ok(())
    }

    pub fn restart(&mut self) -> Result<(), String> {
        match self {
            Self::Embedded { process, port } => {
                process.restart();
                wait_until_listening(process, *port);
            }
            Self::Pulsar(pulsar) => pulsar.call("start")?,
        }
        Ok(())
    }

    /// Returns the shell command that starts this broker again, in the background.
    pub fn start_command(&self) -> String {
        match self {
            Self::Embedded { process, .. } => format!("tidegate broker run --config {:?} &", process.config()),
            Self::Pulsar(pulsar) => format!("{:?}", pulsar.command("start")),
        }
    }
}

fn wait_until_listening(process: &mut Tidegate, port: u16) {
    process.wait_for("to listen", PATIENCE, |_| TcpStream::connect(("127.0.0.1", port)).is_ok());
}

pub struct Pulsar {
    dir: PathBuf,
    port: u16,
    web_port: u16,
    bookie_port: u16,
}

impl Pulsar {
    fn command(&self, verb: &str) -> Command {
        let mut command = Command::new("bash");
        command
            .args([PULSAR_SCRIPT, verb, "--name", "standalone", "--dir"])
            .arg(&self.dir)
            .args(["--port", &self.port.to_string(), "--web-port", &self.web_port.to_string()])
            .args(["--bookie-port", &self.bookie_port.to_string()]);
        command
    }

    fn call(&self, verb: &str) -> Result<(), String> {
        let status = self
            .command(verb)
            .stdout(Stdio::null())
            .status()
            .map_err(|e| format!("cannot run {PULSAR_SCRIPT}: {e}"))?;
        if status.success() { Ok(()) } else { Err(format!("{PULSAR_SCRIPT} {verb} failed: {status}")) }
    }
}

impl Drop for Pulsar {
    fn drop(&mut self) {
        let _ = self.call("kill");
    }
}
