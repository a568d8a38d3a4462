//! The time zone of an export.

use jiff::tz::TimeZone;

use crate::terminal::args::Bound;
use crate::terminal::error::CliError;
use tidegate_cloud::record::Calendar;
use tidegate_common::event::Timestamp;

pub struct Zone {
    pub calendar: Calendar,
}

impl Zone {
    /// Without a `name`, returns this machine's zone.
    pub fn named(name: Option<&str>) -> Result<Self, CliError> {
        let name = name.map_or_else(machine_zone, str::to_owned);
        let calendar = Calendar::of_zone(&name).ok_or_else(|| {
            CliError::usage(format!("unknown time zone {name:?}; pass one such as --time-zone Europe/Berlin"))
        })?;
        Ok(Self { calendar })
    }

    pub fn resolve(&self, bound: Bound) -> Result<Timestamp, CliError> {
        match bound {
            Bound::Exact(time) => Ok(time),
            Bound::Civil(time) => Ok(Timestamp::from_unix_ms(self.calendar.unix_ms(time)?)),
        }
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
