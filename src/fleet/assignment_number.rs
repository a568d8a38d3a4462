//! Assignment numbers, which put a gateway's assignments in order. `[pure]`

use std::fmt;

use serde::{Deserialize, Serialize};

/// The remedy for every number that a gateway rejects as too low.
pub const NEW_EPOCH: &str = "start a new epoch with \"tidegate keys rotate controller\"";

/// The remedy once that epoch has begun.
pub const REPLACE_UNKNOWN: &str = "push a document or change a device to replace it";

/// A sequence number on each configuration that the cloud sends to a gateway, so that the gateway can reject old or
/// replayed ones.
///
/// Numbers are compared by the trust bundle's epoch, then by counter. Only a root key starts a new epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct AssignmentNumber {
    /// The generation of the counter. An operator increments it to restart the counter, for example after a signing
    /// key is stolen.
    ///
    /// Changing the epoch requires the root key. Omitted when 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub epoch: u64,
    /// A counter that increases each time the cloud assigns the gateway a configuration or models. 0 means that nothing
    /// has been assigned yet.
    #[serde(rename = "number")]
    pub n: u64,
}

impl AssignmentNumber {
    pub const fn new(epoch: u64, n: u64) -> Self {
        Self { epoch, n }
    }

    /// Returns this sequence number with its counter reduced by one, stopping at 0.
    ///
    /// A gateway that resets its replay protection to the result can accept `self` again.
    pub const fn previous(self) -> Self {
        Self { n: self.n.saturating_sub(1), ..self }
    }

    pub const fn is_none(self) -> bool {
        self.epoch == 0 && self.n == 0
    }
}

impl From<u64> for AssignmentNumber {
    fn from(n: u64) -> Self {
        Self::new(0, n)
    }
}

impl fmt::Display for AssignmentNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.epoch {
            0 => write!(f, "{}", self.n),
            epoch => write!(f, "{} of epoch {epoch}", self.n),
        }
    }
}

#[allow(clippy::trivially_copy_pass_by_ref)] // serde passes a reference
pub fn is_zero(n: &u64) -> bool {
    *n == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignment_numbers_sort_by_epoch_before_counter() {
        assert!(
            AssignmentNumber::new(1, 1) > AssignmentNumber::new(0, u64::MAX)
                && AssignmentNumber::new(1, 2) > AssignmentNumber::new(1, 1)
        );
        assert!(
            AssignmentNumber::new(1, 1).previous() > AssignmentNumber::new(0, u64::MAX)
                && AssignmentNumber::default().is_none()
        );
        let text = |number: AssignmentNumber| serde_json::to_string(&number).unwrap();
        assert_eq!(
            (text(7.into()).as_str(), AssignmentNumber::new(2, 7).to_string().as_str()),
            (r#"{"number":7}"#, "7 of epoch 2")
        );
        for number in [AssignmentNumber::from(7), AssignmentNumber::new(2, 7)] {
            assert_eq!(serde_json::from_str::<AssignmentNumber>(&text(number)).unwrap(), number);
        }
    }
}
