//! Runs a real PgBouncer in front of a [`Postgres`], with its own port and directory, until dropped.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use super::ports::free_port;
use super::postgres::{PASSWORD, Postgres};
use super::process::{Running, output_file};

/// Timeout for a start.
const PATIENCE: Duration = Duration::from_secs(60);

pub struct PgBouncer {
    _server: Running,
    _dir: tempfile::TempDir,
    sink: String,
    url: String,
}

impl PgBouncer {
    /// Starts a pool with PgBouncer's `pool_mode`. Its two connections take turns, so a client rarely gets the same one
    /// twice in a row.
    pub fn start(database: &Postgres, mode: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let (users, config, log) = (dir.path().join("users"), dir.path().join("ini"), dir.path().join("log"));
        let port = free_port();
        fs::write(&users, format!("\"tidegate\" \"{PASSWORD}\"\n")).unwrap();
        let ini = format!(
            "[databases]\ntidegate = host=127.0.0.1 port={}\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
             auth_type = scram-sha-256\nauth_file = {}\n\
             pool_mode = {mode}\ndefault_pool_size = 2\nmin_pool_size = 2\nserver_round_robin = 1\n",
            database.port(),
            users.display()
        );
        fs::write(&config, ini).unwrap();
        // An absolute path replaces PostgreSQL's directory. PgBouncer also refuses to run as root.
        let server = database.command("/usr/sbin/pgbouncer").arg(config).stderr(output_file(&log)).spawn();
        let server = Running(server.expect("the Debian package pgbouncer"));
        let begun = Instant::now();
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            assert!(begun.elapsed() < PATIENCE, "PgBouncer does not answer\n{}", fs::read_to_string(&log).unwrap());
            std::thread::sleep(Duration::from_millis(50));
        }
        let pooled = |text: String| text.replace(&format!(":{}/", database.port()), &format!(":{port}/"));
        Self { _server: server, _dir: dir, sink: pooled(database.sink()), url: pooled(database.url()) }
    }

    /// Returns a `[[sink]]` table for this pool, to which keys can be appended.
    pub fn sink(&self) -> String {
        self.sink.clone()
    }

    /// Returns the connection URL, including the password.
    pub fn url(&self) -> String {
        self.url.clone()
    }
}
