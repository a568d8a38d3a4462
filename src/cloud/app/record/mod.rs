//! Writes a record: a spreadsheet with the steps of some devices, their alarms and a summary.
//!
//! The API and `tidegate export` share this code, and differ only in their [`Source`]. The command asks over HTTP, so
//! a large record takes the time and the disk of its own machine.

use std::io;
use std::ops::Range;

use rust_xlsxwriter::XlsxError;

pub use self::calendar::Calendar;
pub use self::spreadsheet::{Cell, Column, Limits, Shade, Sheet, Spreadsheet, Value};
pub use self::steps::{Step, StepReader, missing_in, steps_of};
pub use self::values::Record;
use tidegate_api::alerts::EpisodeList;
use tidegate_api::gateways::Names;
use tidegate_api::history::{Chart, DevicePage, StepLength};
pub use tidegate_history::listing::DeviceQuery;
pub use tidegate_history::query::Selection;

mod calendar;
mod lists;
mod spreadsheet;
mod steps;
mod values;

/// The devices and series that are asked for.
pub struct Scope {
    pub gateway: Option<String>,
    pub group: Option<String>,
    /// Patterns.
    pub devices: String,
    pub series: String,
    pub step: StepLength,
}

/// The answers of `/v1/names`, `/v1/devices`, `/v1/series` and `/v1/episodes`.
pub trait Source {
    type Error: From<RecordError>;

    fn names(&self) -> Result<Names, Self::Error>;
    fn devices(&self, query: &DeviceQuery) -> Result<DevicePage, Self::Error>;
    fn chart(&self, selection: &Selection) -> Result<Chart, Self::Error>;
    fn episodes(&self, scope: &Scope, range_ms: &Range<i64>) -> Result<EpisodeList, Self::Error>;
}

#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("history has no device {0}; check the names in the console")]
    NoDevice(String),
    #[error("the time does not fit into the calendar: {0}")]
    Calendar(#[from] jiff::Error),
    #[error("the export has more than the {0} rows that a sheet holds; use a shorter range, --step or fewer devices")]
    TooManyRows(u32),
    #[error("the export has more than the {0} series that a sheet holds; select fewer with --device or --series")]
    TooManySeries(usize),
    #[error("the export has more than {0} values, the limit for a spreadsheet; use --step, or write .parquet")]
    TooManyValues(u64),
    #[error("cannot sort the values in a temporary file: {0}; make room")]
    Sorting(#[from] rusqlite::Error),
    #[error("cannot write a temporary file: {0}; make room")]
    TemporaryFile(#[from] io::Error),
    #[error("cannot write the spreadsheet: {0}")]
    Writing(#[from] XlsxError),
}
