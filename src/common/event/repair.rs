//! Repairs single values in a device's JSON that would make common parsers or PostgreSQL refuse all of it. `[pure]`
//!
//! Nothing here judges the structure. Callers parse the result, and keep the original if that fails.

use std::borrow::Cow;
use std::ops::Range;

/// Maximum nesting depth of stored data. With the objects around it, it stays below the 128 levels at which serde_json
/// and jq 1.6 stop.
const DEPTH_MAX: usize = 120;

/// Numbers up to this length are within the range of every parser, unless they have an exponent.
const NUMBER_BYTES_MAX: usize = 200;

/// How C libraries, Python, JavaScript and Arduino print a float that is not finite, without its sign.
const NOT_FINITE: [&str; 8] = ["nan", "inf", "infinity", "ovf", "1.#inf", "1.#ind", "1.#qnan", "1.#snan"];

/// How Python, JavaScript, Lua and C print a missing value.
const EMPTY: [&str; 5] = ["none", "undefined", "nil", "null", "(null)"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Flaw {
    NotFinite,
    Empty,
    BareWord,
    OutOfRange,
    Padding,
    NoCharacter,
    Unescaped,
    TooDeep,
}

impl Flaw {
    fn description(self) -> &'static str {
        match self {
            Self::NotFinite => "NaN or infinity became null",
            Self::Empty => "a missing value became null",
            Self::BareWord => "a word without quotes became a string",
            Self::OutOfRange => "a number beyond 64-bit floats became a string",
            Self::Padding => "zero bytes at the end of a string were removed",
            Self::NoCharacter => "zero bytes or invalid Unicode in a string became U+FFFD",
            Self::Unescaped => "a control character or backslash in a string was escaped",
            Self::TooDeep => "a value nested deeper than 120 levels became a string",
        }
    }

    fn replacement(self, original: &[u8]) -> Cow<'static, str> {
        let quoted =
            || serde_json::Value::from(String::from_utf8_lossy(original).replace('\0', "\u{fffd}")).to_string();
        match self {
            Self::NotFinite | Self::Empty => "null".into(),
            Self::BareWord | Self::OutOfRange | Self::TooDeep => quoted().into(),
            Self::Padding => "".into(),
            Self::NoCharacter => "\u{fffd}".into(),
            Self::Unescaped => quoted().trim_matches('"').to_owned().into(),
        }
    }
}

/// Returns `json` with its flawed values replaced, and a description of the changes. Returns `None` if it has none.
pub fn repair(json: &[u8]) -> Option<(Vec<u8>, String)> {
    let mut repaired = Vec::new();
    let mut copied = 0;
    let mut flaws = std::collections::BTreeSet::new();
    scan(json, &mut |range, flaw| {
        repaired.extend_from_slice(&json[copied..range.start]);
        copied = range.end;
        repaired.extend_from_slice(flaw.replacement(&json[range]).as_bytes());
        flaws.insert(flaw);
    });
    flaws.first()?;
    repaired.extend_from_slice(&json[copied..]);
    Some((repaired, flaws.into_iter().map(Flaw::description).collect::<Vec<_>>().join("; ")))
}

/// Overwrites the flaws that serde_json cannot skip, and keeps every offset. A value that is found in the result can
/// then be cut from the original.
pub fn mask(json: &[u8]) -> Cow<'_, [u8]> {
    mask_all_but(json, None)
}

/// Like [`mask`], for a sender that can be told of an error. An unknown word stays, because it is probably a typing
/// error.
pub fn mask_known(json: &[u8]) -> Cow<'_, [u8]> {
    mask_all_but(json, Some(Flaw::BareWord))
}

fn mask_all_but(json: &[u8], kept: Option<Flaw>) -> Cow<'_, [u8]> {
    let mut masked = Cow::Borrowed(json);
    scan(json, &mut |range, flaw| match flaw {
        _ if Some(flaw) == kept => {}
        Flaw::NotFinite | Flaw::Empty | Flaw::BareWord => masked.to_mut()[range].fill(b'1'),
        Flaw::Padding | Flaw::NoCharacter | Flaw::Unescaped => masked.to_mut()[range].fill(b'_'),
        Flaw::OutOfRange | Flaw::TooDeep => {}
    });
    masked
}

