//! Writes the accepted rows, the rejected rows and the checkpoint to PostgreSQL in one transaction.

use std::ops::Range;
use std::pin::{Pin, pin};

use bytes::Bytes;
use futures_util::SinkExt;
use futures_util::future::try_join3;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, CopyInSink, Error, Statement};

use super::rows::Batch;
use super::schema::{CLEAR_STAGING, Statements};
use super::session::error_text;
use crate::store::checkpoint::Checkpoint;
use crate::store::sinks::{CommitStats, RejectedEvents};

/// Starts a transaction with immediate constraints, because a deferred violation could not be traced to a row.
const BEGIN: &str = "begin; set constraints all immediate";

/// Prepared statements and names shared by all commits of one lane.
pub struct Committer {
    pub statements: Statements,
    pub table: String,
    pub subscription: String,
    pub lane: String,
}

impl Committer {
    /// Stores `batch` and the checkpoint in one transaction. Returns `None` and commits nothing if the checkpoint in the
    /// database is not the previous one, because the tables were restored.
    pub async fn run(
        &self,
        client: &Client,
        batch: &Batch,
        checkpoint: &CheckpointRows,
        previous: Option<&[u8]>,
    ) -> Result<Option<CommitStats>, Error> {
        let mut done = CommitStats { bytes: batch.bytes(), ..CommitStats::default() };
        if batch.len() > 0 {
            // Two round trips instead of eight, for the usual case that the table accepts every row. The client sends
            // requests in the order in which they are first polled, and after a failed statement the server executes and
            // commits nothing.
            let (begin, copy) = (client.batch_execute(BEGIN), client.copy_in(&self.statements.store));
            let ((), is_unchanged, copy) = try_join3(begin, self.has_head(client, previous), copy).await?;
            if !is_unchanged {
                return Ok(None);
            }
            let mut copy: Pin<&mut CopyInSink<Bytes>> = pin!(copy);
            copy.send(batch.part(0..batch.len())).await?;
            let (store, commit) = (self.store_checkpoint(client, checkpoint), client.batch_execute("commit"));
            match try_join3(copy.finish(), store, commit).await {
                Ok(_) => return Ok(Some(done)),
                Err(e) if is_row_error(&e) => client.batch_execute("rollback").await?,
                Err(e) => return Err(e),
            }
        }
        client.batch_execute(BEGIN).await?;
        if !self.has_head(client, previous).await? {
            return Ok(None);
        }
        self.store(client, batch, &mut done).await?;
        self.store_checkpoint(client, checkpoint).await?;
        client.batch_execute("commit").await?;
        Ok(Some(done))
    }

    /// Returns whether the checkpoint in the database has this head.
    pub async fn has_head(&self, client: &Client, head: Option<&[u8]>) -> Result<bool, Error> {
        let row = client.query_opt(&self.statements.head, &[&self.subscription, &self.lane]).await?;
        Ok(row.as_ref().map(|row| row.try_get::<_, &[u8]>(0)).transpose()? == head)
    }

