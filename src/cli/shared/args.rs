//! Options that several commands have.

use std::collections::BTreeMap;
use std::path::PathBuf;

use chrono::{Days, Local, NaiveDate, NaiveDateTime, TimeDelta, TimeZone as _};
use clap::Args;

use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_config::units::parse_duration;
use tidegate_config::{Mode, gateway_name};

#[derive(Args, Clone, Debug)]
pub struct ConfigArgs {
    /// Configuration file; without one, the defaults and TIDEGATE_* variables apply
    #[arg(short, long, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    pub config: Option<PathBuf>,
}

#[derive(Args, Clone, Debug)]
pub struct ModeArgs {
    /// Treat the file as an edge configuration if its sections are ambiguous
    #[arg(long, conflicts_with = "cloud")]
    edge: bool,
    /// Treat the file as a cloud configuration if its sections are ambiguous
    #[arg(long)]
    cloud: bool,
}

impl ModeArgs {
    pub fn given(&self) -> Option<Mode> {
        match (self.edge, self.cloud) {
            (true, _) => Some(Mode::Edge),
            (_, true) => Some(Mode::Cloud),
            _ => None,
        }
    }
}

#[derive(Args, Clone, Debug)]
pub struct ProfileArgs {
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

fn label(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Splits a `--where` condition at its first `=`, as the cloud's API takes it.
pub fn condition(text: &str) -> Result<(String, String), String> {
    if !text.starts_with('$') || !text.contains(['=', '<', '>']) {
        return Err("expected '$.PATH=VALUE', or one of !=, <, <=, > and >= in place of =".to_owned());
    }
    let (before, after) = text.split_once('=').unwrap_or((text, ""));
    Ok((before.to_owned(), after.to_owned()))
}

/// Parses the start of a range of time into RFC 3339. Without a zone, a time is in this machine's.
pub fn range_start(text: &str) -> Result<String, String> {
    range_bound(text, 0)
}

/// Like [`range_start`], but a date includes that whole day.
pub fn range_end(text: &str) -> Result<String, String> {
    range_bound(text, 1)
}

fn range_bound(text: &str, days: u64) -> Result<String, String> {
    let ago = || {
        i64::try_from(parse_duration(text).ok()?.as_millis())
            .ok()
            .map(|ms| Clock::system().unix_ms().saturating_sub(ms))
    };
    let local = || {
        let date = NaiveDate::parse_from_str(text, "%Y-%m-%d").ok();
        let midnight = date.and_then(|date| date.checked_add_days(Days::new(days))?.and_hms_opt(0, 0, 0));
        let time = |format| NaiveDateTime::parse_from_str(&text.replacen(' ', "T", 1), format).ok();
        let naive = midnight.or_else(|| time("%Y-%m-%dT%H:%M")).or_else(|| time("%Y-%m-%dT%H:%M:%S"))?;
        // Summer time skips an hour, and in some countries midnight with it.
        [0, 1]
            .into_iter()
            .find_map(|hours| Local.from_local_datetime(&(naive + TimeDelta::hours(hours))).earliest())
            .map(|time| time.timestamp_millis())
    };
    let time = Timestamp::parse(text).ok().or_else(|| ago().or_else(local).map(Timestamp::from_unix_ms));
    time.map(|time| time.to_string()).ok_or_else(|| {
        "expected a time ago (24h, 7d), a date (2026-12-22), a local time (\"2026-12-22 08:00\") or RFC 3339".to_owned()
    })
}

/// Parses a URL option, which must use the `http` or `https` scheme.
pub fn http_url(text: &str) -> Result<String, String> {
    match text.starts_with("http://") || text.starts_with("https://") {
        true => Ok(text.to_owned()),
        false => Err("the URL must start with http:// or https://".to_owned()),
    }
}
