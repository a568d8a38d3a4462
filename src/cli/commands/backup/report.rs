//! The texts that `restore`, `backup verify` and `backup rehearse` share.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::terminal::text::{ago, escape_control};
use tidegate_backup::restore::{OpenBackup, short_id};
use tidegate_common::event::Timestamp;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Prints how far the work is, every few seconds.
pub struct ReadProgress {
    total: u64,
    read: Cell<u64>,
    shown_at: Cell<Instant>,
    /// Another thread sets this to end the work.
    pub is_canceled: Arc<AtomicBool>,
}

impl ReadProgress {
    pub fn of(backup: &OpenBackup) -> Self {
        let total = backup.snapshot().bytes();
        Self { total, read: Cell::new(0), shown_at: Cell::new(Instant::now()), is_canceled: Arc::default() }
    }

    pub fn add(&self, bytes: u64) -> io::Result<()> {
        self.read.set(self.read.get() + bytes);
        self.show_bytes(self.read.get(), self.total);
        self.ensure_not_canceled()
    }

    pub fn ensure_not_canceled(&self) -> io::Result<()> {
        if self.is_canceled.load(Ordering::Relaxed) { Err(io::Error::other("the command was stopped")) } else { Ok(()) }
    }

    pub fn show_bytes(&self, read: u64, total: u64) {
        self.show(&format!("{} of {} MiB", read.min(total) >> 20, total >> 20));
    }

    pub fn show(&self, text: &str) {
        if self.shown_at.get().elapsed() >= PROGRESS_INTERVAL {
            self.shown_at.set(Instant::now());
            eprintln!("{} …", escape_control(text));
        }
    }
}

/// Returns a time with its age.
pub fn describe_time(unix_ms: i64) -> String {
    let time = Timestamp::from_unix_ms(unix_ms.saturating_sub(unix_ms.rem_euclid(1000))).to_string();
    format!("{time} ({})", ago(Some(&time)))
}

/// Returns `heading` and a line for each item, or nothing if there is none.
pub fn describe_list<'i>(heading: &str, items: impl IntoIterator<Item = &'i String>) -> String {
    let lines: Vec<String> = items.into_iter().map(|item| format!("  - {}\n", escape_control(item))).collect();
    if lines.is_empty() { String::new() } else { format!("{heading}:\n{}", lines.concat()) }
}

/// Says which snapshot was used.
pub fn describe_source(backup: &OpenBackup) -> String {
    let view = backup.snapshot();
    format!(
        "It used snapshot {} of the repository {}.\n{}",
        short_id(&view.snapshot.id),
        escape_control(view.repository()),
        describe_list("Other repositories, which --repository selects", &backup.other_repositories),
    )
}

/// Lists what is damaged, and every file that the backup should have and lacks.
pub fn describe_faults(backup: &OpenBackup) -> String {
    let report = backup.report();
    let description = &backup.snapshot().description;
    [
        describe_list("These files of cloud.toml are not in the backup, so keep your own copy", &description.left_out),
        describe_list("These were not completely copied yet", &description.unfinished),
        describe_list(
            "These were damaged on the server, so the backup has their earlier copy, if any",
            &description.stale,
        ),
        describe_list("Damage in the backup", &report.damage),
        describe_list("These files cannot be read from the backup", &report.lost),
    ]
    .concat()
}
