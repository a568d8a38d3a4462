//! Checks that today's code reads the samples in `tests/data/formats/`, and writes them in the same way. Only tests
//! use this module. `docs/reference/formats.md` lists the samples.
//!
//! Nothing here rewrites a sample. A failed comparison saves today's output beside the sample, as `NAME.new`.
//!
//! A JSON sample is a sequence of values of one type. Together they must have every field with a value that is not
//! absent or empty, and every variant. So a field or variant that is added later fails the test until a value has it.
//! Serde hides three things from this check: the variants of an untagged enum, those of an internally tagged enum
//! with `#[serde(other)]`, and skipped fields beside or below `#[serde(flatten)]`.

mod coverage;
mod shape;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use self::coverage::Coverage;
use crate::sys::hex::to_hex;
use crate::sys::state_file::StateFormat;

/// The fields of released samples that are still read, but no longer written, each with its sample. Earlier releases
/// must have a default for them.
const RETIRED_FIELDS: [(&str, &str); 2] = [("gateway-alerts.json", "cadence"), ("gateway-alerts.json", "active_ms")];

/// A format's rule for content that a later release has added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unknown {
    /// The reader accepts an unknown field in every object, and an unknown variant of every enum.
    Ignored,
    /// The reader accepts an unknown field in every object. An unknown variant may make the value unreadable.
    FieldsIgnored,
    /// An unknown field in the outermost object makes the value unreadable.
    Refused,
}

/// A file in `tests/data/formats/`. Every method panics if its check fails.
pub struct Sample {
    path: PathBuf,
    exceptions: BTreeSet<String>,
}

impl Sample {
    pub fn named(name: &str) -> Self {
        let current = std::env::current_dir().expect("the test has a working directory");
        let mut folders = current.ancestors().map(|folder| folder.join("tests/data/formats"));
        let folder = folders.find(|folder| folder.is_dir()).expect("the test runs inside the repository");
        Self { path: folder.join(name), exceptions: BTreeSet::new() }
    }

    /// Allows findings of the JSON checks, spelled as in the failure message. Each one must occur.
    pub fn except(mut self, findings: &[&str]) -> Self {
        self.exceptions.extend(findings.iter().map(|finding| finding.to_string()));
        self
    }

    pub fn bytes(&self) -> Vec<u8> {
        fs::read(&self.path).unwrap_or_else(|error| panic!("cannot read {}: {error}", self.path.display()))
    }

    pub fn text(&self) -> String {
        String::from_utf8(self.bytes()).expect("the sample is text")
    }

    /// Returns the values of a JSON sample.
    pub fn values(&self) -> Vec<Value> {
        let values: Result<_, _> = serde_json::Deserializer::from_slice(&self.bytes()).into_iter().collect();
        values.unwrap_or_else(|error| panic!("{} is not JSON: {error}", self.path.display()))
    }

    /// Checks that today's code has written exactly the sample. Returns the sample, which the caller should read.
    pub fn check_bytes(&self, written: impl AsRef<[u8]>) -> Vec<u8> {
        match fs::read(&self.path) {
            Ok(sample) if sample == written.as_ref() => sample,
            _ => self.fail_with(written.as_ref()),
        }
    }

    /// Like [`Self::check_bytes`], for a sample that has one binary record per line, in hexadecimal.
    pub fn check_records(&self, written: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        let lines: String = written.into_iter().map(|record| to_hex(record.as_ref()) + "\n").collect();
        self.check_bytes(lines);
    }

    /// Checks that the values are read and written back unchanged, that they are complete, and that `T` follows the
    /// rule. Returns the values.
    pub fn check_json<T: Serialize + DeserializeOwned>(&self, unknown: Unknown) -> Vec<T> {
        self.check_values(None, &self.values(), unknown)
    }

    /// Like [`Self::check_json`], for the bodies of a state file. The first value of the sample is the header without
    /// length and checksum: `{"tidegate":"link-usage","version":1}`.
    pub fn check_state_file<T: Serialize + DeserializeOwned>(&self, format: StateFormat, unknown: Unknown) -> Vec<T> {
        let written: Value = serde_json::from_slice(&format.encode(b"")).expect("the header is JSON");
        let header = json!({ "tidegate": written["tidegate"], "version": written["version"] });
        let values = self.values();
        assert_eq!(values.first(), Some(&header), "the header of {} differs", self.path.display());
        self.check_values(Some(&header), &values[1..], unknown)
    }

    fn check_values<T>(&self, header: Option<&Value>, values: &[Value], unknown: Unknown) -> Vec<T>
    where
        T: Serialize + DeserializeOwned,
    {
        let path = self.path.display();
        assert!(!values.is_empty(), "{path} has no value");
        let read_one = |value| read(value).unwrap_or_else(|error| panic!("cannot read {path}: {error}, in {value}"));
        let parsed: Vec<T> = values.iter().map(read_one).collect();

        let mut values = values.to_vec();
        for (_, field) in RETIRED_FIELDS.iter().filter(|(sample, _)| self.path.ends_with(sample)) {
            values.iter_mut().for_each(|value| remove_field(value, field));
        }
        let values = &values;
        let write_one = |value| serde_json::to_string(value).expect("the value can be written");
        let written: Vec<String> = parsed.iter().map(write_one).collect();
        let is_same = |(text, value): (&String, &Value)| text.parse::<Value>().is_ok_and(|text| text == *value);
        if !written.iter().zip(values).all(is_same) {
            let lines: Vec<String> = header.map(Value::to_string).into_iter().chain(written).collect();
            self.fail_with((lines.join("\n") + "\n").as_bytes());
        }

        let mut coverage = Coverage::new(unknown);
        for (value, json) in parsed.iter().zip(values) {
            coverage.add(value, json);
        }
        assert_eq!(coverage.findings(), self.exceptions, "{path} is incomplete, or its reader breaks the rule");
        parsed
    }

    fn fail_with(&self, written: &[u8]) -> ! {
        let path = self.path.display();
        fs::write(format!("{path}.new"), written).expect("the folder of the samples is writable");
        panic!("today's code writes {path}.new instead of {path}; a released format must not change");
    }
}

/// Removes `field` from each object in `value`.
fn remove_field(value: &mut Value, field: &str) {
    if let Value::Object(object) = value {
        object.remove(field);
        object.values_mut().for_each(|inner| remove_field(inner, field));
    }
}

/// Reads from text, as the product does. Some types cannot be read from a `Value`.
fn read<T: DeserializeOwned>(value: &Value) -> serde_json::Result<T> {
    serde_json::from_str(&value.to_string())
}
