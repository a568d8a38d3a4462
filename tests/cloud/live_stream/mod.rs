//! The cloud's live stream and its replays, against a real broker.

pub mod client;
mod many_subscribers;
mod replays;
mod subscribers;
