//! Runs the ClickHouse engine behind a subset of its HTTP interface (clickhouse.py), with its own port and directory,
//! until dropped.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::ports::free_port;
use super::process::output_file;
use super::python::python;

/// Startup timeout.
const PATIENCE: Duration = Duration::from_secs(60);

/// A server that keeps its data across kills and restarts.
pub struct ClickHouse {
    dir: tempfile::TempDir,
    port: u16,
    server: Option<Child>,
}

impl ClickHouse {
    pub fn start() -> Self {
        let mut this = Self { dir: tempfile::tempdir().unwrap(), port: free_port(), server: None };
        this.restart();
        this
    }

    /// Returns a `[[sink]]` table for this server, to which keys can be appended.
    pub fn sink(&self) -> String {
        format!("\n[[sink]]\nkind = \"clickhouse\"\nurl = \"http://127.0.0.1:{}\"\n", self.port)
    }

    /// Starts it (again) and waits until it answers.
    pub fn restart(&mut self) {
        assert!(self.server.is_none(), "ClickHouse still runs");
        let script = &super::support_file("clickhouse.py");
        let mut command = Command::new(python());
        command.args([script, &self.port.to_string()]).arg(self.dir.path().join("data")).stdin(Stdio::null());
        let log = output_file(&self.dir.path().join("log"));
        self.server = Some(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
        let begun = Instant::now();
        while self.ask("select 1").is_err() {
            let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            assert!(begun.elapsed() < PATIENCE, "ClickHouse does not answer\n{log}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    pub fn kill9(&mut self) {
        if let Some(mut server) = self.server.take() {
            let _ = server.kill();
            let _ = server.wait();
        }
    }

    /// Runs `query` and returns its tab-separated result.
    pub fn sql(&self, query: &str) -> String {
        self.ask(query).unwrap_or_else(|e| panic!("{query}: {e}"))
    }

    /// Makes the server run `query` once, just before the next query that contains `text`.
    pub fn sql_before(&self, text: &str, query: &str) {
        let url = format!("http://127.0.0.1:{}/", self.port);
        ureq::post(url).query("before", text).query("query", query).send_empty().unwrap();
    }

    fn ask(&self, query: &str) -> Result<String, ureq::Error> {
        let url = format!("http://127.0.0.1:{}/", self.port);
        let text = ureq::post(url).query("query", query).send_empty()?.body_mut().read_to_string()?;
        Ok(text.trim_end().to_owned())
    }
}

impl Drop for ClickHouse {
    fn drop(&mut self) {
        self.kill9();
    }
}
