//! Reads stored rows for an export. It blocks, on a connection of its own.

use std::io;

use tokio::runtime::Handle;
use tokio_postgres::types::Type;
use tokio_util::sync::CancellationToken;

use super::session::{BEGIN, DbSession, SessionError};
use tidegate_cloud_config::PostgresSink;
use tidegate_common::event::Timestamp;
use tidegate_readings::summaries::{EVENT_TYPE, WINDOW_MS_MAX};

/// Number of rows per request, which bounds memory.
const ROWS: u64 = 2000;

/// The SQL that turns a row into the JSON of the files sink.
pub(super) const LINE: &str = "(jsonb_build_object('gateway', nullif(gateway, ''), 'run', run, 'lane', lane, 'seq', seq, \
    'id', id, 'source', source, 'type', type, 'subject', device, \
    'time', to_char(time at time zone 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')) \
    || coalesce(attributes, '{}') \
    || case when bytes is not null \
            then jsonb_build_object('data_base64', translate(encode(bytes, 'base64'), E'\\n', '')) \
            when data is not null then jsonb_build_object('data', data) else '{}' end)::text || E'\\n'";

/// The SQL condition for a row whose readings can lie at other times than the row's own.
const HAS_OTHER_TIMES: &str = "attributes -> 'extensions' ? 'tgreceived' or jsonb_typeof(data) = 'array' \
    or data::text ~ '\"(ts|timestamp)\":'";

pub struct RowSelection<'s> {
    pub from: Timestamp,
    /// Exclusive.
    pub to: Timestamp,
    pub device: Option<&'s str>,
}

/// Passes the selected rows to `take` in the order of their times, each as a line of JSON.
///
/// For one device, it also passes the rows outside the range whose readings can lie inside. For all devices, finding
/// those would read the whole table.
pub fn scan(
    config: &PostgresSink,
    RowSelection { from, to, device }: RowSelection<'_>,
    runtime: &Handle,
    stopping: &CancellationToken,
    mut take: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let failed = |e: SessionError| io::Error::other(format!("cannot read from PostgreSQL at {}: {e}", config.url));
    let mut session = DbSession::open(config, runtime, stopping).map_err(failed)?;
    let is_outside_wanted = if device.is_some() { HAS_OTHER_TIMES } else { "false" };
    // A summary reaches into the range from its window's start.
    let earliest = Timestamp::from_unix_ms(from.unix_ms() - WINDOW_MS_MAX);
    let declare = format!(
        "declare stored no scroll cursor for select {LINE} from \"{}\" \
         where (time >= '{earliest}' and time < '{to}' and (time >= '{from}' or type = '{EVENT_TYPE}') \
         or {is_outside_wanted}) \
         and ($1::text is null or device = $1 or device is null and source = $1) order by time, seq",
        config.table
    );
    let begun = session.wait(async |client| {
        // The reader of the export sets the pace, so the transaction may be idle for long.
        let settings = "set transaction read only; set local idle_in_transaction_session_timeout to default";
        client.batch_execute(&format!("{BEGIN}; {settings}")).await?;
        client.execute_typed(&declare, &[(&device, Type::TEXT)]).await
    });
    begun.map_err(failed)?;
    loop {
        let rows = session.wait(async |client| client.query_typed(&format!("fetch {ROWS} from stored"), &[]).await);
        let rows = rows.map_err(failed)?;
        if rows.is_empty() {
            // A pooler closes the server's connection if its client leaves within a transaction.
            return session.wait(async |client| client.batch_execute("commit").await).map_err(failed);
        }
        for row in rows {
            take(row.try_get::<_, &str>(0).map_err(|e| failed(e.into()))?.as_bytes())?;
        }
    }
}
