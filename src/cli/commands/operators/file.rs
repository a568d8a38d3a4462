//! Changes the entries of the cloud's operators file.

use std::io;
use std::path::Path;

use crate::credentials::operators;
use crate::terminal::error::CliError;
use crate::terminal::files::replace;
use tidegate_api::operators::Operator;
use tidegate_common::sys::{files, random};
use tidegate_fleet::join::SharedSecret;
use tidegate_storage::service_user;

/// Adds an operator, and returns the token.
pub fn add(file: &Path, operator: &Operator) -> Result<String, CliError> {
    let token = SharedSecret::new(random::bytes()).reveal();
    edit(file, |text| operators::add(text, &operator.name, operator.role.text(), &token))?;
    Ok(token)
}

pub fn remove(file: &Path, name: &str) -> Result<(), CliError> {
    edit(file, |text| operators::remove(text, name))
}

fn edit(file: &Path, change: impl FnOnce(&str) -> Result<String, operators::EditError>) -> Result<(), CliError> {
    let _lock = files::lock_dir(&file.with_file_name(".")).map_err(|e| CliError::cannot_write(file, &e))?;
    let text = match service_user::open(file).and_then(io::read_to_string) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => String::new(),
        text => text.map_err(|e| CliError::cannot_read(file, &e))?,
    };
    let new = change(&text).map_err(|reason| CliError::usage(format!("{}: {reason}", file.display())))?;
    replace(file, new.as_bytes(), 0o640)
}
