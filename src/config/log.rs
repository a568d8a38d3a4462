//! The `[log]` section, shared by `edge.toml` and `cloud.toml`.

use super::suggest::closest;
use super::table::{key, section};
use super::value_types::{OneOf, ValueType, echo};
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

    fn parse_text(&self, text: &str) -> Result<String, String> {
        for part in text.split(',').map(str::trim) {
            let level = part.rsplit_once('=').map_or(part, |(_, level)| level);
            if LEVELS.iter().any(|known| known.eq_ignore_ascii_case(level)) {
                continue;
            }
            let instead = match closest(level, LEVELS) {
                Some(near) => format!("did you mean {near:?}?"),
                None => format!("write {}", self.expected()),
            };
            return Err(format!("{} is not a log level; {instead}", echo(level)));
        }
        match text.parse::<tracing_subscriber::filter::Targets>() {
            Ok(_) => Ok(text.to_owned()),
            Err(e) => Err(format!("{} is not a valid log filter: {e}; write {}", echo(text), self.expected())),
        }
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(toml::Value::from(value.as_str()).to_string())
    }
}
