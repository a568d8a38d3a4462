//! The common parts of the commands that change the fleet's tables, labels, rules and receivers.

use std::path::Path;

use crate::terminal::error::CliError;
use crate::terminal::files;

/// Maximum size of a file. It fits the most that the cloud takes, with comments.
const FILE_BYTES_MAX: usize = 4 << 20;

pub fn read_file(path: &Path) -> Result<String, CliError> {
    String::from_utf8(files::read(path, FILE_BYTES_MAX)?.to_vec())
        .map_err(|_| CliError::usage(format!("{} is not UTF-8; save it as UTF-8 text", path.display())))
}

/// Returns a line with `-` for each item that goes, and a line with `+` for each that comes.
pub fn differences<T: PartialEq>(old: &[T], new: &[T], describe: impl Fn(&T) -> String) -> Vec<String> {
    let mut lines = Vec::new();
    for (sign, items, others) in [('-', old, new), ('+', new, old)] {
        let only_here = items.iter().filter(|item| !others.contains(item));
        lines.extend(only_here.map(|item| format!("{sign} {}\n", describe(item))));
    }
    lines
}

/// Fails if applying `file` would change or remove something.
pub fn refuse_unasked_removal(file: &str, differences: &[String]) -> Result<(), CliError> {
    if differences.iter().any(|line| line.starts_with('-')) {
        return Err(CliError::usage(format!(
            "{file} lacks the lines marked with -, which another operator may have set, so nothing was changed; add \
             them to the file, or pass --yes"
        )));
    }
    Ok(())
}
