//! Tests rollouts with random histories, with two controllers that crash at every step, and at full fleet size.

mod examples;
mod histories;
mod model;
mod models;
mod of_models;
mod size;
mod world;
