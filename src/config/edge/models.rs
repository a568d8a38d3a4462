//! The `[models]` and `[[model]]` sections: resource limits for models, and hooks that run when a model version
//! changes.

use std::time::Duration;

use crate::shared::rules::{check_program, check_unique_names};
use crate::syntax::names::{NameRule, TopicFilter, partition_mark};
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::{key, section};
use crate::syntax::units::{GIB, KIB, MIB};
use crate::syntax::urls::is_loopback;
use crate::syntax::value_types::{List, Optional, Size, Text, Time};

/// Naming rule for ML models in the configuration. A test checks that it accepts the same names as `ModelName`.
pub(crate) const MODEL_NAME: NameRule = NameRule {
    max_len: 64,
    allowed: |c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-',
    rule: "1 to 64 lower-case letters, digits or -",
    reserved: |name| {
        if name.starts_with('-') || name.ends_with('-') {
            Some("starts or ends with -")
        } else if name == "lock" {
            Some("is reserved for the lock file in the models directory")
        } else {
            // The name becomes part of topic names of this form.
            partition_mark(&format!("pack-{name}-1"))
        }
    },
};

section! {
    /// `[models]`: limits for the models that the server assigns to this gateway. Pushed configuration cannot change
    /// this section.
    "models" => Models {
        /// Maximum disk space for all models, including active versions, previous versions and downloads in progress.
        max_bytes: u64 = 256 * MIB, key(Size(MIB, 64 * GIB));
        /// Maximum download rate for models in bytes per second, so that downloads leave bandwidth for events.
        rate: Option<u64> = None, key(Optional(Size(KIB, 64 * GIB))).default_note("no limit").example("\"256KiB\"");
    }
}

section! {
    /// `[[model]]`: how local programs are notified of a new model version, and how its health is checked. This table
    /// is optional: a program can also watch gateway.data_dir/models/NAME/current/model itself. Pushed configuration
    /// cannot change this section.
    "model" => Model {
        /// Name of the model that these settings apply to.
        name: String = "model".into(), key(MODEL_NAME).required().example("\"press-anomaly\"");
        /// Program and arguments to run, without a shell, whenever the active version changes. The environment contains
        /// TIDEGATE_MODEL_NAME, TIDEGATE_MODEL_VERSION and TIDEGATE_MODEL_PATH. The last two are empty if no version is
        /// active.
        hook: Vec<String> = Vec::new(),
            key(List(Text(4096), 64)).example("[\"/usr/bin/systemctl\", \"reload\", \"press-vision\"]");
        /// URL on this machine that receives the model's name, version and path as a JSON POST when the active version
        /// changes. It must respond with a 2xx status.
        http: Option<String> = None, key(Optional(Text(1024))).example("\"http://127.0.0.1:9000/model\"");
        /// Topic on the gateway's MQTT broker on which version changes are published as JSON, with QoS 1 and retained.
        /// The message also contains the `previous` version. Clients cannot publish to this topic.
        topic: Option<String> = None, key(Optional(TopicFilter)).example("\"models/press-anomaly\"");
        /// Program and arguments of a health check that must exit with code 0 before a new version is kept. It gets the
        /// same environment as `hook` and is retried every second. If it still fails after `health_timeout`, the
        /// previous version is restored.
        health: Vec<String> = Vec::new(), key(List(Text(4096), 64)).example("[\"/usr/local/bin/vision-check\"]");
        /// Total time allowed for notifying local programs of a new model version (`hook`, `http`, `topic`) and for its
        /// health check to pass.
        health_timeout: Duration = Duration::from_secs(30),
            key(Time(Duration::from_millis(100), Duration::from_secs(600)));
    }
}

pub(crate) fn check(models: &[Model], reader: &mut ConfigReader<'_>) {
    if reader.has_error_in::<Model>() {
        return;
    }
    check_unique_names::<Model>(models.iter().map(|model| model.name.as_str()), reader);
    for (index, model) in models.iter().enumerate() {
        let key = |name| KeyPath::in_table::<Model>(index, name);
        check_program(key("hook"), &model.hook, reader);
        check_program(key("health"), &model.health, reader);
        if let Some(url) = model.http.as_deref().filter(|url| !is_loopback_url(url)) {
            let text = format!("{url:?} is not on this machine; write http://127.0.0.1:PORT/…");
            reader.error(key("http"), text);
        }
        let Some(topic) = model.topic.as_deref() else { continue };
        let is_taken = models.iter().take(index).any(|other| other.topic.as_deref() == Some(topic));
        if topic.contains(['+', '#']) || topic.starts_with('$') {
            let text = format!("{topic:?} must have no + or #, and not begin with $: it is a topic name, not a filter");
            reader.error(key("topic"), text);
        } else if is_taken {
            let text = format!("{topic:?} is already another model's topic; choose another");
            reader.error(key("topic"), text);
        }
    }
}

/// Returns whether `url` is a plain HTTP URL with a loopback host.
fn is_loopback_url(url: &str) -> bool {
    url.starts_with("http://") && is_loopback(url)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::syntax::value_types::ValueType as _;
    use tidegate_fleet::artifact::model;

    #[test]
    fn config_and_manifest_accept_the_same_model_names() {
        assert!(model::ModelName::parse("partition").is_none() && MODEL_NAME.parse_text("a-partition").is_err());
        let long = ["a".repeat(64), "a".repeat(65)];
        for name in ["a", "press-anomaly", "", "-a", "a-", "A", "lock", "a-partition-1", "ä", &long[0], &long[1]] {
            assert_eq!(MODEL_NAME.parse_text(name).is_ok(), model::ModelName::parse(name).is_some(), "{name}");
        }
    }

    #[test]
    fn model_hook_url_must_be_loopback() {
        for here in
            ["http://127.0.0.1:9000/model", "http://localhost/", "http://[::1]:80", "http://127.1.2.3", "http://[::1]"]
        {
            assert!(is_loopback_url(here), "{here}");
        }
        for away in [
            "https://127.0.0.1/",
            "http://10.0.0.1/",
            "http://127.0.0.1@evil/",
            "http://127.0.0.1:80@evil/",
            "http://evil:80/127.0.0.1",
            "http://",
            "",
        ] {
            assert!(!is_loopback_url(away), "{away}");
        }
    }
}
