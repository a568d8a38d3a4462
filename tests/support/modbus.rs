//! Runs pymodbus or libmodbus as a device. `modbus.py` describes its registers and faults.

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
        let (dir, mut command) = (tempfile::tempdir().unwrap(), Command::new(python()));
        command.args([concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/modbus.py"), library, transport]);
        command.arg(dir.path()).args(faults).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Running(command.spawn().unwrap());
        let (output, (sender, lines)) = (BufReader::new(process.0.stdout.take().unwrap()), mpsc::channel());
        let forward = move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line));
        tidegate_common::sys::tasks::thread("modbus device", forward).unwrap();
        Self { url: lines.recv_timeout(PATIENCE).unwrap(), lines, _process: (process, dir) }
    }

    /// Waits until every fault has happened, and good replies have followed.
    pub fn wait_until_done(&self) {
        assert_eq!(self.lines.recv_timeout(PATIENCE).unwrap(), "done");
    }

    /// Returns a `[[modbus]]` table for this device.
    pub fn table(&self, name: &str, keys: &str) -> String {
        format!("[[modbus]]\nname = {name:?}\nurl = {:?}\n{keys}\n", self.url)
    }
}
