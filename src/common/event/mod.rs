//! The CloudEvents 1.0 event type with its limits and on-disk format, plus MQTT topic matching. `[pure]`

pub mod content;
pub mod data;
pub mod pattern;
pub mod record;
pub mod repair;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod time;
pub mod topic;
pub mod trace;

use bytes::Bytes;

pub use record::{EventRef, RecordError};
pub use time::{TimeError, Timestamp};

/// Maximum length of an attribute value (id, source, type, subject, …) in UTF-8 bytes.
///
/// CloudEvents 1.0 sets no limit, but requires intermediaries to forward events of up to 64 KiB in total. Attributes
/// travel as Pulsar message properties.
pub const ATTRIBUTE_BYTES_MAX: usize = 1024;

/// Maximum number of extension attributes per event, without the [`time::CLOCK_ATTRIBUTES`].
pub const EXTENSIONS_MAX: usize = 32;

/// Maximum length of an extension attribute name. CloudEvents 1.0 ("Naming conventions") recommends at most 20
/// characters.
pub const EXTENSION_NAME_BYTES_MAX: usize = 64;

/// Names that an extension attribute cannot have, because the CloudEvents JSON format uses them at the same level.
pub const RESERVED_NAMES: [&str; 9] =
    ["data", "specversion", "id", "source", "type", "subject", "time", "datacontenttype", "dataschema"];

/// A CloudEvents 1.0 event. The fields are named after the specification's context attributes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Identifies the event together with `source`.
    pub id: String,
    /// Whether the gateway generated the ID because the sender gave none. Such an event is never treated as a
    /// duplicate.
    pub id_is_ours: bool,
    /// URI reference that identifies the producer of the event.
    pub source: String,
    /// The CloudEvents `type` attribute.
    pub ty: String,
    /// The device that the event is about.
    pub subject: Option<String>,
    pub time: Timestamp,
    /// Whether the sender omitted `time`, so that the gateway used the arrival time instead.
    ///
    /// A retry of such an event gets a different time. Only [`record::peek_time`] reads this flag back.
    pub time_is_ours: bool,
    pub datacontenttype: Option<String>,
    /// URI of the schema that `data` conforms to.
    pub dataschema: Option<String>,
    /// Extension attributes in their original order. Names are unique and consist of lowercase ASCII letters and
    /// digits.
    pub extensions: Vec<(String, String)>,
    /// The payload, byte for byte as it was sent.
    pub data: Bytes,
}

/// The reason why the attributes of an event are invalid. The message is meant for the sender.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttributeError {
    #[error("attribute {0:?} is empty; CloudEvents 1.0 requires a value")]
    Empty(String),
    #[error("attribute {name:?} has {bytes} bytes, the limit is {ATTRIBUTE_BYTES_MAX}")]
    TooLong { name: String, bytes: usize },
    #[error("attribute {0:?} contains a control character")]
    ControlCharacter(String),
    #[error("the event has {0} extension attributes, the limit is {EXTENSIONS_MAX}")]
    TooManyExtensions(usize),
    #[error("duplicate extension attribute {0:?}")]
    Duplicate(String),
    #[error(
        "invalid extension attribute name {0:?}; use 1 to {EXTENSION_NAME_BYTES_MAX} lower-case letters and digits"
    )]
    InvalidName(String),
    #[error("CloudEvents 1.0 reserves the attribute name {0:?}; rename the attribute")]
    ReservedName(String),
}

impl Event {
    /// Returns the ordering key: the subject, or the source if there is no subject.
    pub fn key(&self) -> &str {
        self.subject.as_deref().unwrap_or(&self.source)
    }

    /// Validates required attributes, size limits and extension names. Every ingest path must call this.
    pub fn check(&self) -> Result<(), AttributeError> {
        required("id", &self.id)?;
        required("source", &self.source)?;
        required("type", &self.ty)?;
        for (name, value) in
            [("subject", &self.subject), ("datacontenttype", &self.datacontenttype), ("dataschema", &self.dataschema)]
        {
            if let Some(value) = value {
                required(name, value)?;
            }
        }
        let counted = self.extensions.iter().filter(|(name, _)| !time::CLOCK_ATTRIBUTES.contains(&name.as_str()));
        if self.extensions.len() > EXTENSIONS_MAX && counted.count() > EXTENSIONS_MAX {
            return Err(AttributeError::TooManyExtensions(self.extensions.len()));
        }
        for (i, (name, value)) in self.extensions.iter().enumerate() {
            extension_name(name)?;
            text(name, value)?;
            if self.extensions[..i].iter().any(|(earlier, _)| earlier == name) {
                return Err(AttributeError::Duplicate(name.clone()));
            }
        }
        Ok(())
    }
}

fn required(name: &str, value: &str) -> Result<(), AttributeError> {
    if value.is_empty() {
        return Err(AttributeError::Empty(name.to_owned()));
    }
    text(name, value)
}

fn text(name: &str, value: &str) -> Result<(), AttributeError> {
    if value.len() > ATTRIBUTE_BYTES_MAX {
        return Err(AttributeError::TooLong { name: name.to_owned(), bytes: value.len() });
    }
    // CloudEvents 1.0 §"Type System": no control characters in strings.
    if has_control_character(value) {
        return Err(AttributeError::ControlCharacter(name.to_owned()));
    }
    Ok(())
}

pub fn has_control_character(value: &str) -> bool {
    // Unlike `all`, `fold` has no early exit, so the compiler can check many bytes at once.
    let is_printable_ascii = value.bytes().fold(true, |all, byte| all & matches!(byte, b' '..=b'~'));
    !is_printable_ascii && value.chars().any(char::is_control)
}

fn extension_name(name: &str) -> Result<(), AttributeError> {
    let well_formed = !name.is_empty()
        && name.len() <= EXTENSION_NAME_BYTES_MAX
        && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    if !well_formed {
        return Err(AttributeError::InvalidName(name.to_owned()));
    }
    if RESERVED_NAMES.contains(&name) {
        return Err(AttributeError::ReservedName(name.to_owned()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::testing::sample;
    use super::*;

    #[test]
    fn well_formed_event_passes_validation() {
        assert_eq!(sample("1").check(), Ok(()));
        assert_eq!(sample("1").key(), "dev-1");
        assert_eq!(Event { subject: None, ..sample("1") }.key(), "urn:test");
    }

    #[test]
    fn event_validation_error_identifies_the_invalid_attribute_or_exceeded_limit() {
        let refused = |e: Event| e.check().unwrap_err().to_string();
        assert!(refused(Event { id: String::new(), ..sample("") }).contains("\"id\""));
        assert!(refused(Event { source: "x".repeat(1025), ..sample("1") }).contains("1025"));
        assert!(refused(Event { ty: "a\nb".into(), ..sample("1") }).contains("control"));
        assert!(refused(Event { subject: Some(String::new()), ..sample("1") }).contains("subject"));
        let named = |name: &str| Event { extensions: vec![(name.into(), "v".into())], ..sample("1") };
        assert!(refused(named("Upper")).contains("Upper"));
        assert!(refused(named("")).contains("invalid extension attribute name"));
        assert!(refused(named("data")).contains("reserves"));
        let twice = vec![("a".into(), "1".into()), ("a".into(), "2".into())];
        assert!(refused(Event { extensions: twice, ..sample("1") }).contains("duplicate"));
        let many = (0..33).map(|i| (format!("e{i}"), String::new())).collect();
        assert!(refused(Event { extensions: many, ..sample("1") }).contains("33"));
    }
}
