//! Stores events in a PostgreSQL table.
//!
//! A commit is one transaction that copies the rows, skipping keys that already exist, and writes the lane's
//! checkpoint. Each event is therefore stored exactly once, even if this process or the database crashes. If the
//! response to a commit is lost, the checkpoint shows at the next start whether it succeeded. The next batch is built
//! while the database processes a commit.
//!
//! Processes share a lane through the versions of its checkpoint's rows (`shared`). A `lease` keeps out those
//! that read the same subscription from another Pulsar cluster.

mod certificate;
mod commit;
mod erasure;
mod expiry;
mod export;
mod lease;
mod rows;
mod schema;
mod session;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use self::commit::{CheckpointRows, Commit, Committer};
use self::lease::Lease;
use self::rows::Rows;
use self::schema::Statements;
use self::session::{DbSession, RunningQuery, SessionError};
use super::shared::SharedCheckpoint;
use super::{CommitStats, Event, LaneSink, OpenOutcome, SinkError, unlikely_time};
use crate::checkpoint::Checkpoint;
use tidegate_audit::SnapshotError;
use tidegate_cloud_config::{PostgresSink, Pulsar};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;

pub use self::erasure::Erasing;
pub use self::expiry::{ExpiryError, expire};
pub use self::export::{RowSelection, scan};

/// Number of attempts to get a lane's lease before its audit is read for display, and the pause after each.
const LEASE_ATTEMPTS: u32 = 10;
const LEASE_PAUSE: Duration = Duration::from_secs(1);

/// A paused process must not keep the rows of its transaction locked. No timeout of PostgreSQL 15 applies while a
/// statement waits for its data, so a writer that starts ends such sessions.
const END_PAUSED_SESSIONS: &str = "select count(pg_terminate_backend(pid)) from pg_stat_activity \
    where application_name = 'tidegate' and usename = current_user and datname = current_database() \
    and state = 'active' and wait_event = 'ClientRead' and query_start < now() - interval '30s'";

