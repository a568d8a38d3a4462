//! The local token: a secret in a file that only the service user and root can read.
//!
//! If no operators are configured, this token authorizes changes. The client's address is not used as a credential,
//! because behind a local proxy every request comes from 127.0.0.1.

use std::io;
use std::path::{Path, PathBuf};

use subtle::ConstantTimeEq as _;

use crate::sys::digest::sha256;
use crate::sys::hex::to_hex;
use crate::sys::{files, random};

pub const FILE: &str = "local.token";

const MODE: u32 = 0o600;

/// Number of random bytes in a token. The file stores them as hexadecimal digits.
const TOKEN_BYTES: usize = 32;

/// Read limit for the token file, large enough for a token and a line ending.
const FILE_BYTES_MAX: u64 = 128;

/// Verifies the bearer token that the CLI on this machine reads from the data directory. Only its hash is kept in
/// memory.
#[derive(Debug, Default)]
pub struct LocalToken {
    path: PathBuf,
    /// SHA-256 of the token. `None` if the file could not be read or created, in which case no token is accepted.
    hash: Option<[u8; 32]>,
}

impl LocalToken {
    /// Reads the token from `data_dir`, creating it on the first start. Performs blocking I/O.
    pub fn load(data_dir: &Path) -> Self {
        let path = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned()).join(FILE);
        let token = read_or_create(&path).inspect_err(|error| {
            tracing::error!(
                file = %path.display(),
                %error,
                "cannot read or create the local token file; CLI commands that authenticate with it are denied until \
                 the next restart"
            );
        });
        Self { hash: token.ok().map(|token| sha256(token.as_bytes())), path }
    }

    /// Checks in constant time whether `presented` matches the token in the data directory.
    pub fn matches(&self, presented: &[u8]) -> bool {
        self.hash.is_some_and(|hash| hash.ct_eq(&sha256(presented)).into())
    }

    /// Returns a hint on where to find the token, for the response to a denied request.
    pub fn hint(&self) -> String {
        let path = self.path.display();
        match self.hash {
            Some(_) => format!(
                "send authorization: Bearer … with the token in {path}, which the tidegate CLI reads automatically \
                 on that machine"
            ),
            None => format!("there is no token in {path} (see the log for the reason)"),
        }
    }
}

/// Reads the token from `data_dir`. Returns `Ok(None)` if no process has created one there.
pub fn read(data_dir: &Path) -> io::Result<Option<String>> {
    read_file(&data_dir.join(FILE))
}

/// Reads a token file. A file corrupted by a power cut is treated as missing.
fn read_file(path: &Path) -> io::Result<Option<String>> {
    let bytes = match files::read_prefix(path, FILE_BYTES_MAX) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes?,
    };
    let token = String::from_utf8(bytes).unwrap_or_default().trim().to_owned();
    Ok((token.len() == 2 * TOKEN_BYTES && token.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(token))
}

fn read_or_create(path: &Path) -> io::Result<String> {
    if let Some(token) = read_file(path)? {
        return Ok(token);
    }
    let data_dir = path.parent().unwrap_or(Path::new("."));
    files::create_data_dir(data_dir)?;
    // Several cloud processes may share the directory and start at the same time.
    let _lock = files::lock_dir(data_dir)?;
    if let Some(token) = read_file(path)? {
        return Ok(token);
    }
    // The new file must not inherit the permissions of the corrupted one.
    files::remove_if_exists(path)?;
    let token = to_hex(&random::bytes::<TOKEN_BYTES>());
    files::replace_private(path, format!("{token}\n").as_bytes(), MODE)?;
    tracing::info!(
        file = %path.display(),
        "created the local token file, which authenticates CLI commands on this machine"
    );
    Ok(token)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn local_token_is_private_and_persists_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("new/data");
        assert_eq!(read(&data_dir).unwrap(), None);
        let first = LocalToken::load(&data_dir);
        let token = read(&data_dir).unwrap().unwrap();
        assert!(
            first.matches(token.as_bytes()) && !first.matches(b"") && !first.matches(token.to_uppercase().as_bytes())
        );
        let file = data_dir.join(FILE);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, MODE);
        assert!(LocalToken::load(&data_dir).matches(token.as_bytes()), "after a restart");
        for ruined in ["", "0000", "\0\0\0"] {
            fs::write(&file, ruined).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
            let next = LocalToken::load(&data_dir);
            assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, MODE);
            assert!(!next.matches(token.as_bytes()) && !next.matches(ruined.as_bytes()));
            assert!(next.matches(read(&data_dir).unwrap().unwrap().as_bytes()));
        }
    }

    #[test]
    fn concurrently_starting_processes_load_the_same_local_access_token() {
        let dir = tempfile::tempdir().unwrap();
        let load = || LocalToken::load(dir.path()).hash.unwrap();
        let hashes =
            std::thread::scope(|scope| [(); 8].map(|()| scope.spawn(load)).map(|thread| thread.join().unwrap()));
        assert!(hashes.iter().all(|hash| *hash == hashes[0]));
    }

    #[test]
    fn local_access_token_that_cannot_be_saved_authenticates_nobody() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let none = LocalToken::load(&file);
        assert!(!none.matches(b"") && none.hint().contains("there is no token"));
        assert!(!LocalToken::default().matches(b""));
    }
}
