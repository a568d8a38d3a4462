//! Writes an `.xlsx` file with one row per time and one column per series.
//!
//! Values arrive in any order, and a sheet is written row by row. They wait in a temporary SQLite database, which sorts
//! them on disk, so memory does not grow with their number. Each cell has its type, so no locale changes a number and
//! no text runs as a formula.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Seek as _;
use std::path::PathBuf;

use jiff::ZonedDateTime;
pub use rusqlite::types::Value;
use rusqlite::{Connection, params};
use rust_xlsxwriter::{Format, FormatAlign, FormatBorder, Workbook, Worksheet, XlsxError};

use super::{Calendar, RecordError};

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
/// Number of series that one remark names. It counts the others.
const NAMED_SERIES_MAX: usize = 10;
/// The header of a printed page holds 255 UTF-16 units.
const TITLE_CHARACTERS_MAX: usize = 100;

const DAY_MS: f64 = 86_400_000.0;
/// A spreadsheet counts days. This is 1970-01-01.
const UNIX_EPOCH_DAYS: f64 = 25_569.0;
/// 1900-03-01. Excel and LibreOffice count earlier days differently, so those times are written as text.
const DAYS_MIN: f64 = 61.0;

/// In characters, and in points.
const TIME_WIDTH: f64 = 23.0;
const REMARKS_WIDTH: f64 = 42.0;
const SERIES_WIDTH: f64 = 20.0;
const HEADING_HEIGHT: f64 = 45.0;
const LINE_HEIGHT: f64 = 15.0;
const ROW_HEIGHT_MAX: f64 = 409.0;
const PRINT_PERCENT: u16 = 60;

pub struct Spreadsheet<'z> {
    calendar: &'z Calendar,
    limits: Limits,
    values: Connection,
    value_count: u64,
    /// The columns of each sheet, with the IDs that they have in `values`.
    sheets: BTreeMap<Sheet, BTreeMap<Column, u16>>,
    has_milliseconds: bool,
    has_values: bool,
}

pub struct Limits {
    /// The place for temporary files. They have no names, so a crash leaves none behind.
    pub dir: PathBuf,
    pub values_max: u64,
    pub rows_max: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sheet {
    Readings,
    Values,
    Minimum,
    Maximum,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Column {
    /// The title without the unit, such as `Harbor / Fish freezer / Air`.
    pub name: String,
    pub gateway: String,
    pub device: String,
    pub series: String,
    /// Empty if it is not known. A series that changes its unit gets a column for each.
    pub unit: String,
    pub is_counter: bool,
    /// Whether its values are the hours for which a boolean was true.
    pub is_boolean: bool,
}

pub struct Cell<'c> {
    pub time_ms: i64,
    /// A number, a text, or null for "no value".
    pub value: Value,
    /// The row's remarks name the series for each of these.
    pub remarks: &'c [&'c str],
    pub shade: Option<Shade>,
}

/// The background of a cell, as RGB.
#[derive(Clone, Copy)]
pub enum Shade {
    Gap = 0xD9_D9_D9,
    Alarm = 0xFF_C7_CE,
}

/// The place of a series in a sheet.
#[derive(Clone, Copy, Default)]
struct Place<'c> {
    position: u16,
    name: &'c str,
}

/// The row that is being written.
#[derive(Default)]
struct Row<'c> {
    number: u32,
    time_ms: Option<i64>,
    filled_columns: BTreeSet<u16>,
    /// The names of the series that each remark is about.
    remarks: BTreeMap<String, BTreeSet<&'c str>>,
}

impl Default for Limits {
    fn default() -> Self {
        Self { dir: std::env::temp_dir(), values_max: VALUES_MAX, rows_max: ROWS_MAX }
    }
}

impl<'z> Spreadsheet<'z> {
    /// The file has the sheet `first` even without values.
    pub fn new(calendar: &'z Calendar, first: Sheet, limits: Limits) -> Result<Self, RecordError> {
        // SQLite needs the file's name only for a journal. Its own temporary files would not be in `limits.dir`.
        let file = tempfile::NamedTempFile::new_in(&limits.dir)?;
        let values = Connection::open(file.path())?;
        values.pragma_update(None, "journal_mode", "off")?;
        values.execute_batch(
            "pragma synchronous = off; pragma cache_size = -16000; begin;
             create table cell (sheet, time_ms, number, column_id, value, remarks, shade,
                                primary key (sheet, time_ms, number)) without rowid",
        )?;
        let sheets = BTreeMap::from([(first, BTreeMap::new())]);
        Ok(Self { calendar, limits, values, value_count: 0, sheets, has_milliseconds: false, has_values: false })
    }

