//! Decides whether a broker's send error is caused by the event itself. `[pure]`
//!
//! An event that is rejected for its own content becomes a dead letter. If the topic rejects every message, the lane
//! reports the error and retries, because it must never drain into the dead letters.
//!
//! A Pulsar 4.0.7 broker responds to a message with only these errors (see its `Producer.checkAndStartPublish`,
//! `PersistentTopic.publishMessage` and `MessagePublishContext.getServerError`):
//!
//! | code | message | applies to |
//! |---|---|---|
//! | `NotAllowedError` | "Exceed maximum message size" | this event: it exceeds the topic's own limit |
//! | `NotAllowedError` | others, for example on a shadow topic | every message |
//! | `MetadataError` | "Messages must be encrypted" | every message |
//! | `ChecksumError` | | no message: the bytes were corrupted in transit |
//! | `PersistenceError`, `TopicTerminatedError` | | every message, temporarily or until the topic is recreated |
//!
//! Clients are not told a topic's own size limit (seen in tests/uplink/deduplication.rs).
//!
//! Permissions, schemas and quotas never reject a single message. The broker closes the producer or refuses to open it.
//!
//! The broker-wide size limit is announced on connect, so an event that exceeds it is never sent.

use pulsar::message::proto::ServerError;

/// Message size in bytes that every Pulsar topic is expected to accept.
///
/// If a topic rejects a message this small, the topic is considered misconfigured and the event is not at fault.
pub const ORDINARY_BYTES: usize = 4 << 10;

/// Returns whether a send error with this code and message means that the Pulsar message is too large.
pub fn is_too_large(code: i32, message: &str) -> bool {
    ServerError::try_from(code) == Ok(ServerError::NotAllowedError)
        && message.to_ascii_lowercase().contains("maximum message size")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uplink_treats_only_pulsar_message_size_errors_as_oversized_event() {
        let not_allowed = ServerError::NotAllowedError as i32;
        assert!(is_too_large(not_allowed, "Exceed maximum message size"));
        assert!(!is_too_large(not_allowed, "Cannot send messages to a shadow topic"));
        for code in [ServerError::MetadataError, ServerError::AuthorizationError, ServerError::PersistenceError] {
            assert!(!is_too_large(code as i32, "Exceed maximum message size"), "{code:?}");
        }
    }
}
