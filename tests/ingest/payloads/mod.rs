//! Tests that data, times and keys arrive as their senders meant them, from devices and from Pulsar's own clients.

mod gateway;
mod producers;
mod sinks;
