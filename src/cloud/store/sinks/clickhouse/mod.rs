//! Stores events in a ClickHouse table through the HTTP interface.
//!
//! ClickHouse has no transactions, so a commit inserts the rows first and the checkpoint second. After a crash in
//! between, the events are redelivered and inserted twice. Duplicate rows have the same `place`, which is part
//! of the table's key, so ClickHouse collapses them when it merges, or immediately in queries with `final`. Each insert
//! carries a deduplication token, so an insert that a proxy repeats counts once.
//!
//! Processes share a lane through the versions of its checkpoint's rows (`shared`). ClickHouse cannot lock a row, so
//! the token of a checkpoint names the newest version that its writer has checked. Of all checkpoints that follow the
//! same version, the server stores only the first.
//!
//! A restore during a commit removes events that the new checkpoint would count. So a commit begins with a marker,
//! which the restore removes too, and the insert of the checkpoint fails without it.

mod erasure;

use std::fmt::Write as _;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Deserialize;
use ureq::http::StatusCode;
use ureq::{Agent, Body};

pub use self::erasure::Erasing;
use super::shared::{Row, RowChange, SharedCheckpoint, WRITERS};
use super::{CommitStats, Event, LaneSink, OpenOutcome, RejectedEvents, SinkError, http, unlikely_time};
use crate::checkpoint::Checkpoint;
use tidegate_audit::SnapshotError;
use tidegate_cloud_config::{ClickHouseAddress, ClickHouseSink};
use tidegate_common::event::Timestamp;
use tidegate_common::security::tls::TlsError;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;

/// Timeout of a ClickHouse request, long enough for a server that is busy merging.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum size of a response body in bytes, enough for the checkpoints of 100,000 streams.
const RESPONSE_BYTES_MAX: u64 = 256 << 20;

/// Maximum number of attempts to store one checkpoint. Each commit of another process in between costs one.
const CHECKPOINT_ATTEMPTS: u32 = 64;

/// ClickHouse error code of the function `throwIf`.
const THROW_IF_CODE: u32 = 395;

/// ClickHouse settings for inserts. `async_insert` is off so that the server only responds after storing the rows.
///
/// JSON values of any type are stored as text, exactly as sent.
const INSERT_SETTINGS: &str = "async_insert = 0, input_format_skip_unknown_fields = 1, \
    input_format_null_as_default = 1, \
    date_time_input_format = 'best_effort', input_format_json_read_numbers_as_strings = 1, \
    input_format_json_read_bools_as_strings = 1, input_format_json_read_arrays_as_strings = 1, \
    input_format_json_read_objects_as_strings = 1";

/// Statements that create the tables, with `{}` for the table name. `non_replicated_deduplication_window` is the number
/// of insert tokens that the server remembers.
const TABLES: [&str; 4] = [
    "create table if not exists {} (gateway LowCardinality(String), run LowCardinality(String), lane \
     LowCardinality(String), seq UInt64, subject String, device String alias subject, type LowCardinality(String), \
     time DateTime64(3, 'UTC'), late Bool, id String, source String, data String, data_base64 String, datacontenttype \
     LowCardinality(String), dataschema String, extensions String, properties String, place String, received_at \
     DateTime64(3, 'UTC') default now64(3)) engine = ReplacingMergeTree order by (lane, subject, time, place) settings \
     non_replicated_deduplication_window = 1000",
    "create table if not exists {}_rejected (lane LowCardinality(String), line String, reason String, place String, \
       received_at DateTime64(3, 'UTC') default now64(3)) engine = ReplacingMergeTree order by (lane, place)",
    "create table if not exists {}_streams (subscription String, lane String, stream String, delivered UInt64, \
       missing UInt64, last_at DateTime64(3, 'UTC'), number UInt64, state String) \
     engine = ReplacingMergeTree(number) order by (subscription, lane, stream) \
     settings non_replicated_deduplication_window = 1000",
    "create table if not exists {}_erasures (id String, erased_at DateTime('UTC') default now()) \
     engine = MergeTree order by id",
];

