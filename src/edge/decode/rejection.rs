//! Defines the reasons for rejecting a request, each with its HTTP status and advice for the sender. `[pure]`

use std::borrow::Cow;
use std::time::Duration;

use tidegate_common::observe::limit::Limit;
use tidegate_storage::outbox::AppendError;

/// The reason why a request was rejected. Each has a stable identifier that appears in the HTTP error response's `type`
/// field and as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::VariantArray)]
pub enum RejectionKind {
    /// The request line, the query string or a header is invalid.
    BadRequest,
    /// The body is truncated, is invalid JSON, or cannot be decompressed.
    MalformedBody,
    /// An event violates the CloudEvents specification or one of Tidegate's attribute limits.
    InvalidEvent,
    /// The credentials are missing or wrong.
    Unauthorized,
    /// The client is authenticated but lacks permission.
    Forbidden,
    /// Too many failed logins came from the client's address with its user name.
    LockedOut,
    QuotaExceeded,
    /// The device has reached its connection limit.
    TooManyConnections,
    /// The queue of pending password checks is full.
    TooManyLogins,
    /// An event's subject differs from the device in the URL path.
    SubjectMismatch,
    /// The request's events would be routed to different lanes (outbox queues), so they cannot be stored atomically.
    MixedLanes,
    NotFound,
    MethodNotAllowed,
    BodyTimeout,
    /// The body exceeds the size limit before decompression.
    BodyTooLarge,
    /// The body exceeds the size limit after decompression.
    InflatedTooLarge,
    TooManyEvents,
    /// An event exceeds `outbox.max_event`.
    EventTooLarge,
    UnsupportedMediaType,
    UnsupportedEncoding,
    /// A different command already has this ID.
    IdConflict,
    CommandFinished,
    /// The device is polled over Modbus, and takes no command or configuration.
    ReadOnlyDevice,
    /// The device's configuration does not match the request's `If-Match` header.
    PreconditionFailed,
    CommandTooLarge,
    TooManyCommands,
    /// The gateway's storage for device commands is full.
    CommandsFull,
    /// The ETag in the request does not match the key's current value.
    EtagMismatch,
    /// A state value or transaction exceeds its size limit.
    ValueTooLarge,
    StateFull,
    /// Too many clients are waiting for commands by long poll or event stream.
    TooManyListeners,
    /// Too many events are waiting to be written to disk.
    Busy,
    /// The memory budget for request bodies is exhausted.
    MemoryFull,
    /// The lane's disk budget or the disk itself is full.
    OutboxFull,
    /// A disk write or sync failed.
    DiskFailed,
    /// The disk write timed out. The events may still be stored.
    DiskSlow,
    ShuttingDown,
    NotReady,
    /// The request is for a Dapr API that the gateway does not implement.
    NotSupported,
    Internal,
}

#[derive(Clone, Copy, Debug)]
pub struct RejectionInfo {
    pub status: u16,
    /// Stable identifier such as `commands-full`, used as the last segment of the error response's `type`. It must
    /// never change after a release.
    pub slug: &'static str,
    pub title: &'static str,
    /// Default value of the `Retry-After` header, in seconds.
    pub retry_after_s: Option<u32>,
}

