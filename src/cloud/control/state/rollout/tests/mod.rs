//! Tests rollouts with random histories, with two controllers that crash at every step, and at full fleet size.

mod conflicts;
mod examples;
mod format;
mod histories;
mod model_rollouts;
mod reference;
mod reference_assignments;
mod scale;
mod world;
