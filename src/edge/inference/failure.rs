//! Reasons why an event is stored without a score. [pure]

use super::fields::Unmapped;

/// Reason why an event was not scored, exported as the `reason` metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Failure {
    /// The model's input could not be extracted from the event data.
    Unmapped(Unmapped),
    /// The model returned an error or panicked.
    Model,
    /// The score is NaN or infinite.
    NotFinite,
    /// The score was not ready within `latency_max`.
    Late,
    /// The model's queue is full.
    Busy,
    /// The circuit breaker is open because the model was too slow.
    Resting,
    /// No model version is installed, or it failed to load.
    NoModel,
    /// Adding the score attributes would exceed the event's size or attribute limit.
    NoRoom,
}

impl Failure {
    /// Returns the value of the `reason` metric label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unmapped(Unmapped::TooLarge) => "too-large",
            Self::Unmapped(Unmapped::NotJson) => "not-json",
            Self::Unmapped(Unmapped::Missing) => "missing-field",
            Self::Unmapped(Unmapped::WrongType) => "wrong-type",
            Self::Unmapped(Unmapped::OutOfRange) => "out-of-range",
            Self::Model => "model",
            Self::NotFinite => "not-finite",
            Self::Late => "late",
            Self::Busy => "busy",
            Self::Resting => "resting",
            Self::NoModel => "no-model",
            Self::NoRoom => "no-room",
        }
    }
}
