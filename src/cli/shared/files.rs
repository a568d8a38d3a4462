//! Reads the files that a command's options name, and writes its output file.

use std::path::Path;

use zeroize::Zeroizing;

use super::error::CliError;
use tidegate_common::sys::files;
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::artifact::keys::SECRET_KEY_FILE_BYTES_MAX;

pub fn read(path: &Path, bytes_max: usize) -> Result<Zeroizing<Vec<u8>>, CliError> {
    let mut bytes = Zeroizing::new(Vec::new());
    files::read_secret_into(path, bytes_max, &mut bytes).map_err(|e| CliError::cannot_read(path, &e))?;
    if bytes.len() > bytes_max {
        return Err(CliError::usage(format!("{} is larger than the limit of {bytes_max} bytes", path.display())));
    }
    Ok(bytes)
}

pub fn secret_key(path: &Path) -> Result<SecretKey, CliError> {
    let pem = read(path, SECRET_KEY_FILE_BYTES_MAX)?;
    SecretKey::from_pem(&pem).map_err(|e| CliError::usage(format!("{}: {e}", path.display())))
}

/// Writes `json` to the file `out`, or to stdout if `out` is `None`. Returns the text for the caller to print.
///
/// `note` is a status line for the operator.
pub fn write_output(json: &str, out: Option<&Path>, note: &str) -> Result<String, CliError> {
    let Some(path) = out else {
        eprintln!("{note}");
        return Ok(format!("{json}\n"));
    };
    files::replace(path, format!("{json}\n").as_bytes()).map_err(|e| CliError::cannot_write(path, &e))?;
    Ok(format!("{}: {note}\n", path.display()))
}
