//! Runs a Modbus device. `modbus.py` and `modbus_quirks.py` describe its registers and faults.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use tempfile::TempDir;

use super::process::Running;
use super::python::python;

const PATIENCE: Duration = Duration::from_secs(120);

pub struct ModbusDevice {
    pub url: String,
    lines: Receiver<String>,
    _process: (Running, TempDir),
}

impl ModbusDevice {
    pub fn start(library: &str, transport: &str, faults: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().display().to_string();
        Self::run("modbus.py", &[&[library, transport, &path], faults].concat(), dir)
    }

    pub fn with_quirk(transport: &str, quirk: &str) -> Self {
        Self::run("modbus_quirks.py", &[transport, quirk], tempfile::tempdir().unwrap())
    }

    fn run(script: &str, arguments: &[&str], dir: TempDir) -> Self {
        let mut command = Command::new(python());
        command.arg(super::support_file(script));
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Running(command.spawn().unwrap());
        let (output, (sender, lines)) = (BufReader::new(process.0.stdout.take().unwrap()), mpsc::channel());
        let forward = move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line));
        tidegate_common::sys::tasks::thread("modbus device", forward).unwrap();
        Self { url: lines.recv_timeout(PATIENCE).unwrap(), lines, _process: (process, dir) }
    }

    /// Waits until every fault has happened, and good replies have followed.
    pub fn wait_until_done(&self) {
        assert_eq!(self.next_line(), "done");
    }

    pub fn next_line(&self) -> String {
        self.lines.recv_timeout(PATIENCE).unwrap()
    }

    /// Returns a `[[modbus]]` table for this device.
    pub fn table(&self, name: &str, keys: &str) -> String {
        format!("[[modbus]]\nname = {name:?}\nurl = {:?}\n{keys}\n", self.url)
    }
}
