//! Tests bridges against a real mosquitto: messages survive kills and cuts, and problems are reported and fixable
//! without a restart.

mod events;
mod faults;
mod full;
mod harness;
mod loops;
mod retained;
mod words;
