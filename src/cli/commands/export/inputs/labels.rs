//! The file of `--labels`: the spans of time in which a device had a fault.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use jiff::civil::DateTime;

use crate::commands::export::zone::Zone;
use crate::terminal::args::Bound;
use crate::terminal::error::CliError;
use crate::terminal::files;
use crate::terminal::output::print_error;
use crate::terminal::text::pluralize;
use tidegate_common::event::Timestamp;

/// It holds about 250,000 labels.
const FILE_BYTES_MAX: usize = 16 << 20;
const COLUMNS: [&str; 3] = ["device", "start", "end"];

pub struct Labels {
    path: PathBuf,
    /// The labels of each device, by their start.
    devices: HashMap<String, Vec<Label>>,
}

struct Label {
    line: u64,
    span: RangeInclusive<Timestamp>,
    /// The latest end of this label and those before it.
    reach: Timestamp,
    has_row: bool,
}

#[derive(Debug, thiserror::Error)]
enum LabelsError {
    #[error(transparent)]
    Csv(#[from] csv::Error),
    #[error("line 1 does not name the columns; write {}", COLUMNS.join(","))]
    Header,
    #[error("line 1 has the column label, but every line gives the label 1; remove it, and the lines without a fault")]
    LabelColumn,
    #[error("line {0} lacks a value; write a device, a start and an end")]
    Value(u64),
    #[error("line {0}: {1:?} is not a time; write 2026-12-22 08:00:00 or 2026-12-22T08:00:00Z")]
    Time(u64, String),
    #[error("line {0}: the end is before the start; swap them")]
    Order(u64),
    #[error("the file has no label; add a line with a device, a start and an end")]
    Empty,
}

impl Labels {
    /// Takes a time without a zone to be in `zone`.
    pub fn read(path: &Path, zone: &Zone) -> Result<Self, CliError> {
        let devices = parse(&files::read(path, FILE_BYTES_MAX)?, zone)
            .map_err(|why| CliError::usage(format!("{}: {why}", path.display())))?;
        Ok(Self { path: path.to_owned(), devices })
    }

    /// Returns whether a label has this time, and notes that it has a row.
    pub fn mark(&mut self, device: &str, time: Timestamp) -> bool {
        let Some(labels) = self.devices.get_mut(device) else { return false };
        let started = labels.partition_point(|label| *label.span.start() <= time);
        let reaching = labels[..started].iter_mut().rev().take_while(|label| label.reach >= time);
        let mut is_labeled = false;
        for label in reaching.filter(|label| label.span.contains(&time)) {
            label.has_row = true;
            is_labeled = true;
        }
        is_labeled
    }

    /// Fails if no label has a row, and warns if some have none.
    pub fn check_matches(&self) -> Result<(), CliError> {
        let path = self.path.display();
        let all = || self.devices.values().flatten();
        if !all().any(|label| label.has_row) {
            return Err(CliError::usage(format!(
                "no label in {path} matches a row, so nothing was written; check its devices, and pass --time-zone if \
                 its times are in another zone"
            )));
        }
        let lines: Vec<u64> = all().filter(|label| !label.has_row).map(|label| label.line).collect();
        if let Some(first) = lines.iter().min() {
            let labels = pluralize(lines.len(), "label");
            print_error(&format!("tidegate: warning: no row matches {labels} in {path}, first in line {first}\n"));
        }
        Ok(())
    }
}

fn parse(csv: &[u8], zone: &Zone) -> Result<HashMap<String, Vec<Label>>, LabelsError> {
    let mut reader = csv::ReaderBuilder::new().trim(csv::Trim::All).flexible(true).from_reader(csv);
    let header = reader.headers()?;
    let [Some(device), Some(start), Some(end)] = COLUMNS.map(|name| header.iter().position(|it| it == name)) else {
        return Err(LabelsError::Header);
    };
    if header.iter().any(|name| name == "label") {
        return Err(LabelsError::LabelColumn);
    }
    let mut devices: HashMap<String, Vec<Label>> = HashMap::new();
    for record in reader.records() {
        let record = record?;
        let line = record.position().map_or(0, |position| line_at(csv, position));
        let field = |column| record.get(column).filter(|text| !text.is_empty()).ok_or(LabelsError::Value(line));
        let time = |column| {
            let text = field(column)?;
            parse_time(text, zone).ok_or_else(|| LabelsError::Time(line, text.to_owned()))
        };
        let span = time(start)?..=time(end)?;
        if span.is_empty() {
            return Err(LabelsError::Order(line));
        }
        let label = Label { line, reach: *span.end(), span, has_row: false };
        devices.entry(field(device)?.to_owned()).or_default().push(label);
    }
    for labels in devices.values_mut() {
        labels.sort_by_key(|label| *label.span.start());
        for at in 1..labels.len() {
            labels[at].reach = labels[at].reach.max(labels[at - 1].reach);
        }
    }
    if devices.is_empty() {
        return Err(LabelsError::Empty);
    }
    Ok(devices)
}

/// The position of a record lies before the blank lines that precede it, and before the `\n` of a `\r\n`.
fn line_at(csv: &[u8], position: &csv::Position) -> u64 {
    let breaks = csv.iter().skip(position.byte() as usize).take_while(|byte| b"\r\n".contains(byte));
    position.line() + breaks.filter(|byte| **byte == b'\n').count() as u64
}

fn parse_time(text: &str, zone: &Zone) -> Option<Timestamp> {
    let text = text.replacen(' ', "T", 1);
    let civil = |format: &str| DateTime::strptime(format, &text).ok();
    Timestamp::parse(&text)
        .ok()
        .or_else(|| zone.resolve(Bound::Civil(civil("%Y-%m-%dT%H:%M:%S%.f").or_else(|| civil("%Y-%m-%dT%H:%M"))?)).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(csv: &str) -> Result<Labels, LabelsError> {
        let devices = parse(csv.as_bytes(), &Zone::named(Some("Europe/Berlin")).unwrap())?;
        Ok(Labels { path: "faults.csv".into(), devices })
    }

    #[test]
    fn labels_include_both_ends_and_may_overlap() {
        let csv = "\u{feff}end,device,start\n2027-01-01 11:00,a,2027-01-01 02:00:00\n\
                   2027-01-01T03:00:00Z,a,2027-01-01 02:00:00+00:00\n";
        let mut labels = labels(csv).unwrap();
        let at = |time| Timestamp::parse(&format!("2027-01-01T{time}Z")).unwrap();
        assert!(!labels.mark("b", at("05:00:00")) && labels.check_matches().is_err());
        let marks = ["00:59:59", "01:00:00", "05:00:00", "10:00:00", "10:00:01"].map(|it| labels.mark("a", at(it)));
        assert_eq!(marks, [false, true, true, true, false]);
        assert!(labels.check_matches().is_ok());
    }

    #[test]
    fn bad_label_is_named_by_its_line() {
        for (csv, expected) in [
            ("device;start;end\n", "line 1 does not name"),
            ("device,start,end,label\n", "line 1 has the column label"),
            ("device,start,end\n", "the file has no label"),
            ("device,start,end\na,2027-01-01 02:00\n", "line 2 lacks"),
            ("device,start,end\r\n\r\na,24h,1h\r\n", "line 3: \"24h\" is not a time"),
            ("device,start,end\na,2027-01-02 02:00,2027-01-01 02:00\n", "line 2: the end is before"),
        ] {
            let error = labels(csv).err().unwrap().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
