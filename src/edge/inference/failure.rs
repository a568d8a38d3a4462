//! Reasons why an event is stored without a score. [pure]

use super::features::FeatureError;

/// Reason why an event was not scored, exported as the `reason` metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ScoreError {
    /// The model's input could not be extracted from the event data.
    Features(FeatureError),
    /// The model returned an error or panicked.
    Model,
    /// The score is NaN or infinite.
    NotFinite,
    /// The score was not ready within `latency_max`.
    Late,
    /// The model's queue is full.
    Busy,
    /// The circuit breaker is open because the model was too slow.
    CircuitOpen,
    /// No model version is installed, or it failed to load.
    NoModel,
    /// Adding the score attributes would exceed the event's size or attribute limit.
    EventFull,
}

impl ScoreError {
    /// Returns the value of the `reason` metric label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Features(FeatureError::TooLarge) => "too-large",
            Self::Features(FeatureError::NotJson) => "not-json",
            Self::Features(FeatureError::Missing) => "missing-field",
            Self::Features(FeatureError::WrongType) => "wrong-type",
            Self::Features(FeatureError::OutOfRange) => "out-of-range",
            Self::Model => "model",
            Self::NotFinite => "not-finite",
            Self::Late => "late",
            Self::Busy => "busy",
            Self::CircuitOpen => "resting",
            Self::NoModel => "no-model",
            Self::EventFull => "no-room",
        }
    }
}
