//! Waits until a message that this process wrote to a topic has been read back from it.

use std::time::Duration;

use tokio::sync::oneshot;

use super::writer::WriteError;

/// Time limit for reading back a message after it was written. A reader that has just lost its connection needs
/// several seconds.
pub const READ_BACK_MAX: Duration = Duration::from_secs(20);

/// Returns the result that the topic's reader sends to `receiver` when it reads the written message.
///
/// Also waits after a write with an unknown outcome, because the message may be stored. After [`READ_BACK_MAX`], fails
/// with the write's error, or with `not_read_back` if the write succeeded.
pub async fn read_back<T, E: From<WriteError>>(
    written: Result<(), WriteError>,
    receiver: oneshot::Receiver<T>,
    not_read_back: E,
) -> Result<T, E> {
    if let Err(e @ WriteError::NotStored { .. }) = written {
        return Err(e.into());
    }
    match tokio::time::timeout(READ_BACK_MAX, receiver).await {
        Ok(Ok(result)) => Ok(result),
        _ => Err(written.err().map_or(not_read_back, E::from)),
    }
}