#[derive(Debug, thiserror::Error)]
pub enum ClickHouseError {
    /// The server is unreachable or rejected the request.
    #[error(
        "a request to ClickHouse at {url} failed: {action}: {reason}; nothing is lost because the broker keeps the \
         events until a retry succeeds"
    )]
    Failed { url: String, action: &'static str, reason: String },
    #[error(
        "cannot erase from ClickHouse at {url}: {reason}; check the server, and that the user may alter the tables"
    )]
    Erasing { url: String, reason: String },
    #[error("cannot read [[sink]] password_file {}: {reason}", path.display())]
    Password { path: PathBuf, reason: String },
    #[error("{0}; check ca_file in the [[sink]] section")]
    Trust(#[from] TlsError),
    #[error(
        "ClickHouse at {url}: another process has written this lane's events to table {table}, or the table was \
         restored; resuming from the checkpoint in it"
    )]
    Overtaken { url: String, table: String },
    #[error(
        "ClickHouse at {url}: invalid checkpoint in {table}_streams: {source}; run the Tidegate version that wrote it, \
         or delete this lane's rows from that table to reset the checkpoint"
    )]
    Checkpoint { url: String, table: String, source: SnapshotError },
}

/// Error response from ClickHouse, or a transport failure.
struct ServerError {
    /// ClickHouse error code, or 0 if the server sent none.
    code: u32,
    reason: String,
}

impl ServerError {
    /// Finds the error in the text of a response. The server writes it after the rows that it has already sent.
    fn find(text: &str) -> Option<Self> {
        let line = text[text.find("Code: ")?..].lines().next()?;
        let code = line.split([' ', '.', ',']).nth(1)?.parse().ok()?;
        Some(Self { code, reason: line.to_owned() })
    }

    /// Describes a response that should have been another one.
    fn unexpected(text: &str, status: StatusCode) -> Self {
        let first_line = || Self { code: 0, reason: text.trim_start().lines().next().unwrap_or_default().to_owned() };
        let Self { code, reason } = Self::find(text).unwrap_or_else(first_line);
        Self { code, reason: format!("{reason} ({status})") }
    }
}

impl From<ureq::Error> for ServerError {
    fn from(error: ureq::Error) -> Self {
        Self { code: 0, reason: error.to_string() }
    }
}

struct Server {
    agent: Agent,
    config: ClickHouseSink,
    password: Option<String>,
}

impl Server {
    /// Creates a client without connecting. Reads the password and CA files on every call, so that rotated files take
    /// effect.
    fn new(config: &ClickHouseSink) -> Result<Self, ClickHouseError> {
        Self::with_timeout(config, REQUEST_TIMEOUT)
    }

    fn with_timeout(config: &ClickHouseSink, timeout: Duration) -> Result<Self, ClickHouseError> {
        let agent = http::agent(config.ca_file.as_deref(), timeout)?;
        let password = config.password_file.as_deref().map(password).transpose()?;
        Ok(Self { agent, config: config.clone(), password })
    }

    /// Sends `query` with `data` as the request body, and returns its rows. No row may look like an error.
    fn query(&self, query: &str, data: &[u8]) -> Result<String, ServerError> {
        let text = read_text(self.send(query, data)?)?;
        ServerError::find(&text).map_or(Ok(text), Err)
    }

    /// Sends a statement that returns no rows. Only an empty response proves that it has succeeded.
    fn execute(&self, statement: &str, data: &[u8]) -> Result<(), ServerError> {
        let text = read_text(self.send(statement, data)?)?;
        if text.trim().is_empty() { Ok(()) } else { Err(ServerError::unexpected(&text, StatusCode::OK)) }
    }

