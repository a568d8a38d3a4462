//! Edits the devices file. `[pure]`
//!
//! `toml_edit` locates entries and keys, and an edit replaces only their lines. Printing the whole document instead
//! would change its line endings and drop the comments above a deleted key.

use std::ops::Range;

use tidegate_common::sys::hex::to_hex;
use tidegate_identity::devices_file::{Device, parse};
use toml_edit::{Document, Item, Table};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    /// The file was already invalid before the edit.
    #[error("{0}\nnothing was changed; fix the devices file first")]
    InvalidFile(String),
    #[error("unknown device {0:?}; `tidegate devices credentials` shows all devices")]
    Unknown(String),
    /// The device was removed, and its entry remains only to block its credentials.
    #[error("the device {0:?} was removed; add it again with `tidegate devices add {0}`")]
    Removed(String),
    #[error(
        "the device {0:?} already exists; choose another name, or give it a new credential with `tidegate devices \
         rotate {0}`"
    )]
    AlreadyExists(String),
    #[error("{0}")]
    InvalidValue(String),
    /// The entry's formatting cannot be edited line by line.
    #[error(
        "cannot safely edit the entry for {0:?} because of its formatting, so nothing was changed; write it as \
         [[device]] with one key per line, or edit the file by hand"
    )]
    UnsupportedFormat(String),
}

/// TOML comment that marks a device as removed in the devices file.
///
/// The gateway treats a removed device as a disabled one. Only `tidegate devices` reads this comment.
const REMOVED: &str = "# removed; this entry keeps its credentials shut out";

/// The text of a devices file, together with the devices parsed from it.
#[derive(Debug)]
pub struct DevicesText<'a> {
    file: &'a str,
    document: Document<&'a str>,
    devices: Vec<Device>,
}

impl<'a> DevicesText<'a> {
    /// Parses `text`. `file` is the file name for error messages.
    pub fn new(file: &'a str, text: &'a str) -> Result<Self, EditError> {
        let devices = parse(file, text).map_err(|e| EditError::InvalidFile(e.to_string()))?;
        let document = Document::parse(text).map_err(|e| EditError::InvalidFile(e.to_string()))?;
        Ok(Self { file, document, devices })
    }

    pub fn devices(&self) -> &[Device] {
        &self.devices
    }

    /// Returns each device with a flag that is `true` if it was removed.
    pub fn all(&self) -> impl Iterator<Item = (&Device, bool)> {
        self.devices.iter().enumerate().map(|(place, device)| {
            let lines = self.table(place).and_then(|table| self.key_lines(table, "disabled"));
            (device, lines.is_some_and(|lines| self.document.raw()[lines].trim_end().ends_with(REMOVED)))
        })
    }

    /// Looks up a device by name. Fails for a removed device, which would be denied access even with a new credential.
    pub fn present(&self, name: &str) -> Result<&Device, EditError> {
        if self.is_removed(name) { Err(EditError::Removed(name.to_owned())) } else { self.device(name) }
    }

    pub fn device(&self, name: &str) -> Result<&Device, EditError> {
        self.devices.iter().find(|device| device.name == name).ok_or_else(|| EditError::Unknown(name.to_owned()))
    }

    pub fn is_removed(&self, name: &str) -> bool {
        self.all().any(|(device, is_removed)| is_removed && device.name == name)
    }

    /// Adds a device and returns the new file content. `entries` holds the device's TOML keys and values.
    ///
    /// A removed device with the same name is replaced.
    pub fn add(&self, name: &str, entries: &[(&str, String)]) -> Result<String, EditError> {
        let text = self.document.raw();
        let mut new = match self.device(name) {
            Ok(_) if self.is_removed(name) => {
                let mut lines = self.entry_lines(name)?;
                let line_before = text[..lines.start].split_inclusive('\n').next_back();
                lines.start -= line_before.filter(|line| line.trim().is_empty()).map_or(0, str::len);
                self.replace(lines, "")
            }
            Ok(_) => return Err(EditError::AlreadyExists(name.to_owned())),
            Err(_) => text.to_owned(),
        };
        if !new.is_empty() && !new.ends_with('\n') {
            new.push('\n');
        }
        if !new.is_empty() {
            new.push('\n');
        }
        new.push_str("[[device]]\n");
        for (key, value) in std::iter::once(&("name", quoted(name))).chain(entries) {
            new.push_str(&format!("{key} = {value}\n"));
        }
        self.validate(new)
    }