    /// Returns whether any cell is more than a gap.
    pub fn has_values(&self) -> bool {
        self.has_values
    }

    pub fn add(&mut self, sheet: Sheet, column: &Column, cell: &Cell<'_>) -> Result<(), RecordError> {
        self.value_count += 1;
        if self.value_count > self.limits.values_max {
            return Err(RecordError::TooManyValues(self.limits.values_max));
        }
        let columns = self.sheets.entry(sheet).or_default();
        let column_id = match columns.get(column) {
            Some(id) => *id,
            None if columns.len() >= SERIES_MAX => return Err(RecordError::TooManySeries(SERIES_MAX)),
            None => {
                let id = columns.len() as u16;
                columns.insert(column.clone(), id);
                id
            }
        };
        self.has_milliseconds |= cell.time_ms % 1000 != 0;
        self.has_values |= !matches!(cell.shade, Some(Shade::Gap));
        let number = self.value_count as i64;
        let shade = cell.shade.map(|shade| shade as u32);
        let mut insert = self.values.prepare_cached("insert into cell values (?, ?, ?, ?, ?, ?, ?)")?;
        insert.execute(params![
            sheet as u8,
            cell.time_ms,
            number,
            column_id,
            cell.value,
            cell.remarks.join("\n"),
            shade
        ])?;
        Ok(())
    }

    /// Returns a temporary file, and the number of rows in its first sheet.
    pub fn write(&self) -> Result<(File, u32), RecordError> {
        self.write_after("", |_| Ok(()))
    }

    /// Like [`Self::write`], behind the sheets of `add_first`. Each printed page has the `title`.
    pub(super) fn write_after(
        &self,
        title: &str,
        add_first: impl FnOnce(&mut Workbook) -> Result<(), RecordError>,
    ) -> Result<(File, u32), RecordError> {
        let mut workbook = Workbook::new();
        add_first(workbook.set_tempdir(&self.limits.dir)?)?;
        let mut first_rows = None;
        for (sheet, columns) in &self.sheets {
            let worksheet = add_sheet(&mut workbook, &format!("{sheet:?}"), title)?;
            let places = self.write_heading(worksheet, *sheet, columns)?;
            let rows = self.write_rows(worksheet, *sheet, &places)?;
            first_rows.get_or_insert(rows);
        }
        let mut file = tempfile::tempfile_in(&self.limits.dir)?;
        workbook.save_to_writer(&mut file)?;
        file.rewind()?;
        Ok((file, first_rows.unwrap_or_default()))
    }

