//! Stores events in a PostgreSQL table.
//!
//! A commit is one transaction that copies the rows, skipping keys that already exist, and writes the lane's
//! checkpoint. Each event is therefore stored exactly once, even if this process or the database crashes. If the
//! response to a commit is lost, the checkpoint shows at the next start whether it succeeded. The next batch is built
//! while the database processes a commit.
//!
//! Processes share a lane through the versions of its checkpoint's rows (`shared`). An advisory lock keeps out those
//! that read the same subscription from another Pulsar cluster.

mod commit;
mod queries;
mod rows;
mod schema;
mod session;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use self::commit::{CheckpointRows, Committer};
use self::rows::Rows;
use self::schema::{NewerSchemaError, Statements};
use self::session::{DbSession, RunningQuery, SessionError};
use super::shared::SharedCheckpoint;
use super::{CommitStats, Event, LaneSink, OpenOutcome, SinkError};
use crate::audit::SnapshotError;
use crate::store::checkpoint::Checkpoint;
use tidegate_common::sys::random;
use tidegate_config::cloud::{PostgresSink, Pulsar};

pub use self::queries::{RowSelection, expire, scan};

/// Number of attempts to lock a lane before its audit is read for display, and the pause after each.
const LOCK_ATTEMPTS: u32 = 20;
const LOCK_PAUSE: Duration = Duration::from_millis(500);

/// A paused process must not keep the rows of its transaction locked. No timeout of PostgreSQL 15 applies while a `COPY`
/// waits for its client, so a writer that starts ends such sessions.
const WRITER_SETTINGS: &str = "set idle_in_transaction_session_timeout = '30s'; \
    select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'tidegate' \
    and usename = current_user and datname = current_database() and state = 'active' and wait_event = 'ClientRead' \
    and query like 'copy %' and query_start < now() - interval '30s'";

#[derive(Debug, thiserror::Error)]
pub enum PostgresError {
    /// The database is unreachable or returned an error.
    #[error("PostgreSQL at {url}: {action}: {source}; {} (nothing is lost because Pulsar keeps the events until a \
         retry succeeds)", remedy(.source))]
    Failed { url: String, action: &'static str, source: Box<SessionError> },
    #[error(
        "the database {url} has the encoding {encoding}, which cannot represent every event; create one with `create \
         database … encoding 'UTF8' template template0` and set url to it"
    )]
    Encoding { url: String, encoding: String },
    #[error("table {table} in {url} was created by a newer Tidegate (schema version {version}); upgrade Tidegate")]
    NewerSchema { url: String, table: String, version: i32 },
    #[error(
        "PostgreSQL at {url}: invalid checkpoint in {table}_streams: {source}; run the Tidegate version that wrote it, \
         or delete this lane's rows from that table to reset the checkpoint"
    )]
    Checkpoint { url: String, table: String, source: SnapshotError },
    #[error(
        "PostgreSQL at {url}: another process has changed table {table}_streams, or it was restored; resuming from \
         the checkpoint in it"
    )]
    Changed { url: String, table: String },
}

/// Returns the remedy to show with a database error, chosen by its SQLSTATE.
fn remedy(error: &SessionError) -> &'static str {
    const GENERAL: &str = "check the database server and the url of the [[sink]]";
    let SessionError::Database(error) = error else { return GENERAL };
    match error.code().map(tokio_postgres::error::SqlState::code) {
        Some("28P01" | "28000") => "check the user in url and password_file",
        Some("3D000") => "create the database, or correct url",
        Some("42501") => "make the user the owner of the database, or grant the missing privileges",
        Some("42P07") => "this table was not created by Tidegate, so set `table` to another name",
        Some("42703") => "undo the schema change, or rename the column incarnation of an earlier version to run",
        Some("42P10") => "give the table a primary key that includes node, run, lane and seq",
        Some("42P01" | "23502") => "the table differs from the one that Tidegate created, so undo the schema change",
        _ => GENERAL,
    }
}

fn failed(config: &PostgresSink, action: &'static str) -> impl FnOnce(SessionError) -> PostgresError + use<> {
    let url = config.url.clone();
    move |source| PostgresError::Failed { url, action, source: Box::new(source) }
}

struct Table {
    /// The database connection. It is `None` while a background commit is using it, and after a failure.
    session: Option<DbSession>,
    committing: Option<RunningQuery<Option<CommitStats>>>,
    /// The rows that the database has once the running commit ends.
    shared: SharedCheckpoint,
    commit: Arc<Committer>,
    config: PostgresSink,
    rows: Rows,
}

impl Table {
    fn session(&mut self) -> Result<DbSession, PostgresError> {
        self.session.take().ok_or(SessionError::Closed).map_err(failed(&self.config, "cannot use the connection"))
    }

    fn changed(&self) -> SinkError {
        PostgresError::Changed { url: self.config.url.clone(), table: self.config.table.clone() }.into()
    }
}

