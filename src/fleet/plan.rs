//! The plan of a rollout: its waves and failure thresholds. `[pure]`

use serde::{Deserialize, Serialize};

use crate::gates::Gates;

/// A share of gateways or events, in parts per million.
pub type Ppm = u32;

/// 100 % in parts per million.
pub const ALL_PPM: Ppm = 1_000_000;

pub const WAVES_MAX: usize = 16;

/// Maximum soak time of a rollout stage, in milliseconds (30 days). The stage must stay healthy for its soak time
/// before the next one starts.
pub const SOAK_MS_MAX: u64 = 30 * 24 * 3_600_000;

/// One stage of a rollout, which extends it to a larger share of the gateways.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Wave {
    /// Cumulative share of the rollout's gateways, including those of earlier waves.
    pub share_ppm: Ppm,
    /// How long the wave must stay healthy before the next one starts, in milliseconds.
    pub soak_ms: u64,
    /// Whether an operator must approve this wave before it starts.
    pub approval: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum OnFailure {
    /// Revert every gateway that received the rollout.
    Abort,
    /// Stop updating further gateways until an operator resumes or aborts the rollout.
    Pause,
}

/// The waves of a rollout and its thresholds for success and failure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RolloutPlan {
    /// The waves in order. The last one must cover all gateways.
    pub waves: Vec<Wave>,
    /// Maximum number of gateways that may fail before `on_failure` applies.
    pub failures_max: u32,
    /// Maximum share of failed gateways among those that received the rollout.
    pub failures_share_max_ppm: Ppm,
    /// Minimum share of the updated gateways that must report success. Gateways that have been offline for a long time
    /// are not counted. At least one must succeed.
    pub successes_share_min_ppm: Ppm,
    /// The action to take when either failure limit is exceeded.
    pub on_failure: OnFailure,
    /// Whether each rollout stage waits for a result from every gateway, even after enough have succeeded.
    ///
    /// Gateways that have been offline for a long time are ignored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wait_for_all: bool,
    /// Quality limits, such as error rate and latency, that a new model must meet on a gateway. Applies only to models
    /// that score events.
    #[serde(default, skip_serializing_if = "Gates::is_empty")]
    pub gates: Gates,
}

impl Default for RolloutPlan {
    /// Returns a plan that rolls out to 1, 10, 50 and 100 % of the gateways, observing each stage for ten minutes.
    ///
    /// At most 5 % of the gateways, and no more than 100, may fail. At least 90 % must succeed.
    fn default() -> Self {
        let wave = |share_ppm| Wave { share_ppm, soak_ms: 600_000, approval: false };
        Self {
            waves: [10_000, 100_000, 500_000, ALL_PPM].map(wave).to_vec(),
            failures_max: 100,
            failures_share_max_ppm: 50_000,
            successes_share_min_ppm: 900_000,
            on_failure: OnFailure::Abort,
            wait_for_all: false,
            gates: Gates::default(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("a rollout must have 1 to {WAVES_MAX} waves, not {0}")]
    Waves(usize),
    #[error("rollout wave {0} must be larger than the one before it (each wave is a cumulative share of the gateways)")]
    Order(usize),
    #[error("a rollout's last wave must cover all gateways (share_ppm = {ALL_PPM})")]
    Last,
    #[error("a ratio in the rollout plan must be at most {ALL_PPM} parts per million (100%), not {0}")]
    Share(Ppm),
    #[error("the soak time (observation period) of a rollout wave must be at most {SOAK_MS_MAX} ms, not {0}")]
    Soak(u64),
}

impl RolloutPlan {
    pub fn check(&self) -> Result<(), PlanError> {
        if self.waves.is_empty() || self.waves.len() > WAVES_MAX {
            return Err(PlanError::Waves(self.waves.len()));
        }
        for share in [self.failures_share_max_ppm, self.successes_share_min_ppm].into_iter().chain(self.gates.shares())
        {
            if share > ALL_PPM {
                return Err(PlanError::Share(share));
            }
        }
        let mut before = 0;
        for (i, wave) in self.waves.iter().enumerate() {
            if wave.share_ppm <= before {
                return Err(PlanError::Order(i));
            }
            if wave.soak_ms > SOAK_MS_MAX {
                return Err(PlanError::Soak(wave.soak_ms));
            }
            before = wave.share_ppm;
        }
        if before == ALL_PPM { Ok(()) } else { Err(PlanError::Last) }
    }
}

/// Returns `share` (in ppm) of `n`, rounded up.
pub fn share_of(share: Ppm, n: usize) -> usize {
    let whole = u64::try_from(n).unwrap_or(u64::MAX).saturating_mul(share.into());
    usize::try_from(whole.div_ceil(ALL_PPM.into())).unwrap_or(usize::MAX)
}
