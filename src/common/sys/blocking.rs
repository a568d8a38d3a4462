//! Runs blocking work, such as file I/O, off the threads of the runtime.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::task::{JoinError, JoinHandle};

/// The failure of work on a blocking thread.
#[derive(Debug, thiserror::Error)]
pub enum BlockingError<E> {
    #[error("{0}")]
    Failed(E),
    /// The work has panicked, or the runtime is shutting down.
    #[error("{0}")]
    Aborted(JoinError),
}

/// Work on a blocking thread. It goes on if this is dropped.
#[derive(Debug)]
pub struct BlockingTask<T> {
    task: JoinHandle<Box<dyn Any + Send>>,
    output: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let output = ready!(Pin::new(&mut self.task).poll(context))?;
        Poll::Ready(Ok(*output.downcast().expect("spawn_blocking has boxed this type")))
    }
}

/// Starts `work` at once, like tokio's function of this name. That one compiles a whole task for each caller.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> BlockingTask<T> {
    BlockingTask { task: spawn_boxed(Box::new(|| Box::new(work()))), output: PhantomData }
}

#[allow(clippy::disallowed_methods)]
fn spawn_boxed(work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>) -> JoinHandle<Box<dyn Any + Send>> {
    tokio::task::spawn_blocking(work)
}

pub async fn run_blocking<T: Send + 'static, E: Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, BlockingError<E>> {
    match spawn_blocking(work).await {
        Ok(result) => result.map_err(BlockingError::Failed),
        Err(error) => Err(BlockingError::Aborted(error)),
    }
}
