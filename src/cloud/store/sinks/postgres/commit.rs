//! Writes the accepted rows, the rejected rows and the checkpoint to PostgreSQL in one transaction.

use std::ops::Range;
use std::pin::{Pin, pin};

use bytes::Bytes;
use futures_util::SinkExt;
use futures_util::future::try_join;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, CopyInSink, Error};

use super::rows::{Batch, COLUMNS};
use super::schema::Statements;
use super::session::{BEGIN, Parameter, error_text};
use crate::sinks::shared::RowChange;
use crate::sinks::{CommitStats, RejectedEvents, unlikely_time};

/// Statements and names shared by all commits of one lane.
pub struct Committer {
    pub statements: Statements,
    pub table: String,
    pub subscription: String,
    pub lane: String,
}

/// The content of one transaction.
pub struct Commit {
    pub batch: Batch,
    /// The events that go to the `_rejected` table because of their times.
    pub unlikely: Batch,
    pub checkpoint: CheckpointRows,
}

impl Committer {
    /// Stores `commit` in one transaction. Returns `None` and commits nothing if a row of the checkpoint has changed in
    /// the database. The session must then be closed.
    pub async fn run(&self, client: &Client, commit: &Commit) -> Result<Option<CommitStats>, Error> {
        let Commit { batch, unlikely, checkpoint } = commit;
        let mut done = CommitStats { bytes: batch.bytes() + unlikely.bytes(), ..CommitStats::default() };
        let mut rejected = RejectedRows::default();
        let is_current = match self.begin_with_copy(client, batch, checkpoint).await {
            Err(e) if is_row_error(&e) => {
                client.batch_execute(&format!("rollback; {BEGIN}")).await?;
                let is_current = self.store_checkpoint(client, checkpoint).await?;
                if is_current {
                    done.duplicates = self.store_each(client, batch, &mut rejected).await?;
                }
                is_current
            }
            copied => copied?,
        };
        if !is_current {
            return Ok(None);
        }
        for row in 0..unlikely.len() {
            rejected.push(unlikely, row, unlikely_time::REASON.to_owned());
        }
        done.rejected = self.reject(client, &rejected).await?;
        client.batch_execute("commit").await?;
        Ok(Some(done))
    }

    /// Starts the transaction, and writes `batch` and the checkpoint for the usual case that the table accepts every
    /// row. Returns the result of [`Committer::store_checkpoint`].
    ///
    /// Requests share round trips. The client sends them in the order in which they are first polled, and after a
    /// failed statement the server executes nothing.
    async fn begin_with_copy(
        &self,
        client: &Client,
        batch: &Batch,
        checkpoint: &CheckpointRows,
    ) -> Result<bool, Error> {
        let begin = client.batch_execute(BEGIN);
        if batch.len() == 0 {
            let ((), is_current) = try_join(begin, self.store_checkpoint(client, checkpoint)).await?;
            return Ok(is_current);
        }
        let ((), copy) = try_join(begin, client.copy_in(&self.statements.copy)).await?;
        let mut copy: Pin<&mut CopyInSink<Bytes>> = pin!(copy);
        copy.send(batch.part(0..batch.len())).await?;
        let (_, is_current) = try_join(copy.finish(), self.store_checkpoint(client, checkpoint)).await?;
        Ok(is_current)
    }

    /// Inserts the rows of `batch`, and returns the number that the table already had. If PostgreSQL rejects a row,
    /// bisects the batch to isolate that row.
    ///
    /// Every savepoint is released, because an open savepoint holds a lock, and the server has a limited number of
    /// locks for all its clients.
    async fn store_each(&self, client: &Client, batch: &Batch, rejected: &mut RejectedRows) -> Result<u64, Error> {
        let mut duplicates = 0;
        let mut left: Vec<Range<usize>> = std::iter::once(0..batch.len()).collect();
        while let Some(part) = left.pop().filter(|part| !part.is_empty()) {
            let mut arrays = ColumnArrays::default();
            part.clone().for_each(|row| arrays.push(batch, row));
            client.batch_execute("savepoint part").await?;
            match client.execute_typed(&self.statements.insert_new, &arrays.parameters()).await {
                Ok(new) => {
                    duplicates += (part.len() as u64).saturating_sub(new);
                    client.batch_execute("release part").await?;
                }
                Err(e) if is_row_error(&e) => {
                    client.batch_execute("rollback to part; release part").await?;
                    if part.len() == 1 {
                        rejected.push(batch, part.start, error_text(&e));
                    } else {
                        let middle = part.start + part.len() / 2;
                        left.extend([middle..part.end, part.start..middle]);
                    }
                }
                Err(e) => return Err(e),
            }
        }
        Ok(duplicates)
    }

