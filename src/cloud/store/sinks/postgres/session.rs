//! Blocking wrapper around one PostgreSQL connection.
//!
//! Architecture invariant: nothing outlives a transaction, because a pooler can give each transaction another server
//! session. So there are no session locks and no temporary tables. Settings are local to their transaction. Statements
//! have no name (`query_typed`), except for a `COPY`, whose statement is closed before its transaction ends.

use std::error::Error as _;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::future::{BoxFuture, try_join3};
use futures_util::{Future, FutureExt as _};
use tokio::runtime::Handle;
use tokio::task::JoinError;
use tokio::time::{Instant, sleep_until};
use tokio_postgres::config::ChannelBinding;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, Error, Row};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::certificate;
use tidegate_cloud_config::PostgresSink;
use tidegate_common::observe::diagnosis::Diagnosis;
use tidegate_common::security::tls::TlsError;
use tidegate_common::sys::tasks;

/// Timeout for connecting to one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Overall timeout for opening a connection, including all addresses, TLS and authentication.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Time without a TCP acknowledgment after which the database connection is considered dead.
///
/// On an idle connection, this equals three missed keepalive probes at 10-second intervals.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(30);

/// Lets the server detect a dead client within a minute, and not after two hours. Behind a pooler, these settings stay
/// on one of the pooler's own connections, where they do no harm.
const KEEPALIVES: &str = "set tcp_keepalives_idle = 30; set tcp_keepalives_interval = 10; set tcp_keepalives_count = 3";

/// Starts a transaction with its settings.
///
/// - `lock_timeout`: a longer table lock is reported in the status, and the commit is retried.
/// - `statement_timeout`: no statement runs indefinitely.
/// - `idle_in_transaction_session_timeout`: a paused process does not keep its rows locked.
/// - `synchronous_commit`: commits must be durable regardless of the server's default, because they are acknowledged to
///   Pulsar.
/// - Constraints are immediate, because a deferred violation could not be traced to a row.
pub const BEGIN: &str = "begin isolation level read committed; \
    set local lock_timeout = '10s'; \
    set local statement_timeout = '5min'; \
    set local idle_in_transaction_session_timeout = '30s'; \
    select set_config('synchronous_commit', 'on', true) where current_setting('synchronous_commit') = 'off'; \
    set constraints all immediate";

/// Client-side timeout for a response. It exceeds `statement_timeout`, so it only fires if the server is connected but
/// hung.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(330);

/// Time allowed for database work to finish during shutdown.
///
/// It must be shorter than the time that the Pulsar consumers wait for the last commit.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(8);

/// Maximum length in bytes of a password read from a file.
const PASSWORD_BYTES_MAX: usize = 4096;

#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    #[error("cannot read [[sink]] password_file {}: {reason}", path.display())]
    Password { path: PathBuf, reason: String },
    #[error("{0}; check ca_file in the [[sink]] section")]
    Trust(#[from] TlsError),
    #[error("{}", .0.cause)]
    Certificate(Diagnosis),
    /// An error from the server or from `tokio-postgres`.
    #[error("{}", error_text(.0))]
    Database(#[from] Error),
    #[error("the PostgreSQL server closed the connection")]
    Closed,
    #[error("the process is shutting down and PostgreSQL has not responded yet")]
    ShuttingDown,
    #[error("the PostgreSQL server did not respond within {} s", .0.as_secs())]
    Timeout(Duration),
}

/// A parameter of a statement, with its type.
pub type Parameter<'v> = (&'v (dyn ToSql + Sync), Type);

/// Future that performs the I/O of a connection until the connection closes.
type Driver = Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>;

/// A PostgreSQL connection with a blocking API. It must be discarded after any error.
pub struct DbSession {
    client: Client,
    // Polled only while a request is pending, because the server sends nothing important unprompted.
    driver: Driver,
    runtime: Handle,
    shutdown: ShutdownTimer,
}

/// Tracks the grace period that database work gets during shutdown.
struct ShutdownTimer {
    requested: CancellationToken,
    /// Time at which the shutdown request was first observed.
    since: OnceLock<Instant>,
}

