//! Tests third-party MQTT clients against the real binary: publish, subscribe, offline sessions, wills and denied
//! logins. Every acknowledged message must be in the outbox.

mod conventions;
mod harness;
mod interoperability;
mod mosquitto;
mod mqttjs;
mod paho;
mod properties;
mod rumqtt;