    /// Returns the place of each column, by its ID.
    fn write_heading<'c>(
        &self,
        worksheet: &mut Worksheet,
        sheet: Sheet,
        columns: &'c BTreeMap<Column, u16>,
    ) -> Result<Vec<Place<'c>>, XlsxError> {
        let format = heading_format();
        worksheet.set_row_height(0, HEADING_HEIGHT)?.set_freeze_panes(1, OFFSET_COLUMN)?;
        worksheet
            .set_print_gridlines(true)
            .set_print_scale(PRINT_PERCENT)
            .set_repeat_rows(0, 0)?
            .set_repeat_columns(TIME_COLUMN, TIME_COLUMN)?;
        worksheet.set_column_width(TIME_COLUMN, TIME_WIDTH)?.set_column_width(REMARKS_COLUMN, REMARKS_WIDTH)?;
        worksheet.write_string_with_format(0, TIME_COLUMN, format!("Time ({})", self.calendar.name), &format)?;
        worksheet.write_string_with_format(0, OFFSET_COLUMN, "UTC offset", &format)?;
        worksheet.write_string_with_format(0, REMARKS_COLUMN, "Remarks", &format)?;

        let sorted: Vec<&Column> = columns.keys().collect();
        let mut places = vec![Place::default(); columns.len()];
        let mut position = FIRST_SERIES_COLUMN;
        for units in sorted.chunk_by(|one, other| one.is_same_series(other)) {
            for column in units {
                places[usize::from(columns[*column])] = Place { position, name: &column.name };
                // Some devices state a unit only once, and the readings without it share that column.
                if column.unit.is_empty() && units.len() == 2 {
                    continue;
                }
                worksheet.set_column_width(position, SERIES_WIDTH)?;
                worksheet.write_string_with_format(0, position, cut(&column.title(sheet)), &format)?;
                position += 1;
            }
        }
        Ok(places)
    }

    /// Returns the number of rows. A second value of a series at the same time starts another row.
    fn write_rows(&self, worksheet: &mut Worksheet, sheet: Sheet, places: &[Place<'_>]) -> Result<u32, RecordError> {
        let pattern = if self.has_milliseconds { "yyyy-mm-dd hh:mm:ss.000" } else { "yyyy-mm-dd hh:mm:ss" };
        let time_format = Format::new().set_num_format(pattern);
        let select =
            "select time_ms, column_id, value, remarks, shade from cell where sheet = ? order by time_ms, number";
        let mut select = self.values.prepare(select)?;
        let mut cells = select.query([sheet as u8])?;
        let mut row = Row::default();
        while let Some(cell) = cells.next()? {
            let time_ms = cell.get(0)?;
            let place = places[usize::from(cell.get::<_, u16>(1)?)];
            if row.time_ms != Some(time_ms) || row.filled_columns.contains(&place.position) {
                if row.number >= self.limits.rows_max {
                    return Err(RecordError::TooManyRows(self.limits.rows_max));
                }
                row.write_remarks(worksheet)?;
                row = Row { number: row.number + 1, time_ms: Some(time_ms), ..Row::default() };
                let local = self.calendar.local(time_ms)?;
                write_time(worksheet, row.number, TIME_COLUMN, &local, &time_format)?;
                worksheet.write_string(row.number, OFFSET_COLUMN, local.strftime("%:z").to_string())?;
            }
            for remark in cell.get::<_, String>(3)?.lines() {
                row.remarks.entry(remark.to_owned()).or_default().insert(place.name);
            }
            let value = cell.get(2)?;
            let mut format = match value {
                Value::Real(number) if sheet != Sheet::Readings => number_format(Format::new(), number),
                Value::Text(_) if sheet != Sheet::Readings => Format::new().set_align(FormatAlign::Right),
                _ => Format::new(),
            };
            if let Some(shade) = cell.get::<_, Option<u32>>(4)? {
                format = format.set_background_color(shade);
            }
            row.write_value(worksheet, place, value, &format)?;
        }
        row.write_remarks(worksheet)?;
        Ok(row.number)
    }
}

impl<'c> Row<'c> {
    fn write_value(
        &mut self,
        worksheet: &mut Worksheet,
        place: Place<'c>,
        value: Value,
        format: &Format,
    ) -> Result<(), XlsxError> {
        self.filled_columns.insert(place.position);
        match value {
            Value::Real(number) => worksheet.write_number_with_format(self.number, place.position, number, format)?,
            Value::Text(text) => {
                let kept = cut(&text);
                if kept.len() < text.len() {
                    self.remarks.entry("text cut".to_owned()).or_default().insert(place.name);
                }
                worksheet.write_string_with_format(self.number, place.position, kept, format)?
            }
            Value::Null | Value::Integer(_) | Value::Blob(_) => {
                worksheet.write_blank(self.number, place.position, format)?
            }
        };
        Ok(())
    }

    fn write_remarks(&self, worksheet: &mut Worksheet) -> Result<(), XlsxError> {
        let mut lines = Vec::new();
        for (remark, names) in &self.remarks {
            let named = Vec::from_iter(names.iter().copied().take(NAMED_SERIES_MAX)).join(", ");
            lines.push(match names.len().saturating_sub(NAMED_SERIES_MAX) {
                0 => format!("{remark}: {named}"),
                others => format!("{remark}: {named} and {others} more"),
            });
        }
        if !lines.is_empty() {
            set_lines(worksheet, self.number, lines.iter().map(|line| wrap(line, REMARKS_WIDTH as usize).len()).sum())?;
            let format = Format::new().set_text_wrap();
            worksheet.write_string_with_format(self.number, REMARKS_COLUMN, cut(&lines.join("\n")), &format)?;
        }
        Ok(())
    }
}