    /// Returns the response body, in which the caller must look for an error. The server may have sent the status 200
    /// before the query failed, for example with `send_progress_in_http_headers`.
    fn send(&self, query: &str, data: &[u8]) -> Result<Body, ServerError> {
        let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let ClickHouseAddress { server, database, user } = &self.config.url;
        let address = format!("{server}/?database={}&query={}", encode(database), encode(query));
        let mut request = self.agent.post(address).header("x-clickhouse-user", user);
        if let Some(password) = &self.password {
            request = request.header("x-clickhouse-key", password);
        }
        let answer = request.send(data)?;
        let status = answer.status();
        if status == 200 {
            return Ok(answer.into_body());
        }
        Err(ServerError::unexpected(&read_text(answer.into_body())?, status))
    }

    fn failed(&self, action: &'static str) -> impl Fn(ServerError) -> ClickHouseError + use<> {
        let url = self.config.url.to_string();
        move |error| ClickHouseError::Failed { url: url.clone(), action, reason: error.reason }
    }
}

fn read_text(mut body: Body) -> Result<String, ServerError> {
    Ok(body.with_config().limit(RESPONSE_BYTES_MAX).read_to_string()?)
}

fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))
}

fn password(path: &Path) -> Result<String, ClickHouseError> {
    http::secret(path).map_err(|reason| ClickHouseError::Password { path: path.to_owned(), reason: reason.to_string() })
}

/// Checks that the server is reachable and accepts the credentials.
pub fn check(config: &ClickHouseSink) -> Result<(), ClickHouseError> {
    let server = Server::new(config)?;
    server.query("select 1", b"").map(|_| ()).map_err(server.failed("cannot run a test query"))
}

/// A row of the `_streams` table that a commit writes before its events.
///
/// All markers have version 0, so the newest replaces the others of its name.
struct Marker {
    /// `!` and the first row that the commit changes. Two commits that share this name conflict anyway.
    name: String,
    token: String,
}

struct Table {
    server: Server,
    subscription: String,
    lane: String,
    shared: SharedCheckpoint,
    /// The version up to which the rows of other processes were merged.
    merged: i64,
    lines: Vec<u8>,
    /// End offset of each line in `lines`.
    ends: Vec<usize>,
    is_partitioned_by_time: bool,
    /// The lines that such a table does not get.
    unlikely: Vec<Vec<u8>>,
    clock: Clock,
}

/// Connects to ClickHouse, creates any missing tables, and loads the checkpoint from which to resume storing `lane`.
pub fn open(config: &ClickHouseSink, subscription: &str, lane: &str, clock: &Clock) -> Result<OpenOutcome, SinkError> {
    let server = Server::new(config)?;
    for table in TABLES {
        server.execute(&table.replace("{}", &config.table), b"").map_err(server.failed("cannot create the tables"))?;
    }
    // Inserts skip unknown fields, so they would not notice.
    let action = "cannot read the columns gateway and run (if this Tidegate did not create the table, set another)";
    let select = format!("select gateway, run from {} limit 0", config.table);
    server.query(&select, b"").map_err(server.failed(action))?;
    let select = format!(
        "select partition_key from system.tables where database = currentDatabase() and name = '{}'",
        config.table
    );
    let partition_key = server.query(&select, b"").map_err(server.failed("cannot read the partition key"))?;
    if let Err(ServerError { reason, .. }) = create_view(&server) {
        tracing::warn!(table = config.table, reason, "cannot create the view of readings; storing events without it");
    }
    let mut words = partition_key.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let mut table = Table {
        server,
        subscription: subscription.to_owned(),
        lane: lane.to_owned(),
        shared: SharedCheckpoint::new(random::bits()),
        merged: 0,
        lines: Vec::new(),
        ends: Vec::new(),
        is_partitioned_by_time: words.any(|word| word == "time"),
        unlikely: Vec::new(),
        clock: clock.clone(),
    };
    let mut checkpoint = Checkpoint::default();
    table.refresh(&mut checkpoint)?;
    Ok(OpenOutcome::Owned(Box::new(table), checkpoint))
}