/// Returns `false` if the processes of another Pulsar cluster hold the lock for all attempts.
fn lock_lane(session: &mut DbSession, name: &str, service: &str) -> Result<bool, SessionError> {
    session.wait_with_grace(Duration::ZERO, async |client| {
        client.batch_execute(WRITER_SETTINGS).await?;
        for _ in 0..LOCK_ATTEMPTS {
            if schema::lock_lane(client, name, service).await? {
                return Ok(true);
            }
            tokio::time::sleep(LOCK_PAUSE).await;
        }
        Ok(false)
    })
}

/// Checks that the database is reachable and accepts the credentials.
pub async fn check(config: &PostgresSink) -> Result<(), PostgresError> {
    session::connect(config).await.map(|_| ()).map_err(failed(config, "cannot connect"))
}

/// Connects to PostgreSQL, creates any missing tables, and loads the checkpoint from which to resume storing `lane`.
pub fn open(
    config: &PostgresSink,
    pulsar: &Pulsar,
    lane: &str,
    runtime: &Handle,
    stopping: &CancellationToken,
) -> Result<OpenOutcome, SinkError> {
    let (url, table) = (config.url.clone(), config.table.clone());
    let failed = |action| failed(config, action);
    let mut session = DbSession::open(config, runtime, stopping).map_err(failed("cannot connect"))?;
    let probe =
        session.wait(async |client| Ok((schema::encoding(client).await?, schema::version(client, &table).await?)));
    let (encoding, version) = probe.map_err(failed("cannot query the encoding"))?;
    if encoding != "UTF8" {
        if version == 0 {
            return Err(PostgresError::Encoding { url, encoding }.into());
        }
        // An existing installation keeps running, and rejects only the events that the encoding cannot represent.
        tracing::warn!(
            url,
            encoding,
            "the database encoding is not UTF8; events that it cannot represent go to the table of rejected events"
        );
    }
    let prepared = session.wait(async |client| schema::prepare(client, &table).await);
    if let Err(NewerSchemaError(version)) = prepared.map_err(failed("cannot create the tables"))? {
        return Err(PostgresError::NewerSchema { url, table, version }.into());
    }
    let (subscription, lane) = (pulsar.subscription.clone(), lane.to_owned());
    let locked = lock_lane(&mut session, &format!("{table} {subscription} {lane}"), &pulsar.service);
    let may_write = locked.map_err(failed("cannot lock the lane"))?;
    let statements = session.wait(async |client| Statements::prepare(client, &table).await);
    let statements = statements.map_err(failed("cannot prepare the statements"))?;
    let (commit, config) = (Arc::new(Committer { statements, table, subscription, lane }), config.clone());
    let (shared, mut checkpoint) = (SharedCheckpoint::new(random::bits()), Checkpoint::default());
    let mut sink = Table { session: Some(session), committing: None, shared, commit, config, rows: Rows::default() };
    sink.refresh(&mut checkpoint)?;
    Ok(if may_write { OpenOutcome::Owned(Box::new(sink), checkpoint) } else { OpenOutcome::OwnedByOther(checkpoint) })
}

impl LaneSink for Table {
    fn needs_lines(&self) -> bool {
        false
    }

    fn is_local(&self) -> bool {
        false
    }

    fn add(&mut self, event: &Event<'_>) -> Result<u64, SinkError> {
        Ok(self.rows.add(event) as u64)
    }

    fn is_full(&self) -> bool {
        self.rows.len() >= self.config.batch as usize
    }

    fn refresh(&mut self, checkpoint: &mut Checkpoint) -> Result<Vec<String>, SinkError> {
        let (mut session, seen) = (self.session()?, self.shared.seen());
        let Committer { table, subscription, lane, .. } = &*self.commit;
        let rows =
            session.wait(async |client| schema::read_checkpoint(client, table, [subscription, lane], &seen).await);
        let rows = rows.map_err(failed(&self.config, "cannot read the checkpoint"))?;
        if self.shared.is_restored(&rows) {
            return Err(self.changed());
        }
        self.session = Some(session);
        let invalid = |source| PostgresError::Checkpoint { url: self.config.url.clone(), table: table.clone(), source };
        Ok(self.shared.merge(rows, checkpoint).map_err(invalid)?)
    }

    fn commit(&mut self, checkpoint: &Checkpoint) -> Result<Option<CommitStats>, SinkError> {
        let (session, commit) = (self.session()?, self.commit.clone());
        let changes = self.shared.take_changes(checkpoint);
        let version = self.shared.version_after(self.shared.newest(&[]));
        self.shared.record(&changes, version);
        let (batch, checkpoint) = (self.rows.take(), CheckpointRows::of(changes, version));
        self.committing =
            Some(session.spawn(move |client| async move { commit.run(client, &batch, &checkpoint).await }.boxed()));
        Ok(None)
    }

    fn is_busy(&self) -> bool {
        self.committing.as_ref().is_some_and(|committing| !committing.is_finished())
    }

    fn wait_for_commit(&mut self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(committing) = &mut self.committing {
                committing.finished().await;
            }
        })
    }

    fn finish_commit(&mut self) -> Result<CommitStats, SinkError> {
        let Some(committing) = self.committing.take() else { return Ok(CommitStats::default()) };
        let (session, done) = committing.wait().map_err(failed(&self.config, "cannot store events"))?;
        let done = done.ok_or_else(|| self.changed())?;
        self.session = Some(session);
        Ok(done)
    }
}
