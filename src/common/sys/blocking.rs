//! Runs blocking work, such as file I/O, off the threads of the runtime.

use tokio::task::JoinError;

/// The failure of work on a blocking thread.
#[derive(Debug, thiserror::Error)]
pub enum BlockingError<E> {
    #[error("{0}")]
    Failed(E),
    /// The work has panicked, or the runtime is shutting down.
    #[error("{0}")]
    Aborted(JoinError),
}

pub async fn run_blocking<T: Send + 'static, E: Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, BlockingError<E>> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result.map_err(BlockingError::Failed),
        Err(error) => Err(BlockingError::Aborted(error)),
    }
}