impl RejectionKind {
    pub const fn info(self) -> RejectionInfo {
        let (status, slug, title, retry_after_s) = match self {
            Self::BadRequest => (400, "bad-request", "The request is invalid", None),
            Self::MalformedBody => (400, "malformed-body", "The body does not match its content type", None),
            Self::InvalidEvent => (400, "invalid-event", "An event is not valid", None),
            Self::Unauthorized => (401, "unauthorized", "Valid credentials are required", None),
            Self::Forbidden => (403, "forbidden", "Permission denied", None),
            Self::LockedOut => (429, "locked-out", "Too many failed logins", Some(1)),
            Self::QuotaExceeded => (429, "quota-exceeded", "The quota is exceeded", Some(1)),
            // The device's idle connections are closed after 1.25 times `http.header_timeout`.
            Self::TooManyConnections => (429, "too-many-connections", "The device has too many connections", Some(13)),
            Self::TooManyLogins => (503, "too-many-logins", "Too many concurrent logins", Some(5)),
            Self::SubjectMismatch => {
                (400, "subject-mismatch", "An event's subject differs from the device in the path", None)
            }
            Self::MixedLanes => (400, "mixed-lanes", "The events belong to more than one lane", None),
            Self::NotFound => (404, "not-found", "The resource was not found", None),
            Self::MethodNotAllowed => (405, "method-not-allowed", "The method is not allowed for this path", None),
            Self::BodyTimeout => (408, "body-timeout", "The body did not arrive in time", None),
            Self::BodyTooLarge => (413, "body-too-large", "The body is too large", None),
            Self::InflatedTooLarge => (413, "inflated-too-large", "The body is too large once decompressed", None),
            Self::TooManyEvents => (413, "too-many-events", "Too many events in one request", None),
            Self::EventTooLarge => (413, "event-too-large", "An event is too large", None),
            Self::UnsupportedMediaType => (415, "unsupported-media-type", "The content type is not supported", None),
            Self::UnsupportedEncoding => (415, "unsupported-encoding", "The content encoding is not supported", None),
            Self::IdConflict => (409, "id-conflict", "Another command has this id", None),
            Self::CommandFinished => (409, "command-over", "The command has already finished", None),
            Self::ReadOnlyDevice => (409, "read-only-device", "The gateway only reads this device", None),
            Self::PreconditionFailed => (412, "precondition-failed", "The request's precondition failed", None),
            Self::CommandTooLarge => (413, "command-too-large", "The command or configuration is too large", None),
            // An offline device needs at least minutes to reconnect and respond.
            Self::TooManyCommands => (429, "too-many-commands", "The device's command queue is full", Some(60)),
            Self::CommandsFull => (507, "commands-full", "The command storage of the gateway is full", None),
            Self::EtagMismatch => (409, "etag-mismatch", "The ETag does not match the stored value", None),
            Self::ValueTooLarge => (413, "value-too-large", "The value is too large", None),
            Self::StateFull => (507, "state-full", "The state store is full", None),
            Self::TooManyListeners => {
                (503, "too-many-listeners", "Too many clients are waiting for commands", Some(30))
            }
            // A commit takes milliseconds, so the write queue drains well within a second.
            Self::Busy => (429, "busy", "Too many events are waiting for the disk", Some(1)),
            Self::MemoryFull => (503, "memory-full", "The memory for request bodies is exhausted", Some(1)),
            // Space is freed only when the uplink catches up or an operator intervenes, which takes more than a few
            // seconds.
            Self::OutboxFull => (503, "outbox-full", "The outbox is full", Some(30)),
            Self::DiskFailed => (503, "disk-failed", "The disk failed", Some(5)),
            Self::DiskSlow => (503, "disk-slow", "The disk write timed out", Some(5)),
            // A restart takes a few seconds.
            Self::ShuttingDown => (503, "shutting-down", "The gateway is shutting down", Some(5)),
            Self::NotReady => (503, "not-ready", "The gateway is not ready to accept events", Some(5)),
            Self::NotSupported => (501, "not-supported", "The gateway does not support this call", None),
            Self::Internal => (500, "internal", "Internal error in the gateway", None),
        };
        RejectionInfo { status, slug, title, retry_after_s }
    }

    /// Returns the limit that the HTTP server reports for this kind, unless the rejection names another.
    const fn limit(self) -> Option<Limit> {
        Some(match self {
            Self::BodyTimeout => Limit::HttpBodyTime,
            Self::BodyTooLarge => Limit::HttpBody,
            Self::InflatedTooLarge => Limit::HttpInflated,
            Self::TooManyEvents => Limit::HttpBatch,
            Self::EventTooLarge => Limit::EventSize,
            Self::CommandTooLarge => Limit::CommandSize,
            Self::TooManyCommands => Limit::WaitingCommands,
            Self::CommandsFull => Limit::CommandBytes,
            Self::ValueTooLarge => Limit::StateValue,
            Self::StateFull => Limit::StateBytes,
            Self::TooManyListeners => Limit::CommandListeners,
            Self::Busy => Limit::DiskQueue,
            Self::MemoryFull => Limit::HttpMemory,
            Self::OutboxFull => Limit::OutboxSpace,
            // The authenticator reports these, for all protocols.
            Self::LockedOut | Self::QuotaExceeded | Self::TooManyConnections | Self::TooManyLogins => return None,
            Self::BadRequest
            | Self::MalformedBody
            | Self::InvalidEvent
            | Self::Unauthorized
            | Self::Forbidden
            | Self::SubjectMismatch
            | Self::MixedLanes
            | Self::NotFound
            | Self::MethodNotAllowed
            | Self::UnsupportedMediaType
            | Self::UnsupportedEncoding
            | Self::IdConflict
            | Self::CommandFinished
            | Self::ReadOnlyDevice
            | Self::PreconditionFailed
            | Self::EtagMismatch
            | Self::DiskFailed
            | Self::DiskSlow
            | Self::ShuttingDown
            | Self::NotReady
            | Self::NotSupported
            | Self::Internal => return None,
        })
    }
}

/// Position of the invalid item within a request body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ItemPosition {
    /// Zero-based index into a JSON array.
    Index(usize),
    /// One-based line number in an NDJSON or CSV body.
    Line(usize),
}

