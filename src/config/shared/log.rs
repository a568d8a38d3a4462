//! The `[log]` section, shared by `edge.toml` and `cloud.toml`.

use crate::syntax::suggest::closest;
use crate::syntax::table::{key, section};
use crate::syntax::value_error::ValueError;
use crate::syntax::value_types::{OneOf, ValueType, quoted};
pub use tidegate_common::observe::logs::LogFormat;

section! {
    /// `[log]`: logging to standard error.
    "log" => Log {
        /// Format of log lines: "human" for readable text, or "json" for one JSON object per line.
        format: LogFormat = LogFormat::Human,
            key(OneOf(&[("human", LogFormat::Human), ("json", LogFormat::Json)]));
        /// Log level: `error`, `warn`, `info`, `debug` or `trace`. A filter such as `info,tidegate::uplink=debug` sets
        /// levels per module.
        level: String = "info".into(), key(Filter);
    }
}

/// The level names that tracing-subscriber accepts.
const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];

/// Value type for a log filter. A word without `=` must be a level, because `Targets` would treat a typo such as "inof"
/// as a target name and silently disable logging.
struct Filter;

impl ValueType for Filter {
    type Value = String;

    fn expected(&self) -> String {
        "a level such as \"info\", or a filter such as \"info,tidegate::uplink=debug\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        for part in text.split(',').map(str::trim) {
            let level = part.rsplit_once('=').map_or(part, |(_, level)| level);
            if LEVELS.iter().any(|known| known.eq_ignore_ascii_case(level)) {
                continue;
            }
            let remedy = match closest(level, LEVELS) {
                Some(near) => format!("did you mean {near:?}?"),
                None => self.remedy(),
            };
            return Err(ValueError::quoting(level, "is not a log level", remedy));
        }
        match text.parse::<tracing_subscriber::filter::Targets>() {
            Ok(_) => Ok(text.to_owned()),
            Err(e) => Err(self.invalid(text, &format!("is not a valid log filter: {e}"))),
        }
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(quoted(value))
    }
}
