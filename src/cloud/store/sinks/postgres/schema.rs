//! Creates the PostgreSQL tables, and writes the statements used by commits.

use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};

use super::rows::COLUMNS;
use super::session::{BEGIN, Parameter, query};
use crate::sinks::shared::{Row, WRITERS};

/// Name of the table that records the schema version of each sink's tables.
const VERSIONS: &str = "tidegate_schema";

/// Advisory lock key that serializes changes of the schema. The value is arbitrary but must not be used by other
/// applications.
const SCHEMA_LOCK: i64 = 0x7469_6465_6761_7465;

/// The only schema version that this release uses.
pub const VERSION: i32 = 5;

/// The tables, with `{}` for the name of the events table.
const TABLES: &str = r#"
create table "{}" (
  gateway text not null, run text not null, lane text not null, seq bigint not null,
  device text, type text, time timestamptz not null, received_at timestamptz not null default now(),
  id text, source text, data jsonb, bytes bytea, attributes jsonb,
  primary key (gateway, run, lane, seq));
create index "{}_device_time" on "{}" (device, time);
create index "{}_time" on "{}" using brin (time);
create table "{}_rejected" (
  gateway text not null, run text not null, lane text not null, seq bigint not null,
  device text, type text, time timestamptz not null, received_at timestamptz not null default now(),
  id text, source text, data bytea, bytes bytea, attributes text, reason text not null,
  primary key (gateway, run, lane, seq));
create table "{}_streams" (
  subscription text not null, lane text not null, stream text not null,
  delivered bigint not null, missing bigint not null, first_seq bigint not null, last_seq bigint not null,
  duplicates_removed bigint not null, order_violations bigint not null, last_at timestamptz, state bytea not null,
  version bigint not null default 0,
  primary key (subscription, lane, stream)) with (fillfactor = 50);
create table "{}_leases" (
  subscription text not null, lane text not null, service text not null, expires_at timestamptz not null,
  primary key (subscription, lane));
create table "{}_erasures" (id text primary key, erased_at timestamptz not null default now());
"#;

/// Returns the encoding of the database, and the schema version of `table`.
pub async fn inspect(client: &Client, table: &str) -> Result<(String, i32), Error> {
    client.batch_execute(BEGIN).await?;
    let encoding = client.query_typed_one("select current_setting('server_encoding')", &[]).await?.try_get(0)?;
    let version = version(client, table).await?;
    client.batch_execute("commit").await?;
    Ok((encoding, version))
}

/// Creates `table` and its companion tables, unless they have a version. Returns their version.
pub async fn create(client: &Client, table: &str) -> Result<i32, Error> {
    client.batch_execute(&format!("{BEGIN}; select pg_advisory_xact_lock({SCHEMA_LOCK})")).await?;
    // Another lane may have created the tables while this one waited for the lock.
    let found = version(client, table).await?;
    if found != 0 {
        client.batch_execute("rollback").await?;
        return Ok(found);
    }
    let tables = TABLES.replace("{}", table);
    let statements = format!(
        "create table if not exists {VERSIONS} (name text primary key, version int not null); {tables} \
         insert into {VERSIONS} values ('{table}', {VERSION})"
    );
    client.batch_execute(&statements).await?;
    client.batch_execute("commit").await?;
    Ok(VERSION)
}

/// Creates the view `{table}_readings`, unless something has that name. Each start does so, because whoever replaces
/// the table must drop the view.
pub async fn create_view(client: &Client, table: &str) -> Result<(), Error> {
    let view = format!("{table}_readings");
    let found = query(client, "select 1 where to_regclass($1) is not null", &[(&view, Type::TEXT)]).await?;
    if !found.is_empty() {
        return Ok(());
    }
    let create = include_str!("readings.sql").replace("{table}", table);
    let created =
        client.batch_execute(&format!("{BEGIN}; select pg_advisory_xact_lock({SCHEMA_LOCK}); {create}")).await;
    // After an error, this rolls back.
    client.batch_execute("commit").await?;
    created
}

/// Returns the schema version of `table`, or 0 if the table has not been created.
async fn version(client: &Client, table: &str) -> Result<i32, Error> {
    // `to_regclass` asks the session's cache, which still lacks a table that was created during a wait for the lock.
    let exists = "select 1 from pg_class where relname = $1 and pg_table_is_visible(oid)";
    if client.query_typed(exists, &[(&VERSIONS, Type::TEXT)]).await?.is_empty() {
        return Ok(0);
    }
    let select = format!("select version from {VERSIONS} where name = $1");
    let row = client.query_typed_opt(&select, &[(&table, Type::TEXT)]).await?;
    row.map_or(Ok(0), |row| row.try_get(0))
}

