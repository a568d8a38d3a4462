//! Runs an operator-supplied command with limits on its time and output.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;

/// The start of the names of Tidegate's environment variables.
pub const ENV_PREFIX: &str = "TIDEGATE_";

/// Maximum number of output bytes included in an error message.
const QUOTED_BYTES_MAX: usize = 256;

/// Maximum number of output bytes that are kept. The rest is read and discarded.
const OUTPUT_BYTES_MAX: usize = 8 << 10;

/// Time limit for reading output that is still in the pipe after the program has exited.
const OUTPUT_WAIT_MAX: Duration = Duration::from_millis(500);

/// The failure of a command. `output` is empty, or a colon and the start of what the program has printed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("cannot run {program}: {reason}")]
    Start { program: String, reason: io::Error },
    #[error("cannot wait for {program} to exit: {reason}{output}")]
    Wait { program: String, reason: io::Error, output: String },
    #[error("{program} failed with {status}{output}")]
    Failed { program: String, status: ExitStatus, output: String },
    #[error("{program} did not exit within {time:?} ({key}){output}")]
    Timeout { program: String, time: Duration, key: String, output: String },
    #[error("{key} printed {OUTPUT_BYTES_MAX} bytes or more")]
    TooMuchOutput { key: String },
}

impl CommandError {
    /// Calls the program `name`, also where its own output has its path.
    #[must_use]
    pub fn with_program_name(mut self, name: &str) -> Self {
        match &mut self {
            Self::Start { program, .. } => name.clone_into(program),
            Self::Wait { program, output, .. }
            | Self::Failed { program, output, .. }
            | Self::Timeout { program, output, .. } => {
                *output = output.replace(program.as_str(), name);
                name.clone_into(program);
            }
            Self::TooMuchOutput { .. } => {}
        }
        self
    }
}

/// Whether an error may quote the standard output.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stdout {
    Public,
    Secret,
}

/// Runs `command` (program and arguments) with extra environment variables, for at most `time`. `key` names the setting
/// for that time. An error describes the failure and includes the program's output.
///
/// The whole process group is killed when the call ends or the future is dropped. Processes that left the group are not
/// affected, and the program survives if this process is killed. Tidegate's own environment variables are removed,
/// because they may contain a token.
pub async fn run(
    command: &[String],
    variables: &[(&str, String)],
    time: Duration,
    key: &str,
) -> Result<(), CommandError> {
    execute(command, variables, time, key, Stdout::Public).await.map(drop)
}

/// Like [`run`], but returns the standard output, of less than 8 KiB. An error never quotes it.
pub async fn secret_output(command: &[String], time: Duration, key: &str) -> Result<Vec<u8>, CommandError> {
    let output = execute(command, &[], time, key, Stdout::Secret).await?;
    if output.len() >= OUTPUT_BYTES_MAX {
        return Err(CommandError::TooMuchOutput { key: key.to_owned() });
    }
    Ok(output)
}

/// Runs the command, and returns the start of its standard output.
async fn execute(
    command: &[String],
    variables: &[(&str, String)],
    time: Duration,
    key: &str,
    secrecy: Stdout,
) -> Result<Vec<u8>, CommandError> {
    let Some((program, arguments)) = command.split_first() else { return Ok(Vec::new()) };
    let ours = std::env::vars_os().map(|(name, _)| name);
    let ours = ours.filter(|name| name.to_string_lossy().starts_with(ENV_PREFIX));
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.process_group(0).kill_on_drop(true);
    for name in ours {
        command.env_remove(name);
    }
    command.envs(variables.iter().map(|(name, value)| (name, value)));
    let mut child = command.spawn().map_err(|reason| CommandError::Start { program: program.clone(), reason })?;
    let _group = ProcessGroupGuard(child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)));
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let mut out = Vec::new();
    let mut err = Vec::new();
    let status = {
        let reading = async { tokio::join!(read_prefix(stdout, &mut out), read_prefix(stderr, &mut err)) };
        tokio::pin!(reading);
        let waiting = async {
            tokio::select! {
                status = child.wait() => (status, false),
                _ = &mut reading => (child.wait().await, true),
            }
        };
        let ended = tokio::time::timeout(time, waiting).await;
        if matches!(ended, Ok((_, false))) {
            let _ = tokio::time::timeout(OUTPUT_WAIT_MAX, reading).await;
        }
        ended.map(|(status, _)| status)
    };
    let program = program.clone();
    let output = format_output(if secrecy == Stdout::Public { &out } else { &[] }, &err);
    match status {
        Ok(Ok(status)) if status.success() => Ok(out),
        Ok(Ok(status)) => Err(CommandError::Failed { program, status, output }),
        Ok(Err(reason)) => Err(CommandError::Wait { program, reason, output }),
        Err(_) => Err(CommandError::Timeout { program, time, key: key.to_owned(), output }),
    }
}

