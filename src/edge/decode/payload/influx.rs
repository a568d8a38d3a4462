//! Converts Influx line protocol into JSON, line by line. `[pure]`
//!
//! ```text
//! cpu,host=a idle=97.5,cores=4i 1700000000000000000
//! {"measurement":"cpu","tags":{"host":"a"},"fields":{"idle":97.5,"cores":4}}
//! ```
//!
//! Outside string values, a backslash escapes only a delimiter. Telegraf 1.37 relies on that: it sends the tag
//! `\\server\share` as it is. The crate `influxdb-line-protocol` 2.0 drops one of these backslashes, and it rejects
//! CRLF.

use std::borrow::Cow;
use std::collections::HashSet;

use super::json::JsonWriter;
use crate::payload::error::{DecodeError, Result};
use tidegate_common::event::repair::is_not_finite;
use tidegate_common::sys::text::truncate;

/// Maximum number of tags, and separately of fields, in one line of InfluxDB line protocol. Limits the memory used to
/// detect duplicate keys.
pub(super) const KEYS_MAX: usize = 10_000;

/// Maximum size of one line as JSON, which is the highest value of `outbox.max_event`.
const JSON_BYTES_MAX: usize = 4 << 20;

/// Maximum length of the input that an error message quotes.
const QUOTE_BYTES_MAX: usize = 40;

/// A line that is neither blank nor a comment. A string value may contain line breaks.
pub struct Line<'a> {
    /// Number of the line on which it starts, counted from 1.
    pub number: usize,
    pub text: &'a [u8],
    pub point: Result<Point>,
}

pub struct Point {
    pub json: Vec<u8>,
    /// Time since the Unix epoch, in the sender's precision.
    pub timestamp: Option<i64>,
    /// The tag `host`, with which Telegraf names the machine.
    pub host: Option<String>,
    /// Describes a value that had to be replaced.
    pub flaw: Option<String>,
}

/// Returns the lines of `payload`. After an invalid line, parsing continues behind the next line break.
pub fn lines(payload: &[u8]) -> impl Iterator<Item = Line<'_>> {
    // Windows tools start with a byte order mark, and C firmware ends with the zero byte of its string.
    let mut rest = payload.strip_prefix("\u{feff}".as_bytes()).unwrap_or(payload);
    while let [front @ .., 0] = rest {
        rest = front;
    }
    let decoded = String::from_utf8_lossy(rest);
    let mut start = 0;
    let mut next_number = 1;
    std::iter::from_fn(move || {
        while !rest.is_empty() {
            let input = &decoded[start..];
            let first = rest.iter().find(|byte| !b" \t\r".contains(*byte));
            let mut parser = Parser(input);
            let point = (!matches!(first, None | Some(b'\n' | b'#'))).then(|| parser.point());
            let parsed = if matches!(point, Some(Ok(_))) { input.len() - parser.0.len() } else { 0 };
            // Decoding moves the positions, but keeps the line breaks.
            let inner_breaks = memchr::memchr_iter(b'\n', &input.as_bytes()[..parsed]).count();
            let end_in = |bytes: &[u8]| memchr::memchr_iter(b'\n', bytes).nth(inner_breaks).unwrap_or(bytes.len());
            let number = next_number;
            let text = &rest[..end_in(rest)];
            let decoded_end = end_in(input.as_bytes());
            next_number += 1 + inner_breaks;
            rest = rest.get(text.len() + 1..).unwrap_or_default();
            start += decoded_end + 1;
            let Some(mut point) = point else { continue };
            if let Ok(point) = &mut point
                && text != &input.as_bytes()[..decoded_end]
            {
                point.flaw = Some("bytes that are not UTF-8 became U+FFFD".to_owned());
            }
            return Some(Line {
                number,
                text,
                point: point.map_err(|reason| DecodeError::InLine { number, reason: Box::new(reason) }),
            });
        }
        None
    })
}

struct Parser<'a>(&'a str);

impl<'a> Parser<'a> {
    /// Parses one line, and stops in front of its line break.
    fn point(&mut self) -> Result<Point> {
        let mut json = JsonWriter::new(JSON_BYTES_MAX);
        let mut keys = HashSet::new();
        let mut host = None;
        self.0 = self.0.trim_start_matches([' ', '\t', '\r']);
        json.open(b'{')?;
        json.key("measurement")?.value(self.name("a measurement", b", ", b", ")?)?;
        json.key("tags")?.open(b'{')?;
        while self.skip(',') {
            let key = self.key("a tag key", &mut keys)?;
            let value = self.name("a tag value", b", ", b",= ")?;
            json.key(&key)?.value(&value)?;
            if key == "host" {
                host = Some(value.into_owned());
            }
        }
        json.close(b'}')?;
        json.key("fields")?.open(b'{')?;
        keys.clear();
        let mut flaw = None;
        let mut first_error = None;
        let mut has_reading = false;
        self.0 = self.0.trim_start_matches(' ');
        while keys.is_empty() || self.skip(',') {
            let key = self.key("a field key", &mut keys)?;
            let is_quoted = self.0.starts_with('"');
            match self.field_value(json.key(&key)?) {
                Ok(()) => has_reading = true,
                Err(error) if is_quoted => return Err(error),
                Err(error) => {
                    let word;
                    (word, self.0) = self.word();
                    json.value(())?;
                    has_reading |= is_not_finite(word.as_bytes());
                    first_error.get_or_insert(error);
                    let word = truncate(word, QUOTE_BYTES_MAX);
                    flaw.get_or_insert_with(|| format!("the field {key:?} became null, because it was {word:?}"));
                }
            }
        }
        // Without any reading, it is some other text with an equals sign.
        first_error.filter(|_| !has_reading).map_or(Ok(()), Err)?;
        json.close(b'}')?;
        json.close(b'}')?;
        Ok(Point { json: json.finish(), timestamp: self.timestamp()?, host, flaw })
    }

