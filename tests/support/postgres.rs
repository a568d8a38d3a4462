//! Runs a real PostgreSQL with its own port and directory until dropped.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::certificates::certificates;
use super::ports::free_port;
use super::process::output_file;

/// Timeout for a start or a stop.
const PATIENCE: Duration = Duration::from_secs(60);

/// A PostgreSQL server that keeps its data across restarts.
pub struct Postgres {
    dir: tempfile::TempDir,
    port: u16,
    programs: PathBuf,
    /// User and group ID to run as, because PostgreSQL refuses to run as root.
    user: Option<(u32, u32)>,
    setting: &'static str,
    tls: [PathBuf; 3],
    server: Option<Child>,
}

pub const PASSWORD: &str = "s3cret";
/// [`PASSWORD`] as the server keeps it, with 16 iterations. The usual 4,096 slow down each connection of a debug build.
const VERIFIER: &str = "SCRAM-SHA-256$16:dGlkZWdhdGUtdGVzdGluZw==$\
    cvb1sP8GFn2i7CgmAlZwZJsHtj34BgPwajUnfELzqx0=:9fspgNnWRtEoDIhLpVWf1jV5uO80khweDiF7BJxelIo=";

/// Returns the newest PostgreSQL's binary directory; Debian has one per version.
fn programs() -> PathBuf {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten().map(|v| v.path().join("bin"));
    let newest = versions.filter(|bin| bin.join("initdb").exists()).max();
    newest.expect("no PostgreSQL in /usr/lib/postgresql: install the Debian package postgresql")
}

/// Returns the IDs of the package's `postgres` user if the test runs as root.
fn user(dir: &Path) -> Option<(u32, u32)> {
    if fs::metadata(dir).unwrap().uid() != 0 {
        return None;
    }
    let users = fs::read_to_string("/etc/passwd").unwrap();
    let line = users.lines().find(|line| line.starts_with("postgres:")).expect("a user called postgres");
    let ids: Vec<u32> = line.split(':').skip(2).take(2).map(|id| id.parse().unwrap()).collect();
    Some((ids[0], ids[1]))
}

impl Postgres {
    /// Starts a server with a database and owner named tidegate. TLS is optional.
    pub fn start() -> Self {
        // Tests kill processes, not the machine, so unsynced writes survive.
        Self::start_with("fsync=off")
    }