fn create_view(server: &Server) -> Result<(), ServerError> {
    /// All lanes start together, and each would otherwise find no view.
    static TURN: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _turn = TURN.lock();
    let table = &server.config.table;
    // The server takes a second to check the view's query, even if the view exists.
    if server.query(&format!("exists {table}_readings"), b"")?.trim() == "1" {
        return Ok(());
    }
    let select = include_str!("readings.sql").replace("{table}", table);
    server.execute(&format!("create view if not exists {table}_readings as"), select.as_bytes())
}

impl Table {
    /// Reads the rows of all partitions, those that other processes have written since the last refresh, and those with
    /// the version `written`.
    fn read_checkpoint(&self, written: i64) -> Result<Vec<Row>, ClickHouseError> {
        let Self { subscription, lane, merged, .. } = self;
        let table = &self.server.config.table;
        let writer = self.shared.writer();
        // Subscription and lane names cannot contain quotes.
        let query = format!(
            "select encodeURLComponent(stream), number, state from {table}_streams final \
             where subscription = '{subscription}' and lane = '{lane}' and stream != '' and number > 0 \
             and (startsWith(stream, '#') \
             or {merged} = 0 or number > {merged} and number % {WRITERS} != {writer} or number = {written}) \
             format TabSeparated"
        );
        let text = self.server.query(&query, b"").map_err(self.server.failed("cannot read the checkpoint"))?;
        let row = |line: &str| {
            let mut columns = line.split('\t');
            let name = percent_decode_str(columns.next()?).decode_utf8().ok()?.into_owned();
            Some(Row { name, version: columns.next()?.parse().ok()?, state: STANDARD.decode(columns.next()?).ok()? })
        };
        let rows: Vec<Row> = text.lines().map(row).collect::<Option<_>>().ok_or_else(|| self.invalid(SnapshotError))?;
        if self.shared.is_restored(&rows) { Err(self.overtaken()) } else { Ok(rows) }
    }

    /// Returns the newest version in the table. Fails if it was restored, or a row of `changes` has changed.
    fn check(&self, changes: &[RowChange]) -> Result<i64, ClickHouseError> {
        let rows = self.read_checkpoint(0)?;
        if SharedCheckpoint::conflicts(&rows, changes) { Err(self.overtaken()) } else { Ok(self.shared.newest(&rows)) }
    }

    fn overtaken(&self) -> ClickHouseError {
        let ClickHouseSink { url, table, .. } = &self.server.config;
        ClickHouseError::Overtaken { url: url.to_string(), table: table.clone() }
    }

    fn invalid(&self, source: SnapshotError) -> ClickHouseError {
        let ClickHouseSink { url, table, .. } = &self.server.config;
        ClickHouseError::Checkpoint { url: url.to_string(), table: table.clone(), source }
    }

    /// Inserts all buffered lines in one request. If ClickHouse rejects a row, bisects the batch to isolate that row.
    fn store(&self) -> Result<Option<RejectedEvents>, ClickHouseError> {
        let table = &self.server.config.table;
        let mut rejected: Vec<(&[u8], String)> = Vec::new();
        let mut left: Vec<Range<usize>> = std::iter::once(0..self.ends.len()).collect();
        while let Some(part) = left.pop().filter(|part| !part.is_empty()) {
            let token = random::hex16();
            let query = format!(
                "insert into {table} settings {INSERT_SETTINGS}, insert_deduplication_token = '{token}' \
                 format JSONEachRow"
            );
            match self.server.execute(&query, self.part(&part)) {
                Ok(()) => {}
                Err(error) if !is_row_error(error.code) => {
                    return Err(self.server.failed("cannot store events")(error));
                }
                Err(_) if part.len() > 1 => {
                    let middle = part.start + part.len() / 2;
                    left.extend([middle..part.end, part.start..middle]);
                }
                Err(error) => rejected.push((self.part(&part), error.reason)),
            }
        }
        rejected.extend(self.unlikely.iter().map(|line| (&line[..], unlikely_time::REASON.to_owned())));
        self.reject(&rejected)
    }

