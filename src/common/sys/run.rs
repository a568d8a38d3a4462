//! Lifecycle of a long-running process: the tokio runtime, signal handling and the exit result.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use futures_util::FutureExt as _;
use nix::sys::signal::{SIGHUP, SigSet};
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

/// The variable with the path of the installed program, in a release that it has started.
pub const LAUNCHER_VARIABLE: &str = "STARTED_BY_TIDEGATE";
/// The variable with the version of the release that the installed program has started.
pub const RELEASE_VARIABLE: &str = "RELEASE_OF_TIDEGATE";
/// The variable that is set while the installed program watches this one as its child.
pub const SUPERVISED_VARIABLE: &str = "SUPERVISED_BY_TIDEGATE";
/// The exit code with which a supervised program asks to be started again.
pub const EXIT_RESTART: i32 = 79;

/// Replaces this process with a new run of the installed program, with the same arguments. Returns only if that fails.
///
/// The process ID stays the same, so this works with any service manager, and without one.
pub fn restart() -> AppError {
    // The watchdog's time keeps running.
    sd_notify::alive();
    if std::env::var_os(SUPERVISED_VARIABLE).is_some() {
        std::process::exit(EXIT_RESTART);
    }
    defer_reloads();
    let error = again(&installed_program()).env_remove(LAUNCHER_VARIABLE).env_remove(RELEASE_VARIABLE).exec();
    AppError::Unavailable(format!("cannot restart: {error}; start the process again"))
}

/// Returns the path of the program that the service manager starts.
pub fn installed_program() -> PathBuf {
    let path = std::env::var_os(LAUNCHER_VARIABLE).map(PathBuf::from).or_else(|| std::env::current_exe().ok());
    // After its package was upgraded, the running program no longer has a path.
    path.filter(|path| path.exists()).unwrap_or_else(|| "/proc/self/exe".into())
}

/// Returns a command that runs `program` with the arguments of this process.
pub fn again(program: &Path) -> Command {
    let mut arguments = std::env::args_os();
    let mut command = Command::new(program);
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    command
}

/// Makes SIGHUP wait for [`listen_for_reloads`], also across `exec`. Without a handler, it would end the process.
///
/// This applies to the calling thread, and to the threads and programs that it starts.
pub fn defer_reloads() {
    // `pthread_sigmask` fails only for an invalid operation.
    let _ = SigSet::from(SIGHUP).thread_block();
}

/// Listens for SIGHUP, including one that [`defer_reloads`] has held back.
pub fn listen_for_reloads() -> Result<Signal, AppError> {
    let reloads = listen(SignalKind::hangup())?;
    let _ = SigSet::from(SIGHUP).thread_unblock();
    Ok(reloads)
}

fn listen(kind: SignalKind) -> Result<Signal, AppError> {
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

    pub async fn next(&mut self) {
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
    use crate::sys::blocking::spawn_blocking;

    #[test]
    fn thread_blocked_on_disk_does_not_delay_shutdown() {
        let (release, hangs) = std::sync::mpsc::channel::<()>();
        let (done, ended) = std::sync::mpsc::channel();
        let main = crate::sys::tasks::thread("main", move || {
            let work = async move {
                spawn_blocking(move || hangs.recv());
                Ok(())
            };
            let _ = done.send(run(work).is_ok());
        });
        assert_eq!(ended.recv_timeout(Duration::from_secs(20)), Ok(true));
        drop(release);
        main.unwrap().join().unwrap();
    }
}
