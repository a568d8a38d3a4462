//! Finds the gateway or server that is installed on this machine: its configuration, data, user and address.

pub mod config_file;
pub mod data_dir;
pub mod effective_config;
pub mod embedded;
pub mod endpoint;
#[cfg(feature = "cloud")]
pub mod fleet_state;
pub mod identity_files;
pub mod installed;
pub mod outage;
pub mod service;
pub mod standalone_files;
pub mod target;
pub mod traffic;
