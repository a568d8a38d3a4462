//! Parses the devices file, which lists devices with their credential hashes and permissions.
//!
//! Parsing is strict: a single error rejects the whole file, and the message names the line.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use toml::Spanned;

use super::quota::Rates;
use super::secrets;
use tidegate_common::sys::files;
use tidegate_config::units::{format_size, parse_size};
use tidegate_mqtt::permissions::{Patterns, is_valid_name};

/// Maximum size of the devices file in bytes. 100,000 fully configured devices need about 30 MB.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Maximum number of devices in the file. Each needs about a kilobyte of memory.
pub const DEVICES_MAX: usize = 200_000;

/// Maximum number of tokens per device. Token rotation needs two.
const TOKENS_MAX: usize = 8;

/// Maximum number of patterns in one `publish`, `subscribe` or `speaks_for` list.
const PATTERNS_MAX: usize = 64;
const PATTERN_BYTES_MAX: usize = 1024;

/// Maximum number of errors reported for one file.
const PROBLEMS_MAX: usize = 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// An ordinary device, which may send events and receive commands.
    #[default]
    Device,
    /// An administrator, who may send commands to devices and read the gateway's status, in addition to having device
    /// permissions.
    Operator,
}

/// A validated entry of the devices file, with the device's credential hashes, permissions and quotas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Device {
    /// The device's name, unique within the file.
    pub name: String,
    /// SHA-256 hashes of the device's tokens, each unique within the file.
    pub tokens: Vec<[u8; 32]>,
    /// Password hash in PHC string format.
    pub password: Option<String>,
    /// The name in the device's certificate, unique within the file. Defaults to `name`.
    pub certificate: Option<String>,
    /// Topic filters that the device may publish to. Defaults to `identity.publish`.
    pub publish: Option<Patterns>,
    /// Topic filters that the device may subscribe to. Defaults to `identity.subscribe`.
    pub subscribe: Option<Patterns>,
    /// Patterns for the CloudEvent `subject` values that the device may send besides its own name, for example to
    /// report on behalf of attached sensors.
    pub speaks_for: Vec<String>,
    pub role: Role,
    /// Quota in events per second. Defaults to `identity.max_events_per_second`.
    pub max_events_per_second: Option<u64>,
    /// Quota in bytes per second. Defaults to `identity.max_bytes_per_second`.
    pub max_bytes_per_second: Option<u64>,
    /// A disabled device is denied even with valid credentials.
    pub disabled: bool,
}

impl Device {
    /// Returns the name that the device's certificate must contain.
    pub fn certificate_name(&self) -> &str {
        self.certificate.as_deref().unwrap_or(&self.name)
    }

