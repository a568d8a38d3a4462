//! Edits the devices file as text, which preserves its comments and order. [pure]
//!
//! Lines are located by simple pattern matching, which can fail on unusually formatted files. Every edit is therefore
//! verified: the new text must parse to exactly the intended devices, or nothing is written.

use std::collections::HashSet;

use tidegate_common::sys::hex::to_hex;
use tidegate_identity::devices_file::{Device, parse};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    /// The file was already invalid before the edit.
    #[error("{0}\nnothing was changed; fix the devices file first")]
    InvalidFile(String),
    #[error("unknown device {0:?}; `tidegate devices list` shows all devices")]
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
/// Only `tidegate devices` distinguishes it from a disabled device.
const REMOVED: &str = "# removed; this entry keeps its credentials shut out";

/// The text of a devices file, together with the devices parsed from it.
#[derive(Debug)]
pub struct DevicesText<'a> {
    file: &'a str,
    text: &'a str,
    devices: Vec<Device>,
    removed: HashSet<usize>,
}

impl<'a> DevicesText<'a> {
    /// Parses `text`. `file` is the file name for error messages.
    pub fn new(file: &'a str, text: &'a str) -> Result<Self, EditError> {
        let devices = parse(file, text).map_err(|e| EditError::InvalidFile(e.to_string()))?;
        let (mut headers, mut removed) = (0, HashSet::new());
        for line in text.lines() {
            headers += usize::from(is_header(line));
            if line.trim_end().ends_with(REMOVED) {
                removed.extend(headers.checked_sub(1));
            }
        }
        Ok(Self { file, text, devices, removed })
    }

    pub fn devices(&self) -> &[Device] {
        &self.devices
    }