#[derive(Debug, thiserror::Error)]
pub enum PostgresError {
    /// The database is unreachable or returned an error.
    #[error("PostgreSQL at {url}: {action}: {source}; {} (nothing is lost because the broker keeps the events until a \
         retry succeeds)", remedy(.source))]
    Failed { url: String, action: &'static str, source: Box<SessionError> },
    #[error("cannot erase from PostgreSQL at {url}: {source}; {}", remedy(.source))]
    Erasing { url: String, source: Box<SessionError> },
    #[error(
        "the database {url} has the encoding {encoding}, which cannot represent every event; create one with `create \
         database … encoding 'UTF8' template template0` and set url to it"
    )]
    Encoding { url: String, encoding: String },
    #[error(
        "table {table} in {url} has schema version {version}, but this Tidegate uses only version {}; run the Tidegate \
         that created it, or set `table` to another name",
        schema::VERSION
    )]
    OtherSchema { url: String, table: String, version: i32 },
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
fn remedy(error: &SessionError) -> &str {
    const GENERAL: &str = "check the database server and the url of the [[sink]]";
    let error = match error {
        SessionError::Database(error) => error,
        SessionError::Certificate(diagnosis) => return diagnosis.remedy.as_deref().unwrap_or(GENERAL),
        _ => return GENERAL,
    };
    match error.code().map(tokio_postgres::error::SqlState::code) {
        Some("28P01" | "28000") => "check the user in url and password_file",
        Some("3D000") => "create the database, or correct url",
        Some("42501") => "make the user the owner of the database, or grant the missing privileges",
        Some("42P07") => "this table was not created by Tidegate, so set `table` to another name",
        Some("08P01" | "26000" | "42P05") => "if url names a pooler, check its log and use transaction or session mode",
        Some("53200") => "if the error stays, give the server more memory or raise its max_locks_per_transaction",
        Some("42P10") => "give the table a primary key that includes gateway, run, lane and seq",
        Some("42P01" | "42703" | "23502") => {
            "the table differs from the one that Tidegate created, so undo the schema change"
        }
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
    lease: Lease,
    rows: Rows,
    /// Whether the table's key has the time, as that of a hypertable does.
    is_partitioned_by_time: bool,
    /// The rows that such a table does not get.
    unlikely: Rows,
    clock: Clock,
}

impl Table {
    fn session(&mut self) -> Result<DbSession, PostgresError> {
        self.session.take().ok_or(SessionError::Closed).map_err(failed(&self.config, "cannot use the connection"))
    }

    fn changed(&self) -> SinkError {
        PostgresError::Changed { url: self.config.url.clone(), table: self.config.table.clone() }.into()
    }

    /// Adds the commits of other processes to `checkpoint`, and returns the streams that they have changed.
    fn read_checkpoint(&mut self, checkpoint: &mut Checkpoint) -> Result<Vec<String>, SinkError> {
        let mut session = self.session()?;
        let seen = self.shared.seen();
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
}

/// Returns `false` if the processes of another Pulsar cluster hold the lease for all attempts.
fn wait_for_lease(session: &mut DbSession, lease: &Lease) -> Result<bool, SessionError> {
    session.wait_with_grace(Duration::ZERO, async |client| {
        session::query(client, END_PAUSED_SESSIONS, &[]).await?;
        for _ in 0..LEASE_ATTEMPTS {
            if lease.acquire(client).await? {
                return Ok(true);
            }
            tokio::time::sleep(LEASE_PAUSE).await;
        }
        Ok(false)
    })
}

/// Checks that the database is reachable and accepts the credentials.
pub async fn check(config: &PostgresSink) -> Result<(), PostgresError> {
    session::check(config).await.map_err(failed(config, "cannot connect"))
}

/// Connects to PostgreSQL, creates any missing tables, and loads the checkpoint from which to resume storing `lane`.
pub fn open(
    config: &PostgresSink,
    pulsar: &Pulsar,
    lane: &str,
    clock: &Clock,
    runtime: &Handle,
    stopping: &CancellationToken,
) -> Result<OpenOutcome, SinkError> {
    let url = config.url.clone();
    let table = config.table.clone();
    let failed = |action| failed(config, action);
    let mut session = DbSession::open(config, runtime, stopping).map_err(failed("cannot connect"))?;
    let probe = session.wait(async |client| schema::inspect(client, &table).await);
    let (encoding, mut version) = probe.map_err(failed("cannot query the encoding"))?;
    if encoding != "UTF8" {
        return Err(PostgresError::Encoding { url, encoding }.into());
    }
    if version == 0 {
        let created = session.wait(async |client| schema::create(client, &table).await);
        version = created.map_err(failed("cannot create the tables"))?;
    }
    if version != schema::VERSION {
        return Err(PostgresError::OtherSchema { url, table, version }.into());
    }
    if let Err(error) = session
        .wait(async |client| Ok(schema::create_view(client, &table).await))
        .map_err(failed("cannot create the view"))?
    {
        tracing::warn!(
            table,
            error = session::error_text(&error),
            "cannot create the view of readings; storing events without it"
        );
    }
    let lease = Lease::new(config, pulsar, lane);
    let may_write = wait_for_lease(&mut session, &lease).map_err(failed("cannot take the lane's lease"))?;
    let key = session.wait(async |client| schema::unique_key(client, &table).await);
    let key = key.map_err(failed("cannot read the table's key"))?;
    let committer = Committer {
        statements: Statements::new(&table, &key),
        table,
        subscription: pulsar.subscription.clone(),
        lane: lane.to_owned(),
    };
    let mut sink = Table {
        session: Some(session),
        committing: None,
        shared: SharedCheckpoint::new(random::bits()),
        commit: Arc::new(committer),
        config: config.clone(),
        lease,
        rows: Rows::default(),
        is_partitioned_by_time: key.iter().any(|column| column == "time"),
        unlikely: Rows::default(),
        clock: clock.clone(),
    };
    let mut checkpoint = Checkpoint::default();
    sink.read_checkpoint(&mut checkpoint)?;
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
        let is_kept_apart = self.is_partitioned_by_time && unlikely_time::is_unlikely(event, self.clock.unix_ms());
        let rows = if is_kept_apart { &mut self.unlikely } else { &mut self.rows };
        Ok(rows.add(event) as u64)
    }

    fn is_full(&self) -> bool {
        self.rows.len() + self.unlikely.len() >= self.config.batch as usize
    }

    fn refresh(&mut self, checkpoint: &mut Checkpoint) -> Result<Vec<String>, SinkError> {
        let mut session = self.session()?;
        let renewed = session.wait(async |client| self.lease.acquire(client).await);
        if !renewed.map_err(failed(&self.config, "cannot renew the lane's lease"))? {
            return Err(self.changed());
        }
        self.session = Some(session);
        self.read_checkpoint(checkpoint)
    }

    fn commit(&mut self, checkpoint: &Checkpoint) -> Result<Option<CommitStats>, SinkError> {
        let session = self.session()?;
        let committer = self.commit.clone();
        let changes = self.shared.take_changes(checkpoint);
        let version = self.shared.version_after(self.shared.newest(&[]));
        self.shared.record(&changes, version);
        let commit = Commit {
            batch: self.rows.take(),
            unlikely: self.unlikely.take(),
            checkpoint: CheckpointRows::of(changes, version),
        };
        self.committing =
            Some(session.spawn(move |client| async move { committer.run(client, &commit).await }.boxed()));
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