    /// Starts a server with one postgresql.conf setting.
    pub fn start_with(setting: &'static str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let user = user(dir.path());
        let tls = certificates(dir.path(), &["localhost"]);
        fs::set_permissions(&tls[1], fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(dir.path().join("password"), PASSWORD).unwrap();
        if let Some((uid, gid)) = user {
            for path in [dir.path(), &tls[0], &tls[1]] {
                chown(path, Some(uid), Some(gid)).unwrap();
            }
        }
        let mut postgres = Self { dir, port: free_port(), programs: programs(), user, setting, tls, server: None };
        copy(&postgres.template(), &postgres.dir.path().join("data"));
        postgres.restart();
        postgres
    }

    /// Returns a new server's data directory. The first test creates it for all others, because `initdb` is slow.
    fn template(&self) -> PathBuf {
        let version = self.programs.parent().unwrap().file_name().unwrap();
        let template = super::scratch_dir().join(format!("postgres-{}", version.display()));
        let lock = fs::File::create(template.with_extension("lock")).unwrap();
        lock.lock().unwrap();
        if template.exists() {
            return template;
        }
        let path = |name| self.dir.path().join(name);
        fs::write(path("verifier"), VERIFIER).unwrap();
        let init = ["--auth=scram-sha-256", "--no-sync", "--encoding=UTF8", "--locale=C", "--username=tidegate"];
        succeed(self.command("initdb").args(init).args(["--pwfile=verifier", "-D", "new"]));
        fs::write(path("create.sql"), "create database tidegate\n").unwrap();
        let statement = fs::File::open(path("create.sql")).unwrap();
        succeed(self.command("postgres").args(["--single", "-F", "-D", "new", "postgres"]).stdin(statement));
        let unfinished = template.with_extension("new");
        copy(&path("new"), &unfinished);
        fs::rename(unfinished, &template).unwrap();
        template
    }

    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command
            .current_dir(self.dir.path())
            .env("PGPASSWORD", PASSWORD)
            .env("PGSSLMODE", "disable")
            .stdin(Stdio::null());
        if let Some((uid, gid)) = self.user {
            command.uid(uid).gid(gid);
        }
        command
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns a `[[sink]]` table for this server, to which keys can be appended.
    pub fn sink(&self) -> String {
        let (port, password) = (self.port, self.dir.path().join("password"));
        format!(
            "\n[[sink]]\nkind = \"postgres\"\nurl = \"postgres://tidegate@127.0.0.1:{port}/tidegate\"\npassword_file = {password:?}\n"
        )
    }

    /// Returns the connection URL, including the password.
    pub fn url(&self) -> String {
        format!("postgres://tidegate:{PASSWORD}@127.0.0.1:{}/tidegate", self.port)
    }

    /// Returns a `[[sink]]` table that requires TLS.
    pub fn sink_with_tls(&self) -> String {
        let sink = self.sink().replace("127.0.0.1", "localhost").replace("/tidegate\"", "/tidegate?sslmode=require\"");
        format!("{sink}ca_file = {:?}\n", self.tls[2])
    }

    /// Starts it (again) and waits until it answers.
    pub fn restart(&mut self) {
        assert!(self.server.is_none(), "PostgreSQL still runs");
        let log = output_file(&self.dir.path().join(format!("{}.log", free_port())));
        let [certificate, key, _] = &self.tls;
        let (certificate, key) =
            (format!("ssl_cert_file={}", certificate.display()), format!("ssl_key_file={}", key.display()));
        let settings =
            [self.setting, "listen_addresses=localhost", "unix_socket_directories=", "ssl=on", &certificate, &key];
        let mut command = self.command("postgres");
        command.arg("-D").arg(self.dir.path().join("data")).args(["-p", &self.port.to_string()]);
        settings.iter().for_each(|setting| _ = command.args(["-c", setting]));
        self.server = Some(command.stdout(Stdio::null()).stderr(log).spawn().unwrap());
        let end = Instant::now() + PATIENCE;
        let ready =
            || self.command("pg_isready").args(["-q", "-h", "127.0.0.1", "-p", &self.port.to_string()]).status();
        while !ready().unwrap().success() {
            assert!(Instant::now() < end, "PostgreSQL does not answer\n{}", self.log());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Restarts the server with the certificate chain and the key in these files.
    pub fn restart_with_certificate(&mut self, certificate: &Path, key: &Path) {
        self.crash();
        // Unlike a copy, this keeps the owner and the permissions that the server demands.
        fs::write(&self.tls[0], fs::read(certificate).unwrap()).unwrap();
        fs::write(&self.tls[1], fs::read(key).unwrap()).unwrap();
        self.restart();
    }

    /// Sends SIGQUIT, which makes PostgreSQL exit immediately, as in a crash.
    pub fn crash(&mut self) {
        let mut server = self.server.take().expect("a running PostgreSQL");
        let _ = Command::new("kill").args(["-QUIT", &server.id().to_string()]).status();
        let end = Instant::now() + PATIENCE;
        while server.try_wait().unwrap().is_none() {
            assert!(Instant::now() < end, "PostgreSQL does not end\n{}", self.log());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Runs `query` with psql and returns its `|`-separated result.
    pub fn sql(&self, query: &str) -> String {
        let place = ["-h", "127.0.0.1", "-p", &self.port.to_string(), "-U", "tidegate", "-d", "tidegate"];
        let out =
            self.command("psql").args(place).args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-c", query]).output().unwrap();
        assert!(out.status.success(), "{query}: {}\n{}", String::from_utf8_lossy(&out.stderr), self.log());
        String::from_utf8(out.stdout).unwrap().trim_end().to_owned()
    }

    fn log(&self) -> String {
        let files = fs::read_dir(self.dir.path()).unwrap().flatten();
        let logs = files.filter(|file| file.path().extension().is_some_and(|e| e == "log"));
        logs.map(|file| fs::read_to_string(file.path()).unwrap_or_default()).collect()
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        if self.server.is_some() {
            self.crash();
        }
    }
}

/// Copies a directory with its owner and permissions.
fn copy(from: &Path, to: &Path) {
    succeed(Command::new("cp").args(["--archive", "--no-target-directory"]).args([from, to]));
}

fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}
