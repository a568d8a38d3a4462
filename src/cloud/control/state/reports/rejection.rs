//! Defines the reasons for rejecting a gateway's report. `[pure]`

use tidegate_fleet::artifact::KeyId;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum ReportRejection {
    /// The message is malformed, too large, or published under another gateway's message key.
    #[error("the message is not a valid gateway report")]
    Unreadable,
    #[error(
        "the report is not signed, because the gateway is outdated or has no disk space for its key; update the \
         gateway or check its disk"
    )]
    Unsigned,
    #[error("the report's signature is invalid: it was forged or corrupted in transit")]
    Forged,
    #[error(
        "the report is signed by key {key}, with which this gateway has not joined; if the gateway's disk was \
         replaced, run \"tidegate gateways replace GATEWAY\" (otherwise someone may be impersonating the gateway)"
    )]
    #[strum(serialize = "stranger")]
    KeyConflict { key: KeyId },
    #[error("the gateway or its key was revoked, replaced or removed; check the permissions of its role in the broker")]
    Revoked,
    #[error(
        "the gateway has not joined, or waits for approval; run \"tidegate join\" on it, or see \"tidegate gateways \
         list\""
    )]
    NotJoined,
    #[error(
        "the gateway reports configuration number {number}, but this server has issued none above {index}; the report \
         is forged, the rollout log was recreated, or the gateway belongs to another server"
    )]
    Ahead {
        /// Serial number of the update that the gateway's report refers to.
        number: u64,
        /// Length of the rollout log, which is also the highest serial number that an update can have.
        index: u64,
    },
}

impl ReportRejection {
    /// All values of [`Self::code`], for initializing the metric labels.
    pub const CODES: [&str; 7] = ["unreadable", "unsigned", "forged", "stranger", "revoked", "not-joined", "ahead"];

    /// Returns the machine-readable reason, used as a metric label.
    pub fn code(&self) -> &'static str {
        self.into()
    }
}