    fn part(&self, part: &Range<usize>) -> &[u8] {
        let start = part.start.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.lines[start..self.ends[part.end - 1]]
    }

    /// Inserts lines with their reasons into the `_rejected` table.
    fn reject(&self, rejected: &[(&[u8], String)]) -> Result<Option<RejectedEvents>, ClickHouseError> {
        /// The fields that identify a rejected row. Other fields are not parsed, because device JSON may hold values
        /// that no Rust number or string can represent.
        #[derive(Deserialize)]
        struct Key<'l> {
            lane: &'l str,
            place: String,
        }
        let Some((_, first_reason)) = rejected.first() else { return Ok(None) };
        let mut rows = String::new();
        for (line, reason) in rejected {
            let line = String::from_utf8_lossy(line);
            let Key { lane, place } =
                serde_json::from_str(&line).unwrap_or(Key { lane: &self.lane, place: String::new() });
            let row = serde_json::json!({ "lane": lane, "place": place, "line": line.trim_end(), "reason": reason });
            // Writing to a string cannot fail.
            let _ = writeln!(rows, "{row}");
        }
        let table = &self.server.config.table;
        let query = format!("insert into {table}_rejected settings {INSERT_SETTINGS} format JSONEachRow");
        self.server.execute(&query, rows.as_bytes()).map_err(self.server.failed("cannot store rejected events"))?;
        let location = format!("table {table}_rejected");
        Ok(Some(RejectedEvents { events: rejected.len() as u64, location, reason: first_reason.clone() }))
    }

    fn insert_marker(&self, first: &RowChange) -> Result<Marker, ClickHouseError> {
        let marker = Marker { name: format!("!{}", first.name), token: random::hex16() };
        let row = serde_json::json!({
            "subscription": self.subscription, "lane": self.lane, "stream": marker.name, "number": 0,
            "state": marker.token,
        });
        let table = &self.server.config.table;
        let query = format!("insert into {table}_streams settings {INSERT_SETTINGS} format JSONEachRow");
        self.server.execute(&query, row.to_string().as_bytes()).map_err(self.server.failed("cannot begin a commit"))?;
        Ok(marker)
    }

    /// Stores `changes`, unless another process has changed one of their rows, or `marker` is gone.
    fn store_checkpoint(&mut self, changes: &[RowChange], marker: &Marker) -> Result<(), ClickHouseError> {
        let mut newest = self.check(changes)?;
        let mut repeats = 0;
        for attempt in 1..=CHECKPOINT_ATTEMPTS {
            // The server still knows the tokens of commits that a restore has removed. All writers skip them alike.
            let turn = if attempt == CHECKPOINT_ATTEMPTS { random::hex16() } else { repeats.to_string() };
            let version = self.shared.version_after(newest);
            self.insert_checkpoint(changes, marker, version, &format!("{newest} {turn}"))?;
            let rows = self.read_checkpoint(version)?;
            if rows.iter().any(|row| row.version == version) {
                self.shared.record(changes, version);
                return Ok(());
            } else if SharedCheckpoint::conflicts(&rows, changes) {
                break;
            }
            let now = self.shared.newest(&rows);
            repeats = if now == newest { repeats + 1 } else { 0 };
            newest = now;
        }
        Err(self.overtaken())
    }

    fn insert_checkpoint(
        &self,
        changes: &[RowChange],
        marker: &Marker,
        version: i64,
        token: &str,
    ) -> Result<(), ClickHouseError> {
        let Self { subscription, lane, .. } = self;
        let table = &self.server.config.table;
        // One failing value fails the whole insert, so only the first row needs this.
        let mut version_if_marked = Some(format!(
            "(select {version} + throwIf(count() = 0) from {table}_streams final \
             where subscription = '{subscription}' and lane = '{lane}' and stream = {} and state = '{}')",
            literal(&marker.name),
            marker.token
        ));
        let mut rows = Vec::new();
        for RowChange { name, state, delivered, summary, .. } in changes {
            let (missing, last_ms) = summary.as_ref().map_or((0, 0), |stream| (stream.missing, stream.last_ms));
            let stream = literal(name);
            let last_at = Timestamp::from_unix_ms(last_ms);
            let number = version_if_marked.take().unwrap_or_else(|| version.to_string());
            let state = STANDARD.encode(state);
            rows.push(format!(
                "('{subscription}', '{lane}', {stream}, {delivered}, {missing}, '{last_at}', {number}, '{state}')"
            ));
        }
        let query = format!(
            "insert into {table}_streams (subscription, lane, stream, delivered, missing, last_at, number, state) \
             settings {INSERT_SETTINGS}, insert_deduplication_token = '{subscription} {lane} {token}' format Values"
        );
        match self.server.execute(&query, rows.join(",").as_bytes()) {
            Ok(()) => Ok(()),
            Err(error) if error.code == THROW_IF_CODE => Err(self.overtaken()),
            Err(error) => Err(self.server.failed("cannot store the checkpoint")(error)),
        }
    }
}

