//! Validates the files that `[identity]` refers to.

use tidegate_common::observe::diagnosis::Diagnosis;
use tidegate_config::EdgeConfig;
use tidegate_identity::{Keys, devices_file};

/// Errors and warnings about the files that `[identity]` refers to.
pub struct FileProblems {
    /// One error message per invalid file, such as a key or certificate.
    ///
    /// Clients that depend on an invalid file are denied. A running gateway keeps the file's previous version.
    pub errors: Vec<String>,
    /// Files that are valid but probably not what the operator intended.
    pub warnings: Vec<Diagnosis>,
}

/// Loads and validates the files that `[identity]` refers to.
pub fn check_identity_files(config: &EdgeConfig) -> FileProblems {
    let identity = &config.identity;
    let mut files = FileProblems { errors: Vec::new(), warnings: Vec::new() };
    match identity.devices_file.as_deref().map(devices_file::load) {
        Some(Err(e)) => files.errors.push(e.to_string()),
        Some(Ok(devices)) if devices.is_empty() && identity.jwt_key_file.is_none() => {
            files
                .warnings
                .push(Diagnosis::new("identity.devices_file lists no devices yet", "run `tidegate devices add NAME`"));
        }
        Some(Ok(_)) | None => {}
    }
    if let Some(path) = &identity.jwt_key_file {
        files.errors.extend(Keys::load(path, identity).err().map(|e| e.to_string()));
    }
    files
}
