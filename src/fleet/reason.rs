//! Reason codes that a gateway reports when it rejects or reverts a configuration. `[pure]`

/// The order of the variants gives their numeric codes on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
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
    /// Returns the machine-readable code used in reports.
    pub fn code(self) -> &'static str {
        self.into()
    }
}
