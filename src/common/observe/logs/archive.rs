//! Keeps the newest log lines on disk, so that they survive a crash and can be read from the center.
//!
//! Lines are appended to `log/current`, which becomes `log/previous` when it is full. Nothing is synced: a crash of the
//! process loses nothing, and a power cut the last half minute. Lines beyond the daily budget wait in memory, where
//! they can be read too. A thread of its own writes, so that a hung disk blocks nobody who logs.

use std::collections::VecDeque;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::event::Timestamp;
use crate::sys::clock::Clock;
use crate::sys::token_bucket::TokenBucket;
use crate::sys::{files, tasks};
use parking_lot::{Condvar, Mutex, MutexGuard};

const DIR: &str = "log";
/// The two files, oldest first.
const FILES: [&str; 2] = ["previous", "current"];
const FILE_BYTES_MAX: u64 = 512 << 10;
/// The budget of the files: 1 MiB per day, which is a thousandth of what one event per second writes.
const BYTES_PER_S: u64 = 12;
/// Maximum size of the lines that wait in memory. Beyond it, the oldest are dropped.
const WAITING_BYTES_MAX: usize = 128 << 10;
/// Time limit for writing the last lines before the process ends.
const FLUSH_MAX: Duration = Duration::from_millis(500);

/// Handle to the kept log. Cheap to clone.
#[derive(Clone, Default)]
pub struct Archive(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    /// Held while lines move from memory to disk, so that a reader finds each of them once.
    moving: Mutex<()>,
}

#[derive(Default)]
struct State {
    dir: Option<PathBuf>,
    waiting: VecDeque<String>,
    waiting_bytes: usize,
    has_news: bool,
    /// Whether all waiting lines must be written, whatever the budget says.
    is_flushing: bool,
}

impl Archive {
    /// Starts writing to a directory in `data_dir`, beginning with the lines so far.
    pub fn open(&self, data_dir: &Path) {
        let this = self.clone();
        let dir = data_dir.join(DIR);
        if self.lock().dir.replace(dir.clone()).is_none() {
            // Without the thread, the lines stay in memory.
            drop(tasks::thread("log files", move || this.write_forever(&dir)));
        }
    }

    /// Adds text that ends with a line feed.
    pub fn push(&self, line: String) {
        let mut state = self.lock();
        state.waiting_bytes += line.len();
        state.waiting.push_back(line);
        while state.waiting_bytes > WAITING_BYTES_MAX {
            state.waiting_bytes -= state.waiting.pop_front().map_or(0, |oldest| oldest.len());
        }
        state.has_news = true;
        self.0.changed.notify_all();
    }

    /// Adds an error that reaches standard error in another way.
    pub fn note(&self, error: &str) {
        let now = Timestamp::from_unix_ms(Clock::system().unix_ms());
        self.push(format!("{now} ERROR {}\n", error.replace(char::is_control, " ")));
    }

    /// Writes all waiting lines. Blocks for at most half a second.
    pub fn flush(&self) {
        let mut state = self.lock();
        if state.dir.is_some() {
            state.has_news = true;
            state.is_flushing = true;
            self.0.changed.notify_all();
            self.0.changed.wait_while_for(&mut state, |state| state.is_flushing, FLUSH_MAX);
        }
    }

    /// Returns all kept lines, oldest first. Blocks on disk I/O.
    pub fn read(&self) -> String {
        let _moving = self.0.moving.lock();
        let dir = self.lock().dir.clone();
        let mut text = dir.map(|dir| read_files(&dir)).unwrap_or_default();
        text.extend(self.lock().waiting.iter().map(String::as_str));
        text
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    fn write_forever(&self, dir: &Path) {
        let started = Instant::now();
        let mut budget = TokenBucket::with_burst(BYTES_PER_S, FILE_BYTES_MAX, Duration::ZERO);
        loop {
            self.0.changed.wait_while(&mut self.lock(), |state| !state.has_news);
            let _moving = self.0.moving.lock();
            budget.refill(started.elapsed());
            let (text, was_flushing) = {
                let mut state = self.lock();
                let mut text = String::new();
                let is_flushing = state.is_flushing;
                while state.waiting.front().is_some_and(|line| is_flushing || budget.wait(line.len() as u64).is_zero())
                {
                    let line = state.waiting.pop_front().unwrap_or_default();
                    budget.take(line.len() as u64);
                    text += &line;
                }
                state.waiting_bytes -= text.len();
                state.has_news = false;
                (text, is_flushing)
            };
            if !text.is_empty() {
                // A failed write to the log cannot be reported anywhere.
                drop(append(dir, &text));
            }
            if was_flushing {
                self.lock().is_flushing = false;
                self.0.changed.notify_all();
            }
        }
    }
}

/// Returns the lines that a gateway has written in `data_dir`, oldest first. Blocks on disk I/O.
pub fn read(data_dir: &Path) -> String {
    read_files(&data_dir.join(DIR))
}

fn read_files(dir: &Path) -> String {
    let read = |name| files::read_regular(&dir.join(name), 2 * FILE_BYTES_MAX).unwrap_or_default();
    // A power cut can leave zeros where the last lines were.
    String::from_utf8_lossy(&FILES.map(read).concat()).replace('\0', "")
}

fn append(dir: &Path, text: &str) -> io::Result<()> {
    let [previous, current] = FILES.map(|name| dir.join(name));
    match fs::symlink_metadata(&current) {
        Ok(file) if file.len() + text.len() as u64 > FILE_BYTES_MAX => fs::rename(&current, previous)?,
        Ok(_) => {}
        Err(_) => drop(fs::create_dir(dir)),
    }
    OpenOptions::new().append(true).create(true).mode(0o600).open(current)?.write_all(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_stays_within_budget_and_newest_lines_stay_readable() {
        let (dir, archive) = (tempfile::tempdir().unwrap(), Archive::default());
        archive.push("before the directory is known\n".to_owned());
        archive.open(dir.path());
        archive.flush();
        assert_eq!(archive.read(), "before the directory is known\n");
        let started = Instant::now();
        (0..50_000).for_each(|n| archive.push(format!("{n:099}\n")));
        assert!(archive.read().ends_with("049999\n"));
        let allowed = FILE_BYTES_MAX + BYTES_PER_S * (started.elapsed().as_secs() + 2) + WAITING_BYTES_MAX as u64;
        assert!(read(dir.path()).len() as u64 <= allowed);
    }

    #[test]
    fn full_file_replaces_the_previous_one() {
        let dir = tempfile::tempdir().unwrap();
        let line = |c: &str| c.repeat(FILE_BYTES_MAX as usize - 1) + "\n";
        ["a", "b", "c"].into_iter().for_each(|c| append(&dir.path().join(DIR), &line(c)).unwrap());
        assert!(read(dir.path()) == line("b") + &line("c"));
    }
}
