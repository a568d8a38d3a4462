//! Decides whether an event's data is JSON, text or binary. Sinks, the command line and models all use this
//! rule. `[pure]`
//!
//! | content type | the data is |
//! |---|---|
//! | none, or not of the form `type/subtype` | decided by the bytes: see [`classify`] |
//! | `*/json`, `*/*+json` | any JSON value; invalid JSON is text or binary |
//! | `text/*`, XML, YAML, NDJSON, forms, or any type with a `charset` | text |
//! | any other | binary |
//!
//! Data of a text type is binary if it is not UTF-8 or has a zero byte inside.
//!
//! What reads the data also [repairs](super::repair) single values in JSON, through [`Readable`].
//! The outbox and Pulsar always hold the bytes as they were sent.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::value::RawValue;

use super::repair::repair;

/// Name of the extension attribute that says why data was not decoded completely, or how it was repaired.
pub const DECODE_ERROR: &str = "decodeerror";

/// Subtypes and suffixes of content types that are text although they do not start with `text/`.
const TEXT_SUBTYPES: [&str; 7] = ["xml", "yaml", "x-yaml", "toml", "ndjson", "x-ndjson", "x-www-form-urlencoded"];

/// An event payload, classified as empty, JSON, text or binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data<'a> {
    Empty,
    /// One valid JSON value as it was sent, except that a byte order mark and trailing NUL bytes are removed.
    Json(&'a str),
    /// UTF-8 text with trailing NUL bytes removed. It never contains NUL, which PostgreSQL cannot store.
    Text(&'a str),
    Binary(&'a [u8]),
}

/// An event's data in the form that sinks store and models read.
#[derive(Debug)]
pub struct Readable<'a> {
    sent: Data<'a>,
    repaired: Option<String>,
    problem: Option<String>,
}

impl<'a> From<Data<'a>> for Readable<'a> {
    fn from(sent: Data<'a>) -> Self {
        Self { sent, repaired: None, problem: None }
    }
}

impl<'a> Readable<'a> {
    /// Classifies a payload like [`classify`], and repairs it if it is meant to be JSON.
    pub fn new(content_type: Option<&str>, bytes: &'a [u8]) -> Self {
        let mut readable = Self::from(classify(content_type, bytes));
        let json = &bytes[json_range(bytes)];
        let start = json.trim_ascii_start();
        if !content_type.filter(|name| name.contains('/')).map_or(matches!(start, [b'{' | b'[', ..]), is_json) {
            return readable;
        }
        let repaired = repair(json).and_then(|(json, changes)| Some((String::from_utf8(json).ok()?, changes)));
        (readable.repaired, readable.problem) =
            repaired.filter(|(json, _)| serde_json::from_str::<&RawValue>(json).is_ok()).unzip();
        let is_meant_as_json = || {
            let mut tokens = start.iter().filter(|byte| !byte.is_ascii_whitespace());
            matches!((tokens.next(), tokens.next()), (Some(b'{'), Some(b'"')) | (Some(b'['), Some(b'{')))
        };
        if !matches!(readable.data(), Data::Json(_)) && is_meant_as_json() {
            readable.problem = Some("not valid JSON, so it is stored as it came".to_owned());
        }
        readable
    }

    pub fn data(&self) -> Data<'_> {
        self.repaired.as_deref().map_or(self.sent, Data::Json)
    }

    /// Returns the value for [`DECODE_ERROR`] if the data has a problem. `earlier` is the value that the event has.
    pub fn decode_error(&self, earlier: Option<&str>) -> Option<String> {
        let problem = self.problem.as_deref()?;
        Some(earlier.map_or_else(|| problem.to_owned(), |earlier| format!("{earlier}; {problem}")))
    }
}

/// Returns the part of a payload without its byte order mark (RFC 8259 §8.1) and the zero bytes at its end.
pub fn json_range(bytes: &[u8]) -> std::ops::Range<usize> {
    let start = if bytes.starts_with("\u{feff}".as_bytes()) { "\u{feff}".len() } else { 0 };
    start..bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Classifies a payload as JSON, text or binary. The content type decides, provided that the bytes are valid for it.
///
/// Without a content type, JSON objects and arrays count as JSON. So do numbers that are unchanged after being parsed
/// and formatted. Other UTF-8, such as `ON`, `true`, `007` and `12e4`, counts as text unless it contains binary control
/// characters.
pub fn classify<'a>(content_type: Option<&str>, bytes: &'a [u8]) -> Data<'a> {
    if bytes.is_empty() {
        return Data::Empty;
    }
    let binary = Data::Binary(bytes);
    let Ok(whole) = std::str::from_utf8(bytes) else { return binary };
    // C programs often send the zero byte that ends a string, or the rest of a zeroed buffer.
    let text = whole.trim_end_matches('\0');
    // .NET and PowerShell write a byte order mark, which a parser may ignore (RFC 8259 §8.1).
    let json = text.strip_prefix('\u{feff}').unwrap_or(text);
    let is_valid = || serde_json::from_str::<&RawValue>(json).is_ok();
    match content_type.filter(|name| name.contains('/')) {
        Some(name) if is_json(name) && is_valid() => Data::Json(json),
        Some(name) if is_json(name) => {
            if is_text(whole, text) {
                Data::Text(text)
            } else {
                binary
            }
        }
        Some(name) if is_text_type(name) && !text.contains('\0') => Data::Text(text),
        Some(_) => binary,
        None if json.trim_ascii_start().starts_with(['{', '[']) && is_valid() => Data::Json(json),
        None if !is_text(whole, text) => binary,
        None if prints_back(json.trim_ascii()) && is_valid() => Data::Json(json),
        None => Data::Text(text),
    }
}

