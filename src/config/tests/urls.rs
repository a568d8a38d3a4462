//! Checks that the errors of URLs name keys that exist.

use crate::edge;
use crate::syntax::urls::{MQTT_URL, ProxyUrl};
use crate::testing::keys_named;

#[test]
fn url_with_credentials_is_rejected_naming_the_proper_keys() {
    let (http, mqtt) = ("http://me:s3cret@host", "mqtts://me:s3cret@host");
    assert_eq!(keys_named::<edge::Uplink>(&ProxyUrl, http), ["proxy_password_file"]);
    assert_eq!(keys_named::<edge::Bridge>(&MQTT_URL, mqtt), ["user_name", "password_file"]);
}
