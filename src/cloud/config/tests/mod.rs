//! Loads whole configuration files and checks the exact messages that an operator sees.

mod data_dir;
mod files;

use crate::urls::{BucketUrl, ClickHouseUrl};
use crate::{ClickHouseSink, CloudConfig, FilesSink, MqttSink, Pulsar};
use tidegate_config::secret::Secret;
use tidegate_config::shared::CLOUD_SECTIONS;
use tidegate_config::syntax::document::Document;
use tidegate_config::syntax::urls::MQTT_URL;
use tidegate_config::testing::keys_named;
use tidegate_config::{ConfigErrors, Env, Warning};
use tidegate_pulsar::credentials::Credentials;

fn cloud(text: &str) -> Result<(CloudConfig, Vec<Warning>), ConfigErrors> {
    CloudConfig::read(&Document::new("cloud.toml", text.to_owned()), &Env::empty())
}

const BAD_CLOUD: &[(&str, &[&str])] = &[
    ("[uplink]\ntenant = \"a\"", &["cloud.toml:1:2: uplink: belongs in edge.toml; remove it from this file"]),
    (
        "[[sink]]\nkind = \"clickhouse\"\nurl = \"clickhouse://127.0.0.1\"",
        &["cloud.toml:3:7: sink.url: \"clickhouse://127.0.0.1\" has the scheme \"clickhouse\"; write http:// or \
             https://"],
    ),
    ("[[sink]]\nkind = \"file\"", &["cloud.toml:2:8: sink.kind: \"file\" is unknown; did you mean \"files\"?"]),
    (
        "[[sink]]\ndir = \"a\"",
        &["cloud.toml:1:1: sink.kind: is missing; write \"files\" or \"postgres\" or \"clickhouse\" or \"mqtt\""],
    ),
    (
        "[[sink]]\nkind = \"files\"\ndir = \"a\"\n[[sink]]\nkind = \"files\"\ndir = \"a\"",
        &["cloud.toml:6:7: sink.dir: a is the directory of an earlier [[sink]]; choose another"],
    ),
    (
        "[[sink]]\nkind = \"files\"\n[[sink]]\nkind = \"files\"\ndir = \"b\"",
        &["cloud.toml:3:1: sink.name: \"files\" is the name of an earlier [[sink]]; choose another"],
    ),
    (
        "[[sink]]\nkind = \"postgres\"\nurl = \"postgres://a:b@c/d\"\ntable = \"Events\"",
        &[
            "cloud.toml:3:7: sink.url: has a password in it; put it in a file and name that as password_file",
            "cloud.toml:4:9: sink.table: \"Events\" is not a valid name; write 1 to 48 lower-case letters, digits or _",
        ],
    ),
    (
        "[pulsar]\nservice = \"http://a\"\nadmin = \"pulsar://a\"\ntenant = \"a b\"",
        &[
            "cloud.toml:2:11: pulsar.service: \"http://a\" is the address of an admin interface; write a service URL \
             such as \"pulsar://127.0.0.1:6650\"",
            "cloud.toml:3:9: pulsar.admin: \"pulsar://a\" is a service URL; write an admin URL such as \
             \"http://127.0.0.1:8080\"",
            "cloud.toml:4:10: pulsar.tenant: \"a b\" is not a valid name; write 1 to 64 letters, digits or - _ = : .",
        ],
    ),
    (
        "[pulsar]\nclusters = []",
        &["cloud.toml:2:12: pulsar.clusters: is empty; write the name of the cluster, such as [\"standalone\"]"],
    ),
    (
        "[[cluster]]\nname = \"east\"\nservice = \"pulsar://a\"\nadmin = \"http://a\"",
        &["cloud.toml:2:8: cluster.name: \"east\" is not in pulsar.clusters; add it there, or remove this [[cluster]]"],
    ),
    (
        "[[lane]]\nname = \"a\"\npartitions = 0\n[[lane]]\nname = \"b\"\ntypes = []",
        &[
            "cloud.toml:3:14: lane.partitions: 0 is out of range; write a whole number from 1 to 1024",
            "cloud.toml:6:1: lane.types: there is no such key; [lane] has name, partitions",
        ],
    ),
];