/// Returns `true` for `nan`, `-Infinity` and the other ways to print a float that is not finite.
pub fn is_not_finite(word: &[u8]) -> bool {
    let unsigned = word.strip_prefix(b"-").or_else(|| word.strip_prefix(b"+")).unwrap_or(word);
    // Microsoft's old C library pads with zeros to the requested precision.
    let end = unsigned.iter().rposition(|byte| *byte != b'0').map_or(0, |last| last + 1);
    let name = match unsigned {
        [b'1', b'.', b'#', ..] => &unsigned[..end],
        [_, _, _, b'(', .., b')'] => &unsigned[..3],
        _ => unsigned,
    };
    NOT_FINITE.iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

type Report<'r> = &'r mut dyn FnMut(Range<usize>, Flaw);

/// Reports the flaws in order. They do not overlap.
fn scan(json: &[u8], report: Report<'_>) {
    let mut at = 0;
    let mut depth = 0_usize;
    let mut too_deep_from = 0;
    let follows = |start: usize, bytes: &[u8]| json[..start].trim_ascii_end().last().is_some_and(|b| bytes.contains(b));
    while let Some(&byte) = json.get(at) {
        let start = at;
        at += 1;
        if matches!(byte, b',' | b'}') && depth <= DEPTH_MAX && follows(start, b":") {
            report(start..start, Flaw::Empty);
        }
        match byte {
            b'"' if depth > DEPTH_MAX => at = scan_string(json, at, &mut |_, _| {}),
            b'"' => at = scan_string(json, at, report),
            b'[' | b'{' => {
                depth += 1;
                if depth == DEPTH_MAX + 1 {
                    too_deep_from = start;
                }
            }
            b']' | b'}' => {
                if depth == DEPTH_MAX + 1 {
                    report(too_deep_from..at, Flaw::TooDeep);
                }
                depth = depth.saturating_sub(1);
            }
            _ if ends_word(byte) || depth > DEPTH_MAX => {}
            _ => {
                at += json[at..].iter().take_while(|byte| !ends_word(**byte)).count();
                // A text such as `[INFO]` is no array, and an unquoted name is no value.
                let is_value = || follows(start, b":,") && !json[at..].trim_ascii_start().starts_with(b":");
                if let Some(flaw) = flaw_of_word(&json[start..at]).filter(|flaw| *flaw != Flaw::BareWord || is_value())
                {
                    report(start..at, flaw);
                }
            }
        }
    }
}

fn ends_word(byte: u8) -> bool {
    matches!(byte, b',' | b':' | b'[' | b']' | b'{' | b'}' | b'"' | b' ' | b'\n' | b'\r' | b'\t')
}

fn flaw_of_word(word: &[u8]) -> Option<Flaw> {
    if matches!(word, b"true" | b"false" | b"null") {
        return None;
    }
    if serde_json::from_slice::<serde::de::IgnoredAny>(word).is_err() {
        let is_empty = EMPTY.iter().any(|known| word.eq_ignore_ascii_case(known.as_bytes()));
        return Some(if is_not_finite(word) {
            Flaw::NotFinite
        } else if is_empty {
            Flaw::Empty
        } else {
            Flaw::BareWord
        });
    }
    if word.len() <= NUMBER_BYTES_MAX && !word.iter().any(u8::is_ascii_alphabetic) {
        return None;
    }
    let text = std::str::from_utf8(word).ok()?;
    let number = text.parse::<f64>().ok()?;
    // PostgreSQL also refuses a huge exponent that a float takes as zero.
    let exponent = text.rsplit_once(['e', 'E']).map_or(Ok(0), |(_, exponent)| exponent.parse::<i16>());
    let is_common = number.is_finite() && word.len() <= 1000 && exponent.is_ok_and(|n| n.unsigned_abs() < 1000);
    (!is_common).then_some(Flaw::OutOfRange)
}

/// Scans a string from behind its opening quote, and returns the offset behind its closing quote.
fn scan_string(json: &[u8], mut at: usize, report: Report<'_>) -> usize {
    loop {
        at += json[at..].iter().take_while(|byte| matches!(byte, b' ' | b'!' | b'#'..=b'[' | b']'..=0x7f)).count();
        let rest = &json[at..];
        let (length, flaw) = match (rest, code_unit(rest)) {
            ([], _) => return at,
            ([b'"', ..], _) => return at + 1,
            ([0, ..], _) | (_, Some(0)) => {
                let mut after = rest;
                while let Some(next) = after.strip_prefix(b"\0").or_else(|| after.strip_prefix(b"\\u0000")) {
                    after = next;
                }
                (
                    rest.len() - after.len(),
                    Some(if after.starts_with(b"\"") { Flaw::Padding } else { Flaw::NoCharacter }),
                )
            }
            (_, Some(0xd800..0xdc00)) if matches!(code_unit(&rest[6..]), Some(0xdc00..0xe000)) => (12, None),
            (_, Some(unit)) => (6, (0xd800..0xe000).contains(&unit).then_some(Flaw::NoCharacter)),
            ([b'\\', b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't', ..], _) => (2, None),
            ([..0x80, ..], _) => (1, Some(Flaw::Unescaped)),
            _ => {
                let chunk = rest[..rest.len().min(4)].utf8_chunks().next();
                let character = chunk.and_then(|chunk| chunk.valid().chars().next());
                character.map_or((1, Some(Flaw::NoCharacter)), |character| (character.len_utf8(), None))
            }
        };
        if let Some(flaw) = flaw {
            report(at..at + length, flaw);
        }
        at += length;
    }
}

/// Reads the escape `\uXXXX` at the start of `text`.
fn code_unit(text: &[u8]) -> Option<u32> {
    let digits = text.strip_prefix(b"\\u")?.first_chunk::<4>()?;
    digits.iter().try_fold(0, |unit, digit| Some(unit * 16 + char::from(*digit).to_digit(16)?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::value::RawValue;
    use serde_json::{Value, json};

    use super::*;

    fn repaired(value: &[u8]) -> Value {
        let (json, _) = repair(&[br#"{"a":17.1,"b":"#, value, b"}"].concat()).unwrap();
        let mut json: Value = serde_json::from_slice(&json).unwrap();
        assert_eq!(json["a"], 17.1);
        json["b"].take()
    }

    #[test]
    fn numbers_that_are_not_finite_become_null() {
        for word in
            ["nan", "-nan", " NaN ", "NAN", "inf", "-Infinity", "+Inf", "ovf", "-nan(ind)", "1.#QNAN0", "-1.#IND00"]
        {
            assert_eq!(repaired(word.as_bytes()), Value::Null, "{word}");
        }
        assert_eq!(repaired(b"[1,nan,\"nan\"]"), json!([1, null, "nan"]));
    }

    #[test]
    fn unquoted_words_in_json_become_null_or_strings() {
        for word in ["", " ", "None", "undefined", "NULL", "nan(0x400000)"] {
            assert_eq!(repaired(word.as_bytes()), Value::Null, "{word}");
        }
        for word in ["ERR", "?", "True", "007", ".5", "+5", "0x1F"] {
            assert_eq!(repaired(word.as_bytes()), word);
        }
        assert_eq!((repair(b"[INFO]"), repair(b"{a:1,b:2}")), (None, None));
    }

    #[test]
    fn flawed_strings_keep_their_other_characters() {
        for (sent, expected) in [
            (&br#""AB\u0000\u0000""#[..], "AB"),
            (b"\"AB\0\0\"", "AB"),
            (br#""A\u0000B""#, "A\u{fffd}B"),
            (br#""\ud800""#, "\u{fffd}"),
            (br#""\udc00\ud83d\ude00\ud800x""#, "\u{fffd}\u{1f600}\u{fffd}x"),
            (b"\"21 \xb0C \xc2\xb0\"", "21 \u{fffd}C °"),
            (b"\"OK\r\n\"", "OK\r\n"),
            (br#""C:\data\u1""#, r"C:\data\u1"),
        ] {
            assert_eq!(repaired(sent), expected);
        }
    }

    #[test]
    fn values_beyond_the_limits_of_parsers_become_strings() {
        for number in ["1e400", "-1E+999999", "1e-999999", &"9".repeat(5000)] {
            assert_eq!(repaired(number.as_bytes()), number);
        }
        let nested = |levels| format!("{}nan{}", "[".repeat(levels), "]".repeat(levels));
        let deepest = repaired(nested(5000).as_bytes()).pointer(&"/0".repeat(DEPTH_MAX - 1)).cloned();
        assert_eq!(deepest, Some(nested(5001 - DEPTH_MAX).into()));
    }

    #[test]
    fn repair_leaves_json_without_bad_values_unchanged() {
        let json =
            r#"{"nan":[true,false,null,1e308,-5e-324,12345678901234567890123],"s":"\\u0000 \" \ud83d\ude00 °\n"}"#;
        assert_eq!(repair(json.as_bytes()), None);
    }

    proptest! {
        #![proptest_config(crate::cases!(256))]

        #[test]
        fn repaired_json_is_valid_whenever_masked_json_is(text in r#"\[("(a|\\|\\u|d8|dc|00|\x00|\n|°|\?){0,6}",|nan,|None,|x,|1e999,|\[|\],){0,6}0\]"#) {
            let sent: Vec<u8> = text.bytes().map(|byte| if byte == b'?' { 0xff } else { byte }).collect();
            let masked = mask(&sent);
            prop_assert_eq!(masked.len(), sent.len());
            let json = repair(&sent).map_or(sent.clone(), |(json, _)| json);
            if serde_json::from_slice::<&RawValue>(&masked).is_ok() {
                prop_assert!(serde_json::from_slice::<Value>(&json).is_ok());
                prop_assert_eq!(repair(&json), None);
            }
        }
    }
}
