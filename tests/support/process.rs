//! Runs the built binary as a child process with its own ports and directories, and kills it on drop.

use std::fs::{self, File, OpenOptions};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::ports::free_port;
use super::web;
use tidegate_common::sys::run::SUPERVISED_VARIABLE;

/// Returns `TIDEGATE_TEST_BINARY` if set, otherwise `built`. The variable can name a release build, or a script that
/// runs a cross build in an emulator.
pub fn program(built: &Path) -> PathBuf {
    std::env::var_os("TIDEGATE_TEST_BINARY").map_or_else(|| built.to_owned(), PathBuf::from)
}

/// Returns the pause before the next look at something that has been awaited since `begun`. It grows with the wait,
/// because each look takes processor time from what is awaited.
pub fn pause_since(begun: Instant) -> Duration {
    (begun.elapsed() / 20).clamp(Duration::from_millis(20), Duration::from_millis(200))
}

/// A child process that is killed when dropped.
pub struct Running(pub Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Kills `process`. A release that it supervises dies a moment later. Waits for both, as systemd does.
fn kill_and_wait(mut process: Child) {
    let release = supervised_by(process.id());
    let _ = process.kill();
    let _ = process.wait();
    let killed = Instant::now();
    while release.is_some_and(|pid| !has_ended(pid)) {
        assert!(killed.elapsed() < Duration::from_secs(60), "the release has outlived its supervisor");
        std::thread::sleep(pause_since(killed));
    }
}

/// Returns the ID of the process that runs a release for `supervisor`.
fn supervised_by(supervisor: u32) -> Option<u32> {
    let children = fs::read_to_string(format!("/proc/{supervisor}/task/{supervisor}/children")).ok()?;
    let variable = format!("{SUPERVISED_VARIABLE}={supervisor}");
    children.split_whitespace().flat_map(str::parse).find(|child| {
        let environment = fs::read(format!("/proc/{child}/environ")).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|entry| entry == variable.as_bytes())
    })
}

/// A process is a zombie once its first thread has ended, but it keeps its files until the last one has.
fn has_ended(pid: u32) -> bool {
    let Ok(status) = fs::read_to_string(format!("/proc/{pid}/status")) else { return true };
    status.contains("State:\tZ") && status.contains("Threads:\t1\n")
}

/// A Tidegate process that can be killed and started again with the same configuration.
pub struct Tidegate {
    binary: PathBuf,
    mode: &'static str,
    config: PathBuf,
    log: PathBuf,
    http: SocketAddr,
    child: Option<Child>,
    /// Environment variables for later restarts.
    pub env: Vec<(&'static str, &'static str)>,
}

impl Tidegate {
    /// Writes `config` (TOML without its `[http]` section) to `dir/<mode>.toml` and starts the process.
    pub fn start(binary: &Path, mode: &'static str, dir: &Path, config: &str) -> Self {
        let (path, http) = Self::write_config(mode, dir, config);
        Self::start_with_file(binary, mode, path, http)
    }

    /// Writes the file as for [`Self::start`], and returns its path and HTTP address.
    pub fn write_config(mode: &str, dir: &Path, config: &str) -> (PathBuf, SocketAddr) {
        fs::create_dir_all(dir).expect("test directory");
        let http = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let path = dir.join(format!("{mode}.toml"));
        // Turn MQTT off unless the test configures it, so that tests do not compete for port 1883.
        let mqtt = if mode == "edge" && !config.contains("[mqtt]") { "[mqtt]\nlisten = \"off\"\n\n" } else { "" };
        let needs_dir = mode == "cloud" && !config.contains("[cloud]");
        let cloud =
            if needs_dir { format!("[cloud]\ndata_dir = {:?}\n\n", dir.join("cloud-data")) } else { String::new() };
        fs::write(&path, format!("{mqtt}{cloud}[http]\nlisten = \"{http}\"\n\n{config}"))
            .expect("write the configuration");
        (path, http)
    }

    /// Starts the process with a complete configuration file, which makes it reachable at `http`.
    pub fn start_with_file(binary: &Path, mode: &'static str, config: PathBuf, http: SocketAddr) -> Self {
        let mut process = Self::prepare(binary, mode, config, http);
        process.restart();
        process
    }

