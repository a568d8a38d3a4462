//! Reads TOML and environment variables into typed values, and collects the problems with their places.
//!
//! `table` declares a section, `reader` reads it, and `value_types`, `names` and `urls` parse its values.

pub mod document;
pub mod env;
pub mod key_text;
pub mod names;
pub mod problem;
pub mod reader;
pub mod secret;
pub mod suggest;
pub mod table;
pub mod units;
pub mod urls;
pub mod value_error;
pub mod value_types;