    /// Returns the device's quota, using `default` for limits that it does not set.
    pub fn rates(&self, default: Rates) -> Rates {
        Rates {
            events: self.max_events_per_second.unwrap_or(default.events),
            bytes: self.max_bytes_per_second.unwrap_or(default.bytes),
        }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DevicesError {
    #[error("the devices file {} cannot be read: {reason}; create one with: tidegate devices add NAME --file \
         {}", path.display(), path.display())]
    Read { path: PathBuf, reason: String },
    /// The file is too large, is not UTF-8, or is unexpectedly empty.
    #[error("cannot use the devices file {}: {reason}", path.display())]
    Text { path: PathBuf, reason: String },
    /// The file has invalid content. Each problem starts with the file name and line.
    #[error("{}", problems.join("\n"))]
    Invalid { problems: Vec<String> },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    device: Vec<Spanned<Entry>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    name: String,
    #[serde(default)]
    token_sha256: Vec<String>,
    password: Option<String>,
    certificate: Option<String>,
    publish: Option<Vec<String>>,
    subscribe: Option<Vec<String>>,
    #[serde(default)]
    speaks_for: Vec<String>,
    #[serde(default)]
    role: Role,
    max_events_per_second: Option<u64>,
    max_bytes_per_second: Option<Size>,
    #[serde(default)]
    disabled: bool,
}

/// A size such as `"64KiB"`, or a plain number of bytes.
#[derive(Deserialize)]
#[serde(untagged)]
enum Size {
    Bytes(u64),
    Text(String),
}

/// Reads and validates the devices file at `path`, with blocking I/O.
pub fn load(path: &Path) -> Result<Vec<Device>, DevicesError> {
    parse(&path.display().to_string(), &read_text(path)?)
}

/// Reads the devices file at `path` as text, with blocking I/O.
pub(super) fn read_text(path: &Path) -> Result<String, DevicesError> {
    let bytes = files::read_prefix(path, FILE_BYTES_MAX + 1)
        .map_err(|e| DevicesError::Read { path: path.to_owned(), reason: e.to_string() })?;
    let wrong = |reason: String| DevicesError::Text { path: path.to_owned(), reason };
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(wrong(format!(
            "it is larger than {}; split the site over several gateways",
            format_size(FILE_BYTES_MAX)
        )));
    }
    String::from_utf8(bytes).map_err(|_| wrong("it is not UTF-8; save it as UTF-8 text".to_owned()))
}

/// Parses and validates the `text` of a devices file. `file` is the name used in error messages.
pub fn parse(file: &str, text: &str) -> Result<Vec<Device>, DevicesError> {
    let lines = SourceText { file, text };
    let read: File = toml::from_str(text).map_err(|e| {
        let at = e.span().map_or(0, |span| span.start);
        // Omit the parser's source excerpt, because the line may contain a secret.
        DevicesError::Invalid { problems: vec![format!("{}: {}", lines.location(at), parser_message(e.message()))] }
    })?;
    let mut check = Check { lines, ..Check::default() };
    if read.device.len() > DEVICES_MAX {
        check.problems.push(format!("{file}: {} devices, the limit is {DEVICES_MAX}", read.device.len()));
        return Err(DevicesError::Invalid { problems: check.problems });
    }
    let devices: Vec<Device> = read.device.into_iter().filter_map(|entry| check.device(entry)).collect();
    if !check.problems.is_empty() {
        return Err(DevicesError::Invalid { problems: check.problems });
    }
    Ok(devices)
}

/// Shortens a TOML parser message to one line, and adds a hint for an unknown top-level key.
fn parser_message(message: &str) -> String {
    let line = message.lines().next().unwrap_or_default();
    match line.strip_prefix("unknown field ") {
        Some(rest) if rest.contains("expected `device`") => {
            format!("unknown key {rest}; devices are written as [[device]]")
        }
        Some(rest) => format!("unknown key {rest}"),
        None => line.replace("missing field", "missing key"),
    }
}

#[derive(Default)]
struct SourceText<'a> {
    file: &'a str,
    text: &'a str,
}

impl SourceText<'_> {
    fn location(&self, offset: usize) -> String {
        let before = self.text.get(..offset.min(self.text.len())).unwrap_or_default();
        format!("{}:{}", self.file, 1 + before.matches('\n').count())
    }
}

/// A value that must be unique within the devices file.
#[derive(PartialEq, Eq, Hash)]
enum Key {
    Name(String),
    Token([u8; 32]),
    Certificate(String),
}

#[derive(Default)]
struct Check<'a> {
    lines: SourceText<'a>,
    problems: Vec<String>,
    /// Byte offset of the device entry that uses each name, token or certificate name, for reporting duplicates.
    seen: HashMap<Key, usize>,
    /// Byte offset in the file of the device entry that is being validated.
    at: usize,
    name: String,
}

