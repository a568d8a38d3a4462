//! Runs a standalone Pulsar through deploy/pulsar/pulsar.sh.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use super::super::ports::free_port;
use super::{ADMIN_TOKEN_FILE, Options, Ports, Server, version};

/// Exit code of pulsar.sh when a retry may succeed (EX_TEMPFAIL).
const NOT_READY: i32 = 75;

/// A start takes 15 s, but has taken more than two minutes beside other tests and builds.
const PATIENCE: &str = "--wait=300";

pub struct Pulsar {
    name: String,
    dir: PathBuf,
}

impl Pulsar {
    pub(super) fn start(name: &str, dir: &Path, ports: Ports, options: &Options) -> Self {
        let mut arguments = vec![
            "--quick".to_owned(),
            PATIENCE.to_owned(),
            format!("--port={}", ports.service),
            format!("--web-port={}", ports.admin),
            format!("--bookie-port={}", free_port()),
        ];
        arguments.extend(version().map(|version| format!("--version={version}")));
        arguments.extend(options.heap.map(|heap| format!("--heap={heap}")));
        if let Some([certificate, key, ca]) = &options.tls {
            arguments.extend([
                format!("--tls-port={}", ports.tls_service),
                format!("--tls-web-port={}", ports.tls_admin),
                format!("--tls-cert={}", certificate.display()),
                format!("--tls-key={}", key.display()),
                format!("--tls-ca={}", ca.display()),
            ]);
        }
        if options.admin_token.is_some() {
            arguments.push(format!("--admin-token={}", dir.join(ADMIN_TOKEN_FILE).display()));
        }
        if let Some(port) = ports.advertised {
            // A broker refuses to have both an advertised address and listeners.
            arguments.extend([
                "--conf=advertisedAddress=".to_owned(),
                "--conf=internalListenerName=proxy".to_owned(),
                format!("--conf=advertisedListeners=proxy:pulsar://127.0.0.1:{port}"),
            ]);
        }
        arguments.extend(options.conf.iter().map(|conf| format!("--conf={conf}")));
        let pulsar = Self { name: name.to_owned(), dir: dir.to_owned() };
        pulsar.script("start", &arguments);
        pulsar
    }

    fn script(&self, command: &str, arguments: &[String]) {
        let Output { status, stdout, stderr } =
            self.command(command, arguments).unwrap_or_else(|e| panic!("deploy/pulsar/pulsar.sh: {e}"));
        assert!(
            status.success(),
            "pulsar.sh {command}: {status}\n{}{}",
            String::from_utf8_lossy(&stdout),
            String::from_utf8_lossy(&stderr)
        );
    }

    fn command(&self, command: &str, arguments: &[String]) -> std::io::Result<Output> {
        let script = super::super::repository().join("deploy/pulsar/pulsar.sh");
        Command::new(script).arg(command).args(["--name", &self.name, "--dir"]).arg(&self.dir).args(arguments).output()
    }
}

impl Server for Pulsar {
    fn pid(&self) -> u32 {
        std::fs::read_to_string(self.dir.join("pid")).unwrap().trim().parse().unwrap()
    }

    fn kill9(&self) {
        self.script("kill", &[]);
    }

    fn stop(&self) {
        self.script("stop", &[]);
    }

    /// On a busy machine, Pulsar 4.0.7 sometimes does not become ready after a kill. pulsar.sh then kills it, and this
    /// function tries once more.
    fn restart(&self) {
        let first = self.command("start", &[PATIENCE.to_owned()]).unwrap();
        if first.status.code() == Some(NOT_READY) {
            println!(
                "the broker did not come back, and is started once more: {}",
                String::from_utf8_lossy(&first.stderr)
            );
            self.script("start", &[PATIENCE.to_owned()]);
        } else {
            assert!(first.status.success(), "pulsar.sh start: {}", String::from_utf8_lossy(&first.stderr));
        }
    }
}

impl Drop for Pulsar {
    fn drop(&mut self) {
        let _ = self.command("kill", &[]);
    }
}
