//! Writes the audit log of denied access, `gateway.data_dir/audit/refusals.ndjson`: who was denied what, and why.
//!
//! The log is bounded in size and rate, never blocks its callers, and never contains secrets.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use serde::Serialize;
use tokio::sync::mpsc;

use super::audit_sampler::{AuditSampler, Key, SuppressedCount};
use tidegate_common::event::Timestamp;
use tidegate_common::security::login_throttle;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_common::sys::{files, text};

/// Capacity of the write queue, in lines. If the disk stalls, further lines are dropped and counted.
const QUEUE_MAX: usize = 1024;

/// Maximum number of lines in one write.
const BATCH_MAX: usize = 256;

/// Interval at which the audit log reports how many repeated denials it has suppressed.
const FLUSH_EVERY: Duration = Duration::from_secs(5);

/// Maximum length of client-supplied text in a log line, in bytes.
const TEXT_BYTES_MAX: usize = 256;

/// Maximum number of characters to log from an unknown user name. Kept short, because a client may have sent its
/// password as the user name by mistake.
const UNKNOWN_NAME_CHARS_MAX: usize = 12;

const NAME: &str = "refusals.ndjson";
const OLD_NAME: &str = "refusals.1.ndjson";

/// One denied request or login, to be written to the audit log.
#[derive(Debug, Default, Serialize)]
pub struct Entry<'a> {
    /// Stable identifier of the denial reason.
    pub reason: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<IpAddr>,
    /// The device's name, if it is a known device.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<&'a str>,
    /// The user name that the client sent, if no device has that name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unknown: Option<&'a str>,
    /// The denied topic or subject, or an explanatory message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub what: Option<&'a str>,
}

#[derive(Serialize)]
struct AuditLine<'a> {
    time: String,
    #[serde(flatten)]
    entry: Entry<'a>,
    /// Number of similar entries that were suppressed in the preceding ten seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    left_out: Option<u64>,
}

/// Handle for writing to the audit log. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AuditLog(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    limiter: Mutex<AuditSampler>,
    lines: Option<mpsc::Sender<Vec<u8>>>,
    clock: Clock,
    started: Instant,
    lost: Counter,
}

impl AuditLog {
    /// Returns an audit log that discards all entries.
    pub fn disabled() -> Self {
        Self::new(None, Clock::system(), Counter::default())
    }

    fn new(lines: Option<mpsc::Sender<Vec<u8>>>, clock: Clock, lost: Counter) -> Self {
        let limiter = Mutex::default();
        Self(Arc::new(Inner { limiter, lines, clock, started: Instant::now(), lost }))
    }

    /// Starts the task that writes the log to `dir`, creating the directory if needed and keeping at most `bytes_max`
    /// bytes.
    ///
    /// `lost` counts the lines dropped because there were too many, or the disk was too slow or failed.
    pub fn start(tasks: &Tasks, dir: PathBuf, bytes_max: u64, clock: Clock, lost: Counter) -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        let audit = Self::new(Some(sender), clock, lost.clone());
        let log = LogFile { dir, bytes_max, file: None, failure_logged: false };
        tasks.spawn("audit log", write_all(audit.clone(), receiver, log, tasks.clone()));
        audit
    }

    /// Records a denial without blocking.
    pub fn record(&self, entry: &Entry<'_>) {
        let Some(lines) = &self.0.lines else { return };
        let source = entry.source.map(login_throttle::source);
        let device = entry.device.map(Arc::from);
        let key = Key { reason: entry.reason, source, device };
        let now = self.0.started.elapsed();
        let written = self.0.limiter.lock().record(key, now);
        // Only this bounds the sampler's memory: the writer does not flush while it waits for the disk.
        self.flush(now);
        if written {
            self.send(lines, entry, None);
        }
    }

    /// Logs how many repeated denials were suppressed in each rate-limiting window that has ended.
    fn flush(&self, now: Duration) {
        let Some(lines) = &self.0.lines else { return };
        let mut limiter = self.0.limiter.lock();
        let closed = limiter.close_windows(now);
        let granted = limiter.grant_summaries(closed.len(), now);
        drop(limiter);
        self.0.lost.inc_by((closed.len() - granted) as u64);
        for SuppressedCount { key, count } in &closed[..granted] {
            let entry =
                Entry { reason: key.reason, source: key.source, device: key.device.as_deref(), ..Entry::default() };
            self.send(lines, &entry, Some(*count));
        }
    }

    fn send(&self, lines: &mpsc::Sender<Vec<u8>>, entry: &Entry<'_>, left_out: Option<u64>) {
        let unknown = entry.unknown.map(abbreviate);
        let what = entry.what.map(text::mask_tokens);
        let device = entry.device.map(truncate);
        let what = what.as_deref().map(truncate);
        let entry = Entry { device, unknown: unknown.as_deref(), what, ..*entry };
        let time = Timestamp::from_unix_ms(self.0.clock.unix_ms()).to_string();
        let Ok(json) = serde_json::to_string(&AuditLine { time, entry, left_out }) else { return };
        if lines.try_send(format!("{}\n", text::escape(&json)).into_bytes()).is_err() {
            self.0.lost.inc();
        }
    }
}

