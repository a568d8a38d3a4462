//! Writes the rows of a model's inputs as Parquet.

use std::fs::File;
use std::io;
use std::sync::Arc;

use parquet::basic::{Compression, Repetition, Type as PhysicalType};
use parquet::data_type::{ByteArray, ByteArrayType, DataType, DoubleType, Int32Type, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::parser::parse_message_type;
use parquet::schema::types::Type;

use super::arrivals::{DeviceKey, InputEvent};
use tidegate_readings::windows::Input;

/// The columns besides the inputs.
const SCHEMA: &str = "message inputs {
    optional int64 time (timestamp(micros, true));
    optional binary gateway (string);
    optional binary device (string);
    optional double score;
    optional double shadow_score;
    optional binary model (string);
    optional binary shadow_model (string);
    optional int32 label;
}";
/// The inputs come after this many of those columns.
const LEADING_COLUMNS: usize = 3;
/// The number of values at which a row group is written.
const GROUP_VALUES: usize = 1 << 20;

pub struct Table<'f> {
    writer: SerializedFileWriter<&'f mut File>,
    times: Column<Int64Type>,
    gateways: Column<ByteArrayType>,
    devices: Column<ByteArrayType>,
    /// The inputs, the score and the shadow's score.
    numbers: Vec<Column<DoubleType>>,
    models: [Column<ByteArrayType>; 2],
    labels: Option<Column<Int32Type>>,
}

#[derive(Debug, thiserror::Error)]
pub enum TableError {
    #[error("the input {0:?} has the name of another column of the export; write \"last({0})\"")]
    Name(String),
    #[error("cannot write a temporary file: {0}")]
    Parquet(#[from] ParquetError),
}

/// The values that have not been written yet.
struct Column<T: DataType> {
    present: Vec<T::T>,
    /// Parquet's definition levels: 1 for a row with a value, and 0 for null.
    levels: Vec<i16>,
}

impl<'f> Table<'f> {
    pub fn new(file: &'f mut File, inputs: &[Input], has_labels: bool) -> Result<Self, TableError> {
        let mut fields = parse_message_type(SCHEMA)?.get_fields().to_vec();
        if !has_labels {
            fields.pop();
        }
        for (position, input) in inputs.iter().enumerate() {
            let name = input.to_string();
            if fields.iter().any(|field| field.name() == name) {
                return Err(TableError::Name(name));
            }
            let field = Type::primitive_type_builder(&name, PhysicalType::DOUBLE).with_repetition(Repetition::OPTIONAL);
            fields.insert(LEADING_COLUMNS + position, Arc::new(field.build()?));
        }
        let schema = Type::group_type_builder("inputs").with_fields(fields).build()?;
        let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
        Ok(Self {
            writer: SerializedFileWriter::new(file, Arc::new(schema), Arc::new(properties))?,
            times: Column::new(),
            gateways: Column::new(),
            devices: Column::new(),
            numbers: (0..inputs.len() + 2).map(|_| Column::new()).collect(),
            models: [Column::new(), Column::new()],
            labels: has_labels.then(Column::new),
        })
    }

    pub fn add(
        &mut self,
        key: &DeviceKey,
        event: &InputEvent,
        row: &[Option<f64>],
        is_labeled: bool,
    ) -> io::Result<()> {
        let name = |text: &str| (!text.is_empty()).then(|| ByteArray::from(text));
        self.times.push(Some(event.time.unix_ns().div_euclid(1000)));
        self.gateways.push(name(&key.gateway));
        self.devices.push(name(&key.device));
        let scores = [event.active.as_ref(), event.shadow.as_ref()];
        let numbers = row.iter().copied().chain(scores.map(|score| Some(score?.value)));
        self.numbers.iter_mut().zip(numbers).for_each(|(column, number)| column.push(number));
        for (column, score) in self.models.iter_mut().zip(scores) {
            column.push(score.map(|score| score.model.clone().into()));
        }
        if let Some(labels) = &mut self.labels {
            labels.push(Some(is_labeled.into()));
        }
        if self.times.levels.len() * self.numbers.len() >= GROUP_VALUES {
            self.write_group()?;
        }
        Ok(())
    }

    pub fn finish(mut self) -> io::Result<()> {
        if !self.times.levels.is_empty() {
            self.write_group()?;
        }
        self.writer.close()?;
        Ok(())
    }

    fn write_group(&mut self) -> Result<(), ParquetError> {
        let mut group = self.writer.next_row_group()?;
        self.times.write(&mut group)?;
        self.gateways.write(&mut group)?;
        self.devices.write(&mut group)?;
        self.numbers.iter_mut().try_for_each(|column| column.write(&mut group))?;
        self.models.iter_mut().try_for_each(|column| column.write(&mut group))?;
        self.labels.iter_mut().try_for_each(|column| column.write(&mut group))?;
        group.close().map(drop)
    }
}

impl<T: DataType> Column<T> {
    fn new() -> Self {
        Self { present: Vec::new(), levels: Vec::new() }
    }

    fn push(&mut self, value: Option<T::T>) {
        self.levels.push(value.is_some().into());
        self.present.extend(value);
    }

    /// Moves the values into the next column of `group`.
    fn write(&mut self, group: &mut SerializedRowGroupWriter<'_, &mut File>) -> Result<(), ParquetError> {
        let mut column = group.next_column()?.ok_or_else(|| ParquetError::General("a column is missing".to_owned()))?;
        column.typed::<T>().write_batch(&self.present, Some(&self.levels), None)?;
        *self = Self::new();
        column.close()
    }
}
