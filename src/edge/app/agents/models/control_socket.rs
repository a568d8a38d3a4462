//! Unix socket through which a local operator rolls back a model. Only the owner of the model files can open it, so a
//! rollback needs neither a network nor a token.
//!
//! The request is one line, `rollback NAME`. The response is one line of JSON: `{"version":6}` or `{"error":"…"}`.

use std::fs::{self, Permissions};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::handle::{ModelRequest, RollbackError, roll_back};
use tidegate_common::sys::files;
use tidegate_fleet::manifest::{ModelName, NAME_BYTES_MAX};
use tidegate_models::store::DIR;

/// File name of the socket. It is in the models directory, under a name that no model can have.
const SOCKET_FILE: &str = "door.sock";

/// Maximum length of a request line, in bytes.
const LINE_BYTES_MAX: u64 = NAME_BYTES_MAX as u64 + 32;

/// Time limit for a client to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for the response to a rollback request. The gateway may first have to read the previous model file,
/// possibly a gigabyte from a slow SD card.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// Socket permissions: only the user that the gateway runs as may connect.
const MODE: u32 = 0o600;

/// Maximum length of a response line, in bytes.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Response {
    /// The version that is active now.
    Version(u64),
    Error(String),
}

/// The failure of [`request_rollback`].
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("cannot reach the running gateway at {}: {source}", .socket.display())]
    Unreachable { socket: PathBuf, source: io::Error },
    #[error("the gateway closed the connection before responding")]
    NoResponse,
    /// The gateway's answer, which is the text of a [`RollbackError`].
    #[error("{0}")]
    Refused(String),
}

/// Binds the Unix socket for model rollback requests, replacing a stale one. The caller must hold the lock on the model
/// store in `data_dir`.
pub(super) fn open(data_dir: &Path) -> io::Result<UnixListener> {
    let path = path(data_dir);
    files::remove_if_exists(&path)?;
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(MODE))?;
    Ok(listener)
}

/// Accepts connections and serves them one at a time.
pub(super) async fn accept_loop(listener: UnixListener, requests: mpsc::Sender<ModelRequest>) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(REQUEST_TIMEOUT).await; // out of file descriptors
            continue;
        };
        if let Err(reason) = serve(stream, &requests).await {
            tracing::debug!(%reason, "a client of the model control socket disconnected or timed out");
        }
    }
}

async fn serve(stream: UnixStream, requests: &mpsc::Sender<ModelRequest>) -> io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    timeout(REQUEST_TIMEOUT, tokio::io::BufReader::new(read.take(LINE_BYTES_MAX)).read_line(&mut line)).await??;
    let result = match line.trim_end().strip_prefix("rollback ").and_then(ModelName::parse) {
        Some(name) => roll_back(requests, name).await,
        None => Err(RollbackError::InvalidRequest),
    };
    let response = match result {
        Ok(version) => Response::Version(version),
        Err(error) => Response::Error(error.to_string()),
    };
    write.write_all(format!("{}\n", serde_json::to_string(&response)?).as_bytes()).await
}

/// Asks the gateway running on `data_dir` to roll back a model, and returns the version that is now active. Blocks.
pub fn request_rollback(data_dir: &Path, name: &ModelName) -> Result<u64, RequestError> {
    let socket = path(data_dir);
    let line = exchange(&socket, name).map_err(|source| RequestError::Unreachable { socket, source })?;
    match serde_json::from_str(&line) {
        Ok(Response::Version(version)) => Ok(version),
        Ok(Response::Error(message)) => Err(RequestError::Refused(message)),
        Err(_) => Err(RequestError::NoResponse),
    }
}

/// Sends the request, and returns the response line.
fn exchange(socket: &Path, name: &ModelName) -> io::Result<String> {
    let mut stream = net::UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(format!("rollback {name}\n").as_bytes())?;
    let mut line = String::new();
    BufReader::new(stream.take(RESPONSE_BYTES_MAX)).read_line(&mut line)?;
    Ok(line)
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(DIR).join(SOCKET_FILE)
}
