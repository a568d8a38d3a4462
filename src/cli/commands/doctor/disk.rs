//! Checks the data disk: its file system type, its free space and its sync latency.

use std::fs::{self, File};
use std::io::{self, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use super::finding::Finding;
use tidegate_common::sys::machine::FileSystem;
use tidegate_common::sys::{files, quarantine};
use tidegate_storage::disk_space::{DiskSpace, FREE_BYTES_MIN, INODES_REMEDY, Inodes};

const NAME: &str = "disk";

/// Size of each write in the latency measurement.
const WRITE_BYTES: usize = 4 << 10;
const WRITES_MAX: usize = 100;
const MEASURE_MAX: Duration = Duration::from_secs(2);

/// Median disk sync latency above which the disk is reported as slow, because it noticeably delays every response to a
/// device.
const SLOW: Duration = Duration::from_millis(100);

/// Free space, in bytes, above which no disk is nearly full. A larger size limit gets its own finding.
const ENOUGH_BYTES: u64 = 2 << 30;

pub struct DiskTarget {
    /// Path of the directory, which need not exist yet.
    pub dir: PathBuf,
    /// The configuration key that sets `dir`.
    pub key: &'static str,
    /// The outbox's size limit in bytes, and the configuration key that sets it.
    pub budget: Option<(u64, &'static str)>,
}

pub fn check(target: &DiskTarget) -> Vec<Finding> {
    let Some(existing_dir) = nearest(&target.dir) else {
        let what = format!("no parent directory of {} exists", target.dir.display());
        return vec![Finding::error(NAME, what, "events cannot be stored", format!("correct {}", target.key))];
    };
    if !existing_dir.is_dir() {
        let what = format!("{} is not a directory", existing_dir.display());
        return vec![Finding::error(NAME, what, "events cannot be stored", format!("correct {}", target.key))];
    }
    let mut findings = Vec::new();
    findings.extend(check_file_system(target, &existing_dir));
    findings.push(check_free_space(target, &existing_dir));
    findings.extend(quarantined(&target.dir));
    findings.push(match measure(&existing_dir) {
        Ok(speed) => latency_finding(&existing_dir, speed),
        // Without write permission, the other findings are still useful.
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {
            let what = format!("write latency of {} was not measured: {e}", existing_dir.display());
            Finding::warning(NAME, what, "only the directory's owner can write to it", "run this command with sudo")
        }
        Err(e) => {
            let what = format!("cannot write and sync in {}: {e}", existing_dir.display());
            let remedy = if files::is_full(&e) && Inodes::of(&existing_dir).is_some_and(Inodes::are_exhausted) {
                INODES_REMEDY.to_owned()
            } else if files::is_full(&e) {
                format!("free up space, or change {}", target.key)
            } else {
                format!("look for disk errors with dmesg; unmount, fsck and mount the disk, or change {}", target.key)
            };
            Finding::error(NAME, what, "no events can be accepted", remedy)
        }
    });
    findings
}

/// Returns `dir` or its closest ancestor that exists.
fn nearest(dir: &Path) -> Option<PathBuf> {
    let whole = std::path::absolute(dir).ok()?;
    whole.ancestors().find(|place| place.exists()).map(Path::to_owned)
}

fn check_file_system(target: &DiskTarget, existing_dir: &Path) -> Option<Finding> {
    let (what, why) = match FileSystem::of(existing_dir) {
        Ok(FileSystem::Memory) => ("is in memory", "all buffered events are lost on reboot"),
        Ok(FileSystem::Layer) => {
            ("is in a container's writable layer", "all buffered events are lost when the container is removed")
        }
        Ok(FileSystem::Network) => {
            ("is on a network file system", "no events can be accepted while the network is down")
        }
        Ok(FileSystem::Disk) | Err(_) => return None,
    };
    let what = format!("{} {what}", target.dir.display());
    Some(Finding::warning(NAME, what, why, format!("set {} to a directory on a local disk", target.key)))
}

fn check_free_space(target: &DiskTarget, existing_dir: &Path) -> Finding {
    let space = match DiskSpace::of(existing_dir) {
        Ok(space) => space,
        Err(e) => {
            let what = format!("{}: {e}", existing_dir.display());
            return Finding::error("space", what, "cannot determine the free disk space", "df -h");
        }
    };
    // Count only the outbox. Models and MQTT messages are in the same directory, but do not free space for events.
    let used = used_bytes(&target.dir.join("outbox"));
    let dir = existing_dir.display();
    let free = space.free;
    let remedy = "delete unneeded files; find them with: du -xh / | sort -h | tail";
    if free < FREE_BYTES_MIN {
        return Finding::error("space", format!("{dir}: only {} free", mib(free)), "no events are accepted", remedy);
    }
    if let Some(inodes) = Inodes::of(existing_dir).filter(|inodes| inodes.are_nearly_exhausted()) {
        let what = format!("{dir}: only {} of {} inodes are free", inodes.free, inodes.total);
        return Finding::warning("space", what, "a disk without inodes accepts no events", INODES_REMEDY);
    }
    let needed = target.budget.map_or(ENOUGH_BYTES, |(max, _)| max.saturating_sub(used).min(ENOUGH_BYTES));
    if space.is_nearly_full(needed) {
        let what = format!("{dir} is nearly full: {} of {} are free", mib(free), mib(space.total));
        return Finding::warning("space", what, "a full disk accepts no events", remedy);
    }
    match target.budget {
        Some((max, key)) if free.saturating_add(used) < max => {
            let what = format!("{key} is {}, but only {} are available", mib(max), mib(free.saturating_add(used)));
            let why =
                "during an outage the disk fills up before the limit is reached, which also affects other programs";
            let fits = (free.saturating_add(used) / 10 * 8) >> 20;
            Finding::warning("space", what, why, format!("free up space, or set {key} = \"{fits}MiB\""))
        }
        Some((max, key)) => Finding::ok("space", format!("{} free, {key} is {}", mib(free), mib(max))),
        None => Finding::ok("space", format!("{dir}: {} free", mib(free))),
    }
}

/// Maximum number of directory entries visited when computing a directory's size.
const ENTRIES_MAX: usize = 100_000;

/// Returns the total size of the files below `dir`, counting at most [`ENTRIES_MAX`] entries.
pub fn used_bytes(dir: &Path) -> u64 {
    let mut bytes = 0;
    for_each_file(dir, |_, length| bytes += length);
    bytes
}

/// Returns a warning for each quarantined file below `dir`.
pub fn quarantined(dir: &Path) -> Vec<Finding> {
    let mut findings = Vec::new();
    for_each_file(dir, |path, _| {
        if quarantine::is_quarantined(path) {
            let what = format!("{} could not be read, and was quarantined", path.display());
            let remedy = "check the disk and the log, then restore the file or delete it";
            findings.push(Finding::warning(NAME, what, "Tidegate runs without its content", remedy));
        }
    });
    findings
}

/// Passes the path and the size of each file below `dir` to `take`. Stops after [`ENTRIES_MAX`] entries.
fn for_each_file(dir: &Path, mut take: impl FnMut(&Path, u64)) {
    let mut open = vec![dir.to_owned()];
    let mut seen = 0;
    while let Some(dir) = open.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            seen += 1;
            match entry.metadata() {
                _ if seen > ENTRIES_MAX => return,
                Ok(meta) if meta.is_dir() => open.push(entry.path()),
                Ok(meta) => take(&entry.path(), meta.len()),
                Err(_) => {}
            }
        }
    }
}