impl Check<'_> {
    fn add_problem(&mut self, text: impl std::fmt::Display) {
        match self.problems.len() {
            n if n < PROBLEMS_MAX => {
                self.problems.push(format!("{}: device {:?}: {text}", self.lines.location(self.at), self.name))
            }
            PROBLEMS_MAX => self.problems.push("… and more".to_owned()),
            _ => {}
        }
    }

    fn unique(&mut self, key: Key, what: &str) {
        if let Some(first) = self.seen.insert(key, self.at) {
            let first = self.lines.location(first);
            self.add_problem(format!("{what} is already used by the [[device]] at {first}; keep one of them"));
        }
    }

    fn device(&mut self, entry: Spanned<Entry>) -> Option<Device> {
        self.at = entry.span().start;
        let entry = entry.into_inner();
        let before = self.problems.len();
        self.name.clone_from(&entry.name);
        if !is_valid_name(&entry.name) {
            self.add_problem(
                "name: must be 1 to 256 bytes without +, # or control characters, and must not start with $",
            );
        }
        let tokens = self.token_hashes(&entry.token_sha256);
        if let Some(Err(reason)) = entry.password.as_deref().map(secrets::check_password_hash) {
            self.add_problem(format!("password: {reason}"));
        }
        if entry.certificate.as_ref().is_some_and(|c| c.is_empty() || c.len() > PATTERN_BYTES_MAX) {
            self.add_problem(
                "certificate: must be the name in the certificate; omit the key if that is the device's name",
            );
        }
        for (key, patterns) in [("publish", &entry.publish), ("subscribe", &entry.subscribe)] {
            self.filters(key, patterns.as_deref().unwrap_or_default());
        }
        self.subjects(&entry.speaks_for);
        let max_bytes_per_second = entry.max_bytes_per_second.and_then(|size| match size {
            Size::Bytes(bytes) => Some(bytes),
            Size::Text(text) => {
                parse_size(&text).map_err(|e| self.add_problem(format!("max_bytes_per_second: {e}"))).ok()
            }
        });
        let device = Device {
            name: entry.name,
            tokens,
            password: entry.password,
            certificate: entry.certificate,
            publish: entry.publish.map(Into::into),
            subscribe: entry.subscribe.map(Into::into),
            speaks_for: entry.speaks_for,
            role: entry.role,
            max_events_per_second: entry.max_events_per_second,
            max_bytes_per_second,
            disabled: entry.disabled,
        };
        self.unique(Key::Name(device.name.clone()), "the name");
        self.unique(Key::Certificate(device.certificate_name().to_owned()), "the certificate's name");
        for token in &device.tokens {
            self.unique(Key::Token(*token), "a token");
        }
        (self.problems.len() == before).then_some(device)
    }

    fn token_hashes(&mut self, texts: &[String]) -> Vec<[u8; 32]> {
        let mut tokens = Vec::with_capacity(texts.len());
        if texts.len() > TOKENS_MAX {
            self.add_problem(format!("token_sha256: at most {TOKENS_MAX} tokens are allowed; remove the old ones"));
        }
        for text in texts.iter().take(TOKENS_MAX) {
            match secrets::from_hex(text) {
                Some(hash) => tokens.push(hash),
                // Do not echo the value, because it may be the token itself.
                None => self.add_problem(
                    "token_sha256: write the SHA-256 of the token in 64 hexadecimal digits, never the token: \
                     printf %s TOKEN | sha256sum",
                ),
            }
        }
        tokens
    }

    fn filters(&mut self, key: &str, filters: &[String]) {
        if filters.len() > PATTERNS_MAX {
            self.add_problem(format!("{key}: at most {PATTERNS_MAX} topics"));
        }
        for filter in filters.iter().take(PATTERNS_MAX).filter(|f| !is_filter(f)) {
            self.add_problem(format!(
                "{key}: {filter:?} is not a topic filter; use one such as \"devices/{{device}}/#\""
            ));
        }
    }

    fn subjects(&mut self, patterns: &[String]) {
        if patterns.len() > PATTERNS_MAX {
            self.add_problem(format!("speaks_for: at most {PATTERNS_MAX} patterns"));
        }
        let bad = |p: &&String| p.is_empty() || p.len() > PATTERN_BYTES_MAX || p.contains(char::is_control);
        for pattern in patterns.iter().take(PATTERNS_MAX).filter(bad) {
            self.add_problem(format!(
                "speaks_for: {pattern:?} matches no subject; use a pattern such as \"press-7-*\""
            ));
        }
    }
}

