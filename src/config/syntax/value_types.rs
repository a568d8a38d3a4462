//! The value types of configuration keys, and how each is parsed, validated and printed. `[pure]`

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use serde_json::Value as Json;
use toml::de::DeValue;

use super::secret::Secret;
use super::suggest::closest;
use super::units::{format_duration, format_size, parse_duration, parse_size};
use super::value_error::{ValueError, echo};
use tidegate_common::event::time::Timestamp;

/// Something outside the configuration that a value refers to, or a secret within it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resource {
    /// A file or directory whose content is not sent to any server as a credential.
    File(PathBuf),
    /// A file with a credential for the servers that the same TOML table names.
    SecretFile(PathBuf),
    /// An inline token or password for the servers that the same TOML table names.
    Secret,
    /// A server that the gateway connects to, as `scheme://host:port`.
    Server(String),
}

/// Parses, validates and prints one type of configuration value.
pub trait ValueType {
    type Value: Clone;

    /// Describes the expected input for error messages, for example `a size such as "64MiB"`.
    fn expected(&self) -> String;

    /// Returns the remedy for a value that is not of this type.
    fn remedy(&self) -> String {
        format!("write {}", self.expected())
    }

    /// Returns an error that quotes `text`, and says what to write instead.
    fn invalid(&self, text: &str, fault: &str) -> ValueError {
        ValueError::quoting(text, fault, self.remedy())
    }

    /// Describes the valid range or choices for the generated configuration file.
    fn bounds(&self) -> Option<String> {
        None
    }

    /// Parses a value from an environment variable or a TOML string.
    fn parse_text(&self, text: &str) -> Result<Self::Value, ValueError>;

    /// Parses a value from TOML. By default, only strings are accepted.
    fn parse_toml(&self, value: &DeValue<'_>) -> Result<Self::Value, Vec<ValueError>> {
        match value {
            DeValue::String(text) => Ok(self.parse_text(text)?),
            other => Err(wrong_type(other, &self.expected())),
        }
    }

    /// Formats the value in TOML syntax, or returns `None` if it is unset.
    fn render(&self, value: &Self::Value) -> Option<String>;

    /// Returns the value as an unredacted string, used to detect changes. It may contain secrets and must never be
    /// displayed.
    fn comparison_key(&self, value: &Self::Value) -> Option<String> {
        self.render(value)
    }

    /// Converts the value for a Rego policy: sizes become bytes, durations become seconds, and other values stay as
    /// written.
    fn json(&self, value: &Self::Value) -> Json {
        let shown = self.render(value).unwrap_or_default();
        let written = shown.parse::<toml::Value>().ok().and_then(|value| serde_json::to_value(value).ok());
        written.unwrap_or_else(|| Json::from(shown))
    }

    /// Returns the files, secrets and servers that the value refers to. They limit what a pushed document may set.
    fn resources(&self, _value: &Self::Value) -> Vec<Resource> {
        Vec::new()
    }
}

pub(crate) fn wrong_type(value: &DeValue<'_>, expected: &str) -> Vec<ValueError> {
    let found = match value {
        DeValue::String(_) => "a string",
        DeValue::Integer(_) => "an integer",
        DeValue::Float(_) => "a floating-point number",
        DeValue::Boolean(_) => "a boolean",
        DeValue::Datetime(_) => "a date or time",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a table",
    };
    vec![ValueError::new(format!("is {found}"), format!("write {expected}"))]
}

/// Returns a number in decimal digits, or `None` for another value. TOML also has hexadecimal, octal and binary ones.
pub(crate) fn decimal_text(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::Float(number) => Some(number.as_str().to_owned()),
        DeValue::Integer(number) => match i128::from_str_radix(number.as_str(), number.radix()) {
            Ok(parsed) => Some(parsed.to_string()),
            Err(_) => Some(number.to_string()),
        },
        _ => None,
    }
}

/// Formats `text` as a TOML string.
pub fn quoted(text: &str) -> String {
    toml::Value::from(text).to_string()
}

