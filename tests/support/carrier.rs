//! A site behind a mobile carrier that works on packets. `carrier.py` has the settings.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};

use super::process::Running;

/// The name of the server. A site's DNS knows it, and the center's does not.
pub const SERVER_NAME: &str = "hub.example.com";

/// Ends when dropped. The test must have a network namespace of its own, which stands for the center.
pub struct Carrier {
    process: Running,
    answers: BufReader<ChildStdout>,
}

impl Carrier {
    /// Starts the carrier of site `number` with `settings`, such as `mtu=1430 round_trip_ms=4000`.
    pub fn start(number: u64, settings: &str) -> Self {
        let mut command = Command::new("python3");
        command.args(["-c", include_str!("carrier.py"), &number.to_string()]).args(settings.split_whitespace());
        let mut process = Running(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        let answers = BufReader::new(process.0.stdout.take().unwrap());
        let mut carrier = Self { process, answers };
        carrier.await_answer();
        carrier
    }

    /// Changes settings, which apply to the next packet.
    pub fn set(&mut self, settings: &str) {
        writeln!(self.process.0.stdin.as_mut().unwrap(), "{settings}").unwrap();
        self.await_answer();
    }

    /// Writes a script into `dir` that runs `program` at the site, and returns its path.
    pub fn wrap(&self, program: &Path, dir: &Path) -> PathBuf {
        let script = dir.join(program.file_name().unwrap());
        let enter = format!("nsenter --target {} --net --mount", self.process.0.id());
        // A file that this process had open for writing could be busy, because another thread may fork meanwhile.
        let text = format!("#!/bin/sh\nexec {enter} {} \"$@\"", program.display());
        let written = Command::new("sh").args(["-c", "echo \"$0\" >\"$1\"", &text]).arg(&script).status();
        assert!(written.unwrap().success());
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
        script
    }

    fn await_answer(&mut self) {
        assert_ne!(self.answers.read_line(&mut String::new()).unwrap(), 0, "the carrier has ended");
    }
}