/// Returns `true` if `text` is a valid topic filter (MQTT 5.0 §4.7.1).
pub fn is_filter(text: &str) -> bool {
    let last = text.split('/').count().saturating_sub(1);
    !text.is_empty()
        && text.len() <= PATTERN_BYTES_MAX
        && !text.contains('\0')
        && text.split('/').enumerate().all(|(i, level)| match level {
            "+" => true,
            "#" => i == last,
            other => !other.contains(['+', '#']),
        })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn wrong(text: &str) -> String {
        parse("devices.toml", text).unwrap_err().to_string()
    }

    const HASH: &str = "6ca13d52ca70c883e0f0bb101e425a89e8624de51db2d2392593af6a84118090";

    /// Uncomments the settings in the example file and loads it.
    #[test]
    fn example_devices_file_loads_with_every_key() {
        let file = include_str!("../../../config/devices.toml");
        assert_eq!(parse("devices.toml", file).unwrap(), []);
        let is_setting = |l: &str| l.starts_with(|c: char| c == '[' || c.is_ascii_lowercase());
        let live: Vec<&str> =
            file.lines().map(|l| l.strip_prefix('#').filter(|rest| is_setting(rest)).unwrap_or(l)).collect();
        let devices = parse("devices.toml", &live.join("\n")).unwrap();
        let expected = Device {
            name: "press-7".into(),
            tokens: vec![secrets::from_hex(HASH).unwrap()],
            password: devices[0].password.clone(),
            certificate: Some("press-7.plant.example".into()),
            publish: Some(["devices/{device}/#".to_owned(), "site/alarms".into()].into()),
            subscribe: Some(["devices/{device}/#".to_owned(), "site/#".into()].into()),
            speaks_for: vec!["press-7-*".into()],
            role: Role::Device,
            max_events_per_second: Some(100),
            max_bytes_per_second: Some(64 << 10),
            disabled: false,
        };
        assert_eq!(devices, [expected]);
        assert!(devices[0].password.is_some());
    }

    #[test]
    fn devices_file_errors_include_line_and_remedy() {
        let with = |line: &str| wrong(&format!("# first\n[[device]]\nname = \"a\"\n{line}\n"));
        let cases = [
            ("nam = 1", "devices.toml:4: unknown key `nam`, expected one of `name`"),
            ("role = \"admin\"", "devices.toml:4: unknown variant `admin`, expected `device` or `operator`"),
            ("max_events_per_second = -1", "devices.toml:4: "),
            ("max_bytes_per_second = \"64K\"", "devices.toml:2: device \"a\": max_bytes_per_second: "),
            ("token_sha256 = [\"s3cret\"]", "devices.toml:2: device \"a\": token_sha256: write the SHA-256"),
            ("password = \"s3cret\"", "devices.toml:2: device \"a\": password: is not a hash in PHC format"),
            ("publish = [\"a/#/b\"]", "devices.toml:2: device \"a\": publish: \"a/#/b\" is not a topic filter"),
            ("speaks_for = [\"\"]", "devices.toml:2: device \"a\": speaks_for: "),
            ("certificate = \"\"", "devices.toml:2: device \"a\": certificate: "),
            ("name = \"b\"", "devices.toml:4: duplicate key"),
            ("password = \"s3cret", "devices.toml:4: "),
        ];
        for (line, expected) in cases {
            let got = with(line);
            assert!(got.starts_with(expected), "{line}: {got}");
            assert!(!got.contains("s3cret"), "{got}");
        }
        assert!(wrong("[[device]]\n").starts_with("devices.toml:1: missing key `name`"), "{}", wrong("[[device]]\n"));
        assert!(wrong("[[devices]]\nname = \"a\"").contains("devices are written as [[device]]"));
        assert!(wrong("[[device]]\nname = \"a+\"").contains("name: must be 1 to 256 bytes"));
    }

    #[test]
    fn devices_file_duplicate_error_names_both_locations() {
        let two = |a: &str, b: &str| wrong(&format!("[[device]]\n{a}\n[[device]]\n{b}\n"));
        let got = two("name = \"a\"", "name = \"a\"");
        assert!(
            got.contains("devices.toml:3: device \"a\": the name is already used by the [[device]] at devices.toml:1"),
            "{got}"
        );
        let token = format!("token_sha256 = [\"{HASH}\"]");
        assert!(
            two(&format!("name = \"a\"\n{token}"), &format!("name = \"b\"\n{token}"))
                .contains("a token is already used")
        );
        assert!(
            two("name = \"a\"", "name = \"b\"\ncertificate = \"a\"").contains("certificate's name is already used")
        );
    }

    #[test]
    fn missing_devices_file_error_suggests_the_add_command() {
        let e = load(Path::new("/nowhere/devices.toml")).unwrap_err();
        assert!(e.to_string().contains("tidegate devices add NAME --file /nowhere/devices.toml"), "{e}");
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        /// Any text yields devices or an error, never a panic, and accepted devices are valid.
        #[test]
        fn devices_file_parser_never_panics_or_accepts_invalid_devices(
            lines in proptest::collection::vec(
                prop_oneof![
                    Just("[[device]]".to_owned()), "name = \"[a-c+#$]{0,2}\"", "publish = \\[\"[a+#/]{0,4}\"\\]",
                    "max_bytes(_per_second)? = (1|\"1KiB\"|\"x\")", "disabled = (true|false|1)", "\\PC{0,12}",
                ],
                0..12,
            ),
        ) {
            if let Ok(devices) = parse("f", &lines.join("\n")) {
                for device in &devices {
                    prop_assert!(is_valid_name(&device.name));
                    prop_assert!(device.publish.iter().flat_map(|p| p.iter()).all(|f| is_filter(f)));
                }
                let names: std::collections::HashSet<_> = devices.iter().map(|d| &d.name).collect();
                prop_assert_eq!(names.len(), devices.len());
            }
        }
    }
}