/// Checks that `value` is from `low` to `high`. The error names the `quantity`, such as "size".
pub(crate) fn in_range<T: Copy + PartialOrd>(
    value: T,
    low: T,
    high: T,
    quantity: &str,
    show: fn(T) -> String,
) -> Result<T, ValueError> {
    if (low..=high).contains(&value) {
        return Ok(value);
    }
    let remedy = format!("write a {quantity} from {} to {}", show(low), show(high));
    Err(ValueError::new(format!("{} is out of range", show(value)), remedy))
}

/// Parses a quantity that needs a unit. A bare integer is parsed as text, so that the error mentions the missing unit
/// instead of the wrong type.
pub(crate) fn parse_with_unit<K: ValueType>(kind: &K, value: &DeValue<'_>) -> Result<K::Value, Vec<ValueError>> {
    let text = match value {
        DeValue::Integer(n) => n.to_string(),
        DeValue::String(text) => text.to_string(),
        other => return Err(wrong_type(other, &kind.expected())),
    };
    Ok(kind.parse_text(&text)?)
}

/// Value type for a size in bytes, with an inclusive minimum and maximum.
pub struct Size(pub u64, pub u64);

impl ValueType for Size {
    type Value = u64;

    fn expected(&self) -> String {
        "a size such as \"64MiB\"".to_owned()
    }

    fn bounds(&self) -> Option<String> {
        Some(format!("From {} to {}.", format_size(self.0), format_size(self.1)))
    }

    fn parse_text(&self, text: &str) -> Result<u64, ValueError> {
        in_range(parse_size(text)?, self.0, self.1, "size", format_size)
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<u64, Vec<ValueError>> {
        match value {
            DeValue::Integer(number) => {
                let bytes = u64::from_str_radix(number.as_str(), number.radix())
                    .map_err(|_| ValueError::new(format!("{number} is not a valid number of bytes"), self.remedy()))?;
                Ok(in_range(bytes, self.0, self.1, "size", format_size)?)
            }
            DeValue::String(text) => Ok(self.parse_text(text)?),
            other => Err(wrong_type(other, &self.expected())),
        }
    }

    fn render(&self, value: &u64) -> Option<String> {
        Some(quoted(&format_size(*value)))
    }

    fn json(&self, value: &u64) -> Json {
        Json::from(*value)
    }
}

/// Value type for a duration, with an inclusive minimum and maximum.
pub struct Time(pub Duration, pub Duration);

impl ValueType for Time {
    type Value = Duration;

    fn expected(&self) -> String {
        "a duration such as \"30s\"".to_owned()
    }

    fn bounds(&self) -> Option<String> {
        Some(format!("From {} to {}.", format_duration(self.0), format_duration(self.1)))
    }

    fn parse_text(&self, text: &str) -> Result<Duration, ValueError> {
        in_range(parse_duration(text)?, self.0, self.1, "duration", format_duration)
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<Duration, Vec<ValueError>> {
        parse_with_unit(self, value)
    }

    fn render(&self, value: &Duration) -> Option<String> {
        Some(quoted(&format_duration(*value)))
    }

    fn json(&self, value: &Duration) -> Json {
        Json::from(value.as_secs_f64())
    }
}

/// Value type for an integer, with an inclusive minimum and maximum.
pub struct Count<T>(pub T, pub T);

impl<T: Copy + PartialOrd + Display + FromStr> ValueType for Count<T> {
    type Value = T;

    fn expected(&self) -> String {
        format!("a whole number from {} to {}, without quotes", self.0, self.1)
    }

    fn bounds(&self) -> Option<String> {
        Some(format!("From {} to {}.", self.0, self.1))
    }

    fn parse_text(&self, text: &str) -> Result<T, ValueError> {
        let Self(low, high) = *self;
        match text.trim().parse() {
            Ok(number) if (low..=high).contains(&number) => Ok(number),
            _ => Err(ValueError::new(
                format!("{} is out of range", text.trim()),
                format!("write a whole number from {low} to {high}"),
            )),
        }
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<T, Vec<ValueError>> {
        match decimal_text(value) {
            Some(decimal) if value.is_integer() => Ok(self.parse_text(&decimal)?),
            _ => Err(wrong_type(value, &self.expected())),
        }
    }

    fn render(&self, value: &T) -> Option<String> {
        Some(value.to_string())
    }
}

/// Value type for a finite number within the range of a 32-bit float.
pub(crate) struct Float;

impl ValueType for Float {
    type Value = f64;

