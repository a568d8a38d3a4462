//! Deletes the rows that an erasure covers, from the events and the rejected events.
//!
//! Each deletion rewrites whole parts of the table, so one statement takes all events that lie in the range. SQL cannot
//! tell where the readings of the other events lie. Those that may have one in the range are read, and deleted by key.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::time::Duration;

use super::{ClickHouseError, Server, ServerError, literal};
use crate::erasure::eraser::{Database, TRUSTED_AFTER_S};
use crate::erasure::set::{covers, range_ms};
use crate::stored::StoredEvent;
use tidegate_api::erasures::Erasure;
use tidegate_cloud_config::ClickHouseSink;
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_readings::series::SET_CLOCK_MS_MIN;

/// Timeout of a request, long enough to rewrite a large table.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// Maximum size of the keys in one statement. By default, the server takes statements of 256 KiB.
const KEY_BYTES_MAX: usize = 200 << 10;

const TIME_MS: &str = "toUnixTimestamp64Milli(time)";
/// The SQL for [`StoredEvent::arrival`]. A gateway states it in UTC.
const ARRIVAL_MS: &str = "toUnixTimestamp64Milli(ifNull(toDateTime64OrNull(\
    nullIf(replaceOne(JSONExtractString(extensions, 'tgreceived'), 'Z', ''), ''), 3, 'UTC'), time))";
/// The SQL condition for a row whose data can state times, or whose window reaches beyond its time.
const HAS_OTHER_TIMES: &str = r#"(match(data, '"(ts|timestamp|t|bt)"') or type = 'tidegate.summary')"#;
/// The SQL that turns a row into as much of a stored line as its readings need.
const LINE: &str = r#"concat('{"gateway":', toJSONString(gateway), ',"source":', toJSONString(source),
    ',"subject":', toJSONString(if(subject = '', source, subject)), ',"type":', toJSONString(type),
    ',"datacontenttype":', toJSONString(datacontenttype), ',"time":"', replaceOne(toString(time), ' ', 'T'),
    'Z","extensions":', if(extensions = '', '{}', extensions), ',"data":', data, '}')"#;

pub struct Erasing {
    server: Server,
}

impl Erasing {
    pub fn open(config: &ClickHouseSink) -> Result<Self, ClickHouseError> {
        Ok(Self { server: Server::with_timeout(config, REQUEST_TIMEOUT)? })
    }

    fn erase_tables(&self, erasure: &Erasure, count: &mut dyn FnMut(u64)) -> Result<(), ServerError> {
        let table = &self.server.config.table;
        let is_named = is_named(erasure, |column| column.to_owned());
        let range_ms = range_ms(erasure);
        let is_wrong = format!("({TIME_MS} < {SET_CLOCK_MS_MIN} or {TIME_MS} > {ARRIVAL_MS} + {SKEW_MS_MAX})");
        // This is `EventView::placed_time`.
        let placed_ms = format!("if({is_wrong} and {ARRIVAL_MS} >= {SET_CLOCK_MS_MIN}, {ARRIVAL_MS}, {TIME_MS})");
        let is_in_range = format!("{placed_ms} >= {} and {placed_ms} < {}", range_ms.start, range_ms.end);
        let is_earlier = format!("{ARRIVAL_MS} < {}", erasure.at_ms);
        count(self.delete(table, &format!("{is_named} and {is_earlier} and {is_in_range}"))?);
        self.delete_covered(
            erasure,
            table,
            LINE,
            &format!("{is_named} and {is_earlier} and {HAS_OTHER_TIMES}"),
            count,
        )?;

        // These fields come first in a line, and this function also reads lines that the server's parser rejects.
        let is_named = self::is_named(erasure, |field| format!("simpleJSONExtractString(line, '{field}')"));
        self.delete_covered(erasure, &format!("{table}_rejected"), "line", &is_named, count)?;
        self.server.execute(&format!("insert into {table}_erasures (id) select {}", literal(&erasure.id)), b"")
    }

    /// Reads the `line` of each row that meets `is_candidate`, and deletes the rows that `erasure` covers.
    fn delete_covered(
        &self,
        erasure: &Erasure,
        table: &str,
        line: &str,
        is_candidate: &str,
        count: &mut dyn FnMut(u64),
    ) -> Result<(), ServerError> {
        let select = format!("select hex(place), {line} from {table} where {is_candidate} format JSONCompactEachRow");
        let rows = BufReader::new(self.server.send(&select, b"")?.into_reader());
        let mut keys = String::new();
        let mut rows = rows.lines().peekable();
        while let Some(row) = rows.next() {
            let row = row.map_err(|error| ServerError { code: 0, reason: error.to_string() })?;
            // The server reports an error in place of a row once it has begun its response.
            let Ok([key, line]) = serde_json::from_str::<[String; 2]>(&row) else {
                return Err(ServerError { code: 0, reason: row });
            };
            if StoredEvent::parse(line.as_bytes()).is_some_and(|(event, time)| covers(erasure, &event, time)) {
                keys += &format!("'{key}',");
            }
            if keys.len() >= KEY_BYTES_MAX || rows.peek().is_none() && !keys.is_empty() {
                count(
                    self.delete(table, &format!("{is_candidate} and hex(place) in ({})", keys.trim_end_matches(',')))?,
                );
                keys.clear();
            }
        }
        Ok(())
    }

    /// Returns the number of deleted rows. Unlike `delete from`, which only hides them, `alter table` removes them.
    fn delete(&self, table: &str, condition: &str) -> Result<u64, ServerError> {
        // The server appends the body to the query, and an address would be too long for the condition.
        let rows = self.server.query(&format!("select count() from {table} where"), condition.as_bytes())?;
        let Ok(rows) = rows.trim().parse() else { return Err(ServerError { code: 0, reason: rows }) };
        if rows > 0 {
            let rest = format!("{condition} settings mutations_sync = 2");
            self.server.execute(&format!("alter table {table} delete where"), rest.as_bytes())?;
        }
        Ok(rows)
    }

    fn failed(&self, error: ServerError) -> ClickHouseError {
        ClickHouseError::Erasing { url: self.server.config.url.to_string(), reason: error.reason }
    }
}

impl Database for Erasing {
    type Error = ClickHouseError;

    fn recorded(&mut self) -> Result<BTreeMap<String, bool>, ClickHouseError> {
        let select = format!(
            "select id, min(erased_at) < now() - {TRUSTED_AFTER_S} from {}_erasures group by id format TabSeparated",
            self.server.config.table
        );
        let text = self.server.query(&select, b"").map_err(|error| self.failed(error))?;
        let rows = text.lines().filter_map(|row| row.split_once('\t'));
        Ok(rows.map(|(id, is_old)| (id.to_owned(), is_old == "1")).collect())
    }

    fn erase(&mut self, erasure: &Erasure, count: &mut dyn FnMut(u64)) -> Result<(), ClickHouseError> {
        self.erase_tables(erasure, count).map_err(|error| self.failed(error))
    }
}

/// Returns the SQL condition for the rows of the erasure's gateway and device. `field` returns the SQL for a field.
fn is_named(erasure: &Erasure, field: impl Fn(&str) -> String) -> String {
    let [gateway, subject, source] = ["gateway", "subject", "source"].map(field);
    let mut conditions = Vec::new();
    if let Some(name) = erasure.gateway.as_deref().map(literal) {
        conditions.push(format!("{gateway} = {name}"));
    }
    if let Some(name) = erasure.device.as_deref().map(literal) {
        conditions.push(format!("({subject} = {name} or {subject} = '' and {source} = {name})"));
    }
    conditions.join(" and ")
}
