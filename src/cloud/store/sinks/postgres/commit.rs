//! Writes the accepted rows, the rejected rows and the checkpoint to PostgreSQL in one transaction.

use std::ops::Range;
use std::pin::{Pin, pin};

use bytes::Bytes;
use futures_util::SinkExt;
use futures_util::future::try_join;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, CopyInSink, Error, Statement};

use super::rows::Batch;
use super::schema::{CLEAR_STAGING, Statements};
use super::session::error_text;
use crate::store::sinks::shared::RowChange;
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
    /// Stores `batch` and the checkpoint in one transaction. Returns `None` and commits nothing if a row of the
    /// checkpoint has changed in the database. The session must then be closed.
    pub async fn run(
        &self,
        client: &Client,
        batch: &Batch,
        checkpoint: &CheckpointRows,
    ) -> Result<Option<CommitStats>, Error> {
        let mut done = CommitStats { bytes: batch.bytes(), ..CommitStats::default() };
        if batch.len() > 0 {
            // Three round trips instead of eight, for the usual case that the table accepts every row. The client sends
            // requests in the order in which they are first polled, and after a failed statement the server executes and
            // commits nothing.
            let (begin, copy) = (client.batch_execute(BEGIN), client.copy_in(&self.statements.store));
            let ((), copy) = try_join(begin, copy).await?;
            let mut copy: Pin<&mut CopyInSink<Bytes>> = pin!(copy);
            copy.send(batch.part(0..batch.len())).await?;
            match try_join(copy.finish(), self.store_checkpoint(client, checkpoint)).await {
                Ok((_, true)) => return client.batch_execute("commit").await.map(|()| Some(done)),
                Ok((_, false)) => return Ok(None),
                Err(e) if is_row_error(&e) => client.batch_execute("rollback").await?,
                Err(e) => return Err(e),
            }
        }
        client.batch_execute(BEGIN).await?;
        if !self.store_checkpoint(client, checkpoint).await? {
            return Ok(None);
        }
        self.store(client, batch, &mut done).await?;
        client.batch_execute("commit").await?;
        Ok(Some(done))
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
        let text = |at: usize| Some(String::from_utf8_lossy(columns.get(at)?.as_deref()?).into_owned());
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

    /// Returns whether all rows had the expected versions.
    async fn store_checkpoint(&self, client: &Client, checkpoint: &CheckpointRows) -> Result<bool, Error> {
        let CheckpointRows { names, numbers, states, previous, version } = checkpoint;
        let mut values: Vec<&(dyn ToSql + Sync)> = vec![&self.subscription, &self.lane, names];
        values.extend(numbers.iter().map(|column| column as &(dyn ToSql + Sync)));
        values.extend::<[&(dyn ToSql + Sync); 3]>([states, previous, version]);
        let written: i64 = client.query_one(&self.statements.checkpoint, &values).await?.try_get(0)?;
        Ok(usize::try_from(written) == Ok(names.len()))
    }
}

/// The changes of a checkpoint, with one array per column.
#[derive(Default)]
pub struct CheckpointRows {
    names: Vec<String>,
    numbers: [Vec<i64>; 7],
    states: Vec<Vec<u8>>,
    previous: Vec<Option<i64>>,
    version: i64,
}

impl CheckpointRows {
    pub fn of(changes: Vec<RowChange>, version: i64) -> Self {
        let whole = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        let mut rows = Self { version, ..Self::default() };
        for RowChange { name, previous, state, delivered, summary } in changes {
            rows.names.push(name);
            rows.states.push(state);
            rows.previous.push(previous);
            let counts =
                summary.as_ref().map(|s| [s.missing, s.first, s.last, s.duplicates_removed, s.order_violations]);
            let counts = [delivered].into_iter().chain(counts.unwrap_or_default()).map(whole);
            let numbers = counts.chain([summary.map_or(0, |stream| stream.last_ms)]);
            rows.numbers.iter_mut().zip(numbers).for_each(|(all, one)| all.push(one));
        }
        rows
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