/// Formats the program's output as one line for an error message, preferring standard error.
fn format_output(out: &[u8], err: &[u8]) -> String {
    let output = if err.trim_ascii().is_empty() { out } else { err };
    let text = String::from_utf8_lossy(&output[..output.len().min(QUOTED_BYTES_MAX)]);
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if text.is_empty() { text } else { format!(": {text}") }
}

/// Keeps the first [`OUTPUT_BYTES_MAX`] bytes but reads to the end, because a full pipe would block the program.
async fn read_prefix(from: Option<impl AsyncRead + Unpin>, kept: &mut Vec<u8>) {
    let Some(mut from) = from else { return };
    let mut buffer = [0; 1024];
    while let Ok(n @ 1..) = from.read(&mut buffer).await {
        let count = OUTPUT_BYTES_MAX.saturating_sub(kept.len()).min(n);
        kept.extend_from_slice(buffer.get(..count).unwrap_or_default());
    }
}

/// Kills a process group when dropped.
struct ProcessGroupGuard(Option<Pid>);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        // Ignore ESRCH, which means that the group has no processes left.
        let _ = self.0.map(|group| kill_process_group(group, Signal::KILL));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn shell(script: &str, time: Duration) -> Result<(), CommandError> {
        run(&["/bin/sh".to_owned(), "-c".to_owned(), script.to_owned()], &[], time, "key").await
    }

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn health_check_program_succeeds_or_reports_its_failure() {
        run(&[], &[], LONG, "key").await.unwrap();
        shell("exit 0", LONG).await.unwrap();
        let failed = shell("echo fine; echo 'the valve  hangs' >&2; exit 3", LONG).await.unwrap_err().to_string();
        assert_eq!(failed, "/bin/sh failed with exit status: 3: the valve hangs");
        let missing = run(&["/nowhere/check".to_owned()], &[], LONG, "key").await.unwrap_err().to_string();
        assert!(missing.starts_with("cannot run /nowhere/check: No such file"), "{missing}");
    }

    #[tokio::test]
    async fn large_health_check_output_is_truncated_without_blocking() {
        let failed = shell("yes | head -c 1000000; exit 1", LONG).await.unwrap_err().to_string();
        assert!(failed.starts_with("/bin/sh failed with exit status: 1: y y") && failed.len() < 300, "{failed}");
    }

    #[tokio::test]
    async fn health_check_timeout_kills_the_program_and_its_children() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        let script = format!("sleep 300 & echo $! > {}; echo waits; wait", file.display());
        let failed = shell(&script, Duration::from_secs(2)).await.unwrap_err().to_string();
        assert!(failed.contains("did not exit within 2s") && failed.ends_with(": waits"), "{failed}");
        let pid = std::fs::read_to_string(file).unwrap();
        let stat = std::path::PathBuf::from(format!("/proc/{}/stat", pid.trim()));
        // A killed process is either gone or a zombie that its new parent has not reaped yet.
        let gone = || std::fs::read_to_string(&stat).map_or(true, |stat| stat.contains(") Z "));
        for _ in 0..500 {
            if gone() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("{pid} still runs");
    }

    #[tokio::test]
    async fn background_child_does_not_delay_health_check() {
        shell("sleep 300 & exit 0", LONG).await.unwrap();
    }
}