    /// Returns each device with a flag that is `true` if it was removed.
    pub fn all(&self) -> impl Iterator<Item = (&Device, bool)> {
        self.devices.iter().enumerate().map(|(place, device)| (device, self.removed.contains(&place)))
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
        let mut new = match self.device(name) {
            Ok(_) if self.is_removed(name) => self.replace(name, "")?,
            Ok(_) => return Err(EditError::AlreadyExists(name.to_owned())),
            Err(_) => self.text.to_owned(),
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
        let read = parse(self.file, &new).map_err(|e| EditError::InvalidValue(e.to_string()))?;
        let (last, others) = read.split_last().ok_or_else(|| EditError::UnsupportedFormat(name.to_owned()))?;
        if last.name != name || !others.iter().eq(self.devices.iter().filter(|device| device.name != name)) {
            return Err(EditError::UnsupportedFormat(name.to_owned()));
        }
        Ok(new)
    }

    /// Sets one TOML key of a device and returns the new file content. A `value` of `None` deletes the key.
    ///
    /// As a safety check, fails unless the edited entry parses to `meant`.
    pub fn set(&self, name: &str, key: &str, value: Option<&str>, meant: &Device) -> Result<String, EditError> {
        let lines: Vec<&str> = self.text.split_inclusive('\n').collect();
        let unusual = || EditError::UnsupportedFormat(name.to_owned());
        let block = self.block(&lines, name)?;
        let (at, length) = match find(&lines[block.clone()], key) {
            Some((at, length)) => (block.start + at, length),
            None => (block.start + find(&lines[block.clone()], "name").ok_or_else(unusual)?.0 + 1, 0),
        };
        let mut new = lines[..at].concat();
        if !new.ends_with('\n') {
            new.push('\n');
        }
        if let Some(value) = value {
            new.push_str(&format!("{key} = {value}\n"));
        }
        new.extend(lines[at + length..].iter().copied());
        let expected: Vec<&Device> =
            self.devices.iter().map(|device| if device.name == name { meant } else { device }).collect();
        match parse(self.file, &new) {
            Ok(read) if read.iter().eq(expected) => Ok(new),
            _ => Err(unusual()),
        }
    }

    /// Marks a device as removed and returns the new file content. Surrounding comments are kept.
    ///
    /// A disabled entry remains, because an unlisted device can still authenticate with a certificate or JWT.
    pub fn remove(&self, name: &str) -> Result<String, EditError> {
        let Device { tokens, certificate, .. } = self.device(name)?.clone();
        let left = Device { name: name.to_owned(), tokens, certificate, disabled: true, ..Device::default() };
        let mut entry = format!("[[device]]\nname = {}\n", quoted(name));
        if let Some(certificate) = &left.certificate {
            entry.push_str(&format!("certificate = {}\n", quoted(certificate)));
        }
        if !left.tokens.is_empty() {
            entry.push_str(&format!("token_sha256 = {}\n", hashes(&left.tokens)));
        }
        entry.push_str(&format!("disabled = true {REMOVED}\n"));
        let new = self.replace(name, &entry)?;
        let expected = self.devices.iter().map(|device| if device.name == name { &left } else { device });
        match parse(self.file, &new) {
            Ok(read) if read.iter().eq(expected) => Ok(new),
            _ => Err(EditError::UnsupportedFormat(name.to_owned())),
        }
    }

    fn replace(&self, name: &str, entry: &str) -> Result<String, EditError> {
        let lines: Vec<&str> = self.text.split_inclusive('\n').collect();
        let block = self.block(&lines, name)?;
        let blank_before = entry.is_empty() && block.start > 0 && lines[block.start - 1].trim().is_empty();
        let before = &lines[..block.start - usize::from(blank_before)];
        Ok([before, &[entry], &lines[block.end..]].concat().concat())
    }

    /// Returns the line range of a device's entry, from its header to its last key.
    fn block(&self, lines: &[&str], name: &str) -> Result<std::ops::Range<usize>, EditError> {
        let number = self.devices.iter().position(|device| device.name == name);
        let number = number.ok_or_else(|| EditError::Unknown(name.to_owned()))?;
        let mut headers = lines.iter().enumerate().filter(|(_, line)| is_header(line)).map(|(i, _)| i).skip(number);
        let start = headers.next().ok_or_else(|| EditError::UnsupportedFormat(name.to_owned()))?;
        let mut end = headers.next().unwrap_or(lines.len());
        // Comments and blank lines between two entries do not belong to the first one.
        while end > start + 1 && matches!(lines[end - 1].trim().chars().next(), None | Some('#')) {
            end -= 1;
        }
        Ok(start..end)
    }
}

fn is_header(line: &str) -> bool {
    line.split('#').next().is_some_and(|code| code.trim() == "[[device]]")
}

/// Returns the index of the line that sets `key`, and the number of lines that its value spans.
fn find(lines: &[&str], key: &str) -> Option<(usize, usize)> {
    let at = lines
        .iter()
        .position(|line| line.trim_start().strip_prefix(key).is_some_and(|rest| rest.trim_start().starts_with('=')))?;
    // An array may span several lines.
    let mut depth = 0_i64;
    for (i, line) in lines[at..].iter().enumerate() {
        let code = line.split('#').next().unwrap_or_default();
        for c in code.chars() {
            depth += i64::from(c == '[') - i64::from(c == ']');
        }
        if depth <= 0 {
            return Some((at, i + 1));
        }
    }
    None
}

/// Formats token hashes as a TOML array.
pub fn hashes(tokens: &[[u8; 32]]) -> String {
    let items: Vec<String> = tokens.iter().map(|hash| quoted(&to_hex(hash))).collect();
    format!("[{}]", items.join(", "))
}

pub fn quoted(text: &str) -> String {
    toml::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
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
        let on = Device { disabled: false, ..text.device("press-7").unwrap().clone() };
        assert_eq!(text.set("press-7", "disabled", None, &on).unwrap(), FILE.replace("disabled = true\n", ""));
        let off = Device { disabled: true, ..text.device("gate").unwrap().clone() };
        assert_eq!(text.set("gate", "disabled", Some("true"), &off).unwrap(), format!("{FILE}disabled = true\n"));
        let silent = Device { speaks_for: vec![], ..text.device("press-7").unwrap().clone() };
        let new = text.set("press-7", "speaks_for", Some("[]"), &silent).unwrap();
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
    fn devices_file_edit_handles_empty_file_and_missing_newline() {
        assert_eq!(DevicesText::new("f", "").unwrap().add("a", &[]).unwrap(), "[[device]]\nname = \"a\"\n");
        let text = DevicesText::new("f", "[[device]]\nname = \"a\"").unwrap();
        let off = Device { disabled: true, ..text.devices()[0].clone() };
        let new = text.set("a", "disabled", Some("true"), &off).unwrap();
        assert_eq!(new, "[[device]]\nname = \"a\"\ndisabled = true\n");
        assert_eq!(text.add("b", &[]).unwrap(), "[[device]]\nname = \"a\"\n\n[[device]]\nname = \"b\"\n");
    }

    #[test]
    fn devices_file_edit_rejects_unsupported_layout_and_unknown_device() {
        let inline = DevicesText::new("f", "device = [ { name = \"a\" } ]\n").unwrap();
        let off = Device { disabled: true, ..inline.devices()[0].clone() };
        assert_eq!(inline.set("a", "disabled", Some("true"), &off), Err(EditError::UnsupportedFormat("a".into())));
        assert_eq!(inline.remove("a"), Err(EditError::UnsupportedFormat("a".into())));
        assert!(matches!(inline.add("b", &[]), Err(EditError::InvalidValue(_))));
        let text = DevicesText::new("f", FILE).unwrap();
        assert_eq!(text.add("gate", &[]), Err(EditError::AlreadyExists("gate".into())));
        assert_eq!(text.remove("saw"), Err(EditError::Unknown("saw".into())));
        assert!(matches!(text.add("#", &[]), Err(EditError::InvalidValue(_))));
        assert!(matches!(DevicesText::new("f", "[[device]]\nnam = 1"), Err(EditError::InvalidFile(_))));
        // A table header inside a multi-line string is not a header.
        let tricky =
            "[[device]]\nname = \"a\"\ncertificate = \"\"\"\n[[device]]\nname = \"\"\"\n[[device]]\nname = \"b\"\n";
        let text = DevicesText::new("f", tricky).unwrap();
        assert_eq!(text.remove("b"), Err(EditError::UnsupportedFormat("b".into())));
    }

    proptest! {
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
                    if let Ok(new) = text.set(&device.name, "disabled", value, &changed) {
                        let read = parse("f", &new).unwrap();
                        prop_assert!(read.contains(&changed) && read.len() == text.devices().len());
                    }
                    if let Ok(new) = text.remove(&device.name) {
                        let read = parse("f", &new).unwrap();
                        let others = |all: &[Device]| all.iter().filter(|d| d.name != device.name).cloned().collect::<Vec<_>>();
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