    /// Inserts all rows of `batch`. If PostgreSQL rejects a row, bisects the batch to isolate that row.
    ///
    /// Every savepoint is released, because an open savepoint holds a lock, and the server has a limited number of
    /// locks for all its clients.
    async fn store(&self, client: &Client, batch: &Batch, done: &mut CommitStats) -> Result<(), Error> {
        let mut left: Vec<Range<usize>> = std::iter::once(0..batch.len()).collect();
        while let Some(part) = left.pop().filter(|part| !part.is_empty()) {
            client.batch_execute("savepoint part").await?;
            match self.insert_new(client, batch.part(part.clone())).await {
                Ok(new) => {
                    done.duplicates += part.len() as u64 - new;
                    if !left.is_empty() {
                        client.batch_execute(&format!("release part; {CLEAR_STAGING}")).await?;
                    }
                }
                Err(e) if is_row_error(&e) => {
                    client.batch_execute("rollback to part; release part").await?;
                    match part.len() {
                        1 => self.reject(client, batch, part.start, &e, done).await?,
                        rows => {
                            let middle = part.start + rows / 2;
                            left.extend([middle..part.end, part.start..middle]);
                        }
                    }
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Inserts `rows`, skipping duplicates, and returns the number inserted.
    ///
    /// Duplicates are rare, so a direct `COPY` is tried before the staging table.
    async fn insert_new(&self, client: &Client, rows: Bytes) -> Result<u64, Error> {
        match copy(client, &self.statements.store, rows.clone()).await {
            Err(e) if e.code() == Some(&SqlState::UNIQUE_VIOLATION) => {}
            done => return done,
        }
        client.batch_execute("rollback to part").await?;
        copy(client, &self.statements.copy, rows).await?;
        client.execute(&self.statements.merge, &[]).await
    }

    async fn reject(
        &self,
        client: &Client,
        batch: &Batch,
        row: usize,
        error: &Error,
        done: &mut CommitStats,
    ) -> Result<(), Error> {
        let reason = error_text(error);
        let columns = batch.columns(row);
        // PostgreSQL text values cannot contain NUL bytes.
        let text = |at: usize| {
            let bytes = columns.get(at)?.as_deref()?;
            Some(String::from_utf8_lossy(bytes).replace('\0', "\u{fffd}"))
        };
        let texts: [Option<String>; 9] = std::array::from_fn(text);
        let (data, bytes, attributes) = (columns.get(9).cloned().flatten(), text(10), text(11));
        let [node, run, lane, seq, device, ty, time, id, source] = &texts;
        let row: [&(dyn ToSql + Sync); 13] =
            [node, run, lane, seq, device, ty, time, id, source, &data, &bytes, &attributes, &reason];
        client.execute(&self.statements.reject, &row).await?;
        let location = format!("table {}_rejected", self.table);
        done.rejected.get_or_insert(RejectedEvents { events: 0, location, reason }).events += 1;
        Ok(())
    }

    async fn store_checkpoint(&self, client: &Client, checkpoint: &CheckpointRows) -> Result<(), Error> {
        let CheckpointRows { names, numbers: [delivered, missing, first, last, twice, late, last_ms], states } =
            checkpoint;
        let (subscription, lane) = (&self.subscription, &self.lane);
        let row: [&(dyn ToSql + Sync); 11] =
            [subscription, lane, names, delivered, missing, first, last, twice, late, last_ms, states];
        client.execute(&self.statements.checkpoint, &row).await.map(|_| ())
    }
}

/// A checkpoint in columnar form (one array per column), ready to be written to PostgreSQL.
pub struct CheckpointRows {
    names: Vec<String>,
    numbers: [Vec<i64>; 7],
    states: Vec<Vec<u8>>,
}

impl CheckpointRows {
    pub fn head(&self) -> Option<Vec<u8>> {
        self.states.first().cloned()
    }

    pub fn of(checkpoint: &Checkpoint) -> Self {
        let mut head = Vec::new();
        checkpoint.save_head(&mut head);
        let whole = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        // The checkpoint header uses the empty stream name, and counts the events that belong to no stream.
        let (mut names, mut states) = (vec![String::new()], vec![head]);
        let mut numbers: [Vec<i64>; 7] = std::array::from_fn(|_| vec![0]);
        numbers[0] = vec![whole(checkpoint.without_stream)];
        for (name, stream, state) in checkpoint.audit.changed() {
            names.push(name.to_owned());
            states.push(state);
            let of_stream = [
                whole(stream.delivered),
                whole(stream.missing),
                whole(stream.first),
                whole(stream.last),
                whole(stream.duplicates_removed),
                whole(stream.order_violations),
                stream.last_ms,
            ];
            numbers.iter_mut().zip(of_stream).for_each(|(all, one)| all.push(one));
        }
        Self { names, numbers, states }
    }
}

/// Runs a `COPY` with `rows` and returns the number of rows copied.
async fn copy(client: &Client, into: &Statement, rows: Bytes) -> Result<u64, Error> {
    let mut copy: Pin<&mut CopyInSink<Bytes>> = pin!(client.copy_in(into).await?);
    copy.send(rows).await?;
    copy.finish().await
}

/// Returns whether PostgreSQL rejected a row because of its content.
///
/// The SQLSTATEs are: invalid value (class 22), constraint violation (23, 44), exceeded limit (54), exception in a
/// trigger (P0), and a JSON escape outside the database's encoding (0A000). All other errors affect every row. So does
/// a NOT NULL violation (23502): Tidegate fills all of its own required columns, so someone must have added one.
fn is_row_error(error: &Error) -> bool {
    let Some(code) = error.code().map(|code| code.code()) else { return false };
    ["0A000", "22", "23", "44", "54", "P0"].iter().any(|class| code.starts_with(class)) && code != "23502"
}
