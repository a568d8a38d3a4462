//! Tests the gateway's MQTT broker and its bridges.

mod bridge;
mod clients;
mod device_commands;
mod hostile;
mod kill_nine;
mod listener;
mod packet_fuzz;
