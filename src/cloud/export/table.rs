//! Writes readings as CSV or Parquet. Both have one row per reading and always the same columns, so that files from any
//! time and device can be read together.

use std::io::{self, Write};
use std::sync::Arc;

use parquet::basic::Compression;
use parquet::data_type::{ByteArray, ByteArrayType, DataType, DoubleType, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::parser::parse_message_type;

use crate::history::series::{Reading, Value};
use tidegate_common::event::Timestamp;

/// Microseconds and signed types are what every reader takes.
const SCHEMA: &str = "message reading {
    required int64 time (timestamp(micros, true));
    optional binary gateway (string);
    optional binary device (string);
    optional binary series (string);
    optional double value;
    optional binary text (string);
    optional binary unit (string);
}";
/// Size at which a row group is written, in bytes of memory.
const GROUP_BYTES: usize = 24 << 20;
const ROW_BYTES: usize = 300;
/// From here on, a double no longer holds every integer.
const EXACT_MAX: f64 = 9_007_199_254_740_992.0;

/// An empty text is null.
#[derive(Clone, Copy)]
pub struct Row<'r> {
    time_us: i64,
    /// Gateway, device and series.
    names: [&'r str; 3],
    /// Never NaN, which the statistics of Parquet hide from readers.
    value: Option<f64>,
    /// What was sent, if `value` does not say it.
    text: &'r str,
    unit: &'r str,
}

impl<'r> Row<'r> {
    pub fn new(gateway: &'r str, device: &'r str, reading: &Reading<'r>) -> Self {
        let value = if let Value::Number(number) = reading.value { Some(number) } else { None };
        let is_said = value.is_some_and(|number| number.abs() < EXACT_MAX) && !matches!(reading.text, "true" | "false");
        let text = if is_said || reading.value == Value::Missing { "" } else { reading.text };
        let (time_us, unit) = (reading.time.unix_ns().div_euclid(1000), reading.unit.unwrap_or_default());
        Self { time_us, names: [gateway, device, reading.series], value, text, unit }
    }
}

pub trait Table {
    fn add(&mut self, row: Row<'_>) -> io::Result<()>;

    fn finish(self: Box<Self>) -> io::Result<()>;
}

pub struct Csv<W: Write>(csv::Writer<W>);

impl<W: Write> Csv<W> {
    pub fn new(out: W) -> io::Result<Self> {
        let mut writer = csv::Writer::from_writer(out);
        writer.write_record(["time", "gateway", "device", "series", "value", "text", "unit"])?;
        Ok(Self(writer))
    }

    /// Puts an apostrophe before what a spreadsheet would run as a formula.
    fn text(&mut self, text: &str) -> csv::Result<()> {
        let is_formula = text.starts_with(['=', '+', '-', '@', '\t', '\r']) && text.parse::<f64>().is_err();
        if is_formula { self.0.write_field(format!("'{text}")) } else { self.0.write_field(text) }
    }
}

impl<W: Write> Table for Csv<W> {
    fn add(&mut self, row: Row<'_>) -> io::Result<()> {
        // Readers guess one format for a column, so every time has all six digits.
        let second = Timestamp::from_unix_ms(row.time_us.div_euclid(1_000_000) * 1000).to_string();
        self.0.write_field(format!(
            "{}.{:06}Z",
            second.get(..19).unwrap_or_default(),
            row.time_us.rem_euclid(1_000_000)
        ))?;
        row.names.iter().try_for_each(|name| self.text(name))?;
        // `{:?}` writes 21 as 21.0, so that no reader takes the column for integers.
        self.0.write_field(row.value.map(|value| format!("{value:?}")).unwrap_or_default())?;
        [row.text, row.unit].iter().try_for_each(|text| self.text(text))?;
        Ok(self.0.write_record(None::<&[u8]>)?)
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        self.0.flush()
    }
}

pub struct Parquet<W: Write + Send> {
    writer: SerializedFileWriter<W>,
    group: Group,
}

#[derive(Default)]
struct Group {
    times: Vec<i64>,
    /// Gateway, device, series, text and unit.
    texts: [Column<ByteArray>; 5],
    values: Column<f64>,
    bytes: usize,
}

#[derive(Default)]
struct Column<T> {
    present: Vec<T>,
    /// 1 for a row with a value, and 0 for null.
    levels: Vec<i16>,
}

impl<T> Column<T> {
    fn push(&mut self, value: Option<T>) {
        self.levels.push(value.is_some().into());
        self.present.extend(value);
    }
}

impl<W: Write + Send> Parquet<W> {
    pub fn new(out: W) -> io::Result<Self> {
        let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
        let writer = SerializedFileWriter::new(out, Arc::new(parse_message_type(SCHEMA)?), Arc::new(properties))?;
        Ok(Self { writer, group: Group::default() })
    }

    fn write_group(&mut self) -> Result<(), ParquetError> {
        let Group { times, texts, values, .. } = std::mem::take(&mut self.group);
        let mut group = self.writer.next_row_group()?;
        write_column::<Int64Type, W>(&mut group, &times, None)?;
        for (index, column) in texts.iter().enumerate() {
            if index == 3 {
                write_column::<DoubleType, W>(&mut group, &values.present, Some(&values.levels))?;
            }
            write_column::<ByteArrayType, W>(&mut group, &column.present, Some(&column.levels))?;
        }
        group.close().map(drop)
    }
}

fn write_column<T: DataType, W: Write + Send>(
    group: &mut SerializedRowGroupWriter<'_, W>,
    values: &[T::T],
    levels: Option<&[i16]>,
) -> Result<(), ParquetError> {
    let mut column = group.next_column()?.ok_or_else(|| ParquetError::General("a column is missing".to_owned()))?;
    column.typed::<T>().write_batch(values, levels, None)?;
    column.close()
}

impl<W: Write + Send> Table for Parquet<W> {
    fn add(&mut self, row: Row<'_>) -> io::Result<()> {
        self.group.times.push(row.time_us);
        self.group.values.push(row.value);
        for (column, text) in self.group.texts.iter_mut().zip(row.names.into_iter().chain([row.text, row.unit])) {
            column.push((!text.is_empty()).then(|| text.into()));
            self.group.bytes += text.len();
        }
        self.group.bytes += ROW_BYTES;
        if self.group.bytes >= GROUP_BYTES { Ok(self.write_group()?) } else { Ok(()) }
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        if !self.group.times.is_empty() {
            self.write_group()?;
        }
        self.writer.into_inner()?.flush()
    }
}
