//! Builds the path and the query of a request from an [`Operation`]. `[pure]`

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::routes::{Operation, Route};

/// The characters that are percent-encoded in a path segment or a query.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// An operation with the values of its parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    pub method: &'static str,
    /// The path and the query, percent-encoded.
    pub target: String,
}

impl Call {
    pub(crate) fn new(route: &Route, values: &[&str]) -> Self {
        assert_eq!(route.placeholders().count(), values.len(), "{} needs one value per placeholder", route.path);
        let mut target = route.path.to_owned();
        for (name, value) in route.placeholders().zip(values) {
            target = target.replace(&format!("{{{name}}}"), &encode(value));
        }
        Self { method: route.method, target }
    }

    /// Returns the call that follows a `Location` header.
    pub fn of_location(location: &str) -> Self {
        Self { method: "GET", target: location.to_owned() }
    }

    /// Returns this call with one more query parameter.
    #[must_use]
    pub fn with(&self, name: &str, value: &str) -> Self {
        let separator = if self.target.contains('?') { '&' } else { '?' };
        let target = format!("{}{separator}{}={}", self.target, encode(name), encode(value));
        Self { method: self.method, target }
    }

    /// Like [`with`](Self::with), for each parameter that has a value.
    #[must_use]
    pub fn with_given(mut self, parameters: &[(&str, &Option<String>)]) -> Self {
        for (name, value) in parameters {
            if let Some(value) = value {
                self = self.with(name, value);
            }
        }
        self
    }
}

impl From<Operation> for Call {
    fn from(operation: Operation) -> Self {
        operation.at(&[])
    }
}

impl From<&Self> for Call {
    fn from(call: &Self) -> Self {
        call.clone()
    }
}

/// Percent-encodes a path segment or a part of a query.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, ENCODED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slash_and_space_are_percent_encoded_in_url_paths() {
        let call = Operation::SendCommand.at(&["{device}?", "a/b c"]);
        assert_eq!(call.method, "POST");
        assert_eq!(call.target, "/v1/gateways/%7Bdevice%7D%3F/devices/a%2Fb%20c/commands");
    }

    #[test]
    fn query_has_only_the_given_parameters() {
        let filters = [("lane", &None), ("gateway", &Some("a&b".to_owned()))];
        let call = Operation::StreamEvents.with("$.c>", "9").with_given(&filters);
        assert_eq!(call.target, "/v1/stream?%24.c%3E=9&gateway=a%26b");
    }
}
