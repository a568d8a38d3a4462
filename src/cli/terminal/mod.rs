//! A command's contact with its user: options, the files that they name, output, errors and Ctrl-C.

pub mod args;
pub mod error;
pub mod files;
pub mod interrupt;
pub mod output;
pub mod progress;
pub mod table;
pub mod text;