impl ShutdownTimer {
    async fn after(&self, grace: Duration) {
        self.requested.cancelled().await;
        sleep_until(*self.since.get_or_init(Instant::now) + grace).await;
    }
}

/// Connects to the database. Reads the password and CA files on every call, so that rotated files take effect.
async fn connect(sink: &PostgresSink) -> Result<(Client, Driver), SessionError> {
    let mut config: Config = sink.url.parse()?;
    config.application_name("tidegate").connect_timeout(CONNECT_TIMEOUT).tcp_user_timeout(DEAD_PEER_TIMEOUT);
    config.keepalives_idle(DEAD_PEER_TIMEOUT / 3).keepalives_interval(DEAD_PEER_TIMEOUT / 3).keepalives_retries(3);
    if let Some(password) = password(sink)? {
        config.password(password);
    }
    // Channel binding fails behind a proxy that ends TLS, and the server's certificate and name are verified anyway. So
    // it is used only if the URL requires it.
    if config.get_channel_binding() == ChannelBinding::Prefer {
        config.channel_binding(ChannelBinding::Disable);
    }
    let ca_file = sink.ca_file.as_deref();
    let tls = MakeRustlsConnect::new(certificate::client(ca_file)?);
    let connected = tokio::time::timeout(OPEN_TIMEOUT, config.connect(tls)).await;
    let (client, connection) = connected.map_err(|_| SessionError::Timeout(OPEN_TIMEOUT))?.map_err(|error| {
        certificate::diagnose(&error, ca_file).map_or(SessionError::Database(error), SessionError::Certificate)
    })?;
    Ok((client, Box::pin(connection)))
}

/// Runs one statement in a transaction of its own, in one round trip. If the statement fails, the transaction is rolled
/// back, and the connection stays usable.
pub async fn query(client: &Client, statement: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, Error> {
    // The client sends requests in the order in which they are first polled.
    let begin = client.batch_execute(BEGIN);
    let rows = client.query_typed(statement, parameters);
    let commit = client.batch_execute("commit");
    let ((), rows, ()) = try_join3(begin, rows, commit).await?;
    Ok(rows)
}

/// Checks that the database accepts a connection and a transaction.
pub async fn check(sink: &PostgresSink) -> Result<(), SessionError> {
    let (client, mut driver) = connect(sink).await?;
    let never = ShutdownTimer { requested: CancellationToken::new(), since: OnceLock::new() };
    // A pooler in statement mode objects only to a transaction that outlasts its request.
    let transaction = async {
        client.batch_execute(BEGIN).await?;
        client.batch_execute("commit").await
    };
    drive(&mut driver, &never, SHUTDOWN_GRACE, transaction).await
}

impl DbSession {
    /// Connects, blocking the calling thread.
    pub fn open(sink: &PostgresSink, runtime: &Handle, stopping: &CancellationToken) -> Result<Self, SessionError> {
        let (client, driver) = runtime.block_on(async {
            tokio::select! {
                connected = connect(sink) => connected,
                () = stopping.cancelled() => Err(SessionError::ShuttingDown),
            }
        })?;
        let shutdown = ShutdownTimer { requested: stopping.clone(), since: OnceLock::new() };
        let mut session = Self { client, driver, runtime: runtime.clone(), shutdown };
        session.wait(async |client| client.batch_execute(KEEPALIVES).await)?;
        Ok(session)
    }

    /// Runs `work` on the connection and blocks until it completes.
    pub fn wait<T>(&mut self, work: impl AsyncFnOnce(&Client) -> Result<T, Error>) -> Result<T, SessionError> {
        self.wait_with_grace(SHUTDOWN_GRACE, work)
    }

    /// Like [`DbSession::wait`], but with `grace` as the grace period during shutdown.
    pub fn wait_with_grace<T>(
        &mut self,
        grace: Duration,
        work: impl AsyncFnOnce(&Client) -> Result<T, Error>,
    ) -> Result<T, SessionError> {
        let Self { client, driver, runtime, shutdown } = self;
        runtime.block_on(drive(driver, shutdown, grace, work(client)))
    }

    /// Runs `work` in a background task that owns the connection. Call [`RunningQuery::wait`] to get the connection
    /// back.
    pub fn spawn<T: Send + 'static>(
        mut self,
        work: impl for<'c> FnOnce(&'c Client) -> BoxFuture<'c, Result<T, Error>> + Send + 'static,
    ) -> RunningQuery<T> {
        let runtime = self.runtime.clone();
        let task = tasks::spawn_for_result(&runtime, async move {
            let Self { client, driver, shutdown, .. } = &mut self;
            let done = drive(driver, shutdown, SHUTDOWN_GRACE, work(client)).await?;
            Ok((self, done))
        });
        RunningQuery { task, result: None, runtime }
    }
}

