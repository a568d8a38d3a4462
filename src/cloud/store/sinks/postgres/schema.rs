//! Creates and migrates the PostgreSQL tables, and prepares the statements used by commits.

use tokio_postgres::{Client, Error, SimpleQueryMessage, Statement};

use super::rows::COLUMNS;
use crate::store::sinks::shared::{Row, WRITERS};

/// Name of the table that records the schema version of each sink's tables.
const VERSIONS: &str = "tidegate_schema";

/// Name of the temporary table used to filter out duplicate rows before they are inserted.
///
/// It is private to each session and emptied by every commit.
const STAGING: &str = "tidegate_arrived";

/// Advisory lock key that serializes schema migrations. The value is arbitrary but must not be used by other
/// applications.
const MIGRATION_LOCK: i64 = 0x7469_6465_6761_7465;

/// Schema migrations, one per version, with `{}` for the name of the events table. A released migration must never
/// change.
const MIGRATIONS: [&str; 2] = [
    r#"
create table "{}" (
  node text not null, run text not null, lane text not null, seq bigint not null,
  device text, type text, time timestamptz not null, received_at timestamptz not null default now(),
  id text, source text, data jsonb, bytes bytea, attributes jsonb,
  primary key (node, run, lane, seq));
create index "{}_device_time" on "{}" (device, time);
create index "{}_time" on "{}" using brin (time);
create table "{}_rejected" (
  node text not null, run text not null, lane text not null, seq bigint not null,
  device text, type text, time timestamptz not null, received_at timestamptz not null default now(),
  id text, source text, data bytea, bytes bytea, attributes text, reason text not null,
  primary key (node, run, lane, seq));
create table "{}_streams" (
  subscription text not null, lane text not null, stream text not null,
  delivered bigint not null, missing bigint not null, first_seq bigint not null, last_seq bigint not null,
  duplicates_removed bigint not null, order_violations bigint not null, last_at timestamptz, state bytea not null,
  primary key (subscription, lane, stream)) with (fillfactor = 50);
"#,
    r#"
alter table "{}_streams" add column version bigint not null default 0;
delete from "{}_streams" where stream = '';
"#,
];

/// Error for tables whose schema version is newer than this build supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewerSchemaError(pub i32);

pub async fn encoding(client: &Client) -> Result<String, Error> {
    client.query_one("select current_setting('server_encoding')", &[]).await?.try_get(0)
}

/// Creates `table` and its companion tables, or migrates them to the latest schema version.
pub async fn prepare(client: &Client, table: &str) -> Result<Result<(), NewerSchemaError>, Error> {
    let latest = MIGRATIONS.len() as i32;
    match version(client, table).await? {
        version if version == latest => return Ok(Ok(())),
        version if version > latest => return Ok(Err(NewerSchemaError(version))),
        _ => {}
    }
    client.batch_execute(&format!("begin; select pg_advisory_xact_lock({MIGRATION_LOCK})")).await?;
    // Another lane may have migrated the tables while this one waited for the lock.
    let there = usize::try_from(version(client, table).await?).unwrap_or_default();
    let mut steps = format!("create table if not exists {VERSIONS} (name text primary key, version int not null);");
    MIGRATIONS.iter().skip(there).for_each(|step| steps += &step.replace("{}", table));
    steps += &format!(
        "insert into {VERSIONS} values ('{table}', {latest}) on conflict (name) do update set version = excluded.version"
    );
    let made = match client.batch_execute(&steps).await {
        Ok(()) => client.batch_execute("commit").await,
        failed => failed,
    };
    made.map(Ok)
}

/// Returns the schema version of `table`, or 0 if the table has not been created.
pub async fn version(client: &Client, table: &str) -> Result<i32, Error> {
    let is_there = client.query_one("select to_regclass($1) is not null", &[&VERSIONS]).await?;
    if !is_there.try_get::<_, bool>(0)? {
        return Ok(0);
    }
    let row = client.query_opt(&format!("select version from {VERSIONS} where name = $1"), &[&table]).await?;
    row.map_or(Ok(0), |row| row.try_get(0))
}

pub struct Statements {
    /// Copies rows directly into the events table. Fails if any row already exists.
    pub store: Statement,
    /// Copies rows into the staging table.
    pub copy: Statement,
    /// Inserts the staged rows that the events table does not contain yet.
    pub merge: Statement,
    /// Inserts a row into the `_rejected` table.
    pub reject: Statement,
    /// Writes those rows of the `_streams` table that have the expected versions, and returns their number.
    pub checkpoint: Statement,
}

pub const CLEAR_STAGING: &str = "delete from tidegate_arrived";