fn truncate(text: &str) -> &str {
    text::truncate(text, TEXT_BYTES_MAX)
}

fn abbreviate(name: &str) -> String {
    let mut start: String = name.chars().take(UNKNOWN_NAME_CHARS_MAX).collect();
    if start.len() < name.len() {
        start.push('…');
    }
    start
}

async fn write_all(
    audit: AuditLog,
    mut receiver: mpsc::Receiver<Vec<u8>>,
    mut log: LogFile,
    tasks: Tasks,
) -> Result<(), io::Error> {
    let mut batch = Vec::new();
    loop {
        // The first open window always comes with a line, which ends the wait below.
        let has_windows = audit.0.limiter.lock().has_open_windows();
        let stopping = tokio::select! {
            _ = receiver.recv_many(&mut batch, BATCH_MAX) => false,
            () = tokio::time::sleep(FLUSH_EVERY), if has_windows => { audit.flush(audit.0.started.elapsed()); false }
            () = tasks.stopping().cancelled() => true,
        };
        if stopping {
            while let Ok(line) = receiver.try_recv() {
                batch.push(line);
            }
        }
        if !batch.is_empty() {
            let lines = std::mem::take(&mut batch);
            let count = lines.len() as u64;
            let (back, written) = spawn_blocking(move || {
                let written = log.write(&lines);
                (log, written)
            })
            .await
            .map_err(io::Error::other)?;
            log = back;
            if let Err(reason) = written {
                audit.0.lost.inc_by(count);
                if !std::mem::replace(&mut log.failure_logged, true) {
                    tracing::warn!(dir = %log.dir.display(), %reason, "cannot write the audit log of denied access");
                }
            } else {
                log.failure_logged = false;
            }
        }
        if stopping {
            return Ok(());
        }
    }
}

#[derive(Debug)]
struct LogFile {
    dir: PathBuf,
    bytes_max: u64,
    file: Option<(File, u64)>,
    /// Set after a write failure has been logged, to avoid repeating the warning.
    failure_logged: bool,
}

impl LogFile {
    /// Appends `lines`, rotating the file when it reaches half of `bytes_max`. Does not sync, because the audit log has
    /// no durability guarantee.
    fn write(&mut self, lines: &[Vec<u8>]) -> io::Result<()> {
        for line in lines {
            let (_, size) = self.open()?;
            if *size > 0 && *size + line.len() as u64 > self.bytes_max / 2 {
                self.file = None;
                fs::rename(self.dir.join(NAME), self.dir.join(OLD_NAME))?;
            }
            let (file, size) = self.open()?;
            if let Err(e) = file.write_all(line) {
                self.file = None;
                return Err(e);
            }
            *size += line.len() as u64;
        }
        Ok(())
    }

    fn open(&mut self) -> io::Result<&mut (File, u64)> {
        if self.file.is_none() {
            files::create_dir_durable(&self.dir)?;
            let path = self.dir.join(NAME);
            let mut file = OpenOptions::new().create(true).append(true).open(&path)?;
            let mut size = file.metadata()?.len();
            // Terminate a line that a crash may have truncated, so that it does not corrupt the next one.
            if size > 0 {
                file.write_all(b"\n")?;
                size += 1;
            }
            self.file = Some((file, size));
        }
        self.file.as_mut().ok_or_else(|| io::Error::other("the audit log is not open"))
    }
}

#[cfg(test)]
mod tests {
    use super::super::audit_sampler::{KEYS_MAX, LINES_MAX, WINDOW};
    use super::*;