type QueryResult<T> = Result<(DbSession, T), SessionError>;

/// Background work that owns the session. Dropping it aborts the work and closes the connection.
pub struct RunningQuery<T> {
    task: AbortOnDropHandle<QueryResult<T>>,
    /// Result saved by [`RunningQuery::finished`], because the task yields it only once.
    result: Option<Result<QueryResult<T>, JoinError>>,
    runtime: Handle,
}

impl<T> RunningQuery<T> {
    pub fn is_finished(&self) -> bool {
        self.task.is_finished()
    }

    /// Waits until the work has finished. Cancel safe.
    pub async fn finished(&mut self) {
        if self.result.is_none() {
            self.result = Some((&mut self.task).await);
        }
    }

    /// Blocks until the work has finished, and returns the session with the result.
    pub fn wait(self) -> QueryResult<T> {
        let Self { task, result, runtime } = self;
        match result.unwrap_or_else(|| runtime.block_on(task)) {
            Ok(done) => done,
            Err(e) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
            Err(_) => Err(SessionError::ShuttingDown),
        }
    }
}

/// Awaits `work` while driving the connection. `grace` is the grace period during shutdown.
async fn drive<T>(
    driver: &mut Driver,
    ending: &ShutdownTimer,
    grace: Duration,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, SessionError> {
    let mut work = pin!(work);
    tokio::select! {
        biased;
        done = &mut work => Ok(done?),
        ended = driver => match work.now_or_never() {
            // A pooler sends its reason and closes the connection at once.
            Some(Err(reason)) if reason.as_db_error().is_some() => Err(reason.into()),
            // `work` would only report a closed connection, whereas the driver knows the cause.
            _ => Err(ended.err().map_or(SessionError::Closed, SessionError::Database)),
        },
        () = tokio::time::sleep(RESPONSE_TIMEOUT) => Err(SessionError::Timeout(RESPONSE_TIMEOUT)),
        () = ending.after(grace) => Err(SessionError::ShuttingDown),
    }
}

/// Reads the password from `password_file`, or else from the standard `PGPASSWORD` variable.
fn password(sink: &PostgresSink) -> Result<Option<String>, SessionError> {
    let Some(path) = &sink.password_file else { return Ok(std::env::var("PGPASSWORD").ok().filter(|p| !p.is_empty())) };
    let failed = |reason: String| SessionError::Password { path: path.clone(), reason };
    let text = std::fs::read_to_string(path).map_err(|e| failed(e.to_string()))?;
    match text.trim_end_matches(['\r', '\n']) {
        password if password.is_empty() || password.len() > PASSWORD_BYTES_MAX || password.contains('\n') => {
            Err(failed(format!(
                "the file must contain only the password, on one line of at most {PASSWORD_BYTES_MAX} bytes"
            )))
        }
        password => Ok(Some(password.to_owned())),
    }
}

/// Formats a PostgreSQL error on one line, with its detail, hint and SQLSTATE.
pub fn error_text(error: &Error) -> String {
    let Some(db_error) = error.as_db_error() else {
        // `tokio-postgres` leaves the cause out of its own message.
        return error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"));
    };
    let more = [db_error.detail(), db_error.hint()].into_iter().flatten();
    let all: Vec<&str> = std::iter::once(db_error.message()).chain(more).collect();
    format!("{} ({})", all.join("; ").replace('\n', " "), db_error.code().code())
}
