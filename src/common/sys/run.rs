//! Lifecycle of a long-running process: the tokio runtime, signal handling and the exit result.

use std::os::unix::process::CommandExt as _;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::sd_notify;
use super::service::Service;
use super::tasks::Tasks;

/// How long runtime shutdown waits for leftover work, such as a thread blocked on the disk.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Exit code after a second stop signal: 128 + SIGINT, following the shell convention.
const EXIT_ABRUPT: i32 = 130;

/// A fatal error that prevents the process from starting or makes it exit.
#[derive(Debug, thiserror::Error)]
pub enum AppError {
    /// The process cannot start with this configuration.
    #[error("{0}")]
    Setup(String),
    /// A required resource is unavailable. A later start may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// A task failed while the process was running.
    #[error("{0}")]
    Failed(String),
}

pub fn setup(e: impl std::fmt::Display) -> AppError {
    AppError::Setup(e.to_string())
}

pub fn unavailable(e: impl std::fmt::Display) -> AppError {
    AppError::Unavailable(e.to_string())
}

/// Runs `work` to completion on a new tokio runtime.
///
/// Threads that are still blocked on a hung disk are then abandoned. Simply dropping the runtime would wait for them
/// forever.
pub fn run(work: impl Future<Output = Result<(), AppError>>) -> Result<(), AppError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|e| AppError::Unavailable(format!("cannot start the async runtime: {e}")))?;
    let result = runtime.block_on(work);
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    result
}

/// Logs the end of shutdown and returns an error if any task failed. A missed deadline only causes a warning.
pub fn exit_result(groups: &[&Tasks], in_time: bool) -> Result<(), AppError> {
    if let Some(failure) = groups.iter().find_map(|g| g.failure()) {
        return Err(AppError::Failed(failure.to_string()));
    }
    if !in_time {
        tracing::warn!("some tasks did not stop in time; all acknowledged data is on disk");
    }
    tracing::info!("stopped");
    Ok(())
}

/// Replaces this process with a new run of the same program and arguments. Returns only if that fails.
///
/// The process ID stays the same, so this works with any service manager, and without one.
pub fn restart() -> AppError {
    // After an upgrade, the running program no longer has a path.
    let program = std::env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| "/proc/self/exe".into());
    let mut arguments = std::env::args_os();
    // The watchdog's time keeps running.
    sd_notify::alive();
    let error = std::process::Command::new(program).arg0(arguments.next().unwrap_or_default()).args(arguments).exec();
    AppError::Unavailable(format!("cannot restart: {error}; start the process again"))
}

pub fn listen(kind: SignalKind) -> Result<Signal, AppError> {
    signal(kind).map_err(|e| AppError::Unavailable(format!("cannot install the signal handler: {e}")))
}

/// Listens for SIGTERM and Ctrl-C. A second signal exits immediately, which is safe because acknowledged data is
/// already on disk.
pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    pub fn listen() -> Result<Self, AppError> {
        Ok(Self { terminate: listen(SignalKind::terminate())?, interrupt: listen(SignalKind::interrupt())? })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }

    /// Returns whether a signal has arrived since [`Self::listen`].
    pub fn has_arrived(mut self) -> bool {
        self.next().now_or_never().is_some()
    }

    /// Waits for a stop signal or for a task in `groups` to fail. Until then, `service` keeps sending status updates
    /// and watchdog keepalives to systemd.
    pub async fn requested(mut self, groups: &[&Tasks], service: Service) {
        let failed = futures_util::future::select_all(groups.iter().map(|g| Box::pin(g.stopping().cancelled())));
        tokio::select! {
            () = self.next() => tracing::info!("received a stop signal; shutting down"),
            _ = failed => {}
        }
        drop(service);
        sd_notify::stopping();
        Tasks::new().spawn_contained("second signal", async move {
            self.next().await;
            eprintln!("tidegate: received a second stop signal; exiting immediately");
            std::process::exit(EXIT_ABRUPT)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_blocked_on_disk_does_not_delay_shutdown() {
        let (release, hangs) = std::sync::mpsc::channel::<()>();
        let (done, ended) = std::sync::mpsc::channel();
        let main = crate::sys::tasks::thread("main", move || {
            let work = async move {
                tokio::task::spawn_blocking(move || hangs.recv());
                Ok(())
            };
            let _ = done.send(run(work).is_ok());
        });
        assert_eq!(ended.recv_timeout(Duration::from_secs(20)), Ok(true));
        drop(release);
        main.unwrap().join().unwrap();
    }
}
