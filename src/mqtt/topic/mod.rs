//! Topic names and filters (MQTT 5.0 §4.7, 3.1.1 §4.7), and the indexes that match topics to subscriptions and filters
//! to retained messages. `[pure]`

pub mod retained;
pub mod subscriptions;
#[cfg(test)]
mod tests;

pub use filter::Filter;
pub use tidegate_common::event::topic as filter;
