//! Reads TOML and environment variables into typed values, and collects the problems with their places.
//!
//! `table` declares a section, `reader` reads it, and `value_types`, `names` and `urls` parse its values.

pub(crate) mod document;
pub(crate) mod env;
pub mod key_text;
pub(crate) mod names;
pub mod problem;
pub(crate) mod reader;
pub mod secret;
pub(crate) mod suggest;
pub(crate) mod table;
pub mod units;
pub(crate) mod urls;
pub(crate) mod value_error;
pub(crate) mod value_types;
