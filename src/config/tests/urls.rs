//! Checks that the errors of URLs name keys that exist.

use crate::syntax::table::Section;
use crate::syntax::urls::{BucketUrl, CLICKHOUSE_URL, COLLECTOR_URL, MQTT_URL};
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
    assert_eq!(keys_named::<cloud::ClickHouseSink>(&CLICKHOUSE_URL, http), ["user", "password_file"]);
    assert_eq!(keys_named::<cloud::FilesSink>(&BucketUrl, http), ["access_key", "secret_key_file"]);
    assert_eq!(keys_named::<edge::Bridge>(&MQTT_URL, mqtt), ["user_name", "password_file"]);
}