    /// Parses a key and its `=`.
    fn key(&mut self, what: &str, seen: &mut HashSet<Cow<'a, str>>) -> Result<Cow<'a, str>> {
        let key = self.name(what, b",= ", b",= ")?;
        if !self.skip('=') {
            return Err(self.expected(&format!("\"=\" after {what}")));
        }
        if seen.len() == KEYS_MAX {
            return Err(DecodeError::TooManyKeys);
        }
        if !seen.insert(key.clone()) {
            return Err(DecodeError::DuplicateKey { key: truncate(&key, QUOTE_BYTES_MAX).to_owned() });
        }
        Ok(key)
    }

    /// Parses text that is not empty, up to one of `ends` or the end of the line.
    fn name(&mut self, what: &str, ends: &[u8], escaped: &[u8]) -> Result<Cow<'a, str>> {
        let name = self.until(|byte| byte == b'\n' || ends.contains(&byte), escaped);
        if name.is_empty() { Err(self.expected(what)) } else { Ok(name) }
    }

    /// Splits the input behind a field value without quotes.
    fn word(&self) -> (&'a str, &'a str) {
        self.0.split_at(self.0.bytes().position(|byte| b", \t\r\n".contains(&byte)).unwrap_or(self.0.len()))
    }

    fn field_value(&mut self, json: &mut JsonWriter) -> Result {
        if self.skip('"') {
            let text = self.until(|byte| byte == b'"', b"\"\\");
            return if self.skip('"') { json.value(text) } else { Err(self.expected("a closing quote")) };
        }
        let (word, rest) = self.word();
        let written = match word {
            "t" | "T" | "true" | "True" | "TRUE" => Some(json.value(true)),
            "f" | "F" | "false" | "False" | "FALSE" => Some(json.value(false)),
            _ => match (word.strip_suffix('i'), word.strip_suffix('u')) {
                (Some(digits), _) => digits.parse::<i64>().ok().map(|n| json.value(n)),
                (_, Some(digits)) => digits.parse::<u64>().ok().map(|n| json.value(n)),
                _ => word.parse::<f64>().ok().filter(|n| n.is_finite()).map(|n| json.value(n)),
            },
        };
        written.ok_or_else(|| self.expected("a 64-bit number, a boolean or a quoted string"))??;
        self.0 = rest;
        Ok(())
    }

    /// Parses the optional timestamp at the end of a line.
    fn timestamp(&mut self) -> Result<Option<i64>> {
        let (tail, rest) = self.0.split_at(self.0.find('\n').unwrap_or(self.0.len()));
        let timestamp = match tail.trim_ascii() {
            "" => None,
            digits => {
                let number = digits.parse::<i64>().ok().filter(|_| tail.starts_with(' '));
                Some(number.ok_or_else(|| self.expected("a 64-bit timestamp"))?)
            }
        };
        self.0 = rest;
        Ok(timestamp)
    }

