//! Logging to standard error, as human-readable text or JSON. A gateway also keeps its lines in an [`Archive`].
//!
//! Every line is escaped, cut and rate-limited here, so a caller may log whatever a client has sent.

pub mod archive;
mod line;
mod output;
mod rate_limit;

use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, reload};

use self::archive::Archive;
use self::output::Output;
use crate::sys::tasks::panic_message;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Human,
    /// One JSON object per line.
    Json,
}

#[derive(Debug, thiserror::Error)]
pub enum LogsError {
    #[error("invalid log.level {level:?}: {reason}; use a level such as \"info\", or \"info,tidegate::uplink=debug\"")]
    Level { level: String, reason: tracing_subscriber::filter::ParseError },
    #[error(transparent)]
    Install(#[from] tracing_subscriber::util::TryInitError),
    #[error(transparent)]
    Reload(#[from] reload::Error),
}

/// Handle for changing the log level at run time. Cheap to clone.
#[derive(Clone)]
pub struct Logs(reload::Handle<Targets, Registry>, Archive);

impl Logs {
    /// Installs the global `tracing` subscriber. Fails if `level`, the value of `log.level`, is invalid.
    pub fn start(format: LogFormat, level: &str) -> Result<Self, LogsError> {
        let (filter, handle) = reload::Layer::new(filter(level)?);
        let archive = Archive::default();
        tracing_subscriber::registry().with(filter).with(Output::new(format, archive.clone())).try_init()?;
        log_panics();
        Ok(Self(handle, archive))
    }

    /// Returns a handle that is not attached to any subscriber, for tests.
    #[cfg(any(test, feature = "testing"))]
    pub fn none() -> Self {
        Self(reload::Layer::new(Targets::new()).1, Archive::default())
    }

    pub fn archive(&self) -> &Archive {
        &self.1
    }

    pub fn set(&self, level: &str) -> Result<(), LogsError> {
        Ok(self.0.reload(filter(level)?)?)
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

/// The names that may follow `tidegate::` in `log.level`, and the log targets that each of them selects.
///
/// Every crate has a row. A row also lists the code in other crates that an operator knows by the same name.
const PARTS: &[(&str, &[&str])] = &[
    ("alerts", &["tidegate_alerts", "tidegate_analytics::alerts"]),
    ("analytics", &["tidegate_analytics"]),
    ("api", &["tidegate_api", "tidegate_cloud::api"]),
    ("audit", &["tidegate_audit"]),
    ("backup", &["tidegate_backup"]),
    // The embedded broker. The MQTT broker is `mqtt`.
    ("broker", &["tidegate_broker"]),
    ("cli", &["tidegate_cli"]),
    (
        "cloud",
        &[
            "tidegate_cloud",
            "tidegate_alerts",
            "tidegate_audit",
            "tidegate_backup",
            "tidegate_clusters",
            "tidegate_control",
            "tidegate_history",
            "tidegate_provision",
            "tidegate_store",
            "tidegate_topics",
        ],
    ),
    ("cloud_config", &["tidegate_cloud_config"]),
    ("cloud_migrations", &["tidegate_cloud_migrations"]),
    ("clusters", &["tidegate_clusters"]),
    ("commands", &["tidegate_commands"]),
    ("common", &["tidegate_common"]),
    ("config", &["tidegate_config", "tidegate_edge::agents::config"]),
    ("console", &["tidegate_console"]),
    ("control", &["tidegate_control"]),
    ("decode", &["tidegate_decode"]),
    ("downlink", &["tidegate_downlink"]),
    (
        "edge",
        &[
            "tidegate_edge",
            "tidegate_analytics",
            "tidegate_commands",
            "tidegate_decode",
            "tidegate_downlink",
            "tidegate_identity",
            "tidegate_ingest",
            "tidegate_membership",
            "tidegate_models",
            "tidegate_uplink",
        ],
    ),
    ("fleet", &["tidegate_fleet", "tidegate_control"]),
    ("history", &["tidegate_history"]),
    ("identity", &["tidegate_identity"]),
    ("ingest", &["tidegate_ingest"]),
    ("membership", &["tidegate_membership", "tidegate_control::joining"]),
    ("migrations", &["tidegate_migrations", "tidegate_cloud_migrations"]),
    ("models", &["tidegate_models", "tidegate_edge::agents::models", "tidegate_control::models"]),
    ("mqtt", &["tidegate_mqtt", "tidegate_ingest::mqtt"]),
    ("provision", &["tidegate_provision"]),
    ("pulsar", &["tidegate_pulsar"]),
    ("readings", &["tidegate_readings"]),
    ("storage", &["tidegate_storage"]),
    ("store", &["tidegate_store"]),
    ("topics", &["tidegate_topics"]),
    ("uplink", &["tidegate_uplink"]),
];

/// Parses `log.level` into a filter of targets and levels. `EnvFilter` is avoided because its extra features pull in a
/// regex engine.
fn filter(level: &str) -> Result<Targets, LogsError> {
    // `Targets` would treat whitespace as part of a target name.
    let bare: String = level.split_whitespace().collect();
    // `tidegate::edge` and `tidegate::uplink` share a target. Of two equal targets the last one counts, so the narrower
    // name must come last.
    let mut directives: Vec<Vec<String>> = bare.split(',').map(expand).collect();
    directives.sort_by_key(|targets| std::cmp::Reverse(targets.len()));
    directives.concat().join(",").parse().map_err(|reason| LogsError::Level { level: level.to_owned(), reason })
}

/// Replaces a directive for `tidegate::NAME` with directives for real log targets, so operators need not know the
/// crates.
///
/// A name that is not in [`PARTS`] is a module of any crate: `tidegate::outbox` selects `tidegate_storage::outbox`.
fn expand(directive: &str) -> Vec<String> {
    let Some(path) = directive.strip_prefix("tidegate::") else { return vec![directive.to_owned()] };
    let (name, rest) = path.split_at(path.find([':', '=']).unwrap_or(path.len()));
    match PARTS.iter().find(|(part, _)| *part == name) {
        Some((_, targets)) => targets.iter().map(|target| format!("{target}{rest}")).collect(),
        None => PARTS.iter().map(|(part, _)| format!("tidegate_{part}::{path}")).collect(),
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn log_filter_sets_levels_per_module() {
        let filter = filter("info, tidegate::uplink=debug").unwrap();
        assert!(filter.would_enable("tidegate_uplink::lane", &Level::DEBUG));
        assert!(filter.would_enable("tidegate_storage::outbox", &Level::INFO));
        assert!(!filter.would_enable("tidegate_storage::outbox", &Level::DEBUG));
        let filter = super::filter("info,tidegate::cloud=debug").unwrap();
        assert!(filter.would_enable("tidegate_store", &Level::DEBUG));
    }

    fn selects(name: &str, target: &str) -> bool {
        filter(&format!("info,tidegate::{name}=debug")).unwrap().would_enable(target, &Level::DEBUG)
    }

    #[test]
    fn the_embedded_broker_and_the_mqtt_broker_have_separate_log_names() {
        assert!(selects("broker", "tidegate_broker::connection"));
        assert!(!selects("mqtt", "tidegate_broker::connection"));
        for target in ["tidegate_mqtt::broker::session", "tidegate_ingest::mqtt::shared_broker"] {
            assert!(selects("mqtt", target) && !selects("broker", target), "{target}");
        }
    }

    #[test]
    fn log_filter_matches_module_name_with_or_without_crate_prefix() {
        assert!(selects("outbox", "tidegate_storage::outbox::lane"));
        assert!(selects("storage::outbox", "tidegate_storage::outbox::lane"));
        assert!(!selects("storage::outbox", "tidegate_storage::journal"));
        assert!(selects("mqtt::connection", "tidegate_ingest::mqtt::connection"));
    }

    #[test]
    fn log_level_for_uplink_overrides_level_for_edge_in_either_order() {
        for level in ["tidegate::edge=debug,tidegate::uplink=warn", "tidegate::uplink=warn,tidegate::edge=debug"] {
            let filter = filter(level).unwrap();
            assert!(filter.would_enable("tidegate_identity::reload", &Level::DEBUG), "{level}");
            assert!(!filter.would_enable("tidegate_uplink::lane", &Level::INFO), "{level}");
        }
    }

    #[test]
    fn log_filter_matches_every_workspace_crate_by_its_short_name() {
        let manifest = include_str!("../../../../Cargo.toml");
        let crates =
            manifest.lines().filter_map(|line| line.strip_prefix("tidegate-")?.split_once(" = { path = \"src/"));
        let names: Vec<&str> = crates.map(|(name, _)| name).collect();
        assert!(names.contains(&"broker"), "{names:?}");
        for name in names {
            let name = name.replace('-', "_");
            assert!(selects(&name, &format!("tidegate_{name}::module")), "add {name:?} to PARTS");
        }
    }
}
