//! Logging to standard error, as human-readable text or JSON.
//!
//! Every line is escaped, cut and rate-limited here, so a caller may log whatever a client has sent.

mod line;
mod output;
mod rate_limit;

use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, reload};

use self::output::Output;
use crate::sys::tasks::panic_message;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Human,
    /// One JSON object per line.
    Json,
}

/// Handle for changing the log level at run time. Cheap to clone.
#[derive(Clone)]
pub struct Logs(reload::Handle<Targets, Registry>);

impl Logs {
    /// Installs the global `tracing` subscriber. Fails if `level`, the value of `log.level`, is invalid.
    pub fn start(format: LogFormat, level: &str) -> Result<Self, String> {
        let (filter, handle) = reload::Layer::new(filter(level)?);
        tracing_subscriber::registry().with(filter).with(Output::new(format)).try_init().map_err(|e| e.to_string())?;
        log_panics();
        Ok(Self(handle))
    }

    /// Returns a handle that is not attached to any subscriber, for tests.
    #[cfg(any(test, feature = "testing"))]
    pub fn none() -> Self {
        Self(reload::Layer::new(Targets::new()).1)
    }

    pub fn set(&self, level: &str) -> Result<(), String> {
        self.0.reload(filter(level)?).map_err(|e| e.to_string())
    }
}

/// Sends panics to the log, because their messages may quote a client's input. A backtrace needs Rust's own output.
fn log_panics() {
    if std::env::var_os("RUST_BACKTRACE").is_some_and(|wanted| wanted != "0") {
        return;
    }
    std::panic::set_hook(Box::new(|panic| {
        let at = panic.location().map(ToString::to_string);
        tracing::error!(at, reason = panic_message(panic.payload()), "a thread panicked because of a bug in Tidegate");
    }));
}

/// Names of this workspace's crates, used to expand module paths in `log.level`.
///
/// For example, `tidegate::outbox` becomes `tidegate_storage::outbox`, so operators need not know the crate.
const CRATES: [&str; 12] =
    ["cli", "cloud", "common", "config", "downlink", "edge", "fleet", "models", "mqtt", "pulsar", "storage", "uplink"];

/// Parses `log.level` into a filter of targets and levels. `EnvFilter` is avoided because its extra features pull in a
/// regex engine.
fn filter(level: &str) -> Result<Targets, String> {
    // `Targets` would treat whitespace as part of a target name.
    let bare: String = level.split_whitespace().collect();
    let in_crates = |part: &str| match part.strip_prefix("tidegate::") {
        Some(module) if module.split([':', '=']).next().is_some_and(|first| CRATES.contains(&first)) => {
            format!("tidegate_{module}")
        }
        Some(module) => CRATES.map(|name| format!("tidegate_{name}::{module}")).join(","),
        None => part.to_owned(),
    };
    let targets: Vec<String> = bare.split(',').map(in_crates).collect();
    targets.join(",").parse().map_err(|e| {
        format!("invalid log.level {level:?}: {e}; use a level such as \"info\", or \"info,tidegate::uplink=debug\"")
    })
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn a_part_can_say_more_than_the_rest() {
        let filter = filter("info, tidegate::uplink=debug").unwrap();
        assert!(filter.would_enable("tidegate_uplink::lane", &Level::DEBUG));
        assert!(filter.would_enable("tidegate_storage::outbox", &Level::INFO));
        assert!(!filter.would_enable("tidegate_storage::outbox", &Level::DEBUG));
        let filter = super::filter("info,tidegate::cloud=debug").unwrap();
        assert!(filter.would_enable("tidegate_cloud::store", &Level::DEBUG));
    }
}