    pub fn binary(&self) -> &Path {
        &self.binary
    }

    /// Replaces the program for later starts, as a new package does.
    pub fn install(&mut self, binary: &Path) {
        self.binary = program(binary);
    }

    /// Like [`Self::start_with_file`], but leaves the first start to [`Self::restart`].
    pub fn prepare(binary: &Path, mode: &'static str, config: PathBuf, http: SocketAddr) -> Self {
        let log = config.with_file_name(format!("{mode}.log"));
        Self { binary: program(binary), mode, config, log, http, child: None, env: Vec::new() }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.http)
    }

    /// Returns the configuration path, for `--config`.
    pub fn config(&self) -> &str {
        self.config.to_str().unwrap()
    }

    /// Reads the local token file. Returns an empty string if the process has not written it yet.
    pub fn token(&self) -> String {
        let text = fs::read_to_string(&self.config).unwrap();
        let dir = text
            .split("data_dir = ")
            .nth(1)
            .and_then(|rest| rest.lines().next())
            .expect("a configuration of the tests");
        let dir: PathBuf = serde_json::from_str(dir).unwrap();
        fs::read_to_string(dir.join("local.token")).unwrap_or_default().trim().to_owned()
    }

    /// The value of the header `authorization` with that token.
    pub fn bearer(&self) -> String {
        format!("Bearer {}", self.token())
    }

    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    pub fn resident_bytes(&self) -> u64 {
        self.memory("VmRSS:")
    }

    /// Returns the resident anonymous memory, which excludes the fluctuating pages of program code.
    pub fn own_bytes(&self) -> u64 {
        self.memory("RssAnon:")
    }

    fn memory(&self, name: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid().unwrap())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.split_whitespace().next().unwrap().parse::<u64>().unwrap() << 10
    }

    /// Starts it (again); does not wait until it answers.
    pub fn restart(&mut self) {
        self.restart_with(&[]);
    }

    /// Restarts the process with additional arguments for this run only.
    pub fn restart_with(&mut self, arguments: &[&str]) {
        assert!(self.child.is_none(), "{} still runs", self.mode);
        let log = OpenOptions::new().create(true).append(true).open(&self.log).expect("log file");
        let child = Command::new(&self.binary)
            .arg(self.mode)
            .args((self.mode == "broker").then_some("run"))
            .arg("--config")
            .arg(&self.config)
            .args(arguments)
            // No test needs this machine's CA certificates, and a debug build is slow to parse them.
            .env("SSL_CERT_FILE", "/dev/null")
            .env_remove("SSL_CERT_DIR")
            .envs(self.env.iter().copied())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("log file"))
            .stderr(log)
            .spawn()
            .unwrap_or_else(|e| panic!("cannot start {}: {e}", self.binary.display()));
        self.child = Some(child);
    }

    /// Sends SIGKILL, and returns once the ports and file locks are free.
    pub fn kill9(&mut self) {
        if let Some(child) = self.child.take() {
            kill_and_wait(child);
        }
    }

    /// Sends a signal by name, such as STOP.
    pub fn signal(&self, name: &str) {
        let pid = self.pid().unwrap().to_string();
        assert!(Command::new("kill").args([&format!("-{name}"), &pid]).status().unwrap().success());
    }

    /// SIGTERM; waits at most `bound`. The exit code, or `None` when it had to be killed.
    pub fn terminate(&mut self, bound: Duration) -> Option<i32> {
        let mut child = self.child.take()?;
        let _ = Command::new("kill").args(["-TERM", &child.id().to_string()]).status();
        let end = Instant::now() + bound;
        while Instant::now() < end {
            if let Ok(Some(status)) = child.try_wait() {
                return status.code();
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        kill_and_wait(child);
        None
    }

    /// The exit code if it has ended by itself.
    pub fn exited(&mut self) -> Option<i32> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.child = None;
        Some(status.code().unwrap_or(-1))
    }

    /// GET `path` as JSON; `None` when it does not answer with 200.
    pub fn get(&self, path: &str) -> Option<serde_json::Value> {
        let agent: ureq::Agent = web::config().timeout_global(Some(Duration::from_secs(20))).build().into();
        agent.get(format!("{}{path}", self.url())).call().ok()?.body_mut().read_json().ok()
    }

    pub fn metrics(&self) -> String {
        web::get(format!("{}/metrics", self.url())).call().unwrap().body_mut().read_to_string().unwrap()
    }

    /// Returns the value of the metrics line that starts with `line`.
    pub fn metric(&self, line: &str) -> f64 {
        let text = self.metrics();
        let found = text.lines().find_map(|l| l.strip_prefix(line)?.strip_prefix(' ')?.parse().ok());
        found.unwrap_or_else(|| panic!("no line {line:?} in\n{text}"))
    }

    /// Waits until that metric has the value `wanted`. A process may count something after it has answered.
    pub fn wait_metric(&self, line: &str, wanted: f64) {
        let begun = Instant::now();
        while self.metric(line) != wanted {
            assert!(begun.elapsed() < Duration::from_secs(60), "{line} is {}, not {wanted}", self.metric(line));
            std::thread::sleep(pause_since(begun));
        }
    }

    /// Waits until GET /readyz answers 200. Panics with the log's tail after `bound`.
    pub fn wait_ready(&mut self, bound: Duration) {
        let url = format!("{}/readyz", self.url());
        self.wait_for("to become ready", bound, |_| web::get(&url).call().is_ok());
    }

    /// Waits until no lane has a backlog.
    pub fn wait_drained(&mut self, bound: Duration) {
        self.wait_for("to drain", bound, |p| p.backlog() == Some(0));
    }

    /// Events on disk and not confirmed, over all lanes; `None` when it does not answer.
    pub fn backlog(&self) -> Option<u64> {
        let status = self.get("/v1/status")?;
        status["lanes"].as_array()?.iter().map(|l| l["backlog_events"].as_u64()).sum()
    }

    /// Polls `done` every 20 to 200 ms; panics with the log's tail after `bound` or when the process ends.
    pub fn wait_for(&mut self, what: &str, bound: Duration, done: impl Fn(&Self) -> bool) {
        let begun = Instant::now();
        while !done(self) {
            if let Some(code) = self.exited() {
                panic!("{} ended with code {code} while waiting for it {what}\n{}", self.mode, self.log_tail());
            }
            assert!(begun.elapsed() < bound, "{bound:?} passed waiting for {} {what}\n{}", self.mode, self.log_tail());
            std::thread::sleep(pause_since(begun));
        }
    }

    pub fn log_tail(&self) -> String {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }

    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Tidegate {
    fn drop(&mut self) {
        self.kill9();
    }
}

/// Runs a command of the binary to its end: exit code, standard output, standard error.
pub fn run(binary: &Path, args: &[&str]) -> (i32, String, String) {
    run_with_env(binary, &[], args)
}

/// Like [`run`], for an operator whose saved login is in `config_home`.
pub fn run_as(binary: &Path, config_home: &Path, args: &[&str]) -> (i32, String, String) {
    run_with_env(binary, &[("XDG_CONFIG_HOME", config_home.to_str().unwrap())], args)
}

/// Like [`run`], with further environment variables.
pub fn run_with_env(binary: &Path, env: &[(&str, &str)], args: &[&str]) -> (i32, String, String) {
    let mut command = Command::new(program(binary));
    // No login of the developer can be in this directory.
    command.args(args).env("XDG_CONFIG_HOME", "/dev/null").envs(env.iter().copied());
    let out = command.stdin(Stdio::null()).output().expect("run tidegate");
    (
        out.status.code().unwrap_or(-1),
        String::from_utf8_lossy(&out.stdout).into_owned(),
        String::from_utf8_lossy(&out.stderr).into_owned(),
    )
}

/// Returns a release that names `version`, and runs the shell commands `before`, and then the gateway.
pub fn release_script(version: &str, before: &str) -> String {
    let real = program(super::binary()).display().to_string();
    format!("#!/bin/sh\n[ \"$1\" = --version ] && echo tidegate {version} && exit\n{before}\nexec {real} \"$@\"\n")
}

/// Opens an empty file for a child's output.
pub fn output_file(path: &Path) -> File {
    File::create(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}
