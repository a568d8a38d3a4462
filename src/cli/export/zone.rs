//! The time zone of an export.

use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{ToSpan as _, ZonedDateTime};

use crate::shared::args::Bound;
use crate::shared::error::CliError;
use tidegate_common::event::Timestamp;

pub struct Zone {
    /// The IANA name.
    pub name: String,
    rules: TimeZone,
}

impl Zone {
    /// Without a `name`, returns this machine's zone.
    pub fn named(name: Option<&str>) -> Result<Self, CliError> {
        let name = name.map_or_else(machine_zone, str::to_owned);
        let rules = TimeZone::get(&name).map_err(|_| {
            CliError::usage(format!("unknown time zone {name:?}; pass one such as --time-zone Europe/Berlin"))
        })?;
        Ok(Self { name, rules })
    }

    pub fn resolve(&self, bound: Bound) -> Result<Timestamp, CliError> {
        match bound {
            Bound::Exact(time) => Ok(time),
            Bound::Civil(time) => {
                Ok(Timestamp::from_unix_ms(self.rules.to_timestamp(time).map_err(CliError::usage)?.as_millisecond()))
            }
        }
    }

    /// Returns the start of the local day that is `days_later` days after that of `at_ms`.
    pub fn midnight_ms(&self, at_ms: i64, days_later: i64) -> Result<i64, CliError> {
        let day: Date = self.local(at_ms)?.date().checked_add(days_later.days()).map_err(CliError::usage)?;
        Ok(self.rules.to_timestamp(day.into()).map_err(CliError::usage)?.as_millisecond())
    }

    pub fn local(&self, at_ms: i64) -> Result<ZonedDateTime, CliError> {
        Ok(jiff::Timestamp::from_millisecond(at_ms).map_err(CliError::usage)?.to_zoned_datetime(self.rules.clone()))
    }
}

/// Returns the name in `TZ`, or else that of the system's zone. A machine without one has UTC.
fn machine_zone() -> String {
    match std::env::var("TZ") {
        Ok(name) if !name.is_empty() && !name.ends_with("/localtime") => name.trim_start_matches(':').to_owned(),
        _ => system_zone().unwrap_or_else(|| "UTC".to_owned()),
    }
}

fn system_zone() -> Option<String> {
    if let Some(name) = TimeZone::system().iana_name() {
        return Some(name.to_owned());
    }
    // If /etc/localtime is a copy and no link, only this file has the name.
    Some(std::fs::read_to_string("/etc/timezone").ok()?.trim().to_owned())
}
