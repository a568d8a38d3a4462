//! Reads the output of the cloud's `files` sink as a user would: logs of compressed NDJSON, and Parquet files.
//!
//! It shares no code with the cloud's own reader, and works while the cloud converts and merges the files.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};

use parquet::file::reader::{FileReader as _, SerializedFileReader};
use parquet::record::Field;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::oracle::Arrival;

/// Number of attempts to open all files before one of them is replaced.
const ATTEMPTS_MAX: usize = 1000;

/// The fields of a line that identify its event.
#[derive(Clone, Deserialize, PartialEq, Eq, Hash)]
struct Identity {
    gateway: Option<String>,
    run: Option<String>,
    seq: Option<u64>,
    position: Option<String>,
}

/// A line of a log, or a row of a Parquet file.
struct StoredLine {
    lane: PathBuf,
    /// The number of the log in which the event arrived.
    log: u64,
    /// The commit within that log. Only a Parquet file has it, and the lines of a log are already in order.
    frame: Option<i64>,
    identity: Identity,
    text: String,
}

/// Returns the IDs and checksums of [`read_lines`].
pub fn read_events(dir: &Path) -> Result<Vec<Arrival>, String> {
    #[derive(Deserialize)]
    struct Line<'a> {
        id: String,
        #[serde(borrow)]
        data: Option<&'a RawValue>,
    }

    let to_arrival = |line: &String| {
        let parsed: Line<'_> = serde_json::from_str(line).map_err(|e| format!("{e}: {line}"))?;
        let data = parsed.data.map_or("", RawValue::get);
        Ok(Arrival { id: parsed.id, crc: crc32fast::hash(data.as_bytes()) })
    };
    read_lines(dir)?.iter().map(to_arrival).collect()
}

/// Returns [`read_lines`] as JSON values.
pub fn read_values(dir: &Path) -> Result<Vec<Value>, String> {
    read_lines(dir)?.iter().map(|line| serde_json::from_str(line).map_err(|e| format!("{e}: {line}"))).collect()
}

/// Returns all events below `dir` as lines, lane by lane and commit by commit. A commit that is in Parquet is in the
/// order of its sequence numbers and positions.
///
/// The result of a conversion or a merge lies beside its inputs for a moment. So the events of one log count once if
/// several files have them. An event that the sink has stored twice is returned twice.
pub fn read_lines(dir: &Path) -> Result<Vec<String>, String> {
    let (mut lines, parquet_files) = read_all(dir)?;
    let key = |line: &StoredLine| (line.lane.clone(), line.log, line.identity.clone());
    let mut returned: HashMap<_, usize> = HashMap::new();
    for line in &lines {
        *returned.entry(key(line)).or_default() += 1;
    }
    for rows in parquet_files {
        let mut in_file: HashMap<_, usize> = HashMap::new();
        for row in rows {
            let copies = in_file.entry(key(&row)).or_default();
            *copies += 1;
            let returned = returned.entry(key(&row)).or_default();
            if *copies > *returned {
                *returned += 1;
                lines.push(row);
            }
        }
    }
    lines.sort_by_cached_key(|line| {
        let position = line.identity.position.iter().flat_map(|position| position.split(':'));
        let position: Vec<u64> = position.map(|number| number.parse().unwrap()).collect();
        (line.lane.clone(), line.log, line.frame.map(|frame| (frame, line.identity.seq, position)))
    });
    Ok(lines.into_iter().map(|line| line.text).collect())
}

/// Returns the rows of all Parquet files below `dir` as lines, with every copy, as other programs see them.
pub fn read_parquet_lines(dir: &Path) -> Result<Vec<String>, String> {
    Ok(read_all(dir)?.1.into_iter().flatten().map(|row| row.text).collect())
}