    async fn reject(&self, client: &Client, rows: &RejectedRows) -> Result<Option<RejectedEvents>, Error> {
        let Some(reason) = rows.reasons.first().cloned() else { return Ok(None) };
        let mut parameters = rows.columns.parameters();
        parameters.push((&rows.reasons, Type::TEXT_ARRAY));
        client.execute_typed(&self.statements.reject, &parameters).await?;
        let location = format!("table {}_rejected", self.table);
        Ok(Some(RejectedEvents { events: rows.reasons.len() as u64, location, reason }))
    }

    /// Returns whether all rows had the expected versions.
    async fn store_checkpoint(&self, client: &Client, checkpoint: &CheckpointRows) -> Result<bool, Error> {
        let CheckpointRows { names, numbers, states, previous, version } = checkpoint;
        let mut parameters: Vec<Parameter<'_>> =
            vec![(&self.subscription, Type::TEXT), (&self.lane, Type::TEXT), (names, Type::TEXT_ARRAY)];
        for column in numbers {
            parameters.push((column, Type::INT8_ARRAY));
        }
        parameters.push((states, Type::BYTEA_ARRAY));
        parameters.push((previous, Type::INT8_ARRAY));
        parameters.push((version, Type::INT8));
        let written: i64 = client.query_typed_one(&self.statements.checkpoint, &parameters).await?.try_get(0)?;
        Ok(usize::try_from(written) == Ok(names.len()))
    }
}

/// Rows with one array per column, in the order of [`COLUMNS`].
#[derive(Default)]
struct ColumnArrays {
    /// The array at the place of `data` stays empty.
    texts: [Vec<Option<String>>; COLUMNS.len()],
    /// Bytes, because the table of rejected events keeps the data as it arrived.
    data: Vec<Option<Vec<u8>>>,
}

impl ColumnArrays {
    fn push(&mut self, batch: &Batch, row: usize) {
        for ((name, texts), value) in COLUMNS.into_iter().zip(&mut self.texts).zip(batch.columns(row)) {
            if name == "data" {
                self.data.push(value);
            } else {
                texts.push(value.map(|text| String::from_utf8_lossy(&text).into_owned()));
            }
        }
    }

    fn parameters(&self) -> Vec<Parameter<'_>> {
        let mut parameters: Vec<Parameter<'_>> = Vec::new();
        for (name, texts) in COLUMNS.into_iter().zip(&self.texts) {
            if name == "data" {
                parameters.push((&self.data, Type::BYTEA_ARRAY));
            } else {
                parameters.push((texts, Type::TEXT_ARRAY));
            }
        }
        parameters
    }
}

#[derive(Default)]
struct RejectedRows {
    columns: ColumnArrays,
    reasons: Vec<String>,
}

impl RejectedRows {
    fn push(&mut self, batch: &Batch, row: usize, reason: String) {
        self.columns.push(batch, row);
        self.reasons.push(reason);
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

/// Returns whether PostgreSQL rejected a row because of its content.
///
/// The SQLSTATEs are: invalid value (class 22), constraint violation (23, 44), exceeded limit (54), exception in a
/// trigger (P0), and a JSON escape outside the database's encoding (0A000). All other errors affect every row. So does
/// a NOT NULL violation (23502): Tidegate fills all of its own required columns, so someone must have added one.
fn is_row_error(error: &Error) -> bool {
    let Some(code) = error.code().map(|code| code.code()) else { return false };
    ["0A000", "22", "23", "44", "54", "P0"].iter().any(|class| code.starts_with(class)) && code != "23502"
}