    fn expected(&self) -> String {
        "a number such as 0.8, without quotes".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<f64, ValueError> {
        match text.trim().parse::<f64>() {
            Ok(number) if number.abs() <= f64::from(f32::MAX) => Ok(number),
            _ => Err(self.invalid(text, "is not a number in the range of a 32-bit float")),
        }
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<f64, Vec<ValueError>> {
        let text = decimal_text(value).ok_or_else(|| wrong_type(value, &self.expected()))?;
        Ok(self.parse_text(&text)?)
    }

    fn render(&self, value: &f64) -> Option<String> {
        // `{:?}` always prints a decimal point, which TOML requires for a float.
        Some(format!("{value:?}"))
    }

    fn json(&self, value: &f64) -> Json {
        Json::from(*value)
    }
}

/// Value type for the IP address and port of a listener.
pub struct Address;

impl ValueType for Address {
    type Value = SocketAddr;

    fn expected(&self) -> String {
        "an address and port such as \"127.0.0.1:8800\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<SocketAddr, ValueError> {
        let text = text.trim();
        if let Ok(address) = text.parse() {
            return Ok(address);
        }
        let instead = match text.rsplit_once(':') {
            Some(("" | "*", port)) if port.parse::<u16>().is_ok() => format!("\"0.0.0.0:{port}\" to listen everywhere"),
            Some(("localhost", port)) if port.parse::<u16>().is_ok() => format!("\"127.0.0.1:{port}\""),
            _ if text.parse::<u16>().is_ok() => format!("\"127.0.0.1:{text}\""),
            _ if text.parse::<std::net::Ipv4Addr>().is_ok() => format!("\"{text}:8800\""),
            _ => return Err(self.invalid(text, "is not a valid address")),
        };
        Err(ValueError::quoting(text, "is not a valid address and port", format!("write {instead}")))
    }

    fn render(&self, value: &SocketAddr) -> Option<String> {
        Some(quoted(&value.to_string()))
    }
}

/// Value type for a file path. Relative paths are resolved from the process's working directory.
pub struct FilePath;

impl ValueType for FilePath {
    type Value = PathBuf;

    fn expected(&self) -> String {
        "a path in quotes".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<PathBuf, ValueError> {
        if text.is_empty() || text.chars().any(char::is_control) {
            return Err(self.invalid(text, "is not a valid path"));
        }
        if text.starts_with("~/") {
            return Err(ValueError::quoting(
                text,
                "starts with ~, which only a shell understands",
                "write the full path",
            ));
        }
        Ok(text.into())
    }

    fn render(&self, value: &PathBuf) -> Option<String> {
        Some(quoted(&value.display().to_string()))
    }

    fn resources(&self, value: &PathBuf) -> Vec<Resource> {
        vec![Resource::File(value.clone())]
    }
}

/// Value type for the path of a file with a token or password that is sent to a server. A token pasted here by mistake
/// is rejected without being quoted.
pub struct TokenFile;

/// A bare file name longer than this is assumed to be a token. Even the shortest JSON Web Tokens are longer.
const TOKEN_FILE_NAME_MAX: usize = 64;

impl ValueType for TokenFile {
    type Value = PathBuf;

    fn expected(&self) -> String {
        FilePath.expected()
    }

    fn parse_text(&self, text: &str) -> Result<PathBuf, ValueError> {
        // Every JSON Web Token starts with "eyJ", which is the start of a JSON object in base64.
        if !text.contains('/') && (text.starts_with("eyJ") || text.len() > TOKEN_FILE_NAME_MAX) {
            return Err(ValueError::new("looks like the token itself", "write the path of a file that holds it"));
        }
        FilePath.parse_text(text)
    }

    fn render(&self, value: &PathBuf) -> Option<String> {
        FilePath.render(value)
    }

    fn resources(&self, value: &PathBuf) -> Vec<Resource> {
        vec![Resource::SecretFile(value.clone())]
    }
}

/// Value type for a token or password, which never appears in any message.
pub struct SecretText;

impl ValueType for SecretText {
    type Value = Secret;

    fn expected(&self) -> String {
        "the token in quotes, or better the path of a file with it as token_file".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<Secret, ValueError> {
        let text = text.trim_end_matches(['\r', '\n']);
        if text.is_empty() || text.chars().any(|c| c.is_whitespace() || c.is_control()) {
            return Err(ValueError::new("is empty or contains whitespace", "write only the token"));
        }
        Ok(Secret::new(text))
    }

    fn render(&self, _: &Secret) -> Option<String> {
        Some("(secret)".to_owned())
    }

    fn comparison_key(&self, value: &Secret) -> Option<String> {
        Some(value.reveal().to_owned())
    }

    fn resources(&self, _: &Secret) -> Vec<Resource> {
        vec![Resource::Secret]
    }
}

/// Value type for one of a fixed set of keywords.
pub struct OneOf<T: 'static>(pub &'static [(&'static str, T)]);

impl<T: Copy + PartialEq> ValueType for OneOf<T> {
    type Value = T;

    fn expected(&self) -> String {
        let words: Vec<String> = self.0.iter().map(|(word, _)| format!("{word:?}")).collect();
        words.join(" or ")
    }

    fn bounds(&self) -> Option<String> {
        Some(format!("Write {}.", self.expected()))
    }

    fn parse_text(&self, text: &str) -> Result<T, ValueError> {
        if let Some((_, value)) = self.0.iter().find(|(word, _)| *word == text) {
            return Ok(*value);
        }
        let remedy = match closest(text, self.0.iter().map(|(word, _)| *word)) {
            Some(word) => format!("did you mean {word:?}?"),
            None => self.remedy(),
        };
        Err(ValueError::quoting(text, "is unknown", remedy))
    }

    fn render(&self, value: &T) -> Option<String> {
        self.0.iter().find(|(_, known)| known == value).map(|(word, _)| quoted(word))
    }
}

/// Value type for a list with a maximum length. In an environment variable, items are separated by commas.
pub struct List<K>(pub K, pub usize);

impl<K: ValueType> ValueType for List<K> {
    type Value = Vec<K::Value>;

    fn expected(&self) -> String {
        format!("a list in [ ], each item {}", self.0.expected())
    }

    fn bounds(&self) -> Option<String> {
        Some(format!("At most {} items.", self.1))
    }

    fn parse_text(&self, text: &str) -> Result<Self::Value, ValueError> {
        self.check_length(text.split(',').count())?;
        text.split(',').map(|item| self.0.parse_text(item.trim())).collect()
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<Self::Value, Vec<ValueError>> {
        let DeValue::Array(array) = value else {
            return Err(wrong_type(value, &self.expected()));
        };
        self.check_length(array.len())?;
        let mut items = Vec::new();
        let mut errors = Vec::new();
        for item in array.iter() {
            match self.0.parse_toml(item.get_ref()) {
                Ok(parsed) => items.push(parsed),
                Err(item_errors) => errors.extend(item_errors.into_iter().map(|error| error.within(item.span()))),
            }
        }
        if errors.is_empty() { Ok(items) } else { Err(errors) }
    }

    fn render(&self, value: &Self::Value) -> Option<String> {
        let items: Vec<String> = value.iter().filter_map(|item| self.0.render(item)).collect();
        Some(format!("[{}]", items.join(", ")))
    }

    fn resources(&self, value: &Self::Value) -> Vec<Resource> {
        value.iter().flat_map(|item| self.0.resources(item)).collect()
    }
}

impl<K: ValueType> List<K> {
    fn check_length(&self, items: usize) -> Result<(), ValueError> {
        if items > self.1 {
            return Err(ValueError::new(format!("has {items} items"), format!("write at most {}", self.1)));
        }
        Ok(())
    }
}

/// Value type for a list whose brackets may be left out if it has one item.
pub(crate) struct OneOrList<K>(pub(crate) List<K>);

impl<K> OneOrList<K> {
    fn item_type(&self) -> &K {
        let Self(List(item_type, _)) = self;
        item_type
    }
}

impl<K: ValueType> ValueType for OneOrList<K> {
    type Value = Vec<K::Value>;

    fn expected(&self) -> String {
        format!("{}, or a list of them", self.item_type().expected())
    }

    fn parse_text(&self, text: &str) -> Result<Self::Value, ValueError> {
        Ok(vec![self.item_type().parse_text(text)?])
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<Self::Value, Vec<ValueError>> {
        if value.is_array() { self.0.parse_toml(value) } else { Ok(vec![self.item_type().parse_toml(value)?]) }
    }

    fn render(&self, value: &Self::Value) -> Option<String> {
        self.0.render(value)
    }
}

/// Wraps a value type for a key that may be omitted.
pub struct Optional<K>(pub K);

impl<K: ValueType> ValueType for Optional<K> {
    type Value = Option<K::Value>;

    fn expected(&self) -> String {
        self.0.expected()
    }

    fn bounds(&self) -> Option<String> {
        self.0.bounds()
    }

    fn parse_text(&self, text: &str) -> Result<Self::Value, ValueError> {
        self.0.parse_text(text).map(Some)
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<Self::Value, Vec<ValueError>> {
        self.0.parse_toml(value).map(Some)
    }

    fn render(&self, value: &Self::Value) -> Option<String> {
        value.as_ref().and_then(|value| self.0.render(value))
    }

    fn comparison_key(&self, value: &Self::Value) -> Option<String> {
        value.as_ref().and_then(|value| self.0.comparison_key(value))
    }

    fn json(&self, value: &Self::Value) -> Json {
        value.as_ref().map_or(Json::Null, |value| self.0.json(value))
    }

    fn resources(&self, value: &Self::Value) -> Vec<Resource> {
        value.iter().flat_map(|value| self.0.resources(value)).collect()
    }
}

/// Value type for `true` or `false`.
pub struct Flag;

impl ValueType for Flag {
    type Value = bool;

    fn expected(&self) -> String {
        "true or false".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<bool, ValueError> {
        match text.trim() {
            "true" => Ok(true),
            "false" => Ok(false),
            other => Err(self.invalid(other, "is not a boolean")),
        }
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<bool, Vec<ValueError>> {
        match value {
            DeValue::Boolean(value) => Ok(*value),
            other => Err(wrong_type(other, &self.expected())),
        }
    }

    fn render(&self, value: &bool) -> Option<String> {
        Some(value.to_string())
    }
}

/// Wraps a value type for a key that can be disabled with the value "off".
pub struct OrOff<K>(pub K);

impl<K: ValueType> ValueType for OrOff<K> {
    type Value = Option<K::Value>;

    fn expected(&self) -> String {
        format!("{}, or \"off\"", self.0.expected())
    }

    fn bounds(&self) -> Option<String> {
        self.0.bounds()
    }

    fn parse_text(&self, text: &str) -> Result<Self::Value, ValueError> {
        if text.trim() == "off" { Ok(None) } else { self.0.parse_text(text).map(Some) }
    }

    fn render(&self, value: &Self::Value) -> Option<String> {
        Some(value.as_ref().and_then(|value| self.0.render(value)).unwrap_or_else(|| quoted("off")))
    }

    fn resources(&self, value: &Self::Value) -> Vec<Resource> {
        value.iter().flat_map(|value| self.0.resources(value)).collect()
    }
}

/// Value type for a single line of text with a maximum length in bytes.
pub struct Text(pub usize);

impl ValueType for Text {
    type Value = String;

    fn expected(&self) -> String {
        "a text in quotes".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        if text.is_empty() || text.len() > self.0 || text.chars().any(char::is_control) {
            let fault = format!("{} is empty, or longer than {} bytes, or not one line", echo(text), self.0);
            return Err(ValueError::without_remedy(fault));
        }
        Ok(text.to_owned())
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(quoted(value))
    }
}

/// Value type for an RFC 3339 timestamp, given as a string or as a TOML offset date-time.
pub(crate) struct Instant;

impl ValueType for Instant {
    type Value = Timestamp;

    fn expected(&self) -> String {
        "a time with its offset such as 2027-01-31T12:00:00Z".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<Timestamp, ValueError> {
        Timestamp::parse(text.trim()).map_err(|_| self.invalid(text, "is not a valid time"))
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<Timestamp, Vec<ValueError>> {
        let text = match value {
            DeValue::Datetime(time) => time.to_string(),
            DeValue::String(text) => text.to_string(),
            other => return Err(wrong_type(other, &self.expected())),
        };
        Ok(self.parse_text(&text)?)
    }

    fn render(&self, value: &Timestamp) -> Option<String> {
        Some(value.to_string())
    }
}
