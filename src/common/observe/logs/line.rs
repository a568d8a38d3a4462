//! Formats a log line as text or JSON. Every value is escaped and cut, because a client may have chosen it. `[pure]`

use std::fmt::Write as _;

use serde_json::Value;

use crate::sys::text::{escape, is_unprintable, mask_tokens};

/// Maximum size of the message and of each value, after escaping. Docker splits lines at 16 KiB, and the second part
/// would look like a line of its own.
const VALUE_BYTES_MAX: usize = 2 << 10;

/// Size of an escape such as `\u001b`.
const ESCAPE_BYTES: usize = 6;

/// The name that `tracing` gives to the text of an event.
const MESSAGE: &str = "message";

#[derive(Debug)]
pub enum FieldValue {
    /// A string, which text lines show in quotes.
    Text(String),
    /// The output of `Display` or `Debug`.
    Formatted(String),
    /// A number or a boolean.
    Plain(Value),
}

#[derive(Debug)]
pub struct Line {
    pub time: String,
    pub level: &'static str,
    pub target: &'static str,
    pub fields: Vec<(&'static str, FieldValue)>,
    /// Number of lines of the same call site that were dropped before this one.
    pub left_out: u64,
}

impl Line {
    /// Returns the line for a human reader, with its line break.
    pub fn human(&self, has_color: bool) -> String {
        let Self { time, level, target, .. } = self;
        let color = match *level {
            "ERROR" => 31,
            "WARN" => 33,
            "INFO" => 32,
            _ => 34,
        };
        let mut out = if has_color {
            format!("\x1b[2m{time}\x1b[0m \x1b[{color}m{level:>5}\x1b[0m \x1b[2m{target}:\x1b[0m")
        } else {
            format!("{time} {level:>5} {target}:")
        };
        for (name, value) in &self.fields {
            // Writing to a string cannot fail.
            let _ = match value {
                FieldValue::Text(text) | FieldValue::Formatted(text) if *name == MESSAGE => {
                    write!(out, " {}", escape(text))
                }
                // Without quotes, a value with `=` could pass for another field.
                FieldValue::Formatted(text) if !text.contains('=') => write!(out, " {name}={}", escape(text)),
                FieldValue::Text(text) | FieldValue::Formatted(text) => write!(out, " {name}={}", quote(text)),
                FieldValue::Plain(value) => write!(out, " {name}={value}"),
            };
        }
        if self.left_out > 0 {
            let _ = write!(out, " left_out={}", self.left_out);
        }
        out + "\n"
    }

    /// Returns the line as one JSON object, with its line break.
    pub fn json(&self) -> String {
        let mut out = format!("{{\"timestamp\":\"{}\",\"level\":\"{}\"", self.time, self.level);
        for (name, value) in &self.fields {
            // Writing to a string cannot fail.
            let _ = match value {
                FieldValue::Text(text) | FieldValue::Formatted(text) => write!(out, ",{}:{}", quote(name), quote(text)),
                FieldValue::Plain(value) => write!(out, ",{}:{value}", quote(name)),
            };
        }
        if self.left_out > 0 {
            let _ = write!(out, ",\"left_out\":{}", self.left_out);
        }
        out + ",\"target\":" + &quote(self.target) + "}\n"
    }
}

/// Returns `text` as a JSON string. JSON itself allows C1 controls, line separators and changes of direction.
fn quote(text: &str) -> String {
    escape(&Value::from(text).to_string()).into_owned()
}

/// Returns as much of `text` as fits into [`VALUE_BYTES_MAX`] after escaping, without tokens. An ellipsis
/// marks a cut.
pub fn cut(text: &str) -> String {
    let text = &*mask_tokens(text);
    let mut bytes = 0;
    let end = text.char_indices().find(|(_, c)| {
        bytes += if is_unprintable(*c) { ESCAPE_BYTES } else { c.len_utf8() + usize::from(matches!(c, '"' | '\\')) };
        bytes > VALUE_BYTES_MAX
    });
    end.map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn line(text: &str) -> Line {
        let fields = vec![
            (MESSAGE, FieldValue::Formatted(cut(text))),
            ("topic", FieldValue::Formatted(cut(text))),
            ("client", FieldValue::Text(cut(text))),
            ("bytes", FieldValue::Plain(7.into())),
        ];
        Line { time: "now".to_owned(), level: "WARN", target: "edge", fields, left_out: 2 }
    }

    #[test]
    fn both_log_formats_escape_control_characters() {
        let line = line("a\n\u{9b}");
        let human = r#"now  WARN edge: a\n\u009b topic=a\n\u009b client="a\n\u009b" bytes=7 left_out=2"#;
        let json = concat!(
            r#"{"timestamp":"now","level":"WARN","message":"a\n\u009b","topic":"a\n\u009b","#,
            r#""client":"a\n\u009b","bytes":7,"left_out":2,"target":"edge"}"#
        );
        assert_eq!([line.human(false), line.json()], [human, json].map(|text| format!("{text}\n")));
    }

    #[test]
    fn log_value_cannot_forge_another_field() {
        assert!(line("a bytes=8").human(false).contains(r#" topic="a bytes=8" "#));
    }

    proptest! {
        #![proptest_config(crate::cases!(256))]

        #[test]
        fn logging_arbitrary_text_produces_one_line_of_bounded_length(
            part in "[\\x00-\\xff\u{2028}-\u{202e}]{0,20}",
            times in 1_usize..500
        ) {
            let text = part.repeat(times);
            let line = line(&text);
            for out in [line.human(false), line.json()] {
                prop_assert_eq!(out.matches(is_unprintable).collect::<String>(), "\n");
                prop_assert!(out.len() < 3 * VALUE_BYTES_MAX + 200);
            }
            let json: Value = serde_json::from_str(&line.json()).unwrap();
            prop_assert_eq!(json["topic"].as_str().unwrap(), cut(&text));
        }
    }
}
