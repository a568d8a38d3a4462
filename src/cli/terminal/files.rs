//! Reads the files that a command's options name, and writes its output files.

use std::path::Path;

use zeroize::Zeroizing;

use super::error::CliError;
use tidegate_common::sys::files;
use tidegate_fleet::inputs::ModelInputs;
use tidegate_fleet::manifest::MANIFEST_BYTES_MAX;
use tidegate_storage::service_user;

pub fn read(path: &Path, bytes_max: usize) -> Result<Zeroizing<Vec<u8>>, CliError> {
    let mut bytes = Zeroizing::new(Vec::new());
    files::read_secret_into(path, bytes_max, &mut bytes).map_err(|e| CliError::cannot_read(path, &e))?;
    if bytes.len() > bytes_max {
        return Err(CliError::usage(format!("{} is larger than the limit of {bytes_max} bytes", path.display())));
    }
    Ok(bytes)
}

/// Atomically replaces a file. A new file gets `mode` and the owner of its directory; an existing one keeps both.
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> Result<(), CliError> {
    let _link_owner = service_user::act_as_link_owner(path).map_err(|e| CliError::cannot_write(path, &e))?;
    files::replace_private(path, bytes, mode).map_err(|e| CliError::cannot_write(path, &e))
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

/// Reads the file of `--inputs`.
pub fn model_inputs(path: &Path) -> Result<ModelInputs, CliError> {
    let invalid = |why: String| {
        CliError::usage(format!("{}: the inputs {why} (see docs/reference/inference.md)", path.display()))
    };
    let json = read(path, MANIFEST_BYTES_MAX)?;
    let inputs: ModelInputs = serde_json::from_slice(&json).map_err(|e| invalid(format!("cannot be read: {e}")))?;
    inputs.check().map_err(|error| invalid(error.to_string()))?;
    Ok(inputs)
}