impl Statements {
    /// Creates the session's staging table and prepares the statements.
    pub async fn prepare(client: &Client, table: &str) -> Result<Self, Error> {
        let columns = COLUMNS.join(", ");
        client
            .batch_execute(&format!(
                "create temp table {STAGING} on commit delete rows as select {columns} from \"{table}\" with no data"
            ))
            .await?;
        let store = format!("copy \"{table}\" ({columns}) from stdin");
        let copy = format!("copy {STAGING} ({columns}) from stdin");
        let key = unique_key(client, table).await?;
        let take_over = format!(
            "insert into \"{table}\" ({columns}) select {columns} from {STAGING} on conflict ({key}) do nothing"
        );
        // The caller sanitizes the text columns, so no event content can make this insert fail.
        let reject = format!(
            "insert into \"{table}_rejected\" ({columns}, reason) \
             values ($1, $2, $3, $4::text::bigint, $5, $6, $7::text::timestamptz, $8, $9, $10, $11::text::bytea, $12, $13) \
             on conflict do nothing"
        );
        let account = format!(
            "with changed as (select *, to_timestamp(nullif(last_ms, 0) / 1000.0) last_at \
               from unnest($3::text[], $4::bigint[], $5::bigint[], $6::bigint[], $7::bigint[], $8::bigint[], $9::bigint[], \
                 $10::bigint[], $11::bytea[], $12::bigint[]) \
                 s (stream, delivered, missing, first_seq, last_seq, twice, late, last_ms, state, previous)), \
             updated as (update \"{table}_streams\" t set (delivered, missing, first_seq, last_seq, duplicates_removed, \
                 order_violations, last_at, state, version) \
               = (c.delivered, c.missing, c.first_seq, c.last_seq, c.twice, c.late, c.last_at, c.state, $13::bigint) \
               from changed c where (t.subscription, t.lane, t.stream, t.version) = ($1, $2, c.stream, c.previous) \
               returning 1), \
             added as (insert into \"{table}_streams\" \
               select $1, $2, stream, delivered, missing, first_seq, last_seq, twice, late, last_at, state, $13 \
               from changed where previous is null on conflict do nothing returning 1) \
             select (select count(*) from updated) + (select count(*) from added)"
        );
        Ok(Self {
            store: client.prepare(&store).await?,
            copy: client.prepare(&copy).await?,
            merge: client.prepare(&take_over).await?,
            reject: client.prepare(&reject).await?,
            checkpoint: client.prepare(&account).await?,
        })
    }
}

/// Returns the columns of the key that identifies an event in `table`. The key of a partitioned table also has the
/// columns by which it is partitioned.
///
/// `on conflict` needs this key, or it would silently drop rows that violate another unique constraint.
async fn unique_key(client: &Client, table: &str) -> Result<String, Error> {
    let query = "select string_agg(quote_ident(attname), ', ') from pg_index join pg_attribute on attrelid = indrelid \
         and attnum = any ((indkey::int2[])[:indnkeyatts - 1]) \
         where indrelid = to_regclass(quote_ident($1)) and indisunique and indpred is null and indexprs is null \
         group by indexrelid having array_agg(attname::text) @> '{node, run, lane, seq}' order by count(*) limit 1";
    let found = client.query_opt(query, &[&table]).await?;
    found.map_or_else(|| Ok("node, run, lane, seq".to_owned()), |row| row.try_get(0))
}

/// Takes the lane's advisory lock, which the sessions that read from one Pulsar `service` share. Returns `false` if
/// those of another service have it, whose positions mean other events.
pub async fn lock_lane(client: &Client, lane: &str, service: &str) -> Result<bool, Error> {
    let [lane, service] = [lane, service].map(|name| (crc32fast::hash(name.as_bytes()) >> 1).max(1));
    let query = format!(
        "select pg_advisory_xact_lock({lane}, 0); \
         select pg_advisory_lock_shared({lane}, {service}) where not exists (select from pg_locks \
           where locktype = 'advisory' and classid = {lane} and objid not in (0, {service}) and objsubid = 2 \
           and database = (select oid from pg_database where datname = current_database()))"
    );
    let answers = client.simple_query(&query).await?;
    Ok(matches!(answers.last(), Some(SimpleQueryMessage::CommandComplete(1))))
}

/// Reads the rows of the lane's partitions, and those of its streams that are newer than `seen`.
pub async fn read_checkpoint(
    client: &Client,
    table: &str,
    [subscription, lane]: [&str; 2],
    seen: &[i64],
) -> Result<Vec<Row>, Error> {
    let query = format!(
        "select stream, version, state from \"{table}_streams\" \
         left join unnest($3::bigint[]) seen on seen % {WRITERS} = version % {WRITERS} \
         where subscription = $1 and lane = $2 and (stream like '#%' or version > coalesce(seen, -1))"
    );
    let rows = client.query(&query, &[&subscription, &lane, &seen]).await?;
    rows.iter().map(|row| Ok(Row { name: row.try_get(0)?, version: row.try_get(1)?, state: row.try_get(2)? })).collect()
}
