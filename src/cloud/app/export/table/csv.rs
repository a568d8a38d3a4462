//! Writes readings as CSV (RFC 4180).
//!
//! The general formatters for times, numbers and fields would take most of an export's time. Tests compare the text
//! with theirs.

use std::io::{self, Write};

use super::{Row, Table};
use tidegate_api::exports::spreadsheet_text;
use tidegate_common::event::Timestamp;

const HEADER: &str = "time,gateway,device,series,value,text,unit,time_quality,summary_s\n";
const US_PER_SECOND: u64 = 1_000_000;
const US_PER_DAY: i64 = 86_400_000_000;
/// In this range, `{:?}` writes no exponent, and a number with six decimal places has at most 15 digits. No other
/// decimal of that length gives the same double.
const SHORT_DECIMALS: std::ops::Range<f64> = 1e-4..1e9;
const MILLIONTHS: u64 = 1_000_000;

pub struct Csv<W: Write> {
    out: W,
    line: Vec<u8>,
    /// The day of the last row since 1970, and its text such as `2026-01-31T`.
    day: Option<i64>,
    date: String,
}

impl<W: Write> Csv<W> {
    /// `out` should have a buffer.
    pub fn new(mut out: W) -> io::Result<Self> {
        out.write_all(HEADER.as_bytes())?;
        Ok(Self { out, line: Vec::new(), day: None, date: String::new() })
    }

    /// Always writes six decimal places, because readers guess one format for the whole column.
    fn push_time(&mut self, unix_us: i64) {
        let day = unix_us.div_euclid(US_PER_DAY);
        if self.day != Some(day) {
            self.day = Some(day);
            self.date = Timestamp::from_unix_ms(unix_us.div_euclid(1000)).to_string();
            self.date.truncate("2026-01-31T".len());
        }
        let us_of_day = unix_us.rem_euclid(US_PER_DAY).cast_unsigned();
        let seconds = us_of_day / US_PER_SECOND;
        let mut time = *b"00:00:00.000000Z";
        fill_with_digits(&mut time[0..2], seconds / 3600);
        fill_with_digits(&mut time[3..5], seconds / 60 % 60);
        fill_with_digits(&mut time[6..8], seconds % 60);
        fill_with_digits(&mut time[9..15], us_of_day % US_PER_SECOND);
        self.line.extend_from_slice(self.date.as_bytes());
        self.line.extend_from_slice(&time);
    }

    /// Writes what `{:?}` writes. 21 becomes 21.0, so that no reader takes the column for integers.
    fn push_number(&mut self, number: f64) -> io::Result<()> {
        let size = number.abs();
        let millionths = (size * MILLIONTHS as f64 + 0.5) as u64;
        if !SHORT_DECIMALS.contains(&size) || millionths as f64 / MILLIONTHS as f64 != size {
            return write!(self.line, "{number:?}");
        }
        if number < 0.0 {
            self.line.push(b'-');
        }
        let whole = millionths / MILLIONTHS;
        let mut text = *b"000000000.000000";
        let point = 9;
        let start = point - 1 - whole.checked_ilog10().unwrap_or(0) as usize;
        fill_with_digits(&mut text[start..point], whole);
        fill_with_digits(&mut text[point + 1..], millionths % MILLIONTHS);
        let zeros = text[point + 2..].iter().rev().take_while(|digit| **digit == b'0').count();
        self.line.extend_from_slice(&text[start..text.len() - zeros]);
        Ok(())
    }

    /// Writes a comma and the field.
    fn push_text(&mut self, text: &str) {
        self.line.push(b',');
        if text.is_empty() {
            return;
        }
        let text = spreadsheet_text(text);
        if text.bytes().any(|byte| matches!(byte, b',' | b'"' | b'\r' | b'\n')) {
            self.line.push(b'"');
            self.line.extend_from_slice(text.replace('"', "\"\"").as_bytes());
            self.line.push(b'"');
        } else {
            self.line.extend_from_slice(text.as_bytes());
        }
    }
}

impl<W: Write> Table for Csv<W> {
    fn add(&mut self, row: Row<'_>) -> io::Result<()> {
        self.line.clear();
        self.push_time(row.time_us);
        self.push_text(row.gateway);
        self.push_text(row.device);
        self.push_text(row.series);
        self.line.push(b',');
        if let Some(value) = row.value {
            self.push_number(value)?;
        }
        self.push_text(row.text);
        self.push_text(row.unit);
        self.push_text(row.time_quality);
        self.line.push(b',');
        if let Some(seconds) = row.summary_s {
            write!(self.line, "{seconds}")?;
        }
        self.line.push(b'\n');
        self.out.write_all(&self.line)
    }

    fn finish(mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Writes the last digits of `number`, with leading zeros.
fn fill_with_digits(digits: &mut [u8], mut number: u64) {
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn number() -> impl Strategy<Value = f64> {
        let decimal = (any::<i64>(), 0..19_u32, 0..9).prop_map(|(digits, dropped, places)| {
            format!("{}e-{places}", digits / 10_i64.pow(dropped)).parse::<f64>().unwrap()
        });
        let edges = prop::sample::select(vec![0.0, -0.0, 1e-4, 0.000_099, 999_999_999.999_999, 1e9, 1e16]);
        prop_oneof![1 => prop::num::f64::NORMAL, 1 => edges, 4 => decimal]
    }

    fn time_text(unix_us: i64) -> String {
        let second = Timestamp::from_unix_ms(unix_us.div_euclid(1_000_000) * 1000).to_string();
        format!("{}.{:06}Z", second.trim_end_matches('Z'), unix_us.rem_euclid(1_000_000))
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn text_is_that_of_the_general_formatters(
            start_us in -2_000_000_000_000_000..9_000_000_000_000_000_i64,
            rows in prop::collection::vec((0..2 * US_PER_DAY, prop::option::of(number()), "[a1=,\"\r\n é#-]{0,3}"), 1..20),
        ) {
            let mut written = Vec::new();
            let mut table = Csv::new(&mut written).unwrap();
            let mut expected = ::csv::Writer::from_writer(HEADER.as_bytes().to_vec());
            for (offset_us, value, text) in &rows {
                let time_us = start_us + offset_us;
                let row = Row { time_us, gateway: text, device: "d", series: text, value: *value, text, unit: "", time_quality: "", summary_s: None };
                table.add(row).unwrap();
                let number = value.map(|value| format!("{value:?}")).unwrap_or_default();
                let text = &*spreadsheet_text(text);
                expected.write_record([&time_text(time_us), text, "d", text, &number, text, "", "", ""]).unwrap();
            }
            prop_assert_eq!(String::from_utf8(written), String::from_utf8(expected.into_inner().unwrap()));
        }
    }
}
