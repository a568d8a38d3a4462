//! Reads and writes the file that has a fleet's `[[series]]` tables and the labels of its devices.

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::shared::labels::{self, DeviceLabels, Labels};
use crate::shared::series;
use crate::syntax::document::Document;
use crate::syntax::env::Env;
use crate::syntax::problem::{ConfigErrors, Problem};
use crate::syntax::reader::{ConfigReader, OtherMode};
use crate::syntax::value_types::quoted;
use tidegate_readings::series::SeriesTables;

const LABELS: &str = "labels";
const LABELS_FORM: &str =
    "has the wrong form; write [labels.GATEWAY], and below it lines such as DEVICE = { place = \"Berlin\" }";

#[derive(Debug, PartialEq)]
pub struct DescriptionsFile {
    pub tables: SeriesTables,
    /// `None` if the file has no section `[labels]`.
    pub labels: Option<DeviceLabels>,
}

impl DescriptionsFile {
    /// `name` is the file's name for errors.
    pub fn parse(name: &str, text: String) -> Result<Self, ConfigErrors> {
        let document = Document::new(name, text);
        let mut root = document.parse().map_err(ConfigErrors::new)?;
        // The keys of this section are names of gateways, which the reader of sections would report as unknown.
        let labels = root.remove(LABELS).map(|section| read_labels(&document, &section)).transpose();
        let problems = labels.as_ref().err().cloned().into_iter().collect();
        let env = Env::empty();
        let mut reader = ConfigReader::new(&document, &root, &env).with_problems(problems, Vec::new());
        let file = Self { tables: series::read_tables(&mut reader), labels: labels.unwrap_or_default() };
        let other = OtherMode { file: "cloud.toml", sections: &crate::cloud::SECTIONS, variables: Vec::new() };
        reader.finish(file, &other).map(|(file, _warnings)| file)
    }

    pub fn to_toml(&self) -> String {
        let mut paragraphs = Vec::new();
        for table in &self.tables.0 {
            let lines: String = series::assignments(table).into_iter().map(|line| line + "\n").collect();
            paragraphs.push(format!("[[series]]\n{lines}"));
        }
        if self.labels.as_ref().is_some_and(DeviceLabels::is_empty) {
            paragraphs.push(format!("[{LABELS}]\n"));
        }
        for (gateway, devices) in self.labels.iter().flatten() {
            let lines: String = devices.iter().map(|(device, labels)| device_line(device, labels) + "\n").collect();
            paragraphs.push(format!("[{LABELS}.{}]\n{lines}", key(gateway)));
        }
        paragraphs.join("\n")
    }
}

/// Returns a device's line in the section of its gateway.
pub fn device_line(device: &str, labels: &Labels) -> String {
    let pairs: Vec<String> = labels.iter().map(|(name, value)| format!("{} = {}", key(name), quoted(value))).collect();
    format!("{} = {{ {} }}", key(device), pairs.join(", "))
}

fn key(name: &str) -> String {
    let is_bare = !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_".contains(&c));
    // A JSON string is also a TOML key, which a TOML string in three quotes is not.
    if is_bare { name.to_owned() } else { serde_json::Value::from(name).to_string() }
}

/// Stops at the first problem.
fn read_labels(document: &Document, section: &Spanned<DeValue<'_>>) -> Result<DeviceLabels, Problem> {
    let mut all = DeviceLabels::new();
    for (gateway, devices) in table(document, section)? {
        let gateway: &str = gateway.get_ref();
        for (device, given) in table(document, devices)? {
            let device: &str = device.get_ref();
            let mut found = Labels::new();
            for (name, value) in table(document, given)? {
                let not_text = || problem(document, value, "has a value that is not a text; put it in quotes");
                let text = value.get_ref().as_str().ok_or_else(not_text)?;
                found.insert(name.get_ref().to_string(), text.to_owned());
            }
            labels::check_device(gateway, device, &found).map_err(|error| problem(document, given, error))?;
            found.retain(|_, value| !value.is_empty());
            if !found.is_empty() {
                all.entry(gateway.to_owned()).or_default().insert(device.to_owned(), found);
            }
        }
    }
    Ok(all)
}

fn table<'v, 'd>(document: &Document, value: &'v Spanned<DeValue<'d>>) -> Result<&'v DeTable<'d>, Problem> {
    value.get_ref().as_table().ok_or_else(|| problem(document, value, LABELS_FORM))
}

fn problem(document: &Document, value: &Spanned<DeValue<'_>>, text: impl ToString) -> Problem {
    Problem { location: document.location(value.span().start), key: LABELS.to_owned(), text: text.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_readings::series::Marker;

    fn parse(text: &str) -> Result<DescriptionsFile, ConfigErrors> {
        DescriptionsFile::parse("series.toml", text.to_owned())
    }

    #[test]
    fn descriptions_file_is_written_as_it_was_read() {
        let text = r#"[[series]]
device = "freezer-*"
series = "t"
unit = ""
scale = 0.1
no_value = [-127, 3.4028235e38, "n/a"]
counter = false
silent_after = "2h"

[labels.""]
"room 1/a" = { "a.b" = "c" }

[labels.store-7]
freezer-2 = { name = "Kühltruhe", place = "Berlin" }
"#;
        for text in [text, "[labels]\n", ""] {
            assert_eq!(parse(text).unwrap().to_toml(), text);
        }
    }

    #[test]
    fn hexadecimal_marker_has_its_value() {
        let file = parse("[[series]]\nno_value = 0x8000").unwrap();
        assert_eq!(file.tables.0[0].no_value, Some(vec![Marker::Number(32768.0)]));
    }

    #[test]
    fn errors_of_descriptions_name_their_lines() {
        let text =
            "[[series]]\nscale = 0\n[[series]]\nsilent_after = \"5min\"\nunti = \"K\"\n[labels.a]\nb = { c = 1 }";
        assert_eq!(
            parse(text).unwrap_err().messages(),
            [
                "series.toml:2:9: series.scale: is 0; write a finite number other than 0, such as 0.1",
                "series.toml:4:16: series.silent_after: is out of range; write a duration from 1h to 3650d",
                "series.toml:5:1: series.unti: there is no such key; did you mean \"unit\"?",
                "series.toml:7:11: labels: has a value that is not a text; put it in quotes",
            ]
        );
    }
}
