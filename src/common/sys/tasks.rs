//! Supervised task groups, the only place where tasks are spawned.
//!
//! Tasks have names and their panics become errors. A failed task triggers an orderly shutdown, which waits for the
//! other tasks with a timeout.

use std::any::Any;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

/// The failure of a task that was meant to run for the lifetime of the process.
#[derive(Debug, thiserror::Error)]
#[error("task {name} failed: {reason}")]
pub struct TaskError {
    pub name: &'static str,
    pub reason: String,
}

/// A group of tasks that stop together. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Tasks(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    stop: CancellationToken,
    tracker: TaskTracker,
    failure: Mutex<Option<TaskError>>,
    parent: Option<Tasks>,
}

impl Tasks {
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a child group that can be stopped on its own. It also stops with its parent, and its failures propagate
    /// to the parent.
    pub fn child(&self) -> Self {
        let stop = self.0.stop.child_token();
        Self(Arc::new(Inner { stop, parent: Some(self.clone()), ..Inner::default() }))
    }

    /// Returns the token that is canceled when the group is told to stop or one of its tasks fails.
    pub fn stopping(&self) -> &CancellationToken {
        &self.0.stop
    }

    /// Spawns a task whose error or panic stops the whole group. `work` should return soon after [`Tasks::stopping`] is
    /// canceled.
    pub fn spawn<E: std::fmt::Display>(
        &self,
        name: &'static str,
        work: impl Future<Output = Result<(), E>> + Send + 'static,
    ) {
        self.supervise(name, async move { work.await.map_err(|e| TaskError { name, reason: e.to_string() }) }.boxed());
    }

    /// Spawns and supervises a boxed task. Not generic, so that it is compiled only once.
    #[allow(clippy::disallowed_methods)]
    fn supervise(&self, name: &'static str, work: BoxFuture<'static, Result<(), TaskError>>) {
        let group = self.clone();
        tokio::spawn(self.track(async move {
            match AssertUnwindSafe(work).catch_unwind().await {
                Ok(Ok(())) => tracing::debug!(task = name, "task finished"),
                Ok(Err(error)) => group.fail(name, error.reason),
                Err(panic) => group.fail(name, panic_message(panic.as_ref())),
            }
        }));
    }

    /// Spawns a task for one connection or request. A panic is logged and does not affect other tasks.
    pub fn spawn_contained(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        // Box the future first: debug builds otherwise copy it between stack frames, and a large future overflows the
        // stack.
        self.contain(name, work.boxed());
    }

    #[allow(clippy::disallowed_methods)]
    fn contain(&self, name: &'static str, work: BoxFuture<'static, ()>) {
        tokio::spawn(self.track(async move {
            if let Err(panic) = AssertUnwindSafe(work).catch_unwind().await {
                tracing::error!(
                    task = name,
                    reason = panic_message(panic.as_ref()),
                    "task panicked; other tasks are not affected"
                );
            }
        }));
    }

    /// Registers `work` with this group and all its ancestors, so that stopping a parent also waits for its children.
    fn track<F: Future<Output = ()>>(&self, work: F) -> impl Future<Output = ()> + use<F> {
        let groups = std::iter::successors(Some(self), |group| group.0.parent.as_ref());
        let tokens: Vec<_> = groups.map(|group| group.0.tracker.token()).collect();
        work.map(|()| drop(tokens))
    }

    /// Tells all tasks to stop and waits up to `timeout` for them. Returns `false` if some are still running.
    pub async fn stop(&self, timeout: Duration) -> bool {
        self.0.stop.cancel();
        self.0.tracker.close();
        tokio::time::timeout(timeout, self.0.tracker.wait()).await.is_ok()
    }

    /// Takes the first task failure, if any. Later calls return `None`.
    pub fn failure(&self) -> Option<TaskError> {
        self.0.failure.lock().take()
    }

    fn fail(&self, name: &'static str, reason: String) {
        if self.0.parent.is_none() {
            tracing::error!(task = name, reason, "task failed; shutting down");
        }
        self.0.stop.cancel();
        if let Some(parent) = &self.0.parent {
            return parent.fail(name, reason);
        }
        self.0.failure.lock().get_or_insert(TaskError { name, reason });
    }
}

/// Starts a named thread for blocking work. The caller must join it, and receives a panic as the join error.
#[allow(clippy::disallowed_methods)]
pub fn thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> std::io::Result<JoinHandle<T>> {
    std::thread::Builder::new().name(name.to_owned()).spawn(work)
}

/// Spawns `work` on `runtime` for a caller that awaits the result later. Dropping the handle aborts the task, and a
/// panic is returned as a join error.
pub fn spawn_for_result<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> AbortOnDropHandle<T> {
    AbortOnDropHandle::new(runtime.spawn(work))
}

pub fn panic_message(panic: &(dyn Any + Send)) -> String {
    panic
        .downcast_ref::<&str>()
        .map(|s| (*s).to_owned())
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "panic without a message".to_owned())
}

/// Starts a thread that gets a tenth of the processor time of others that want the same core.
pub fn background_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> std::io::Result<JoinHandle<T>> {
    thread(name, || {
        // On Linux, this applies to the calling thread only. A sandbox may forbid it.
        let _ = rustix::process::nice(10);
        work()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn task_panic_stops_its_group_and_names_the_task() {
        let tasks = Tasks::new();
        tasks.spawn("breaks", async {
            if true {
                panic!("reason");
            }
            Ok::<(), String>(())
        });
        tasks.stopping().cancelled().await;
        assert!(tasks.stop(Duration::from_secs(20)).await);
        assert_eq!(tasks.failure().unwrap().to_string(), "task breaks failed: reason");
    }

    #[tokio::test]
    async fn panic_in_request_task_does_not_stop_other_tasks() {
        let tasks = Tasks::new();
        tasks.spawn_contained("one request", async { panic!("only here") });
        tokio::task::yield_now().await;
        assert!(!tasks.stopping().is_cancelled());
        assert!(tasks.stop(Duration::from_secs(20)).await);
        assert!(tasks.failure().is_none());
    }

    #[tokio::test]
    async fn stopping_child_task_group_leaves_parent_and_sibling_groups_running() {
        let sleeps = |tasks: &Tasks| {
            let stop = tasks.stopping().clone();
            tasks.spawn("sleeps", async move {
                stop.cancelled().await;
                Ok::<(), String>(())
            });
        };
        let whole = Tasks::new();
        let (one, other) = (whole.child(), whole.child());
        sleeps(&one);
        sleeps(&other);
        assert!(one.stop(Duration::from_secs(20)).await);
        assert!(!whole.stopping().is_cancelled() && !other.stopping().is_cancelled());
        let pending = whole.child();
        pending.spawn("hangs", std::future::pending::<Result<(), std::convert::Infallible>>());
        assert!(!whole.stop(Duration::from_millis(10)).await, "the whole waits for its parts");

        let whole = Tasks::new();
        let part = whole.child();
        part.spawn("breaks", async { Err::<(), _>("reason") });
        whole.stopping().cancelled().await;
        assert_eq!(whole.failure().unwrap().to_string(), "task breaks failed: reason");
    }

    #[tokio::test]
    async fn task_group_shutdown_gives_up_on_hung_task_after_timeout() {
        let tasks = Tasks::new();
        tasks.spawn("sleeps", async {
            std::future::pending::<()>().await;
            Ok::<(), String>(())
        });
        assert!(!tasks.stop(Duration::from_millis(10)).await);
    }
}
