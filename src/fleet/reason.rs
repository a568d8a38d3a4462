//! Reason codes that a gateway reports when it rejects or reverts a configuration. `[pure]`

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigFailureReason {
    /// The gateway could not connect to Pulsar in time while trying out the new configuration.
    NotConnected,
    /// The gateway connected to Pulsar with the new configuration, but its test event was not confirmed in time.
    NotAcknowledged,
    /// The health command did not succeed in time.
    Unhealthy,
    NotApplied,
    /// The process restarted too often while trying out the new configuration.
    TooManyStarts,
    /// The file that stores the configuration is damaged or missing.
    SlotDamaged,
    /// The configuration could not be written to disk.
    NotStored,
    /// The configuration is not valid on this gateway.
    Invalid,
    /// The new configuration could not be tested, because the link was down during too many attempts.
    LinkUnsteady,
    /// The state file that records which configuration is in effect was damaged or lost.
    RecordDamaged,
    /// The configuration worked at first, but the gateway has since been unable to reach Pulsar for a long time.
    LinkLost,
}

impl ConfigFailureReason {
    /// All reasons, in the order of their numeric codes on disk.
    pub const ALL: [Self; 11] = [
        Self::NotConnected,
        Self::NotAcknowledged,
        Self::Unhealthy,
        Self::NotApplied,
        Self::TooManyStarts,
        Self::SlotDamaged,
        Self::NotStored,
        Self::Invalid,
        Self::LinkUnsteady,
        Self::RecordDamaged,
        Self::LinkLost,
    ];

    /// Returns the machine-readable code used in reports.
    pub fn code(self) -> &'static str {
        match self {
            Self::NotConnected => "not-connected",
            Self::NotAcknowledged => "not-acknowledged",
            Self::Unhealthy => "unhealthy",
            Self::NotApplied => "not-applied",
            Self::TooManyStarts => "too-many-starts",
            Self::SlotDamaged => "slot-damaged",
            Self::NotStored => "not-stored",
            Self::Invalid => "invalid",
            Self::LinkUnsteady => "link-unsteady",
            Self::RecordDamaged => "record-damaged",
            Self::LinkLost => "link-lost",
        }
    }
}
