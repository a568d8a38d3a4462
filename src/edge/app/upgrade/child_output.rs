//! Passes a child's standard error on, and keeps its end for the description of a failure.

use std::io::{self, Write as _};
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::process::ChildStderr;

use tidegate_common::sys::text;

/// The capacity of a pipe on Linux, so that one read empties it.
const READ_BYTES: usize = 64 << 10;

/// Number of the child's last bytes that a failure quotes.
const TAIL_BYTES: usize = 520;

pub(super) struct ChildOutput {
    /// `None` after its end.
    pipe: Option<ChildStderr>,
    buffer: Vec<u8>,
    tail: Vec<u8>,
}

impl ChildOutput {
    pub fn new(pipe: Option<ChildStderr>) -> Self {
        Self { pipe, buffer: vec![0; READ_BYTES], tail: Vec::new() }
    }

    /// Waits for output, and passes it on. Never completes after the end of the pipe.
    pub async fn forward(&mut self) {
        let count = match &mut self.pipe {
            Some(pipe) => pipe.read(&mut self.buffer).await.unwrap_or(0),
            None => 0,
        };
        if count == 0 {
            self.pipe = None;
            return std::future::pending().await;
        }
        let output = &self.buffer[..count];
        // A failed write to the log cannot be reported anywhere.
        let _ = io::stderr().write_all(output);
        self.tail.extend_from_slice(output);
        let excess = self.tail.len().saturating_sub(TAIL_BYTES);
        self.tail.drain(..excess);
    }

    /// Like [`Self::forward`], but waits for at most `time`.
    pub async fn forward_within(&mut self, time: Duration) {
        let _ = tokio::time::timeout(time, self.forward()).await;
    }

    /// Returns the last lines as one line, without anything that looks like a token.
    pub fn last_lines(&self) -> String {
        let tail = String::from_utf8_lossy(&self.tail);
        let mut lines = tail.trim_end();
        // In a full tail, the first line has lost its start. If it is the only one, its first word may be the end of a
        // token, which the mask would not recognize.
        if self.tail.len() == TAIL_BYTES {
            lines = lines.split_once('\n').or_else(|| lines.split_once(' ')).map_or("", |(_, rest)| rest);
        }
        text::mask_tokens(lines.trim()).replace('\n', " | ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn word_that_lost_its_start_is_left_out() {
        let mut output = ChildOutput::new(None);
        output.tail = format!("{} is invalid", "x".repeat(TAIL_BYTES - 11)).into_bytes();
        assert_eq!(output.last_lines(), "is invalid");
    }
}
