//! Deletes the rows that an erasure covers, from the events and the rejected events.
//!
//! SQL cannot tell where the readings of an event lie. So one connection reads the rows that may be covered, and a
//! second one deletes those that are, a few in each transaction.

use std::collections::BTreeMap;
use std::time::SystemTime;

use tokio::runtime::Handle;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error, Row};
use tokio_util::sync::CancellationToken;

use super::PostgresError;
use super::expiry::{NO_UNPACKING_LIMIT, sql_time};
use super::export::LINE;
use super::session::{BEGIN, DbSession, Parameter, SessionError, query};
use crate::erasure::eraser::{Database, TRUSTED_AFTER_S};
use crate::erasure::set::covers;
use crate::stored::StoredEvent;
use tidegate_api::erasures::Erasure;
use tidegate_cloud_config::PostgresSink;

/// Number of rows per request, which bounds memory, and the time for which rows are locked.
const ROWS: usize = 2000;

/// The SQL condition for a row whose arrival or whose readings can lie at other times than the row's own.
const HAS_OTHER_TIMES: &str = "attributes -> 'extensions' ?| '{tgreceived,tgwindow}' \
    or data::text ~ '\"(ts|timestamp|t|bt)\":'";

/// Like [`LINE`], for a rejected row. Its attributes and data are joined as text, because PostgreSQL cannot parse them.
const REJECTED_LINE: &str = "convert_to(left(jsonb_build_object('gateway', gateway, 'source', source, 'type', type, \
    'subject', device, 'time', to_char(time at time zone 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"'))::text, -1) \
    || coalesce(',' || left(right(attributes, -1), -1), '') || ',\"data\":', 'UTF8') \
    || coalesce(data, 'null'::bytea) || '}'::bytea";

pub struct Erasing<'e> {
    config: &'e PostgresSink,
    runtime: &'e Handle,
    stopping: &'e CancellationToken,
    session: DbSession,
}

/// The keys of rows, column by column.
#[derive(Default)]
struct Keys {
    gateways: Vec<String>,
    runs: Vec<String>,
    lanes: Vec<String>,
    seqs: Vec<i64>,
    times: Vec<SystemTime>,
}

impl<'e> Erasing<'e> {
    pub fn open(
        config: &'e PostgresSink,
        runtime: &'e Handle,
        stopping: &'e CancellationToken,
    ) -> Result<Self, PostgresError> {
        let session = DbSession::open(config, runtime, stopping).map_err(failed(config))?;
        Ok(Self { config, runtime, stopping, session })
    }

    /// `line` is the SQL for a row as JSON, and `is_candidate` for whether the row may be covered outside the range.
    fn erase_table(
        &mut self,
        erasure: &Erasure,
        [table, line, is_candidate]: [&str; 3],
        count: &mut dyn FnMut(u64),
    ) -> Result<(), SessionError> {
        let from = erasure.from_ms.map_or_else(|| "'-infinity'".to_owned(), sql_time);
        let is_in_range = format!("time >= {from} and time < {}", sql_time(erasure.to_ms));
        // The other rows of the device come without a line, so that no request searches long enough to time out.
        let declare = format!(
            "declare named no scroll cursor for select gateway, run, lane, seq, time, {is_in_range}, \
             case when {is_in_range} or {is_candidate} then {line} end from \"{table}\" \
             where ($1::text is null or gateway = $1) \
             and ($2::text is null or device = $2 or device is null and source = $2)"
        );
        let mut reader = DbSession::open(self.config, self.runtime, self.stopping)?;
        reader.wait(async |client| {
            let settings = "set transaction read only; set local idle_in_transaction_session_timeout to default";
            client.batch_execute(&format!("{BEGIN}; {settings}")).await?;
            client.execute_typed(&declare, &[(&erasure.gateway, Type::TEXT), (&erasure.device, Type::TEXT)]).await
        })?;
        loop {
            let rows =
                reader.wait(async |client| client.query_typed(&format!("fetch {ROWS} from named"), &[]).await)?;
            if rows.is_empty() {
                return reader.wait(async |client| client.batch_execute("commit").await);
            }
            let keys = Keys::of_covered(&rows, erasure)?;
            count(self.session.wait(async |client| keys.delete(client, table).await)?);
        }
    }
}

impl Database for Erasing<'_> {
    type Error = PostgresError;

    fn recorded(&mut self) -> Result<BTreeMap<String, bool>, PostgresError> {
        let table = &self.config.table;
        let select = format!("select id, erased_at < now() - interval '{TRUSTED_AFTER_S} s' from \"{table}_erasures\"");
        let recorded = self.session.wait(async |client| {
            let rows = query(client, &select, &[]).await?;
            rows.iter().map(|row| Ok((row.try_get(0)?, row.try_get(1)?))).collect()
        });
        recorded.map_err(failed(self.config))
    }

    fn erase(&mut self, erasure: &Erasure, count: &mut dyn FnMut(u64)) -> Result<(), PostgresError> {
        let config = self.config;
        let table = &config.table;
        let line = format!("convert_to({LINE}, 'UTF8')");
        self.erase_table(erasure, [table, &line, HAS_OTHER_TIMES], count).map_err(failed(config))?;
        let rejected = format!("{table}_rejected");
        self.erase_table(erasure, [&rejected, REJECTED_LINE, "true"], count).map_err(failed(config))?;
        let insert = format!("insert into \"{table}_erasures\" (id) values ($1) on conflict do nothing");
        let recorded = self.session.wait(async |client| query(client, &insert, &[(&erasure.id, Type::TEXT)]).await);
        recorded.map(drop).map_err(failed(config))
    }
}

impl Keys {
    fn of_covered(rows: &[Row], erasure: &Erasure) -> Result<Self, Error> {
        let mut keys = Self::default();
        for row in rows {
            let is_in_range = row.try_get(5)?;
            let event = row.try_get::<_, Option<&[u8]>>(6)?.and_then(StoredEvent::parse);
            if event.map_or(is_in_range, |(event, time)| covers(erasure, &event, time)) {
                keys.gateways.push(row.try_get(0)?);
                keys.runs.push(row.try_get(1)?);
                keys.lanes.push(row.try_get(2)?);
                keys.seqs.push(row.try_get(3)?);
                keys.times.push(row.try_get(4)?);
            }
        }
        Ok(keys)
    }

    /// Returns the number of deleted rows. The bounds on `time` spare the other partitions.
    async fn delete(&self, client: &Client, table: &str) -> Result<u64, Error> {
        let Some((first, last)) = self.times.iter().min().zip(self.times.iter().max()) else { return Ok(0) };
        let delete = format!(
            "delete from \"{table}\" where time >= $1 and time <= $2 \
             and (gateway, run, lane, seq) in (select * from unnest($3, $4, $5, $6))"
        );
        let parameters: [Parameter<'_>; 6] = [
            (first, Type::TIMESTAMPTZ),
            (last, Type::TIMESTAMPTZ),
            (&self.gateways, Type::TEXT_ARRAY),
            (&self.runs, Type::TEXT_ARRAY),
            (&self.lanes, Type::TEXT_ARRAY),
            (&self.seqs, Type::INT8_ARRAY),
        ];
        client.batch_execute(&format!("{BEGIN}; {NO_UNPACKING_LIMIT}")).await?;
        let deleted = client.execute_typed(&delete, &parameters).await?;
        client.batch_execute("commit").await?;
        Ok(deleted)
    }
}

fn failed(config: &PostgresSink) -> impl FnOnce(SessionError) -> PostgresError + use<> {
    let url = config.url.clone();
    move |source| PostgresError::Erasing { url, source: Box::new(source) }
}
