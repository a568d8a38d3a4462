//! Tests how events enter a gateway over HTTP and the Dapr API, and how their payloads are decoded.

mod bad_input;
mod dapr;
mod decoders;
mod device_commands;
mod http;
mod payloads;
mod presets;