impl LaneSink for Table {
    fn needs_lines(&self) -> bool {
        true
    }

    fn is_local(&self) -> bool {
        false
    }

    fn add(&mut self, event: &Event<'_>) -> Result<u64, SinkError> {
        let (partition, at) = event.at;
        // A gateway sends an event again if a restored broker has lost it, so its position does not identify it.
        let place = match event.place.stream {
            Some(stream) => format!("{stream}:{}", event.place.seq),
            None => at.name(partition),
        };
        if self.is_partitioned_by_time && unlikely_time::is_unlikely(event, self.clock.unix_ms()) {
            let mut line = Vec::new();
            event.write_line_with("place", &place, &mut line);
            let bytes = line.len() as u64;
            self.unlikely.push(line);
            return Ok(bytes);
        }
        let before = self.lines.len();
        event.write_line_with("place", &place, &mut self.lines);
        self.ends.push(self.lines.len());
        Ok((self.lines.len() - before) as u64)
    }

    fn is_full(&self) -> bool {
        self.ends.len() + self.unlikely.len() >= self.server.config.batch as usize
    }

    fn refresh(&mut self, checkpoint: &mut Checkpoint) -> Result<Vec<String>, SinkError> {
        let rows = self.read_checkpoint(0)?;
        self.merged = self.shared.newest(&rows);
        Ok(self.shared.merge(rows, checkpoint).map_err(|source| self.invalid(source))?)
    }

    fn commit(&mut self, checkpoint: &Checkpoint) -> Result<Option<CommitStats>, SinkError> {
        let changes = self.shared.take_changes(checkpoint);
        self.check(&changes)?;
        let marker = changes.first().map(|first| self.insert_marker(first)).transpose()?;
        let rejected = self.store()?;
        if let Some(marker) = marker {
            self.store_checkpoint(&changes, &marker)?;
        }
        let bytes = (self.lines.len() + self.unlikely.iter().map(Vec::len).sum::<usize>()) as u64;
        self.unlikely.clear();
        self.lines.clear();
        self.ends.clear();
        Ok(Some(CommitStats { bytes, rejected, ..CommitStats::default() }))
    }
}

