//! Writes readings as CSV or Parquet. Both have one row per reading and always the same columns, so that files from any
//! time and device can be read together.

use std::io::{self, Write};
use std::sync::Arc;

use parquet::basic::Compression;
use parquet::data_type::{ByteArray, ByteArrayType, DataType, DoubleType, Int32Type, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::parser::parse_message_type;

use tidegate_readings::series::{Definition, Reading, SeriesKey, TimeQuality, Value};
use tidegate_readings::summaries::{LastValue, SeriesSummary, Window};

pub use self::csv::Csv;

mod csv;

/// Every reader understands microseconds and signed types.
const SCHEMA: &str = "message reading {
    required int64 time (timestamp(micros, true));
    optional binary gateway (string);
    optional binary device (string);
    optional binary series (string);
    optional double value;
    optional binary text (string);
    optional binary unit (string);
    optional binary time_quality (string);
    optional int32 summary_s;
}";
/// Size at which a row group is written, in bytes of memory.
const GROUP_BYTES: usize = 24 << 20;
/// The memory that a row takes besides its texts.
const ROW_BYTES: usize = 300;
/// From here on, a double no longer holds every integer.
const EXACT_MAX: f64 = 9_007_199_254_740_992.0;

/// One reading, or the summary of one series. An empty text is written as null.
#[derive(Clone, Copy)]
pub struct Row<'r> {
    time_us: i64,
    gateway: &'r str,
    device: &'r str,
    series: &'r str,
    /// Never NaN, because the statistics of Parquet would hide such rows from readers.
    value: Option<f64>,
    /// The value as it was sent, if it is a state, a boolean, or a number that `value` does not hold exactly.
    text: &'r str,
    unit: &'r str,
    time_quality: &'static str,
    /// The length of a summary's window.
    summary_s: Option<i32>,
}

impl<'r> Row<'r> {
    pub fn new(key: SeriesKey<'r>, reading: &Reading<'r>) -> Self {
        let needs_text = match reading.value {
            Value::Number(number) => reading.is_boolean() || number.abs() >= EXACT_MAX,
            Value::State => true,
            Value::Missing => false,
        };
        Self {
            time_us: reading.time.unix_ns().div_euclid(1000),
            gateway: key.gateway,
            device: key.device,
            series: key.series,
            value: reading.value.number(),
            text: if needs_text { reading.text } else { "" },
            unit: reading.unit.unwrap_or_default(),
            time_quality: reading.time_quality.map_or("", TimeQuality::name),
            summary_s: None,
        }
    }

    /// Returns a row at the start of `window` with the mean, or with the last state of a series without numbers.
    pub fn of_summary(
        key: SeriesKey<'r>,
        definition: &Definition<'r>,
        window: Window,
        series: &'r SeriesSummary,
    ) -> Self {
        let mean = series.mean(window);
        let (value, text) = match (mean, &series.last) {
            (Some(mean), _) => (Value::Number(mean), ""),
            (None, LastValue::State(state)) => (Value::State, &**state),
            (None, _) => (Value::Missing, ""),
        };
        // A table can be newer than the summary. A mean of different numbers equals its marker only by chance.
        let varies = series.samples.numbers.is_some_and(|numbers| numbers.min < numbers.max);
        let value = if varies { value } else { definition.unless_marker(value, text) };
        Self {
            time_us: window.start_ms * 1000,
            gateway: key.gateway,
            device: key.device,
            series: key.series,
            value: value.number().map(|number| definition.scaled(number)),
            text: if value == Value::State { text } else { "" },
            unit: definition.unit.or(series.unit.as_deref()).unwrap_or_default(),
            time_quality: if series.samples.has_uncertain_time { TimeQuality::Uncertain.name() } else { "" },
            summary_s: i32::try_from(window.length_ms / 1000).ok(),
        }
    }
}

pub trait Table {
    fn add(&mut self, row: Row<'_>) -> io::Result<()>;

    fn finish(self) -> io::Result<()>;
}

pub struct Parquet<W: Write + Send> {
    writer: SerializedFileWriter<W>,
    group: RowGroup,
}

/// The rows that have not been written yet, by column.
#[derive(Default)]
struct RowGroup {
    times: Vec<i64>,
    gateways: OptionalColumn<ByteArray>,
    devices: OptionalColumn<ByteArray>,
    series: OptionalColumn<ByteArray>,
    values: OptionalColumn<f64>,
    texts: OptionalColumn<ByteArray>,
    units: OptionalColumn<ByteArray>,
    time_qualities: OptionalColumn<ByteArray>,
    summary_lengths: OptionalColumn<i32>,
    /// An estimate of the memory in use.
    bytes: usize,
}

#[derive(Default)]
struct OptionalColumn<T> {
    present: Vec<T>,
    /// Parquet's definition levels: 1 for a row with a value, and 0 for null.
    levels: Vec<i16>,
}

impl<W: Write + Send> Parquet<W> {
    pub fn new(out: W) -> io::Result<Self> {
        let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
        let writer = SerializedFileWriter::new(out, Arc::new(parse_message_type(SCHEMA)?), Arc::new(properties))?;
        Ok(Self { writer, group: RowGroup::default() })
    }

    /// Writes the columns in the order of [`SCHEMA`].
    fn write_group(&mut self) -> Result<(), ParquetError> {
        let RowGroup {
            times, gateways, devices, series, values, texts, units, time_qualities, summary_lengths, ..
        } = std::mem::take(&mut self.group);
        let mut group = self.writer.next_row_group()?;
        write_column::<Int64Type, W>(&mut group, &times, None)?;
        for column in [gateways, devices, series] {
            write_column::<ByteArrayType, W>(&mut group, &column.present, Some(&column.levels))?;
        }
        write_column::<DoubleType, W>(&mut group, &values.present, Some(&values.levels))?;
        for column in [texts, units, time_qualities] {
            write_column::<ByteArrayType, W>(&mut group, &column.present, Some(&column.levels))?;
        }
        write_column::<Int32Type, W>(&mut group, &summary_lengths.present, Some(&summary_lengths.levels))?;
        group.close()?;
        Ok(())
    }
}

impl<W: Write + Send> Table for Parquet<W> {
    fn add(&mut self, row: Row<'_>) -> io::Result<()> {
        self.group.push(row);
        if self.group.bytes >= GROUP_BYTES {
            self.write_group()?;
        }
        Ok(())
    }

    fn finish(mut self) -> io::Result<()> {
        if !self.group.times.is_empty() {
            self.write_group()?;
        }
        self.writer.into_inner()?.flush()
    }
}

impl RowGroup {
    fn push(&mut self, row: Row<'_>) {
        self.times.push(row.time_us);
        self.gateways.push(text_or_null(row.gateway));
        self.devices.push(text_or_null(row.device));
        self.series.push(text_or_null(row.series));
        self.values.push(row.value);
        self.texts.push(text_or_null(row.text));
        self.units.push(text_or_null(row.unit));
        self.time_qualities.push(text_or_null(row.time_quality));
        self.summary_lengths.push(row.summary_s);
        let text_bytes = row.gateway.len() + row.device.len() + row.series.len() + row.text.len() + row.unit.len();
        self.bytes += ROW_BYTES + text_bytes;
    }
}

impl<T> OptionalColumn<T> {
    fn push(&mut self, value: Option<T>) {
        self.levels.push(value.is_some().into());
        self.present.extend(value);
    }
}

fn text_or_null(text: &str) -> Option<ByteArray> {
    if text.is_empty() { None } else { Some(text.into()) }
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
