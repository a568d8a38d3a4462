//! Tests hostile MQTT clients: corrupt bytes, partial packets, slow writes, floods and abrupt closes. Nothing may
//! panic, memory must stay within limits, and a well-behaved client must be served.

mod bystander;
mod floods;
mod fuzz;
mod gateway;
mod slow;
