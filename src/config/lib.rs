//! Tidegate's configuration: sections, defaults, units, and validation with file and line numbers.
//!
//! [`edge`] and [`cloud`] each define their keys in tables. The structs, the parser (`reader` and `value_types`), the
//! environment variables and the files `config/*.toml` (`generate`) are all derived from these tables. Checks that
//! involve several keys are in `edge_rules`, `device_rules`, `cloud_rules` and `rules`. `load` runs these steps.

mod changes;
pub mod cloud;
mod cloud_rules;
mod confinement;
mod device_rules;
mod devices;
pub mod diff;
mod document;
pub mod edge;
mod edge_rules;
pub mod env;
pub mod filter;
pub mod generate;
pub mod history;
pub mod inference;
pub mod joined;
pub mod key_text;
pub mod layers;
mod link;
mod load;
mod local_config;
pub mod log;
pub mod modbus;
pub mod mode;
pub mod models;
mod names;
pub mod overlay;
mod presets;
pub mod problem;
mod profile;
mod proxy;
mod reader;
mod rules;
pub mod secret;
pub mod series;
mod standby;
mod state;
mod suggest;
mod table;
pub mod trace;
pub mod units;
mod urls;
mod value_types;

pub use changes::Changes;
pub use cloud::CloudConfig;
pub use document::CONFIG_DIR;
pub use edge::EdgeConfig;
pub use env::{Env, PASSPHRASE_VARIABLE};
pub use local_config::LocalConfig;
pub use mode::Mode;
pub use names::{gateway_name, to_gateway_name};
pub use problem::{ConfigErrors, Warning};
pub use urls::local_url;

#[cfg(test)]
mod tests;
