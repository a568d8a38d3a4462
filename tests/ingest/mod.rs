//! Tests how events enter a gateway over HTTP, the Dapr API and Modbus, and how their payloads are decoded.

mod bad_input;
mod dapr;
mod decoders;
mod device_commands;
mod event_ids;
mod http;
mod modbus;
mod names;
mod payloads;
mod presets;
mod third_parties;
