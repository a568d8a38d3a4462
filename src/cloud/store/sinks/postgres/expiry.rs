//! Deletes the rows that are older than `keep_for`. It blocks, on a connection of its own.
//!
//! TimescaleDB unpacks every compressed chunk that a `DELETE` cannot exclude by constant bounds on `time`. So a query
//! first finds the times of the expired rows, and the `DELETE` names exactly that range. A range with too many rows or
//! partitions for one transaction is split.

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::runtime::Handle;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};
use tokio_util::sync::CancellationToken;

use super::session::{BEGIN, DbSession, Parameter, SessionError, query};
use tidegate_cloud_config::PostgresSink;
use tidegate_common::sys::duration::signed_millis;
use tidegate_common::sys::retention_clock::DataAges;

/// Number of rows above which a range is split. It bounds the time for which rows are locked.
const ROWS_MAX: i64 = 20_000;

/// No event is this much older than 1970.
const BEFORE_1970_MAX: Duration = Duration::from_secs(300 * 365 * 86_400);

/// A range of this length lies in few partitions. If it still needs too many locks, splitting does not help.
const SHORT_RANGE: Duration = Duration::from_secs(3600);

/// The resolution of PostgreSQL's timestamps.
const TICK: Duration = Duration::from_micros(1);

/// TimescaleDB unpacks a device's rows in batches of 1,000, so a short range of many devices exceeds its default limit.
/// PostgreSQL ignores this setting without the extension.
pub(super) const NO_UNPACKING_LIMIT: &str = "set local timescaledb.max_tuples_decompressed_per_dml_transaction = 0";

/// An event with a wrong clock gets its full time too, because its arrival must also be before the cutoff.
const IS_EXPIRED: &str = "time >= $1 and time <= $2 and received_at < $3";

type TimeRange = RangeInclusive<SystemTime>;

/// Says which rows have expired.
struct Cutoff {
    time: SystemTime,
    /// [`IS_EXPIRED`], without the rows that only look old because the clock was behind when they arrived.
    condition: String,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "cannot delete the rows older than keep_for from PostgreSQL at {url}: {source}; fix that, or the table keeps \
     growing"
)]
pub struct ExpiryError {
    url: String,
    source: SessionError,
}

/// Deletes the events and the rejected events that are older than `keep_for`.
pub fn expire(
    config: &PostgresSink,
    ages: &DataAges,
    runtime: &Handle,
    stopping: &CancellationToken,
) -> Result<(), ExpiryError> {
    expire_tables(config, ages, runtime, stopping).map_err(|source| ExpiryError { url: config.url.clone(), source })
}

fn expire_tables(
    config: &PostgresSink,
    ages: &DataAges,
    runtime: &Handle,
    stopping: &CancellationToken,
) -> Result<(), SessionError> {
    let Some(keep_for) = config.keep_for else { return Ok(()) };
    let mut session = DbSession::open(config, runtime, stopping)?;
    let cutoff = session.wait(async |client| cutoff(client, keep_for, ages).await)?;
    for table in [config.table.clone(), format!("{}_rejected", config.table)] {
        let mut left = vec![UNIX_EPOCH - BEFORE_1970_MAX..=cutoff.time];
        while let Some(range) = left.pop().filter(|_| !stopping.is_cancelled()) {
            left.extend(session.wait(async |client| delete_or_split(client, &table, &range, &cutoff).await)?);
        }
    }
    Ok(())
}

/// A row must be old by the database's clock, which sets `received_at`, and by `ages`. Either clock can jump.
async fn cutoff(client: &Client, keep_for: Duration, ages: &DataAges) -> Result<Cutoff, Error> {
    let now = sql_time(ages.now_ms);
    let select = format!("select least(now(), {now}) - interval '{} s'", keep_for.as_secs());
    let time = client.query_typed_one(&select, &[]).await?.try_get(0)?;
    let mut condition = IS_EXPIRED.to_owned();
    for stamps_ms in ages.slow_stamps_since(ages.now_ms - signed_millis(keep_for)) {
        let first = sql_time(*stamps_ms.start());
        let last = sql_time(*stamps_ms.end());
        condition += &format!(" and received_at not between {first} and {last}");
    }
    Ok(Cutoff { time, condition })
}

pub(super) fn sql_time(unix_ms: i64) -> String {
    format!("to_timestamp({unix_ms} / 1000.0)")
}

/// Deletes the expired rows in `range`, or returns the parts of it that are left to do, the oldest last.
async fn delete_or_split(
    client: &Client,
    table: &str,
    range: &TimeRange,
    cutoff: &Cutoff,
) -> Result<Vec<TimeRange>, Error> {
    match try_delete(client, table, range, cutoff).await {
        // Each partition in the range takes locks, of which the server has a limited number.
        Err(e) if e.code() == Some(&SqlState::OUT_OF_MEMORY) && length(range) > SHORT_RANGE => {
            Ok(split(range, middle(range)))
        }
        done => done,
    }
}

async fn try_delete(client: &Client, table: &str, range: &TimeRange, cutoff: &Cutoff) -> Result<Vec<TimeRange>, Error> {
    let Cutoff { time: cutoff, condition } = cutoff;
    let select = format!(
        "select count(*), min(time), max(time) \
         from (select time from \"{table}\" where {condition} limit {ROWS_MAX}) sample having count(*) > 0"
    );
    let sample = query(client, &select, &bounds(range, cutoff)).await?;
    let Some(sample) = sample.first() else { return Ok(Vec::new()) };
    let is_complete = sample.try_get::<_, i64>(0)? < ROWS_MAX;
    let found: TimeRange = sample.try_get(1)?..=sample.try_get(2)?;
    if !is_complete && found.start() < found.end() {
        return Ok(split(range, middle(&found)));
    }
    client.batch_execute(&format!("{BEGIN}; {NO_UNPACKING_LIMIT}")).await?;
    let delete = format!("delete from \"{table}\" where {condition}");
    let deleted = client.execute_typed(&delete, &bounds(&found, cutoff)).await;
    // After an error, this rolls back.
    let ended = client.batch_execute("commit").await;
    deleted?;
    ended?;
    if is_complete {
        return Ok(Vec::new());
    }
    // The whole sample had one time, as from a clock that stands still.
    let after = *found.end() + TICK..=*range.end();
    let before = *range.start()..=*found.start() - TICK;
    Ok(vec![after, before])
}

/// Returns the parameters of [`IS_EXPIRED`].
fn bounds<'t>(range: &'t TimeRange, cutoff: &'t SystemTime) -> [Parameter<'t>; 3] {
    [(range.start(), Type::TIMESTAMPTZ), (range.end(), Type::TIMESTAMPTZ), (cutoff, Type::TIMESTAMPTZ)]
}

fn length(range: &TimeRange) -> Duration {
    range.end().duration_since(*range.start()).unwrap_or_default()
}

/// Returns the middle of `range`, rounded down to a whole [`TICK`].
fn middle(range: &TimeRange) -> SystemTime {
    let half = length(range) / 2;
    *range.start() + Duration::new(half.as_secs(), half.subsec_micros() * 1000)
}

/// Returns the part of `range` after `time`, and then the rest.
fn split(range: &TimeRange, time: SystemTime) -> Vec<TimeRange> {
    vec![time + TICK..=*range.end(), *range.start()..=time]
}
