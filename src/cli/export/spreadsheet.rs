//! Writes an `.xlsx` file with one row per time and one column per series.
//!
//! Values arrive in any order, and a sheet is written row by row. They wait in a temporary SQLite database, which sorts
//! them on disk, so memory does not grow with their number. Each cell has its type, so no locale changes a number and
//! no text runs as a formula.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Seek as _};
use std::path::Path;

use rusqlite::types::Value;
use rusqlite::{Connection, params};
use rust_xlsxwriter::{Format, FormatAlign, Workbook, Worksheet, XlsxError};

use super::save;
use super::zone::Zone;
use crate::shared::error::CliError;

/// The columns before those of the series. The offset tells apart the hour that repeats when summer time ends.
const TIME_COLUMN: u16 = 0;
const OFFSET_COLUMN: u16 = 1;
const REMARKS_COLUMN: u16 = 2;
const FIRST_SERIES_COLUMN: u16 = 3;

/// The limits of Excel and LibreOffice for a sheet, without the heading and the first columns.
const ROWS_MAX: u32 = 1_048_575;
const SERIES_MAX: usize = 16_384 - FIRST_SERIES_COLUMN as usize;
/// A cell holds 32,767 UTF-16 units, and a character has up to two.
const TEXT_CHARACTERS_MAX: usize = 16_383;
/// More values take a spreadsheet program minutes to open, and gigabytes of temporary files to write.
const VALUES_MAX: u64 = 20_000_000;

const DAY_MS: f64 = 86_400_000.0;
/// A spreadsheet counts days. This is 1970-01-01.
const UNIX_EPOCH_DAYS: f64 = 25_569.0;
/// 1900-03-01. Excel and LibreOffice count earlier days differently, so those times are written as text.
const DAYS_MIN: f64 = 61.0;

/// In characters, and in points.
const COLUMN_WIDTH: f64 = 23.0;
const HEADING_HEIGHT: f64 = 45.0;

pub struct Spreadsheet<'z> {
    zone: &'z Zone,
    values: Connection,
    value_count: u64,
    /// The columns of each sheet, with the IDs that they have in `values`.
    sheets: BTreeMap<Sheet, BTreeMap<Column, u16>>,
    has_milliseconds: bool,
    rows_max: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sheet {
    Readings,
    Mean,
    Minimum,
    Maximum,
    Increase,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Column {
    pub gateway: String,
    pub device: String,
    pub series: String,
    /// Empty if it is not known. A series that changes its unit gets a column for each.
    pub unit: String,
}

pub struct Cell<'c> {
    pub time_ms: i64,
    /// A number, a text, or null for "no value".
    pub value: Value,
    pub remarks: &'c [&'c str],
}

