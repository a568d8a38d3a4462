//! Builds and parses the MQTT topics for commands, results and device configurations, and protects the topics that
//! announce model versions. `[pure]`

use super::command::{check_device, check_id};
use tidegate_common::event::topic::{levels, split_level};
use tidegate_config::EdgeConfig;

/// Placeholder for the device name in a topic template.
const DEVICE: &str = "{device}";

/// Last level of the topic on which a device answers a command.
const RESULT: &str = "result";

/// Specifies who may publish on an MQTT topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicOwner<'a> {
    /// Any client may publish on the topic, subject to its normal permissions. The topic is not reserved for commands.
    Anybody,
    /// The gateway publishes here on behalf of operators, to deliver commands or configuration to a device.
    Gateway,
    /// Only the gateway itself may publish on this topic, which it uses to announce new versions of an ML model.
    GatewayOnly,
    /// Only the named device may publish on this topic, which carries its response to a command.
    Device(&'a str),
}

/// The MQTT topics reserved for device commands, device configuration and model announcements.
///
/// They come from `[commands]` and `[[model]]`. Configuration validation ensures that each template has a `{device}`
/// level.
#[derive(Clone, Debug)]
pub struct Topics {
    commands: Vec<Level>,
    config: Vec<Level>,
    models: Vec<String>,
}

/// A level of a template. Templates are parsed once, because the topic of every MQTT message is compared with them.
#[derive(Clone, Debug)]
enum Level {
    Literal(String),
    Device,
}

impl Topics {
    pub fn new(config: &EdgeConfig) -> Self {
        let models = config.model.iter().filter_map(|model| model.topic.clone()).collect();
        Self { commands: parse(&config.commands.topic), config: parse(&config.commands.config_topic), models }
    }

    /// Returns the topic on which a command is retained.
    pub fn command(&self, device: &str, id: &str) -> String {
        format!("{}/{id}", fill(&self.commands, device))
    }

    /// Returns the topic on which a device's configuration is retained.
    pub fn config(&self, device: &str) -> String {
        fill(&self.config, device)
    }

    /// Returns the device if `topic` is the topic of a configuration.
    pub fn configured_device<'t>(&self, topic: &'t str) -> Option<&'t str> {
        let (device, rest) = match_template(&self.config, topic)?;
        rest.is_none().then_some(device)
    }

    /// Returns the device and command ID if `topic` is a command result topic.
    pub fn result(&self, topic: &str) -> Option<(String, String)> {
        let (device, rest) = match_template(&self.commands, topic)?;
        let (id, _) = rest?.split_once('/').filter(|(_, last)| *last == RESULT)?;
        (check_device(device).is_ok() && check_id(id).is_ok()).then(|| (device.to_owned(), id.to_owned()))
    }

    pub fn owner<'a>(&self, topic: &'a str) -> TopicOwner<'a> {
        if self.models.iter().any(|model| model == topic) {
            return TopicOwner::GatewayOnly;
        }
        match (match_template(&self.commands, topic), match_template(&self.config, topic)) {
            (Some((device, Some(rest))), _) if rest.split_once('/').is_some_and(|(_, last)| last == RESULT) => {
                TopicOwner::Device(device)
            }
            (Some(_), _) | (None, Some((_, None))) => TopicOwner::Gateway,
            _ => TopicOwner::Anybody,
        }
    }
}

fn parse(template: &str) -> Vec<Level> {
    levels(template)
        .map(|level| if level == DEVICE { Level::Device } else { Level::Literal(level.to_owned()) })
        .collect()
}

/// Matches the start of `topic` against `template`, and returns the device name and the remaining levels.
fn match_template<'a>(template: &[Level], topic: &'a str) -> Option<(&'a str, Option<&'a str>)> {
    let mut device: Option<&str> = None;
    let mut rest = Some(topic);
    for expected in template {
        rest = match expected {
            Level::Literal(text) => match rest?.strip_prefix(text.as_str())? {
                "" => None,
                more => Some(more.strip_prefix('/')?),
            },
            Level::Device => {
                let (level, more) = split_level(rest?);
                if device.is_some_and(|earlier| earlier != level) {
                    return None;
                }
                device = Some(level);
                more
            }
        };
    }
    Some((device?, rest))
}

fn fill(template: &[Level], device: &str) -> String {
    let texts = template.iter().map(|level| match level {
        Level::Literal(text) => text.as_str(),
        Level::Device => device,
    });
    texts.collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topics(template: &str) -> Topics {
        Topics { commands: parse(template), config: parse("c/{device}"), models: vec!["models/m".to_owned()] }
    }

    #[test]
    fn result_topic_identifies_its_device_and_command() {
        let topics = topics("devices/{device}/commands");
        assert_eq!(topics.command("press 7", "a-1"), "devices/press 7/commands/a-1");
        assert_eq!(topics.config("d"), "c/d");
        let found = |topic: &str| topics.result(topic);
        assert_eq!(found("devices/press 7/commands/a-1/result"), Some(("press 7".into(), "a-1".into())));
        for other in [
            "devices/d/commands/a/results",
            "devices/d/commands/result",
            "devices/d/e/commands/a/result",
            "devices/d/commands/x/a/result",
            "devices//commands/a/result",
            "devices/d/commands//result",
            "devices/d/commands/a b/result",
            "result",
            "",
        ] {
            assert_eq!(found(other), None, "{other}");
        }
    }

    #[test]
    fn mqtt_command_topics_are_reserved_for_gateway_and_result_topics_for_device() {
        let topics = topics("devices/{device}/commands");
        for (topic, speaker) in [
            ("devices/d/commands/1/result", TopicOwner::Device("d")),
            ("devices/d/commands//result", TopicOwner::Device("d")),
            ("devices/d/commands/1", TopicOwner::Gateway),
            ("devices/d/commands", TopicOwner::Gateway),
            ("devices/d/commands/1/x", TopicOwner::Gateway),
            ("devices/d/commands/1/result/x", TopicOwner::Gateway),
            ("devices//commands/1", TopicOwner::Gateway),
            ("c/d", TopicOwner::Gateway),
            ("c/d/reported", TopicOwner::Anybody),
            ("devices/d/commandsx/1", TopicOwner::Anybody),
            ("devices/d/x/commands/1", TopicOwner::Anybody),
            ("devices/d", TopicOwner::Anybody),
            ("models/m", TopicOwner::GatewayOnly),
            ("models/m/x", TopicOwner::Anybody),
            ("", TopicOwner::Anybody),
        ] {
            assert_eq!(topics.owner(topic), speaker, "{topic}");
        }
    }

    #[test]
    fn command_topic_with_two_device_placeholders_matches_only_equal_names() {
        let topics = topics("{device}/x/{device}");
        assert_eq!(topics.result("d/x/d/1/result"), Some(("d".into(), "1".into())));
        assert_eq!(topics.result("d/x/e/1/result"), None);
    }
}