/// Returns the paths of the logs and Parquet files below `dir`, sorted.
pub fn event_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    // A directory is listed before its folders, because events move in that direction.
    let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    let mut found = Vec::new();
    for path in paths {
        if path.is_dir() {
            found.append(&mut event_files(&path)?);
        } else if is_log(&path) || is_parquet(&path) {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

pub fn is_log(path: &Path) -> bool {
    path.to_string_lossy().trim_end_matches(".partial").ends_with(".ndjson.zst")
}

pub fn is_parquet(path: &Path) -> bool {
    path.to_string_lossy().trim_end_matches(".ready").ends_with(".parquet")
}

/// Returns the lines of all logs, and the rows of each Parquet file.
fn read_all(dir: &Path) -> Result<(Vec<StoredLine>, Vec<Vec<StoredLine>>), String> {
    let mut lines = Vec::new();
    let mut parquet_files = Vec::new();
    for (path, file) in open_all(dir).map_err(|e| format!("{}: {e}", dir.display()))? {
        let failed = |error: io::Error| format!("{}: {error}", path.display());
        if is_log(&path) {
            lines.append(&mut read_log(&path, file).map_err(failed)?);
        } else {
            parquet_files.push(read_parquet(&path, file).map_err(failed)?);
        }
    }
    Ok((lines, parquet_files))
}

/// Opens the files of one moment. They stay readable when the cloud deletes them.
fn open_all(dir: &Path) -> io::Result<Vec<(PathBuf, File)>> {
    let attempt = || {
        let paths = event_files(dir)?;
        let files = paths.iter().map(File::open).collect::<io::Result<Vec<_>>>()?;
        Ok::<_, io::Error>((event_files(dir)? == paths).then(|| paths.into_iter().zip(files).collect()))
    };
    for _ in 0..ATTEMPTS_MAX {
        match attempt() {
            Ok(Some(files)) => return Ok(files),
            Err(error) if error.kind() != io::ErrorKind::NotFound || !dir.exists() => return Err(error),
            Ok(None) | Err(_) => {}
        }
    }
    Err(io::Error::other("the files keep changing"))
}

/// A frame that is still being written ends its file.
fn read_log(path: &Path, file: File) -> io::Result<Vec<StoredLine>> {
    let name = path.file_name().unwrap().to_string_lossy();
    let is_open = name.ends_with(".partial");
    let log = name.split(['-', '.']).nth(5).and_then(|number| number.parse().ok()).unwrap_or(0);
    let mut lines = Vec::new();
    for text in BufReader::new(zstd::Decoder::new(file)?).lines() {
        match text.and_then(|text| Ok((serde_json::from_str(&text)?, text))) {
            Ok((identity, text)) => {
                lines.push(StoredLine { lane: path.parent().unwrap().to_owned(), log, frame: None, identity, text });
            }
            Err(_) if is_open => break,
            Err(error) => return Err(error),
        }
    }
    Ok(lines)
}

fn read_parquet(path: &Path, file: File) -> io::Result<Vec<StoredLine>> {
    let lane = path.ancestors().nth(2).unwrap();
    let mut lines = Vec::new();
    for row in SerializedFileReader::new(file)?.get_row_iter(None)? {
        let row = ParquetRow(row?.into_columns().into_iter().collect());
        let text = row.line();
        let log = row.number("log").unwrap().cast_unsigned();
        let identity = serde_json::from_str(&text)?;
        lines.push(StoredLine { lane: lane.to_owned(), log, frame: row.number("frame"), identity, text });
    }
    Ok(lines)
}

/// The columns that docs/reference/sinks.md describes, by name.
struct ParquetRow(HashMap<String, Field>);

impl ParquetRow {
    /// Returns the line that the event had in its log.
    fn line(&self) -> String {
        if let Some(original) = self.text("original") {
            return original.trim_end_matches('\n').to_owned();
        }
        let string = |name: &str| Value::from(self.text(name)).to_string();
        let present = |name: &str| self.text(name).map(|_| string(name));
        let json = |name: &str| self.text(name).map(str::to_owned);
        let nanoseconds = self.number("time").unwrap() * 1_000_000 + self.number("time_nanos").unwrap_or(0);
        let digits =
            [0, 3, 6].into_iter().find(|digits| nanoseconds % 10_i64.pow(9 - digits) == 0).unwrap_or(9) as usize;
        let time = format!("{:.digits$}", jiff::Timestamp::from_nanosecond(nanoseconds.into()).unwrap());
        let gateway = self.text("gateway").filter(|gateway| !gateway.is_empty());
        let fields = [
            ("position", present("position")),
            ("gateway", Some(Value::from(gateway).to_string())),
            ("run", Some(string("run"))),
            ("lane", Some(string("lane"))),
            ("seq", Some(Value::from(self.number("seq")).to_string())),
            ("id", Some(string("id"))),
            ("source", Some(string("source"))),
            ("type", Some(string("type"))),
            ("subject", Some(string("subject"))),
            ("time", Some(format!("\"{time}\""))),
            ("late", Some((self.0["late"] == Field::Bool(true)).to_string())),
            ("datacontenttype", present("datacontenttype")),
            ("dataschema", present("dataschema")),
            ("extensions", json("extensions")),
            ("properties", json("properties")),
            ("data", json("data")),
            ("data_base64", present("data_base64")),
        ];
        let members = fields.into_iter().filter_map(|(name, value)| Some(format!("\"{name}\":{}", value?)));
        format!("{{{}}}", members.collect::<Vec<_>>().join(","))
    }

    fn text(&self, column: &str) -> Option<&str> {
        match &self.0[column] {
            Field::Null => None,
            Field::Str(text) => Some(text),
            other => panic!("the column {column} has {other:?} instead of text"),
        }
    }

    fn number(&self, column: &str) -> Option<i64> {
        match self.0[column] {
            Field::Null => None,
            Field::Int(number) => Some(number.into()),
            Field::Long(number) | Field::TimestampMillis(number) => Some(number),
            ref other => panic!("the column {column} has {other:?} instead of a number"),
        }
    }
}
