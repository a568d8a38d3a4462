//! Validates device names, command names, command IDs and content types. `[pure]`

/// Maximum length of a device name in bytes. The name appears in paths, topics and every record about the device.
pub const DEVICE_BYTES_MAX: usize = 256;

/// Maximum length of a command ID in bytes. A UUID needs 36.
pub const ID_BYTES_MAX: usize = 64;

/// Maximum length of a command name, in bytes.
pub const NAME_BYTES_MAX: usize = 128;

/// Maximum length of a content type, in bytes.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;

/// The reason why a name, an ID or a content type is invalid. The message is meant for the sender.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("{field} is empty")]
    Empty { field: &'static str },
    #[error("{field} has {bytes} bytes, the limit is {max}")]
    TooLong { field: &'static str, bytes: usize, max: usize },
    #[error("{field} {text:?} contains a control character")]
    ControlCharacter { field: &'static str, text: String },
    #[error(
        "device {device:?} cannot be addressed in an MQTT topic; use a name without /, + or # that does not start \
         with $"
    )]
    NotATopicLevel { device: String },
    #[error("command id {id:?} is invalid; use 1 to {ID_BYTES_MAX} letters, digits or - _ . ~, or leave it out")]
    CommandId { id: String },
    #[error("the content type {text:?} has characters that are not ASCII")]
    ContentTypeNotAscii { text: String },
}

/// Checks that `device` is usable as one topic level (MQTT 5.0 §4.7.1) and as one path segment.
pub fn check_device(device: &str) -> Result<(), NameError> {
    check_text("the device name", device, DEVICE_BYTES_MAX)?;
    if device.contains(['/', '+', '#']) || device.starts_with('$') {
        return Err(NameError::NotATopicLevel { device: device.to_owned() });
    }
    Ok(())
}

/// Checks that `id` can identify a command in paths, topics and `Last-Event-ID`.
pub fn check_id(id: &str) -> Result<(), NameError> {
    let is_valid = !id.is_empty()
        && id.len() <= ID_BYTES_MAX
        && id.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b'~'))
        && !matches!(id, "." | "..");
    if is_valid {
        return Ok(());
    }
    Err(NameError::CommandId { id: id.to_owned() })
}

/// Checks that a command name is not empty, not too long and free of control characters.
pub fn check_name(name: &str) -> Result<(), NameError> {
    check_text("the command name", name, NAME_BYTES_MAX)
}

/// Checks that `text` is usable as the value of a `Content-Type` header.
pub fn check_content_type(text: &str) -> Result<(), NameError> {
    // A header value may contain only visible ASCII and spaces (RFC 9110 §5.5).
    let is_valid = text.bytes().all(|b| b.is_ascii_graphic() || b == b' ');
    check_text("the content type", text, CONTENT_TYPE_BYTES_MAX)?;
    if is_valid { Ok(()) } else { Err(NameError::ContentTypeNotAscii { text: text.to_owned() }) }
}

pub(crate) fn check_text(field: &'static str, text: &str, max: usize) -> Result<(), NameError> {
    if text.is_empty() {
        return Err(NameError::Empty { field });
    }
    if text.len() > max {
        return Err(NameError::TooLong { field, bytes: text.len(), max });
    }
    if text.chars().any(char::is_control) {
        return Err(NameError::ControlCharacter { field, text: text.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_unsafe_for_paths_or_topics_are_rejected() {
        for bad in ["", "a/b", "a+", "#", "$SYS", "a\nb", "a\0"] {
            assert!(check_device(bad).is_err(), "{bad:?}");
        }
        for is_valid in ["press-7", "Gerät 7", "urn:dev:1"] {
            assert_eq!(check_device(is_valid), Ok(()));
        }
        for bad in ["", ".", "..", "a b", "a/b", "ä", &"x".repeat(ID_BYTES_MAX + 1)] {
            assert!(check_id(bad).is_err(), "{bad:?}");
        }
        assert_eq!(check_id("0193d7e2-5c1a.b~c_d"), Ok(()));
        assert!(check_name(&"n".repeat(NAME_BYTES_MAX + 1)).is_err());
        assert!(check_content_type("text/plain\r\nx: y").is_err());
    }
}