/// Returns whether a ClickHouse error code means that a row contains invalid data.
///
/// The codes are from `errorCodeToName` in version 26.5: `CANNOT_PARSE_…`, other value errors, and
/// `VIOLATED_CONSTRAINT` (469).
fn is_row_error(code: u32) -> bool {
    const CODES: [u32; 23] =
        [6, 25, 26, 27, 38, 41, 53, 69, 70, 72, 117, 131, 321, 349, 376, 407, 441, 467, 469, 632, 675, 676, 691];
    CODES.contains(&code)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use pulsar::message::proto::MessageMetadata;
    use tidegate_pulsar::wire::Payload;

    use super::*;
    use crate::checkpoint::Position;
    use crate::ndjson::{Attributes, EventOrigin};
    use tidegate_common::formats::Sample;
    use tidegate_topics::EntryId;

    #[test]
    fn rows_rejected_by_full_clickhouse_are_neither_checkpointed_nor_dead_lettered() {
        const FULL: &str = "Code: 243. DB::Exception: Cannot reserve 1.00 MiB";
        let inserts = Arc::new(Mutex::new(Vec::new()));
        let response = Arc::new(Mutex::new(("200 OK", "")));
        let inserted = inserts.clone();
        let response_to_events = response.clone();
        let address = http::testing::server(move |asked| {
            let query = percent_decode_str(asked.lines().next().unwrap_or_default()).decode_utf8_lossy();
            let after_number = query.split_once("or number = ").and_then(|(_, rest)| rest.split_once(')'));
            if let Some((version, _)) = after_number
                && version != "0"
            {
                return ("200 OK", format!("%230\t{version}\t\n").leak());
            }
            let Some((_, into)) = query.split_once("insert into ") else { return ("200 OK", "") };
            inserted.lock().push(into.split(' ').next().unwrap_or_default().to_owned());
            if into.starts_with("events ") { *response_to_events.lock() } else { ("200 OK", "") }
        });
        let config = ClickHouseSink {
            url: ClickHouseAddress::of_server(format!("http://{address}")),
            ..ClickHouseSink::default()
        };
        // The marker, the events and the checkpoint.
        let tables = ["events_streams", "events", "events_streams"];
        for (status, body, expected) in [
            ("500 Internal Server Error", FULL, &tables[..2]),
            ("200 OK", FULL, &tables[..2]),
            ("200 OK", "<html>The login page of a proxy</html>", &tables[..2]),
            ("200 OK", "", &tables[..]),
        ] {
            *response.lock() = (status, body);
            let opened = open(&config, "tidegate-cloud", "lane", &Clock::set_to(0).0).unwrap();
            let OpenOutcome::Owned(mut table, mut account) = opened else { panic!("nobody can lock a lane there") };
            let payload = Payload { metadata: MessageMetadata::default(), data: Default::default() };
            let event = Event {
                at: (0, Position::new(EntryId { ledger: 1, entry: 1 }, 0, 0)),
                place: EventOrigin { lane: "lane", stream: None, seq: 0 },
                attributes: &Attributes::default(),
                payload: &payload,
                line: b"{\"lane\":\"lane\"}\n",
            };
            table.add(&event).unwrap();
            account.through.extend([event.at]);
            assert_eq!(table.commit(&account).is_ok(), body.is_empty(), "{status}: {body}");
            assert_eq!(std::mem::take(&mut *inserts.lock()), expected);
        }
    }

    #[test]
    fn error_after_the_first_rows_fails_a_query() {
        let body = "1\n\r\n__exception__\r\nCode: 241. DB::Exception: Memory limit exceeded\n";
        let address = http::testing::server(move |_| ("200 OK", body));
        let url = ClickHouseAddress::of_server(format!("http://{address}"));
        let error = check(&ClickHouseSink { url, ..ClickHouseSink::default() }).unwrap_err();
        assert!(error.to_string().contains("Code: 241. DB::Exception: Memory limit exceeded;"), "{error}");
    }

    #[test]
    fn tables_match_their_sample() {
        Sample::named("clickhouse.sql").check_bytes(TABLES.join(";\n").replace("{}", "events") + ";\n");
    }
}