impl Column {
    fn is_same_series(&self, other: &Self) -> bool {
        self.gateway == other.gateway && self.device == other.device && self.series == other.series
    }

    fn title(&self, sheet: Sheet) -> String {
        let mut title = self.name.clone();
        if self.is_counter && sheet == Sheet::Values {
            title += ", increase";
        } else if self.is_boolean {
            title += ", time true";
        }
        if !self.unit.is_empty() {
            title = format!("{title} ({})", self.unit);
        }
        title
    }
}

/// Adds a sheet whose printed pages have the `title`, the sheet's name and their number.
pub fn add_sheet<'w>(workbook: &'w mut Workbook, name: &str, title: &str) -> Result<&'w mut Worksheet, XlsxError> {
    let title = String::from_iter(title.chars().filter(|letter| !letter.is_control()).take(TITLE_CHARACTERS_MAX));
    let worksheet = workbook.add_worksheet_with_constant_memory()?.set_name(name)?;
    worksheet.set_header(format!("&L{}&R&A", title.replace('&', "&&"))).set_footer("&RPage &P of &N");
    Ok(worksheet.set_landscape())
}

/// Makes a row high enough for wrapped text. LibreOffice 7.4 does not, and prints the lines over each other.
pub fn set_lines(worksheet: &mut Worksheet, row: u32, lines: usize) -> Result<(), XlsxError> {
    if lines > 1 {
        worksheet.set_row_height(row, (lines as f64 * LINE_HEIGHT).min(ROW_HEIGHT_MAX))?;
    }
    Ok(())
}

/// Breaks `text` into lines of about `width` characters.
pub fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_inclusive([' ', '-']) {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() <= width => line.push_str(word),
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

pub fn heading_format() -> Format {
    let format = Format::new().set_bold().set_text_wrap().set_border(FormatBorder::Thin);
    format.set_align(FormatAlign::Top).set_align(FormatAlign::Center)
}

/// Shows at least two decimals, so that the numbers of a column line up. That pattern does not fit extreme numbers.
pub fn number_format(format: Format, number: f64) -> Format {
    if number == 0.0 || (1e-3..1e7).contains(&number.abs()) { format.set_num_format("0.00#####") } else { format }
}

pub fn write_time(
    worksheet: &mut Worksheet,
    row: u32,
    column: u16,
    local: &ZonedDateTime,
    format: &Format,
) -> Result<(), XlsxError> {
    let local_ms = local.timestamp().as_millisecond() + i64::from(local.offset().seconds()) * 1000;
    let days = UNIX_EPOCH_DAYS + local_ms as f64 / DAY_MS;
    if days >= DAYS_MIN {
        worksheet.write_number_with_format(row, column, days, format)?;
    } else {
        worksheet.write_string(row, column, local.strftime("%Y-%m-%d %H:%M:%S%.f").to_string())?;
    }
    Ok(())
}

/// Returns the start of `text` that fits into a cell.
pub fn cut(text: &str) -> &str {
    text.char_indices().nth(TEXT_CHARACTERS_MAX).map_or(text, |(end, _)| &text[..end])
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn add(spreadsheet: &mut Spreadsheet<'_>, series: usize, time_ms: i64) -> Result<(), RecordError> {
        let column = Column { series: series.to_string(), ..Column::default() };
        spreadsheet.add(Sheet::Readings, &column, &Cell { time_ms, value: Value::Real(1.0), remarks: &[], shade: None })
    }

    #[test]
    fn export_beyond_a_sheet_fails_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let calendar = Calendar::of_zone("UTC").unwrap();
        let limits = Limits { dir: dir.path().to_owned(), rows_max: 2, ..Limits::default() };
        let mut spreadsheet = Spreadsheet::new(&calendar, Sheet::Readings, limits).unwrap();
        for series in 0..SERIES_MAX {
            add(&mut spreadsheet, series, 0).unwrap();
        }
        assert_matches!(add(&mut spreadsheet, SERIES_MAX, 0), Err(RecordError::TooManySeries(_)));
        add(&mut spreadsheet, 0, 1).unwrap();
        assert_eq!(spreadsheet.write().unwrap().1, 2);

        add(&mut spreadsheet, 0, 1).unwrap();
        assert_matches!(spreadsheet.write(), Err(RecordError::TooManyRows(2)));
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }
}
