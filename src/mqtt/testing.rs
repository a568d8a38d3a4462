//! Client identities and CONNECT packets for tests.

use std::collections::HashSet;
use std::num::NonZeroU16;
use std::sync::Arc;

use crate::broker::{ClientIdentity, TopicPermissions};
use crate::packet::{Connect, Version};

/// Permissions that allow everything except the listed topics and filters.
#[derive(Debug, Default)]
struct AllowAllExcept(HashSet<&'static str>);

impl TopicPermissions for AllowAllExcept {
    fn may_publish(&self, topic: &str) -> bool {
        !self.0.contains(topic)
    }
    fn may_subscribe(&self, filter: &str) -> bool {
        !self.0.contains(filter)
    }
}

/// Returns an anonymous identity without restrictions.
pub fn anonymous() -> ClientIdentity {
    client_identity("", &[])
}

/// Returns the identity `owner`, which may use all topics and filters except `denied`.
pub fn client_identity(owner: &str, denied: &[&'static str]) -> ClientIdentity {
    ClientIdentity { owner: owner.into(), rules: Arc::new(AllowAllExcept(denied.iter().copied().collect())) }
}

/// Returns an MQTT 5.0 CONNECT with a clean start and no session expiry.
pub fn connect(client_id: &str) -> Connect {
    Connect {
        version: Version::V5,
        bridge: false,
        clean_start: true,
        keep_alive_s: 30,
        client_id: client_id.into(),
        will: None,
        user_name: None,
        password: None,
        session_expiry_s: None,
        receive_maximum: NonZeroU16::MAX,
        maximum_packet_size: None,
        topic_alias_maximum: 0,
        request_response_information: false,
        request_problem_information: true,
        authentication_method: None,
        user_properties: Vec::new(),
    }
}