/// Returns `true` for `*/json` and `*/*+json`, the JSON content types of the CloudEvents JSON format (§3.1).
pub fn is_json(content_type: &str) -> bool {
    suffix(content_type).eq_ignore_ascii_case("json")
}

/// Returns the content type without its parameters, such as `application/json` for `application/json; charset=utf-8`.
pub fn essence(content_type: &str) -> &str {
    content_type.split(';').next().unwrap_or_default().trim()
}

impl Data<'_> {
    /// Appends `,"data":…` or `,"data_base64":"…"` to a JSON object on one line. Appends nothing for empty data.
    ///
    /// JSON loses only the whitespace between its tokens. Its numbers stay the same, digit for digit.
    pub fn write_field(self, out: &mut Vec<u8>) {
        match self {
            Self::Empty => {}
            Self::Json(json) => {
                out.extend_from_slice(b",\"data\":");
                compact(out, json.as_bytes());
            }
            Self::Text(text) => {
                out.extend_from_slice(b",\"data\":");
                // Writing to a Vec cannot fail.
                let _ = serde_json::to_writer(out, text);
            }
            Self::Binary(bytes) => {
                out.extend_from_slice(b",\"data_base64\":\"");
                let start = out.len();
                out.resize(start + bytes.len().div_ceil(3) * 4, 0);
                // Encoding cannot fail, because the slice has exactly the encoded length.
                let _ = STANDARD.encode_slice(bytes, &mut out[start..]);
                out.push(b'"');
            }
        }
    }
}

/// Returns the subtype of a content type, or only its structured syntax suffix if it has one (RFC 6838 §4.2.8).
fn suffix(content_type: &str) -> &str {
    let subtype = essence(content_type).split_once('/').map_or("", |(_, subtype)| subtype);
    subtype.rsplit('+').next().unwrap_or(subtype)
}

fn is_text_type(content_type: &str) -> bool {
    let starts =
        |text: &str, start: &str| text.trim_start().get(..start.len()).is_some_and(|s| s.eq_ignore_ascii_case(start));
    starts(content_type, "text/")
        || TEXT_SUBTYPES.iter().any(|name| suffix(content_type).eq_ignore_ascii_case(name))
        || content_type.split(';').skip(1).any(|parameter| starts(parameter, "charset="))
}

/// Guesses whether a UTF-8 payload is text rather than binary data. `text` is `whole` without its trailing NUL bytes.
fn is_text(whole: &str, text: &str) -> bool {
    // Small little-endian integers also end in zero bytes: 55 in 16 bits is `7` and a zero byte.
    let is_terminated_string = whole.len() == text.len() + 1 && text.len() > 1;
    // The "binary data bytes" of the WHATWG MIME Sniffing Standard, §3. Short Protobuf messages are often valid UTF-8.
    let is_binary = |byte| matches!(byte, 0x00..=0x08 | 0x0b | 0x0e..=0x1a | 0x1c..=0x1f);
    (whole.len() == text.len() || is_terminated_string) && !text.bytes().any(is_binary)
}

/// Returns whether `text` is unchanged after being parsed as a 64-bit number and formatted again.
fn prints_back(text: &str) -> bool {
    if text.contains('.') {
        let digits = text.strip_suffix(".0").unwrap_or(text);
        return text.parse::<f64>().is_ok_and(|number| number.to_string() == digits);
    }
    let range = i128::from(i64::MIN)..=i128::from(u64::MAX);
    text.parse::<i128>().is_ok_and(|number| range.contains(&number) && number.to_string() == text)
}