    /// Consumes input up to the first ASCII byte for which `is_end` returns `true`. A backslash escapes the bytes in
    /// `escaped`.
    fn until(&mut self, is_end: impl Fn(u8) -> bool, escaped: &[u8]) -> Cow<'a, str> {
        let text = self.0;
        let bytes = self.0.as_bytes();
        let mut unescaped = String::new();
        let mut copied = 0;
        let mut at = 0;
        while let Some(&byte) = bytes.get(at).filter(|byte| !is_end(**byte)) {
            if byte == b'\\' && bytes.get(at + 1).is_some_and(|next| escaped.contains(next)) {
                unescaped.push_str(&text[copied..at]);
                at += 1;
                copied = at;
            }
            at += 1;
        }
        self.0 = &text[at..];
        if copied == 0 { Cow::Borrowed(&text[..at]) } else { Cow::Owned(unescaped + &text[copied..at]) }
    }

    fn skip(&mut self, expected: char) -> bool {
        self.0.strip_prefix(expected).map(|rest| self.0 = rest).is_some()
    }

    fn expected(&self, what: &str) -> DecodeError {
        let found = match truncate(self.0, QUOTE_BYTES_MAX).lines().next().unwrap_or_default() {
            "" => "the end of the line".to_owned(),
            text => format!("{text:?}"),
        };
        DecodeError::Syntax { what: what.to_owned(), found }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    fn parsed(text: impl AsRef<[u8]>) -> Vec<(usize, Result<Value>)> {
        let json = |point: Point| serde_json::from_slice::<Value>(&point.json).unwrap();
        lines(text.as_ref()).map(|line| (line.number, line.point.map(json))).collect()
    }

    fn one(text: &str) -> Result<Value> {
        parsed(text).remove(0).1
    }

    #[test]
    fn line_protocol_preserves_values_of_every_field_type() {
        let line = r#"m a=1,b=-1.5e3,c=.5,d=-9223372036854775808i,e=18446744073709551615u,f=T,g=false,h="007",i="""#;
        let fields = json!({
            "a": 1.0, "b": -1500.0, "c": 0.5, "d": i64::MIN, "e": u64::MAX, "f": true, "g": false, "h": "007", "i": ""
        });
        assert_eq!(one(line), Ok(json!({"measurement": "m", "tags": {}, "fields": fields})));
    }

    #[test]
    fn line_protocol_backslash_escapes_only_delimiters() {
        let line = r#"a\ b\,c,k\=\ 1=v\,\=°,share=\\server\x,id=12e4 f\ 1="q\"\\ \n,=" 5"#;
        let tags = json!({"k= 1": "v,=°", "share": r"\\server\x", "id": "12e4"});
        assert_eq!(one(line), Ok(json!({"measurement": "a b,c", "tags": tags, "fields": {"f 1": r#"q"\ \n,="#}})));
    }

    #[test]
    fn line_protocol_numbering_counts_comments_blanks_and_quoted_newlines() {
        let found = parsed("\u{feff}# a=\"\r\n\r\n m s=\"1\n2\" -7 \r\nm s=\"open\nm v=1\r\n\0");
        let numbers: Vec<_> = found.iter().map(|(number, point)| (*number, point.is_ok())).collect();
        assert_eq!(numbers, [(3, true), (5, false), (6, true)]);
        assert_eq!(found[0].1.as_ref().unwrap()["fields"]["s"], "1\n2");
    }

    #[test]
    fn invalid_utf8_in_line_protocol_affects_only_its_line() {
        let found = parsed(b"m v=1\nm s=\"21 \xb0C\"\n# \xb0\n\xb0\nm v=1\xb0\nm v=2");
        let numbers: Vec<_> = found.iter().map(|(number, point)| (*number, point.is_ok())).collect();
        assert_eq!(numbers, [(1, true), (2, true), (4, false), (5, false), (6, true)]);
        assert_eq!(found[1].1.as_ref().unwrap()["fields"]["s"], "21 \u{fffd}C");
    }

    #[test]
    fn line_protocol_string_may_hold_both_line_breaks_and_invalid_utf8() {
        let first = b"m s=\"\xb0C\n\xb0F\",v=1 5";
        let payload = [first, &b"\nm v=2"[..]].concat();
        let found: Vec<_> = lines(&payload).map(|line| (line.number, line.text, line.point.unwrap().flaw)).collect();
        let flaw = Some("bytes that are not UTF-8 became U+FFFD".to_owned());
        assert_eq!(found, [(1, &first[..], flaw), (3, &b"m v=2"[..], None)]);
        assert_eq!(parsed(&payload)[0].1.as_ref().unwrap()["fields"], json!({"s": "\u{fffd}C\n\u{fffd}F", "v": 1.0}));
    }

    #[test]
    fn unusable_number_in_line_protocol_costs_only_its_field() {
        for word in ["nan", "-Inf", "ovf", "1e999", "9223372036854775808i", "-1u", "", "None"] {
            let line = format!("m b={word},a=17.1 5");
            assert_eq!(one(&line).unwrap()["fields"], json!({"a": 17.1, "b": null}));
            let flaw = lines(line.as_bytes()).next().unwrap().point.unwrap().flaw.unwrap();
            assert!(flaw.contains("\"b\"") && flaw.ends_with(&format!("{word:?}")), "{flaw}");
        }
    }

    #[test]
    fn line_protocol_error_names_the_expected_syntax() {
        let many: Vec<_> = (0..=KEYS_MAX).map(|n| format!("f{n}=1")).collect();
        for (line, words) in [
            ("ON", "a field key, found the end of the line"),
            ("21 °C", "\"=\" after a field key"),
            (",t=1 v=1", "a measurement"),
            ("m,t= v=1", "a tag value"),
            ("m v=1,", "a field key"),
            ("m v=open", "found \"open\""),
            ("m v=1e999", "a 64-bit number"),
            ("m v=1 12:00", "timestamp"),
            ("m v=\"a\"5", "timestamp"),
            ("m v=1,v=2", "duplicate key \"v\""),
            (format!("m {}", many.join(",")).as_str(), "more than 10000"),
        ] {
            let error = one(line).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn line_protocol_parser_yields_valid_json_or_errors(text in r#"(m|°|1|i| v=|[ ,="\\\n\r#?]){0,24}"#) {
            let found = parsed(text.as_bytes().iter().map(|b| if *b == b'?' { 0xff } else { *b }).collect::<Vec<_>>());
            prop_assert!(found.windows(2).all(|pair| pair[0].0 < pair[1].0));
        }
    }
}
