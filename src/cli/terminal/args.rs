//! Options that several commands have.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use jiff::ToSpan as _;
use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;

use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_config::gateway_name;
use tidegate_config::units::parse_duration;

#[derive(Args, Clone, Debug)]
pub struct ConfigArgs {
    /// Configuration file; without one, the defaults and TIDEGATE_* variables apply
    #[arg(short, long, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    pub config: Option<PathBuf>,
}

#[derive(Args, Clone, Debug)]
pub struct ProfileArgs {
    /// Name of the gateway that people see and type, such as "Pump station North"
    #[arg(long)]
    pub name: Option<String>,
    /// Group of the gateway, which documents and models can target; can be repeated
    #[arg(long, value_parser = gateway_name)]
    pub group: Vec<String>,
    /// Label of the gateway, or NAME= to delete one; can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
}

impl ProfileArgs {
    pub fn labels(&self) -> BTreeMap<String, String> {
        self.label.iter().cloned().collect()
    }
}

/// The value of an option has the wrong form.
#[derive(Debug, thiserror::Error)]
pub enum ArgumentError {
    #[error("expected NAME=VALUE")]
    Label,
    #[error("expected '$.PATH=VALUE', or one of !=, <, <=, > and >= in place of =")]
    Condition,
    #[error("expected a time ago (24h, 7d), a date (2026-12-22), a local time (\"2026-12-22 08:00\") or RFC 3339")]
    Time,
    #[error("the URL must start with http:// or https://")]
    Url,
}

/// Returns a parser for one of the words in `names`, which the help lists.
pub fn one_of<T: Copy + Send + Sync>(names: &'static [(&'static str, T)]) -> impl TypedValueParser<Value = T> {
    let find = move |word: String| names.iter().find(|(name, _)| *name == word).map(|(_, value)| *value);
    PossibleValuesParser::new(names.iter().map(|(name, _)| *name)).try_map(move |word| find(word).ok_or("unknown word"))
}

pub fn label(text: &str) -> Result<(String, String), ArgumentError> {
    let (name, value) = text.split_once('=').ok_or(ArgumentError::Label)?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Splits a `--where` condition at its first `=`, as the cloud's API takes it.
pub fn condition(text: &str) -> Result<(String, String), ArgumentError> {
    if !text.starts_with('$') || !text.contains(['=', '<', '>']) {
        return Err(ArgumentError::Condition);
    }
    let (before, after) = text.split_once('=').unwrap_or((text, ""));
    Ok((before.to_owned(), after.to_owned()))
}

/// Parses the start of a range of time into RFC 3339. Without a zone, a time is in this machine's.
pub fn range_start(text: &str) -> Result<String, ArgumentError> {
    Ok(Bound::start(text)?.in_local_zone().to_string())
}

/// Like [`range_start`], but a date includes that whole day.
pub fn range_end(text: &str) -> Result<String, ArgumentError> {
    Ok(Bound::end(text)?.in_local_zone().to_string())
}

/// Like [`range_start`], but returns how long ago that time is.
#[cfg(feature = "cloud")]
pub fn age(text: &str) -> Result<std::time::Duration, ArgumentError> {
    let start_ms = Bound::start(text)?.in_local_zone().unix_ms();
    let age_ms = Clock::system().unix_ms().saturating_sub(start_ms);
    Ok(std::time::Duration::from_millis(u64::try_from(age_ms).unwrap_or(0)))
}

/// One end of a range of time.
#[derive(Clone, Copy, Debug)]
pub enum Bound {
    Exact(Timestamp),
    /// A date and a time without a zone.
    Civil(DateTime),
}

impl Bound {
    pub fn start(text: &str) -> Result<Self, ArgumentError> {
        Self::parse(text, 0)
    }

    /// Like [`Self::start`], but a date includes that whole day.
    pub fn end(text: &str) -> Result<Self, ArgumentError> {
        Self::parse(text, 1)
    }

    /// A date stands for the midnight that is `days_later` days after its start.
    fn parse(text: &str, days_later: i64) -> Result<Self, ArgumentError> {
        let exact = Timestamp::parse(text).ok().or_else(|| time_ago_ms(text).map(Timestamp::from_unix_ms));
        exact.map(Self::Exact).or_else(|| civil_time(text, days_later).map(Self::Civil)).ok_or(ArgumentError::Time)
    }

    /// Takes a time without a zone to be in this machine's.
    pub fn in_local_zone(self) -> Timestamp {
        let civil = match self {
            Self::Exact(time) => return time,
            Self::Civil(civil) => civil,
        };
        // Only the first and the last days of the calendar fail, such as 9999-12-31.
        let limit = if civil.year() < 0 { jiff::Timestamp::MIN } else { jiff::Timestamp::MAX };
        let time = TimeZone::system().to_timestamp(civil).unwrap_or(limit);
        Timestamp::from_unix_ms(time.as_millisecond())
    }
}

/// Parses a duration, and returns the time that long ago in Unix milliseconds.
fn time_ago_ms(text: &str) -> Option<i64> {
    let duration_ms = i64::try_from(parse_duration(text).ok()?.as_millis()).ok()?;
    Some(Clock::system().unix_ms().saturating_sub(duration_ms))
}

fn civil_time(text: &str, days_later: i64) -> Option<DateTime> {
    if let Ok(date) = Date::strptime("%Y-%m-%d", text) {
        return Some(date.saturating_add(days_later.days()).into());
    }
    let parse = |format: &str| DateTime::strptime(format, text.replacen(' ', "T", 1)).ok();
    parse("%Y-%m-%dT%H:%M").or_else(|| parse("%Y-%m-%dT%H:%M:%S"))
}

/// Parses a URL option, which must use the `http` or `https` scheme.
pub fn http_url(text: &str) -> Result<String, ArgumentError> {
    if !text.starts_with("http://") && !text.starts_with("https://") {
        return Err(ArgumentError::Url);
    }
    Ok(text.to_owned())
}