/// The SQL of a commit.
pub struct Statements {
    /// Copies rows into the events table. Fails if any row already exists.
    pub copy: String,
    /// Inserts the rows that the events table does not contain yet. Takes one array per column.
    pub insert_new: String,
    /// Inserts rows into the `_rejected` table. Takes one array per column, and one with the reasons.
    pub reject: String,
    /// Writes those rows of the `_streams` table that have the expected versions, and returns their number.
    pub checkpoint: String,
}

impl Statements {
    /// `key` is the result of [`unique_key`].
    pub fn new(table: &str, key: &[String]) -> Self {
        const ARRAYS: &str = "$1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12";
        const HEAD: &str = "gateway, run, lane, seq::bigint, device, type, time::timestamptz, id, source";
        let columns = COLUMNS.join(", ");
        let key: Vec<String> = key.iter().map(|column| format!("\"{}\"", column.replace('"', "\"\""))).collect();
        let key = key.join(", ");
        let copy = format!("copy \"{table}\" ({columns}) from stdin");
        let insert_new = format!(
            "insert into \"{table}\" ({columns}) \
             select {HEAD}, convert_from(data, 'UTF8')::jsonb, bytes::bytea, attributes::jsonb \
             from unnest({ARRAYS}) arrived ({columns}) on conflict ({key}) do nothing"
        );
        let reject = format!(
            "insert into \"{table}_rejected\" ({columns}, reason) \
             select {HEAD}, data, bytes::bytea, attributes, reason \
             from unnest({ARRAYS}, $13) arrived ({columns}, reason) on conflict do nothing"
        );
        let checkpoint = format!(
            "with changed as (select *, to_timestamp(nullif(last_ms, 0) / 1000.0) last_at \
               from unnest($3, $4, $5, $6, $7, $8, $9, $10, $11, $12) \
                 s (stream, delivered, missing, first_seq, last_seq, twice, late, last_ms, state, previous)), \
             updated as (update \"{table}_streams\" t \
             set (delivered, missing, first_seq, last_seq, duplicates_removed, \
                 order_violations, last_at, state, version) \
               = (c.delivered, c.missing, c.first_seq, c.last_seq, c.twice, c.late, c.last_at, c.state, $13) \
               from changed c where (t.subscription, t.lane, t.stream, t.version) = ($1, $2, c.stream, c.previous) \
               returning 1), \
             added as (insert into \"{table}_streams\" \
               select $1, $2, stream, delivered, missing, first_seq, last_seq, twice, late, last_at, state, $13 \
               from changed where previous is null on conflict do nothing returning 1) \
             select (select count(*) from updated) + (select count(*) from added)"
        );
        Self { copy, insert_new, reject, checkpoint }
    }
}

/// Returns the columns of the key that identifies an event in `table`. The key of a partitioned table also has the
/// columns by which it is partitioned.
///
/// `on conflict` needs this key, or it would silently drop rows that violate another unique constraint.
pub async fn unique_key(client: &Client, table: &str) -> Result<Vec<String>, Error> {
    let select = "select array_agg(attname::text) from pg_index join pg_attribute on attrelid = indrelid \
         and attnum = any ((indkey::int2[])[:indnkeyatts - 1]) \
         where indrelid = to_regclass(quote_ident($1)) and indisunique and indpred is null and indexprs is null \
         group by indexrelid having array_agg(attname::text) @> '{gateway, run, lane, seq}' order by count(*) limit 1";
    match query(client, select, &[(&table, Type::TEXT)]).await?.first() {
        Some(row) => row.try_get(0),
        None => Ok(["gateway", "run", "lane", "seq"].map(String::from).into()),
    }
}

/// Reads the rows of the lane's partitions, and those of its streams that are newer than `seen`.
pub async fn read_checkpoint(
    client: &Client,
    table: &str,
    [subscription, lane]: [&str; 2],
    seen: &[i64],
) -> Result<Vec<Row>, Error> {
    let select = format!(
        "select stream, version, state from \"{table}_streams\" \
         left join unnest($3) seen on seen % {WRITERS} = version % {WRITERS} \
         where subscription = $1 and lane = $2 and (stream like '#%' or version > coalesce(seen, -1))"
    );
    let parameters: [Parameter<'_>; 3] = [(&subscription, Type::TEXT), (&lane, Type::TEXT), (&seen, Type::INT8_ARRAY)];
    let rows = query(client, &select, &parameters).await?;
    rows.iter().map(|row| Ok(Row { name: row.try_get(0)?, version: row.try_get(1)?, state: row.try_get(2)? })).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::Sample;

    #[test]
    fn tables_match_their_sample() {
        Sample::named("postgres.sql").check_bytes(TABLES.replace("{}", "events") + "\n");
    }
}
