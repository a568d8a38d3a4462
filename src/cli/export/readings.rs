//! Writes single readings to a spreadsheet. The cloud sends them as Parquet, in which each has its type.

use std::io::{self, Read as _};
use std::time::Duration;

use parquet::errors::ParquetError;
use parquet::file::serialized_reader::SerializedFileReader;
use parquet::record::{Row, RowAccessor as _};
use rusqlite::types::Value;

use super::spreadsheet::{Cell, Column, Sheet, Spreadsheet, SpreadsheetError};
use super::zone::Zone;
use super::{ExportArgs, TimeRange, download, ensure_complete, print_rows};
use crate::shared::error::CliError;
use tidegate_config::units::format_duration;
use tidegate_readings::series::TimeQuality;

/// A larger file has far more readings than a spreadsheet takes.
const DOWNLOAD_BYTES_MAX: u64 = 1 << 30;

/// The columns of the Parquet file.
const TIME: usize = 0;
const GATEWAY: usize = 1;
const DEVICE: usize = 2;
const SERIES: usize = 3;
const VALUE: usize = 4;
const TEXT: usize = 5;
const UNIT: usize = 6;
const TIME_QUALITY: usize = 7;
const SUMMARY_S: usize = 8;

pub fn run(args: &ExportArgs, range: TimeRange, zone: &Zone) -> Result<(), CliError> {
    let mut file = tempfile::tempfile().map_err(SpreadsheetError::from).map_err(CliError::usage)?;
    let end = download(args, "parquet", range, |bytes| {
        if io::copy(&mut bytes.take(DOWNLOAD_BYTES_MAX), &mut file)? == DOWNLOAD_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, SpreadsheetError::TooManyValues.to_string()));
        }
        Ok(())
    })?;
    let unreadable = |error: ParquetError| CliError::temporary(format!("cannot read the cloud's export: {error}"));
    let mut spreadsheet = Spreadsheet::new(zone, Sheet::Readings).map_err(CliError::usage)?;
    for row in SerializedFileReader::new(file).map_err(unreadable)? {
        let row = row.map_err(unreadable)?;
        let column = Column {
            gateway: text(&row, GATEWAY).to_owned(),
            device: text(&row, DEVICE).to_owned(),
            series: text(&row, SERIES).to_owned(),
            unit: text(&row, UNIT).to_owned(),
        };
        let time_ms = row.get_timestamp_micros(TIME).map_err(unreadable)?.div_euclid(1000);
        let summary = summary_remark(&row);
        let remarks: Vec<&str> = remark(text(&row, TIME_QUALITY)).into_iter().chain(summary.as_deref()).collect();
        let cell = Cell { time_ms, value: value(&row), remarks: &remarks };
        spreadsheet.add(Sheet::Readings, &column, &cell).map_err(CliError::usage)?;
    }
    print_rows(args, spreadsheet.save(args.out.as_deref()).map_err(CliError::usage)?.into());
    ensure_complete(&end.unwrap_or_default().missing)
}

/// Returns an empty text for null.
fn text(row: &Row, column: usize) -> &str {
    row.get_string(column).map_or("", String::as_str)
}

/// A boolean is 1 or 0, as in charts. An integer that a double cannot hold stays text.
fn value(row: &Row) -> Value {
    match (row.get_double(VALUE), text(row, TEXT)) {
        (Ok(number), "" | "true" | "false") => Value::Real(number),
        (_, "") => Value::Null,
        (_, text) => Value::Text(text.to_owned()),
    }
}

/// Names the device, because a row of the sheet can also have the readings of others.
fn summary_remark(row: &Row) -> Option<String> {
    let seconds = row.get_int(SUMMARY_S).ok()?;
    let length = format_duration(Duration::from_secs(seconds.unsigned_abs().into()));
    Some(format!("{}: summary of {length}", text(row, DEVICE)))
}

fn remark(time_quality: &str) -> Option<&'static str> {
    let remarks = [
        (TimeQuality::Corrected, "time corrected"),
        (TimeQuality::Uncertain, "time uncertain"),
        (TimeQuality::Arrival, "time of arrival"),
    ];
    remarks.into_iter().find(|(quality, _)| quality.name() == time_quality).map(|(_, remark)| remark)
}
