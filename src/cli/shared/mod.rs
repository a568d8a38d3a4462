//! What commands share: clients, options, errors and output. Nothing here imports a command.

pub mod args;
pub mod cloud_client;
pub mod data_dir;
pub mod effective_config;
pub mod embedded;
pub mod endpoint;
pub mod error;
pub mod files;
pub mod gateway_client;
pub mod http_agent;
pub mod identity_files;
pub mod installed;
pub mod interrupt;
pub mod local_process;
pub mod node_state;
pub mod rollout;
#[cfg(feature = "cloud")]
pub mod server;
pub mod service;
pub mod standalone_files;
pub mod table;
pub mod target;
pub mod terminal;
pub mod text;