    fn all(dir: &std::path::Path) -> Vec<serde_json::Value> {
        let text = [OLD_NAME, NAME].map(|name| fs::read_to_string(dir.join(name)).unwrap_or_default()).concat();
        text.lines().filter(|l| !l.is_empty()).map(|l| serde_json::from_str(l).unwrap()).collect()
    }

    #[tokio::test]
    async fn audit_log_writes_rejections_and_summarizes_floods() {
        let dir = tempfile::tempdir().unwrap();
        let (tasks, (clock, _)) = (Tasks::new(), Clock::set_to(1_700_000_000_000));
        let audit = AuditLog::start(&tasks, dir.path().join("audit"), 1 << 20, clock, Counter::default());
        let entry = Entry {
            reason: "bad-credential",
            source: Some(IpAddr::from([10, 0, 0, 1])),
            unknown: Some("tgd_0123456789abcdef"),
            ..Entry::default()
        };
        for _ in 0..100 {
            audit.record(&entry);
        }
        audit.flush(audit.0.started.elapsed() + WINDOW);
        tasks.stop(Duration::from_secs(5)).await;
        let lines = all(&dir.path().join("audit"));
        assert_eq!(lines.len(), 2, "{lines:?}");
        assert_eq!(lines[0]["time"], "2023-11-14T22:13:20Z");
        assert_eq!(lines[0]["source"], "10.0.0.1");
        assert_eq!(lines[0]["unknown"], "tgd_01234567…");
        assert_eq!(lines[1]["left_out"], 99);
    }

    #[test]
    fn audit_log_files_stay_bounded_and_continue_after_restart() {
        let dir = tempfile::tempdir().unwrap();
        let open = || LogFile { dir: dir.path().into(), bytes_max: 1000, file: None, failure_logged: false };
        let line = |n: u32| format!("{{\"n\":{n},\"x\":\"{}\"}}\n", "x".repeat(40)).into_bytes();
        for restart in 0..10 {
            let mut log = open();
            for n in 0..7 {
                log.write(&[line(restart * 7 + n)]).unwrap();
                let size = |name| fs::metadata(dir.path().join(name)).map_or(0, |m| m.len());
                assert!(size(NAME) + size(OLD_NAME) <= 1000 && size(NAME) > 0);
            }
        }
        let lines = all(dir.path());
        assert_eq!(lines.last().unwrap()["n"], 69);
        assert!(lines.len() > 8);
    }

    #[test]
    fn audit_log_truncates_text_at_character_boundary() {
        assert_eq!(truncate(&"ä".repeat(200)).len(), TEXT_BYTES_MAX);
        assert_eq!(truncate(&format!("x{}", "ä".repeat(200))).len(), TEXT_BYTES_MAX - 1);
        assert_eq!(abbreviate("short"), "short");
    }

    #[test]
    fn audit_log_bounds_memory_and_written_lines_even_if_never_flushed() {
        let (sender, mut receiver) = mpsc::channel(3 * KEYS_MAX);
        let audit = AuditLog::new(Some(sender), Clock::system(), Counter::default());
        for n in 0..3 * KEYS_MAX {
            let device = format!("press-{n}");
            audit.record(&Entry { reason: "publish", device: Some(&device), ..Entry::default() });
        }
        let now = audit.0.started.elapsed();
        let open = audit.0.limiter.lock().close_windows(now + WINDOW).len();
        assert!(open <= KEYS_MAX, "{open}");
        let written = std::iter::from_fn(|| receiver.try_recv().ok()).count();
        assert!(written <= 2 * LINES_MAX, "{written}");
    }

    #[test]
    fn audit_log_flush_writes_limited_summary_lines_and_counts_the_rest_as_lost() {
        let (sender, mut receiver) = mpsc::channel(3 * KEYS_MAX);
        let audit = AuditLog::new(Some(sender), Clock::system(), Counter::default());
        for n in 0..KEYS_MAX {
            let key = Key { reason: "publish", source: None, device: Some(format!("press-{n}").into()) };
            audit.0.limiter.lock().record(key, Duration::ZERO);
        }
        audit.flush(WINDOW);
        assert_eq!(std::iter::from_fn(|| receiver.try_recv().ok()).count(), LINES_MAX);
        assert_eq!(audit.0.lost.get(), (KEYS_MAX - 2 * LINES_MAX) as u64);
    }
}
