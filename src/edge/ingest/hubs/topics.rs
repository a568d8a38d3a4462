//! Finds the hub to which an MQTT topic belongs, by the presets in use. `[pure]`

use tidegate_config::edge::Mapping;
use tidegate_config::filter::Filter;

/// The presets of hubs, each with the topic of its will below its base topic.
const WILL_TOPICS: [(&str, &str); 2] = [("zigbee2mqtt", "bridge/state"), ("home-assistant", "status")];
/// The start of the topics on which Zigbee2MQTT describes itself.
const ABOUT_HUB: &str = "bridge/";

/// For each use of a hub's preset, a filter for all its topics, and its entry in [`WILL_TOPICS`].
pub(crate) struct HubTopics(Vec<(Filter, &'static str)>);

/// The topic of a hub's will, or of one of its devices.
#[derive(Clone, Copy)]
pub(crate) struct HubTopic<'t> {
    /// Empty, or ends with a slash.
    base: &'t str,
    will: &'static str,
    pub(super) is_will_topic: bool,
}

impl HubTopics {
    pub(crate) fn new(mappings: &[Mapping]) -> Self {
        let of_mapping = |mapping: &Mapping| {
            let (_, will) = WILL_TOPICS.into_iter().find(|(preset, _)| mapping.preset == Some(*preset))?;
            let base = mapping.topic.strip_suffix(will)?;
            Some((Filter::new(&format!("{base}#")), will))
        };
        Self(mappings.iter().filter_map(of_mapping).collect())
    }

    pub(crate) fn find<'t>(&self, topic: &'t str) -> Option<HubTopic<'t>> {
        for (filter, will) in &self.0 {
            let Some(found) = filter.find(topic) else { continue };
            let rest = found.rest();
            let is_will_topic = rest == *will;
            if is_will_topic || !(rest.is_empty() || rest.starts_with(ABOUT_HUB)) {
                return Some(HubTopic { base: topic.strip_suffix(rest)?, will, is_will_topic });
            }
        }
        None
    }
}

impl HubTopic<'_> {
    pub(super) fn will_topic(&self) -> String {
        [self.base, self.will].concat()
    }

    pub(super) fn has_will_topic(&self, topic: &str) -> bool {
        topic.strip_suffix(self.will) == Some(self.base)
    }
}