/// Measured latency of small writes, including the sync.
#[derive(Clone, Copy, Debug)]
struct SyncLatency {
    median: Duration,
    slowest: Duration,
}

/// Name prefix of the temporary measurement directory. The process ID and a number follow it.
pub const BENCH_DIR_PREFIX: &str = "doctor-";

/// Temporary directory for measuring write latency on the data directory's disk. It is removed on drop.
struct BenchDir(PathBuf);

impl BenchDir {
    fn create(existing_dir: &Path) -> io::Result<Self> {
        // Remove directories left by earlier runs that were killed.
        for entry in fs::read_dir(existing_dir)?.flatten() {
            let name = entry.file_name();
            let maker = name
                .to_str()
                .and_then(|name| name.strip_prefix(BENCH_DIR_PREFIX))
                .and_then(|pid| pid.split('-').next()?.parse::<u32>().ok());
            if maker.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        // Several checks can measure the same directory at once.
        static CREATED: AtomicU32 = AtomicU32::new(0);
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let bench = Self(existing_dir.join(format!("{BENCH_DIR_PREFIX}{}-{number}", std::process::id())));
        fs::create_dir(&bench.0)?;
        Ok(bench)
    }
}

impl Drop for BenchDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn measure(existing_dir: &Path) -> io::Result<SyncLatency> {
    let bench = BenchDir::create(existing_dir)?;
    let mut file = File::create(bench.0.join("writes"))?;
    // Preallocate the file, because growing it on every write is slower. Use a vector, because a zeroed array would be
    // stored in the binary.
    file.write_all(&vec![0; WRITES_MAX * WRITE_BYTES])?;
    file.sync_all()?;
    file.rewind()?;
    let started = Instant::now();
    let mut times = Vec::with_capacity(WRITES_MAX);
    while times.len() < WRITES_MAX && (times.is_empty() || started.elapsed() < MEASURE_MAX) {
        let start = Instant::now();
        file.write_all(&[0x5a; WRITE_BYTES])?;
        file.sync_data()?;
        times.push(start.elapsed());
    }
    times.sort_unstable();
    let median = times[times.len() / 2];
    Ok(SyncLatency { median, slowest: times.last().copied().unwrap_or(median) })
}

fn latency_finding(existing_dir: &Path, speed: SyncLatency) -> Finding {
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    let what = format!(
        "{}: writing and syncing 4 KiB takes {:.2} ms (slowest {:.1} ms)",
        existing_dir.display(),
        ms(speed.median),
        ms(speed.slowest)
    );
    if speed.median < SLOW {
        return Finding::ok(NAME, what);
    }
    let why = "every response to a device waits for the disk, so ingest is slow";
    let remedy = "use a faster card or disk (class A2, or an SSD), and move other write-heavy programs off it";
    Finding::warning(NAME, what, why, remedy)
}

fn mib(bytes: u64) -> String {
    match bytes >> 20 {
        mib if mib >= 10 << 10 => format!("{} GiB", mib >> 10),
        mib => format!("{mib} MiB"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Level;
    use super::*;

    #[test]
    fn two_disk_checks_can_measure_one_directory_concurrently() {
        let dir = tempfile::tempdir().unwrap();
        let first = BenchDir::create(dir.path()).unwrap();
        drop(BenchDir::create(dir.path()).unwrap());
        assert!(first.0.exists());
    }

    #[test]
    fn disk_check_of_missing_directory_probes_parent_and_cleans_up() {
        let dir = tempfile::tempdir().unwrap();
        let budget = |max| Some((max, "outbox.max_bytes"));
        let store = |max| DiskTarget { dir: dir.path().join("a/b"), key: "gateway.data_dir", budget: budget(max) };
        let found = check(&store(1 << 20));
        assert!(found.iter().any(|f| f.check == NAME && f.what.contains("syncing 4 KiB takes")), "{found:?}");
        assert!(found.iter().all(|f| f.level < Level::Error), "{found:?}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let found = check(&store(u64::MAX));
        assert!(found.iter().any(|f| f.check == "space" && f.remedy.contains("set outbox.max_bytes")), "{found:?}");
        let slow = SyncLatency { median: SLOW, slowest: SLOW };
        assert_eq!(latency_finding(dir.path(), slow).level, Level::Warning);
    }

    #[test]
    fn doctor_rejects_regular_file_as_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        for place in [file.clone(), file.join("data")] {
            let found = check(&DiskTarget { dir: place, key: "gateway.data_dir", budget: None });
            assert_eq!((found.len(), found[0].level), (1, Level::Error), "{found:?}");
            assert_eq!(found[0].remedy, "correct gateway.data_dir");
        }
    }

    #[test]
    fn doctor_counts_existing_outbox_files_but_not_models_as_usable_disk_space() {
        const HAS: u64 = 1 << 40;
        for (part, level) in [("models", Level::Warning), ("outbox", Level::Ok)] {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join(part)).unwrap();
            File::create(dir.path().join(part).join("db")).unwrap().set_len(HAS).unwrap();
            let max = DiskSpace::of(dir.path()).unwrap().free + HAS / 2;
            let budget = Some((max, "outbox.max_bytes"));
            let store = DiskTarget { dir: dir.path().to_owned(), key: "gateway.data_dir", budget };
            assert_eq!(check_free_space(&store, dir.path()).level, level, "{part}");
        }
    }

    #[test]
    fn directory_size_is_the_sum_of_its_files() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("a")).unwrap();
        fs::write(dir.path().join("a/b"), [0; 1000]).unwrap();
        fs::write(dir.path().join("c"), [0; 234]).unwrap();
        assert_eq!((used_bytes(dir.path()), used_bytes(&dir.path().join("no"))), (1234, 0));
    }
}