    /// Sets one TOML key of a device and returns the new file content. A `value` of `None` deletes the key.
    ///
    /// A new key is placed below the name.
    pub fn set(&self, name: &str, key: &str, value: Option<&str>) -> Result<String, EditError> {
        let table = self.entry(name)?;
        let below_name = || self.key_lines(table, "name").map(|lines| lines.end..lines.end);
        let lines = self.key_lines(table, key).or_else(below_name);
        let lines = lines.ok_or_else(|| EditError::UnsupportedFormat(name.to_owned()))?;
        self.validate(self.replace(lines, &value.map(|value| format!("{key} = {value}\n")).unwrap_or_default()))
    }

    /// Marks a device as removed and returns the new file content. Surrounding comments are kept.
    ///
    /// A disabled entry remains, because an unlisted device can still authenticate with a certificate or JWT.
    pub fn remove(&self, name: &str) -> Result<String, EditError> {
        let left = self.device(name)?;
        let mut entry = format!("[[device]]\nname = {}\n", quoted(name));
        if let Some(certificate) = &left.certificate {
            entry.push_str(&format!("certificate = {}\n", quoted(certificate)));
        }
        if !left.tokens.is_empty() {
            entry.push_str(&format!("token_sha256 = {}\n", hashes(&left.tokens)));
        }
        entry.push_str(&format!("disabled = true {REMOVED}\n"));
        self.validate(self.replace(self.entry_lines(name)?, &entry))
    }

    fn validate(&self, new: String) -> Result<String, EditError> {
        parse(self.file, &new).map_err(|e| EditError::InvalidValue(e.to_string()))?;
        Ok(new)
    }

    fn replace(&self, lines: Range<usize>, new: &str) -> String {
        let before = &self.document.raw()[..lines.start];
        let after = &self.document.raw()[lines.end..];
        let newline = if before.is_empty() || before.ends_with('\n') { "" } else { "\n" };
        [before, newline, new, after].concat()
    }

    /// Returns the `[[device]]` table at `place`, unless the file uses inline or nested tables for it.
    fn table(&self, place: usize) -> Option<&Table> {
        let table = self.document.get("device").and_then(Item::as_array_of_tables)?.get(place)?;
        table.iter().all(|(_, item)| item.is_value()).then_some(table)
    }

    fn entry(&self, name: &str) -> Result<&Table, EditError> {
        let place = self.devices.iter().position(|device| device.name == name);
        let place = place.ok_or_else(|| EditError::Unknown(name.to_owned()))?;
        self.table(place).ok_or_else(|| EditError::UnsupportedFormat(name.to_owned()))
    }

    /// Returns the byte range of a device's lines, from its header to its last key.
    fn entry_lines(&self, name: &str) -> Result<Range<usize>, EditError> {
        let table = self.entry(name)?;
        let last = table.iter().last().and_then(|(_, value)| value.span());
        let (header, last) = table.span().zip(last).ok_or_else(|| EditError::UnsupportedFormat(name.to_owned()))?;
        Ok(self.whole_lines(header.start..last.end))
    }

    /// Returns the byte range of the lines that set `key`.
    fn key_lines(&self, table: &Table, key: &str) -> Option<Range<usize>> {
        // In TOML, a value starts on the line of its key.
        Some(self.whole_lines(table.get(key)?.span()?))
    }

