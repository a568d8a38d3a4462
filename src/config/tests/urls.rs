//! Checks that the errors of URLs name keys that exist.

use crate::syntax::table::Section;
use crate::syntax::urls::{BucketUrl, COLLECTOR_URL, ClickHouseUrl, MQTT_URL, ProxyUrl};
use crate::syntax::value_types::ValueType;
use crate::{cloud, edge};

/// Returns the keys of `S` that the error for a URL with credentials mentions.
fn keys_named<S: Section>(url: &impl ValueType, text: &str) -> Vec<&'static str> {
    let refusal = url.parse_text(text).err().unwrap().to_string();
    assert!(refusal.starts_with("contains credentials") && !refusal.contains("s3cret"), "{refusal}");
    let is_named = |name: &&str| refusal.split([' ', ',']).any(|word| word == *name);
    S::keys().into_iter().map(|key| key.name).filter(is_named).collect()
}

#[test]
fn url_with_credentials_is_rejected_naming_the_proper_keys() {
    let (http, mqtt) = ("http://me:s3cret@host", "mqtts://me:s3cret@host");
    assert_eq!(keys_named::<edge::Trace>(&COLLECTOR_URL, http), ["token_file"]);
    assert_eq!(keys_named::<cloud::Trace>(&COLLECTOR_URL, http), ["token_file"]);
    assert_eq!(keys_named::<cloud::ClickHouseSink>(&ClickHouseUrl, http), ["password_file"]);
    assert_eq!(keys_named::<cloud::FilesSink>(&BucketUrl, http), ["access_key", "secret_key_file"]);
    assert_eq!(keys_named::<edge::Uplink>(&ProxyUrl, http), ["proxy_password_file"]);
    assert_eq!(keys_named::<edge::Bridge>(&MQTT_URL, mqtt), ["user_name", "password_file"]);
    assert_eq!(keys_named::<cloud::MqttSink>(&MQTT_URL, mqtt), ["user_name", "password_file"]);
}

#[test]
fn clickhouse_url_may_name_the_user_and_the_database() {
    for (text, parts, shown) in [
        ("http://db/", ["http://db:8123", "default", "default"], "http://db:8123"),
        ("https://me@db:1/plant/", ["https://db:1", "me", "plant"], "https://me@db:1/plant"),
    ] {
        let url = ClickHouseUrl.parse_text(text).unwrap();
        assert_eq!([&url.server, &url.user, &url.database], parts);
        assert_eq!(url.to_string(), shown);
    }
    for text in ["db", "me@db", "http://db/a/b", "http://db/?user=me"] {
        assert!(ClickHouseUrl.parse_text(text).is_err(), "{text}");
    }
}
