//! Sample events for tests.

use bytes::Bytes;

use super::Event;
use super::time::Timestamp;

/// Returns a sample sensor reading from the device `dev-1`.
pub fn sample(id: &str) -> Event {
    Event {
        id: id.to_owned(),
        id_is_ours: false,
        source: "urn:test".to_owned(),
        ty: "reading".to_owned(),
        subject: Some("dev-1".to_owned()),
        time: Timestamp::from_unix_ms(1_700_000_000_123),
        time_is_ours: false,
        datacontenttype: Some("application/json".to_owned()),
        dataschema: None,
        extensions: vec![("site".to_owned(), "plant-7".to_owned())],
        data: Bytes::from_static(br#"{"value":1}"#),
    }
}