/// Copies valid JSON without the whitespace between its tokens.
fn compact(out: &mut Vec<u8>, json: &[u8]) {
    let space = |b: &u8| matches!(b, b' ' | b'\n' | b'\r' | b'\t');
    let mut rest = json;
    while let Some(at) = rest.iter().position(|b| *b == b'"' || space(b)) {
        out.extend_from_slice(&rest[..at]);
        if rest[at] == b'"' {
            let end = at + 1 + string_length(&rest[at + 1..]);
            out.extend_from_slice(&rest[at..end]);
            rest = &rest[end..];
        } else {
            rest = &rest[at + 1..];
        }
    }
    out.extend_from_slice(rest);
}

/// Returns the length of a JSON string, from after its opening quote up to and including its closing quote.
fn string_length(bytes: &[u8]) -> usize {
    let mut at = 0;
    while let Some(&b) = bytes.get(at) {
        match b {
            b'"' => return at + 1,
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    bytes.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_without_content_type_is_classified_by_its_bytes() {
        for content_type in [None, Some("My sensor")] {
            let of = |text: &'static str| classify(content_type, text.as_bytes());
            for json in ["{}", " [1e3, 2.50]\n", "0", "-7", "21.5", "21.0", "21.5\r\n", "18446744073709551615"] {
                assert_eq!(of(json), Data::Json(json));
            }
            let words = ["ON", "21 °C", "cpu,host=a load=1 1\n", "true", "null", "\"a\"", "{", "{\"t\":NaN}", " "];
            let codes = ["007", "12e4", "1E5", "1.10", "+1", "-0", "1.", ".5", "1.2.0", "89014103211118510720"];
            for text in words.into_iter().chain(codes).chain(["\u{1b}[31mhot", "0.12345678901234567890"]) {
                assert_eq!(of(text), Data::Text(text));
            }
            for bytes in [&b"\xff"[..], b"\x08\x2a", b"\0", b"7\0", b"AB\0\0", b"a\0b", b"21 \xb0C"] {
                assert_eq!(classify(content_type, bytes), Data::Binary(bytes));
            }
            assert_eq!(of(""), Data::Empty);
        }
    }

    #[test]
    fn trailing_zero_bytes_and_byte_order_mark_are_stripped_from_data() {
        for content_type in [None, Some("application/json")] {
            for sent in ["{\"a\":1}\0", "{\"a\":1}\0\0\0", "\u{feff}{\"a\":1}"] {
                assert_eq!(classify(content_type, sent.as_bytes()), Data::Json("{\"a\":1}"));
            }
            assert_eq!(classify(content_type, b"21.5\0"), Data::Json("21.5"));
            assert_eq!(classify(content_type, b"ON\0"), Data::Text("ON"));
        }
        assert_eq!(classify(Some("text/plain"), b"7\0\0"), Data::Text("7"));
    }

    #[test]
    fn content_type_classifies_data_unless_bytes_contradict_it() {
        for (content_type, sent, expected) in [
            ("application/json", "12e4", Data::Json("12e4")),
            ("Application/Vnd.X+JSON; v=1", "true", Data::Json("true")),
            ("application/json", "offline", Data::Text("offline")),
            ("application/json", "\u{1}", Data::Binary(b"\x01")),
            ("text/plain", "{}", Data::Text("{}")),
            ("text/plain", "\u{2}21\u{3}", Data::Text("\u{2}21\u{3}")),
            ("text/plain; charset=utf-16le", "O\0N\0", Data::Binary(b"O\0N\0")),
            ("application/soap+xml", "<a/>", Data::Text("<a/>")),
            ("application/x-log; Charset=UTF-8", "21", Data::Text("21")),
            ("application/octet-stream", "{}\0", Data::Binary(b"{}\0")),
            ("application/cbor", "aa", Data::Binary(b"aa")),
        ] {
            assert_eq!(classify(Some(content_type), sent.as_bytes()), expected, "{content_type}");
        }
    }

    #[test]
    fn only_data_that_is_meant_as_json_is_repaired_or_marked() {
        let of = |content_type, sent: &'static str| {
            let readable = Readable::new(content_type, sent.as_bytes());
            (format!("{:?}", readable.data()), readable.decode_error(None).is_some())
        };
        for (content_type, sent, expected, is_marked) in [
            (None, "{\"a\":17.1,\"b\":nan}\0", Data::Json("{\"a\":17.1,\"b\":null}"), true),
            (Some("application/json"), "nan", Data::Json("null"), true),
            (None, "{\"a\":17.1,\"b\":nan", Data::Text("{\"a\":17.1,\"b\":nan"), true),
            (None, "nan", Data::Text("nan"), false),
            (None, "[INFO] nan", Data::Text("[INFO] nan"), false),
            (Some("text/plain"), "{\"b\":nan}", Data::Text("{\"b\":nan}"), false),
            (None, "{\"a\":1}", Data::Json("{\"a\":1}"), false),
        ] {
            assert_eq!(of(content_type, sent), (format!("{expected:?}"), is_marked), "{sent}");
        }
    }
}