#[derive(Debug, thiserror::Error)]
pub enum SpreadsheetError {
    #[error("the export has more than the {0} rows that a sheet holds; use a shorter range, --step or fewer devices")]
    TooManyRows(u32),
    #[error(
        "the export has more than the {SERIES_MAX} series that a sheet holds; select fewer with --device or --series"
    )]
    TooManySeries,
    #[error("the export has more than {VALUES_MAX} values, the limit for a spreadsheet; use --step, or write .parquet")]
    TooManyValues,
    #[error("cannot sort the values in a temporary file: {0}; make room, or set TMPDIR")]
    Sorting(#[from] rusqlite::Error),
    #[error("cannot write a temporary file: {0}; make room, or set TMPDIR")]
    TemporaryFile(#[from] io::Error),
    #[error("cannot write the spreadsheet: {0}")]
    Writing(#[from] XlsxError),
    #[error(transparent)]
    Command(#[from] CliError),
}

/// The row that is being written.
#[derive(Default)]
struct Row {
    number: u32,
    time_ms: Option<i64>,
    filled_columns: BTreeSet<u16>,
    remarks: BTreeSet<String>,
}

impl<'z> Spreadsheet<'z> {
    /// The file has the sheet `first` even without values.
    pub fn new(zone: &'z Zone, first: Sheet) -> Result<Self, SpreadsheetError> {
        // An empty name opens a file that SQLite deletes by itself.
        let values = Connection::open("")?;
        values.execute_batch("create table cell (sheet, time_ms, column_id, value, remarks); begin")?;
        let sheets = BTreeMap::from([(first, BTreeMap::new())]);
        Ok(Self { zone, values, value_count: 0, sheets, has_milliseconds: false, rows_max: ROWS_MAX })
    }

    pub fn add(&mut self, sheet: Sheet, column: &Column, cell: &Cell<'_>) -> Result<(), SpreadsheetError> {
        self.value_count += 1;
        if self.value_count > VALUES_MAX {
            return Err(SpreadsheetError::TooManyValues);
        }
        let columns = self.sheets.entry(sheet).or_default();
        let column_id = match columns.get(column) {
            Some(id) => *id,
            None if columns.len() >= SERIES_MAX => return Err(SpreadsheetError::TooManySeries),
            None => {
                let id = columns.len() as u16;
                columns.insert(column.clone(), id);
                id
            }
        };
        self.has_milliseconds |= cell.time_ms % 1000 != 0;
        let mut insert = self.values.prepare_cached("insert into cell values (?, ?, ?, ?, ?)")?;
        insert.execute(params![sheet as u8, cell.time_ms, column_id, cell.value, cell.remarks.join("\n")])?;
        Ok(())
    }

    /// Writes the file, and returns the number of rows in its first sheet.
    pub fn save(&self, out: Option<&Path>) -> Result<u32, SpreadsheetError> {
        let mut workbook = Workbook::new();
        let mut first_rows = None;
        for (sheet, columns) in &self.sheets {
            let worksheet = workbook.add_worksheet_with_constant_memory()?.set_name(format!("{sheet:?}"))?;
            let positions = self.write_heading(worksheet, columns)?;
            let rows = self.write_rows(worksheet, *sheet, &positions)?;
            first_rows.get_or_insert(rows);
        }
        // The library cannot write to standard output.
        let mut file = tempfile::tempfile()?;
        workbook.save_to_writer(&mut file)?;
        file.rewind()?;
        save(out, |out| io::copy(&mut file, out).map(drop)).map_err(CliError::usage)?;
        Ok(first_rows.unwrap_or_default())
    }

    /// Returns the position of each column, by its ID.
    fn write_heading(&self, worksheet: &mut Worksheet, columns: &BTreeMap<Column, u16>) -> Result<Vec<u16>, XlsxError> {
        let format = Format::new().set_bold().set_text_wrap().set_align(FormatAlign::Top);
        worksheet.set_row_height(0, HEADING_HEIGHT)?.set_freeze_panes(1, OFFSET_COLUMN)?;
        worksheet.set_column_width(TIME_COLUMN, COLUMN_WIDTH)?;
        worksheet.write_string_with_format(0, TIME_COLUMN, format!("Time ({})", self.zone.name), &format)?;
        worksheet.write_string_with_format(0, OFFSET_COLUMN, "UTC offset", &format)?;
        worksheet.write_string_with_format(0, REMARKS_COLUMN, "Remarks", &format)?;

        let sorted: Vec<&Column> = columns.keys().collect();
        let mut positions = vec![0; columns.len()];
        let mut position = FIRST_SERIES_COLUMN;
        for units in sorted.chunk_by(|one, other| one.is_same_series(other)) {
            for column in units {
                positions[usize::from(columns[*column])] = position;
                // Some devices state a unit only once, and the readings without it share that column.
                if column.unit.is_empty() && units.len() == 2 {
                    continue;
                }
                worksheet.set_column_width(position, COLUMN_WIDTH)?;
                worksheet.write_string_with_format(0, position, cut(&column.title()), &format)?;
                position += 1;
            }
        }
        Ok(positions)
    }

    /// Returns the number of rows. A second value of a series at the same time starts another row.
    fn write_rows(&self, worksheet: &mut Worksheet, sheet: Sheet, positions: &[u16]) -> Result<u32, SpreadsheetError> {
        let pattern = if self.has_milliseconds { "yyyy-mm-dd hh:mm:ss.000" } else { "yyyy-mm-dd hh:mm:ss" };
        let time_format = Format::new().set_num_format(pattern);
        let select = "select time_ms, column_id, value, remarks from cell where sheet = ? order by time_ms, rowid";
        let mut select = self.values.prepare(select)?;
        let mut cells = select.query([sheet as u8])?;
        let mut row = Row::default();
        while let Some(cell) = cells.next()? {
            let time_ms = cell.get(0)?;
            let position = positions[usize::from(cell.get::<_, u16>(1)?)];
            if row.time_ms != Some(time_ms) || row.filled_columns.contains(&position) {
                if row.number >= self.rows_max {
                    return Err(SpreadsheetError::TooManyRows(self.rows_max));
                }
                row.write_remarks(worksheet)?;
                row = Row { number: row.number + 1, time_ms: Some(time_ms), ..Row::default() };
                self.write_time(worksheet, row.number, time_ms, &time_format)?;
            }
            row.remarks.extend(cell.get::<_, String>(3)?.lines().map(str::to_owned));
            row.write_value(worksheet, position, cell.get(2)?)?;
        }
        row.write_remarks(worksheet)?;
        Ok(row.number)
    }

    fn write_time(
        &self,
        worksheet: &mut Worksheet,
        row: u32,
        time_ms: i64,
        format: &Format,
    ) -> Result<(), SpreadsheetError> {
        let local = self.zone.local(time_ms)?;
        let days = UNIX_EPOCH_DAYS + (time_ms + i64::from(local.offset().seconds()) * 1000) as f64 / DAY_MS;
        if days >= DAYS_MIN {
            worksheet.write_number_with_format(row, TIME_COLUMN, days, format)?;
        } else {
            worksheet.write_string(row, TIME_COLUMN, local.strftime("%Y-%m-%d %H:%M:%S%.f").to_string())?;
        }
        worksheet.write_string(row, OFFSET_COLUMN, local.strftime("%:z").to_string())?;
        Ok(())
    }
}

impl Row {
    fn write_value(&mut self, worksheet: &mut Worksheet, position: u16, value: Value) -> Result<(), XlsxError> {
        self.filled_columns.insert(position);
        match value {
            Value::Real(number) => {
                worksheet.write_number(self.number, position, number)?;
            }
            Value::Text(text) => {
                let kept = cut(&text);
                if kept.len() < text.len() {
                    self.remarks.insert("text cut".to_owned());
                }
                worksheet.write_string(self.number, position, kept)?;
            }
            Value::Null | Value::Integer(_) | Value::Blob(_) => {}
        }
        Ok(())
    }

    fn write_remarks(&self, worksheet: &mut Worksheet) -> Result<(), XlsxError> {
        if !self.remarks.is_empty() {
            let remarks: Vec<&str> = self.remarks.iter().map(String::as_str).collect();
            worksheet.write_string(self.number, REMARKS_COLUMN, remarks.join(", "))?;
        }
        Ok(())
    }
}

impl Column {
    fn is_same_series(&self, other: &Self) -> bool {
        self.gateway == other.gateway && self.device == other.device && self.series == other.series
    }

    /// Returns a title such as `site-1 / freezer-2 / air (°C)`.
    fn title(&self) -> String {
        let mut title = format!("{} / {}", self.device, self.series);
        if !self.gateway.is_empty() {
            title = format!("{} / {title}", self.gateway);
        }
        if !self.unit.is_empty() {
            title = format!("{title} ({})", self.unit);
        }
        title
    }
}

/// Returns the start of `text` that fits into a cell.
fn cut(text: &str) -> &str {
    text.char_indices().nth(TEXT_CHARACTERS_MAX).map_or(text, |(end, _)| &text[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(spreadsheet: &mut Spreadsheet<'_>, series: usize, time_ms: i64) -> Result<(), SpreadsheetError> {
        let column =
            Column { gateway: "g".into(), device: "d".into(), series: series.to_string(), unit: String::new() };
        spreadsheet.add(Sheet::Readings, &column, &Cell { time_ms, value: Value::Real(1.0), remarks: &[] })
    }

    #[test]
    fn export_beyond_a_sheet_fails_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let zone = Zone::named(Some("UTC")).unwrap();
        let mut spreadsheet = Spreadsheet { rows_max: 2, ..Spreadsheet::new(&zone, Sheet::Readings).unwrap() };
        for series in 0..SERIES_MAX {
            add(&mut spreadsheet, series, 0).unwrap();
        }
        assert!(matches!(add(&mut spreadsheet, SERIES_MAX, 0), Err(SpreadsheetError::TooManySeries)));
        add(&mut spreadsheet, 0, 1).unwrap();
        assert_eq!(spreadsheet.save(Some(&dir.path().join("full.xlsx"))).unwrap(), 2);

        add(&mut spreadsheet, 0, 1).unwrap();
        let too_long = dir.path().join("too-long.xlsx");
        assert!(matches!(spreadsheet.save(Some(&too_long)), Err(SpreadsheetError::TooManyRows(2))));
        assert!(!too_long.exists());
    }
}