#[test]
fn cloud_config_errors_include_line_and_remedy() {
    for (text, expected) in BAD_CLOUD {
        assert_eq!(cloud(text).unwrap_err().messages(), *expected, "{text}");
    }
}

const DESIGN_CLOUD: &str = r#"
[pulsar]
service = "pulsar://127.0.0.1:6650"
admin = "http://127.0.0.1:8080"
tenant = "tidegate"
clusters = ["standalone"]

[http]
listen = "127.0.0.1:8900"

[[lane]]
name = "telemetry"
partitions = 4

[[sink]]
kind = "files"          # "postgres", "clickhouse"
dir = "/var/lib/tidegate/events"

[[sink]]
kind = "postgres"
url = "postgres://tidegate@127.0.0.1/tidegate"
table = "events"
"#;

#[test]
fn typical_cloud_config_loads_with_no_warnings() {
    let (config, warnings) = cloud(DESIGN_CLOUD).unwrap();
    assert_eq!(warnings, []);
    let subscriptions: Vec<_> = config.sinks.iter().map(|sink| config.subscription(sink)).collect();
    assert_eq!(subscriptions, ["tidegate-cloud", "tidegate-cloud-postgres"]);
}

#[test]
fn cloud_uses_default_settings_when_there_is_no_config_file() {
    assert_eq!(CloudConfig::load(None, &Env::empty()).unwrap().1, []);
}

#[test]
fn gateway_knows_the_names_of_all_cloud_sections() {
    let error = cloud("[unheard_of]").unwrap_err().to_string();
    assert!(error.ends_with(&format!("there are [{}]", CLOUD_SECTIONS.join("], ["))), "{error}");
}

#[test]
fn cloud_lane_cannot_have_the_name_of_the_built_in_one() {
    let errors = cloud("[[lane]]\nname = \"episodes\"\n").unwrap_err().messages();
    assert_eq!(errors, ["cloud.toml:2:8: lane.name: is that of the lane for alerts; choose another"]);
}

#[test]
fn pulsar_token_file_setting_overrides_inline_token() {
    let mut pulsar = CloudConfig::default().pulsar;
    let key = |pulsar: &Pulsar| Credentials::from(pulsar).token_blocking().unwrap_err().key();
    assert!(Credentials::from(&pulsar).token_blocking().unwrap().is_none());
    pulsar.token = Some(Secret::new(""));
    assert_eq!(key(&pulsar), "token");
    pulsar.token_file = Some("/no/such/file".into());
    assert_eq!(key(&pulsar), "token_file");
}

#[test]
fn url_with_credentials_is_rejected_naming_the_proper_keys() {
    let http = "http://me:s3cret@host";
    let mqtt = "mqtts://me:s3cret@host";
    assert_eq!(keys_named::<ClickHouseSink>(&ClickHouseUrl, http), ["password_file"]);
    assert_eq!(keys_named::<FilesSink>(&BucketUrl, http), ["access_key", "secret_key_file"]);
    assert_eq!(keys_named::<MqttSink>(&MQTT_URL, mqtt), ["user_name", "password_file"]);
}

proptest::proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    /// Any corrupt file either loads or is rejected with a position; loading never panics.
    #[test]
    fn damaged_config_file_is_rejected_with_readable_error(
        cut in 0..DESIGN_CLOUD.len(),
        length in 0_usize..40,
        put in "[\\[\\]{}=\"'#.,\\n\\\\a-zA-Z0-9ü ]{0,12}",
    ) {
        let end = (cut + length).min(DESIGN_CLOUD.len());
        let text = format!("{}{put}{}", &DESIGN_CLOUD[..cut], &DESIGN_CLOUD[end..]);
        if let Err(errors) = cloud(&text) {
            let errors = errors.messages();
            proptest::prop_assert!(!errors.is_empty());
            proptest::prop_assert!(errors.iter().all(|e| e.starts_with("cloud.toml:")), "{:?}", errors);
        }
    }
}