impl std::fmt::Display for ItemPosition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Index(i) => write!(f, "event {i}"),
            Self::Line(n) => write!(f, "line {n}"),
        }
    }
}

/// The error for a rejected request. Nothing from the request is stored, unless `kind` documents otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct Rejection {
    pub kind: RejectionKind,
    /// The event that caused the rejection, if the request has several.
    pub position: Option<ItemPosition>,
    /// Message for the sender that describes the problem and the remedy.
    pub detail: Cow<'static, str>,
    /// Overrides the default `Retry-After` of `kind`, in seconds.
    pub retry_after_s: Option<u64>,
    /// The limit to report to the operator.
    pub limit: Option<Limit>,
}

impl Rejection {
    pub fn new(kind: RejectionKind, detail: impl Into<Cow<'static, str>>) -> Self {
        Self { kind, position: None, detail: detail.into(), retry_after_s: None, limit: kind.limit() }
    }

    /// Names the limit that was reached, if it is not the usual one for this kind.
    #[must_use]
    pub fn for_limit(self, limit: Limit) -> Self {
        Self { limit: Some(limit), ..self }
    }

    /// Sets the retry delay to `wait`, rounded up to whole seconds.
    #[must_use]
    pub fn with_retry_after(self, wait: Option<Duration>) -> Self {
        let seconds = wait.map(|wait| (wait.as_secs() + u64::from(wait.subsec_nanos() > 0)).max(1));
        Self { retry_after_s: seconds.or(self.retry_after_s), ..self }
    }

    /// Attributes the rejection to one event, and prefixes the message with that event's position.
    #[must_use]
    pub fn at(self, place: Option<ItemPosition>) -> Self {
        match place {
            None => self,
            Some(place) => Self { position: Some(place), detail: format!("{place}: {}", self.detail).into(), ..self },
        }
    }
}

impl From<AppendError> for Rejection {
    fn from(e: AppendError) -> Self {
        match &e {
            AppendError::Full { .. } | AppendError::OverShare { .. } => {
                Self::new(RejectionKind::OutboxFull, format!("{e}; nothing was stored, retry later"))
            }
            AppendError::Busy { .. } => {
                Self::new(RejectionKind::Busy, format!("{e}; nothing was stored, retry shortly"))
            }
            AppendError::TooLarge { .. } => {
                Self::new(RejectionKind::EventTooLarge, format!("{e}; split the event, or raise outbox.max_event"))
            }
            AppendError::Disk { .. } => Self::new(
                RejectionKind::DiskFailed,
                format!("{e}; the events are not acknowledged, send them again with the same ids"),
            ),
            AppendError::Closed => {
                Self::new(RejectionKind::ShuttingDown, format!("{e}; retry after the gateway has restarted"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use strum::VariantArray as _;

    use super::*;
    use std::collections::HashSet;

    #[test]
    fn every_request_rejection_kind_has_unique_name_and_http_error_status() {
        let slugs: HashSet<_> = RejectionKind::VARIANTS.iter().map(|k| k.info().slug).collect();
        assert_eq!(slugs.len(), RejectionKind::VARIANTS.len());
        assert!(RejectionKind::VARIANTS.iter().all(|k| (400..600).contains(&k.info().status)));
    }

    #[test]
    fn retryable_rejections_have_retry_after() {
        for &kind in RejectionKind::VARIANTS {
            let facts = kind.info();
            assert_eq!(matches!(facts.status, 429 | 503), facts.retry_after_s.is_some(), "{}", facts.slug);
        }
    }

    #[test]
    fn event_rejection_message_starts_with_the_offending_line_number() {
        let refusal = Rejection::new(RejectionKind::InvalidEvent, "no id").at(Some(ItemPosition::Line(3)));
        assert_eq!(refusal.to_string(), "line 3: no id");
        assert_eq!(refusal.clone().at(None), refusal);
    }

    #[test]
    fn every_append_error_maps_to_an_http_status() {
        let lane = || "telemetry".to_owned();
        let status = |e: AppendError| Rejection::from(e).kind.info().status;
        assert_eq!(status(AppendError::Full { lane: lane(), reason: "disk".into() }), 503);
        assert_eq!(status(AppendError::OverShare { lane: lane(), reason: "sensor-1".into() }), 503);
        assert_eq!(status(AppendError::Busy { lane: lane() }), 429);
        assert_eq!(status(AppendError::TooLarge { index: 0, bytes: 2, max: 1 }), 413);
        assert_eq!(status(AppendError::Disk { lane: lane(), reason: "EIO".into() }), 503);
        assert_eq!(status(AppendError::Closed), 503);
    }
}