    fn whole_lines(&self, bytes: Range<usize>) -> Range<usize> {
        let text = self.document.raw();
        let start = text[..bytes.start].rfind('\n').map_or(0, |at| at + 1);
        start..text[bytes.end..].find('\n').map_or(text.len(), |at| bytes.end + at + 1)
    }
}

/// Formats token hashes as a TOML array.
pub fn hashes(tokens: &[[u8; 32]]) -> String {
    let items: Vec<String> = tokens.iter().map(|hash| quoted(&to_hex(hash))).collect();
    format!("[{}]", items.join(", "))
}

pub fn quoted_list(texts: &[String]) -> String {
    toml::Value::from(texts.to_vec()).to_string()
}

pub fn quoted(text: &str) -> String {
    toml::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    const FILE: &str = "\
# The site's devices.

# The press
[[device]]   # line 3
name = \"press-7\" # by the door
speaks_for = [
  \"press-7-*\", # its sensors
]
disabled = true
# end of the press

[[device]]
name = \"gate\"
";

    #[test]
    fn devices_file_edit_preserves_comments_and_order() {
        let text = DevicesText::new("f", FILE).unwrap();
        let new = text.add("saw", &[("role", quoted("operator"))]).unwrap();
        assert_eq!(new, format!("{FILE}\n[[device]]\nname = \"saw\"\nrole = \"operator\"\n"));
        assert_eq!(text.set("press-7", "disabled", None).unwrap(), FILE.replace("disabled = true\n", ""));
        assert_eq!(text.set("gate", "disabled", Some("true")).unwrap(), format!("{FILE}disabled = true\n"));
        let new = text.set("press-7", "speaks_for", Some("[]")).unwrap();
        assert_eq!(new, FILE.replace("[\n  \"press-7-*\", # its sensors\n]", "[]"));
        let left = |name: &str| format!("[[device]]\nname = \"{name}\"\ndisabled = true {REMOVED}\n");
        let (start, end) =
            ("# The site's devices.\n\n# The press\n", "# end of the press\n\n[[device]]\nname = \"gate\"\n");
        assert_eq!(text.remove("press-7").unwrap(), format!("{start}{}{end}", left("press-7")));
        let others = FILE.strip_suffix("[[device]]\nname = \"gate\"\n").unwrap();
        assert_eq!(text.remove("gate").unwrap(), format!("{others}{}", left("gate")));
    }

    #[test]
    fn removed_device_keeps_its_credentials_and_can_be_added_again() {
        let hash = to_hex(&[7; 32]);
        let file = format!(
            "[[device]]\nname = \"a\"\ncertificate = \"a.example\"\ntoken_sha256 = [\"{hash}\"]\nrole = \"operator\"\n"
        );
        let removed = DevicesText::new("f", &file).unwrap().remove("a").unwrap();
        let text = DevicesText::new("f", &removed).unwrap();
        let left = Device { certificate: Some("a.example".into()), tokens: vec![[7; 32]], ..Device::default() };
        assert_eq!(text.devices(), [Device { name: "a".into(), disabled: true, ..left }]);
        assert!(text.is_removed("a"));
        assert_eq!(text.present("a"), Err(EditError::Removed("a".into())), "no new token for it");
        assert_eq!(text.add("a", &[]).unwrap(), "[[device]]\nname = \"a\"\n");
        // Adding a disabled device does not enable it; a separate command does that.
        let file = format!("{file}disabled = true\n");
        let text = DevicesText::new("f", &file).unwrap();
        assert!(!text.is_removed("a"));
        assert_eq!(text.add("a", &[]), Err(EditError::AlreadyExists("a".into())));
    }

    #[test]
    fn devices_file_edit_succeeds_on_empty_file_or_missing_final_newline() {
        assert_eq!(DevicesText::new("f", "").unwrap().add("a", &[]).unwrap(), "[[device]]\nname = \"a\"\n");
        let text = DevicesText::new("f", "[[device]]\nname = \"a\"").unwrap();
        let new = text.set("a", "disabled", Some("true")).unwrap();
        assert_eq!(new, "[[device]]\nname = \"a\"\ndisabled = true\n");
        assert_eq!(text.add("b", &[]).unwrap(), "[[device]]\nname = \"a\"\n\n[[device]]\nname = \"b\"\n");
    }

    #[test]
    fn devices_file_edit_rejects_unsupported_layout_and_unknown_device() {
        let inline = DevicesText::new("f", "device = [ { name = \"a\" } ]\n").unwrap();
        assert_eq!(inline.set("a", "disabled", Some("true")), Err(EditError::UnsupportedFormat("a".into())));
        assert_eq!(inline.remove("a"), Err(EditError::UnsupportedFormat("a".into())));
        assert_matches!(inline.add("b", &[]), Err(EditError::InvalidValue(_)));
        let text = DevicesText::new("f", FILE).unwrap();
        assert_eq!(text.add("gate", &[]), Err(EditError::AlreadyExists("gate".into())));
        assert_eq!(text.remove("saw"), Err(EditError::Unknown("saw".into())));
        assert_matches!(text.add("#", &[]), Err(EditError::InvalidValue(_)));
        assert_matches!(DevicesText::new("f", "[[device]]\nnam = 1"), Err(EditError::InvalidFile(_)));
        // A table header inside a multi-line string is not a header.
        let tricky =
            "[[device]]\nname = \"a\"\ncertificate = \"\"\"\n[[device]]\nname = \"\"\"\n[[device]]\nname = \"b\"\n";
        let text = DevicesText::new("f", tricky).unwrap();
        assert_eq!(text.remove("b"), Ok(format!("{tricky}disabled = true {REMOVED}\n")));
    }

    #[test]
    fn devices_file_edit_keeps_line_endings_and_comments_above_keys() {
        let file = "[[ device ]]\r\n  name = 'a'\r\n  # stolen?\r\n  'disabled' = true\r\n";
        let new = DevicesText::new("f", file).unwrap().set("a", "disabled", None).unwrap();
        assert_eq!(new, file.replace("  'disabled' = true\r\n", ""));
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        /// For any file layout, an edit either makes exactly the intended change or fails.
        #[test]
        fn devices_file_edit_makes_exactly_the_intended_change_or_fails(
            lines in proptest::collection::vec(
                prop_oneof![
                    Just("[[device]]"), Just("name = \"a\""), Just("name = \"b\""), Just("name = 'c'"), Just(""),
                    Just("# [[device]]"), Just("disabled = true"), Just("speaks_for = ["), Just("]"), Just("'x', # ]"),
                    Just("certificate = '''"), Just("'''"), Just("speaks_for = ['[[device]]']"),
                ],
                0..14,
            ),
        ) {
            let whole = lines.join("\n");
            if let Ok(text) = DevicesText::new("f", &whole) {
                for device in text.devices() {
                    let changed = Device { disabled: !device.disabled, ..device.clone() };
                    let value = changed.disabled.then_some("true");
                    if let Ok(new) = text.set(&device.name, "disabled", value) {
                        let read = parse("f", &new).unwrap();
                        prop_assert!(read.contains(&changed) && read.len() == text.devices().len());
                    }
                    if let Ok(new) = text.remove(&device.name) {
                        let read = parse("f", &new).unwrap();
                        let others = |all: &[Device]| -> Vec<Device> {
                            all.iter().filter(|other| other.name != device.name).cloned().collect()
                        };
                        prop_assert_eq!(others(&read), others(text.devices()));
                        prop_assert!(read.iter().any(|d| d.name == device.name && d.disabled));
                    }
                }
                let new = text.add("new", &[("disabled", "true".into())]);
                prop_assert!(new.is_err() || parse("f", &new.unwrap()).unwrap().len() == text.devices().len() + 1);
            }
        }
    }
}
