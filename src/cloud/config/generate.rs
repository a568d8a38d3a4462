//! Generates the annotated `config/cloud.toml` from the key tables.

use crate::history::History;
use crate::{
    Backup, Broker, ClickHouseSink, Cloud, Cluster, Control, FilesSink, Http, Join, Lane, Models, MqttSink,
    PostgresSink, Pulsar, sinks,
};
use tidegate_config::generate::{Header, head, keys, section};
use tidegate_config::log::Log;
use tidegate_config::shared::tls::Tls;

/// Generates a `cloud.toml` that documents every key and its default.
pub fn cloud() -> String {
    let mut out = head("the server", "cloud", "src/cloud/config");
    section::<Cloud>(&mut out, Header::Table);
    section::<Pulsar>(&mut out, Header::Table);
    section::<Broker>(&mut out, Header::Table);
    section::<Cluster>(&mut out, Header::ArrayInComment);
    section::<Http>(&mut out, Header::Table);
    section::<Tls>(&mut out, Header::Table);
    section::<Lane>(&mut out, Header::Array);
    keys::<FilesSink>(&mut out, Header::Array, &sinks::files_keys());
    keys::<PostgresSink>(&mut out, Header::ArrayInComment, &sinks::postgres_keys());
    keys::<ClickHouseSink>(&mut out, Header::ArrayInComment, &sinks::clickhouse_keys());
    keys::<MqttSink>(&mut out, Header::ArrayInComment, &sinks::mqtt_keys());
    section::<History>(&mut out, Header::Table);
    section::<Backup>(&mut out, Header::Table);
    section::<Control>(&mut out, Header::Table);
    section::<Join>(&mut out, Header::Table);
    section::<Models>(&mut out, Header::Table);
    section::<Log>(&mut out, Header::Table);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CloudConfig;
    use tidegate_config::Env;
    use tidegate_config::syntax::document::Document;
    use tidegate_config::testing::{compare, each_setting_loads};

    #[test]
    fn example_cloud_config_equals_the_text_generated_from_setting_definitions() {
        compare("cloud.toml", &cloud());
    }

    #[test]
    fn example_cloud_config_equals_the_defaults() {
        let (cloud, warnings) = CloudConfig::read(&Document::new("cloud.toml", cloud()), &Env::empty()).unwrap();
        assert_eq!((cloud.effective(), warnings), (CloudConfig::default().effective(), vec![]));
    }

    #[test]
    fn every_example_setting_loads_when_uncommented() {
        let text = cloud().replace("#[[cluster]]", "[[cluster]]").replace("\"east\"", "\"standalone\"");
        let text = ["name", "service", "admin"].iter().fold(text, |text, key| {
            text.replacen(&format!("#{key} = \"standalone\""), &format!("{key} = \"standalone\""), 1)
                .replace(&format!("#{key} = \"pulsar://east"), &format!("{key} = \"pulsar://east"))
                .replace(&format!("#{key} = \"http://east"), &format!("{key} = \"http://east"))
        });
        let (text, clickhouse) = text.split_once("\n# Stores events in a ClickHouse table").unwrap();
        let after = clickhouse.split_once("\n[control]").unwrap().1;
        let text = ["[[sink]]", "kind = \"postgres\"", "url = \"postgres:"]
            .iter()
            .fold(format!("{text}\n[control]{after}"), |text, line| text.replacen(&format!("#{line}"), line, 1));
        let load = |text: &str| {
            let read = CloudConfig::read(&Document::new("cloud.toml", text.to_owned()), &Env::empty());
            read.map(|(config, _)| config.effective())
        };
        each_setting_loads(&text, load, &load(&text).unwrap());
    }
}
