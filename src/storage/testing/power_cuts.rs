//! Simulates power failures on a real file system.
//!
//! A workload runs on an ext4 whose disk logs every write and flush (QEMU's storage daemon; no machine is emulated).
//! The disk is then rebuilt as a power failure at a random moment could have left it: flushed writes are intact, and
//! the others are complete, partial or missing.

use std::fs::{self, File, OpenOptions};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::write_log::{WriteLog, flushed_count};
use super::{Mount, Mounted, Seeded, mounted};
use tidegate_common::testing::seed;

const DISK_BYTES: u64 = 64 << 20;
/// Number of power failures simulated per recording.
const CUTS_OF_ONE: u64 = 500;

/// Divides `cuts` among recordings, and returns the seed and the number of cuts of each.
pub fn plan(cuts: u64) -> impl Iterator<Item = (u64, u64)> {
    let seed = seed();
    let recordings = cuts.div_ceil(CUTS_OF_ONE).max(2);
    (0..recordings).map(move |i| (seed + i, cuts / recordings))
}

/// The directory of a running recording. Only the files below [`Disk::root`] are recorded.
#[derive(Clone, Copy)]
pub struct Disk<'a>(pub &'a Path);

impl Disk<'_> {
    pub fn root(&self) -> PathBuf {
        self.0.join("fs")
    }

    /// Returns the length of the write log, which serves as the time.
    pub fn moment(&self) -> u64 {
        fs::metadata(self.0.join("log")).unwrap().len()
    }
}

/// A disk and the log of all writes to it.
pub struct Recording {
    pub seed: u64,
    log: WriteLog, // dropped first, because its open file keeps `dir` busy
    dir: Mount,
}

/// The file system after a power failure. Drop it before taking the next one.
pub struct Cut {
    pub root: PathBuf,
    /// The [`Disk::moment`] of the failure.
    pub moment: u64,
    /// Describes the failure, for error messages.
    pub name: String,
    _mounted: Mounted,
}

impl Recording {
    /// Runs `workload` on a new disk. Needs root, FUSE and QEMU's storage daemon.
    pub fn of<T>(seed: u64, workload: impl FnOnce(Disk<'_>) -> T) -> (Self, T) {
        let dir = Mount::tmpfs(8 * DISK_BYTES);
        let (path, disk) = (dir.path(), Disk(dir.path()));
        let blank = File::create(path.join("blank")).unwrap();
        blank.set_len(DISK_BYTES).unwrap();
        run("mke2fs", &["-q", "-t", "ext4", "-b", "4096"], &[&path.join("blank")]);
        run("cp", &["--sparse=always"], &[&path.join("blank"), &path.join("data")]);
        fs::create_dir(disk.root()).unwrap();
        let daemon = Daemon::start(path);
        // Half of the runs disable ext4's safeguards for programs that omit syncs.
        let options = if (seed / 2).is_multiple_of(2) { "loop" } else { "loop,data=writeback,noauto_da_alloc" };
        let file_system = mounted(options, &path.join("disk"), &disk.root());
        let result = workload(disk);
        drop(file_system);
        drop(daemon);
        let log = WriteLog::read(&path.join("log"));
        assert!(log.entries.iter().filter(|entry| entry.is_flush).count() > 100, "the disk was not asked to flush");
        (Self { seed, log, dir }, result)
    }

    /// Simulates `cuts` power failures at different moments. Call it only once.
    pub fn cuts(&self, cuts: u64) -> impl Iterator<Item = Cut> {
        self.cuts_with_focus(cuts, None)
    }

    /// Like [`Self::cuts`], with half as many more between the two moments of `focus`.
    pub fn cuts_with_focus(&self, cuts: u64, focus: Option<RangeInclusive<u64>>) -> impl Iterator<Item = Cut> {
        let path = self.dir.path();
        let flushed = OpenOptions::new().write(true).open(path.join("blank")).unwrap();
        let entries = &self.log.entries;
        let mut random = Seeded(self.seed);
        let mut requests: Vec<u64> = (0..cuts).map(|_| random.below(entries.len() as u64)).collect();
        if let Some(focus) = focus {
            let request_at = |moment: u64| entries.partition_point(|entry| entry.end <= moment) as u64;
            let first = request_at(*focus.start());
            let count = request_at(*focus.end()) + 1 - first;
            requests.extend((0..cuts / 2).map(|_| first + random.below(count)));
        }
        requests.sort_unstable();
        let mut done = 0;
        requests.into_iter().map(move |request| {
            let before = &entries[..usize::try_from(request).unwrap()];
            let safe = flushed_count(before);
            self.log.write_all(&flushed, &before[done.min(safe)..safe]);
            done = done.max(safe);
            // A new file, because a mount namespace created meanwhile keeps the previous one mounted.
            run("cp", &["--sparse=always", "--remove-destination"], &[&path.join("blank"), &path.join("cut")]);
            let cut = OpenOptions::new().write(true).open(path.join("cut")).unwrap();
            self.log.write_some(&cut, &before[safe..], &mut random);
            let name = format!("seed {}, power cut after request {request} of {}", self.seed, entries.len());
            let root = Disk(path).root();
            println!("{name}");
            let _mounted = mounted("loop", &path.join("cut"), &root);
            Cut { root, moment: before.last().map_or(0, |entry| entry.end), name, _mounted }
        })
    }
}

pub(super) fn run(program: &str, options: &[&str], paths: &[&Path]) {
    let done = Command::new(program).args(options).args(paths).output().unwrap();
    assert!(done.status.success(), "{program}: {}", String::from_utf8_lossy(&done.stderr));
}

/// QEMU's storage daemon, which exports `disk` and records all requests in `log`.
struct Daemon(Child);

impl Daemon {
    fn start(dir: &Path) -> Self {
        File::create(dir.join("log")).and(File::create(dir.join("disk"))).unwrap();
        let node = |more: &str| ["--blockdev".to_owned(), more.to_owned()];
        let child = Command::new("qemu-storage-daemon")
            .args(node("driver=file,node-name=data,filename=data"))
            .args(node("driver=file,node-name=log,filename=log"))
            .args(node("driver=blklogwrites,node-name=logged,file=data,log=log,log-sector-size=512"))
            .args(["--export", "type=fuse,id=disk,node-name=logged,mountpoint=disk,writable=on"])
            .current_dir(dir)
            .stderr(Stdio::inherit())
            .spawn();
        let daemon = Self(child.expect("cannot run qemu-storage-daemon (Debian: qemu-system-common)"));
        let start = Instant::now();
        while fs::metadata(dir.join("disk")).unwrap().len() != DISK_BYTES {
            assert!(start.elapsed() < Duration::from_secs(20), "qemu-storage-daemon shows no disk; it needs FUSE");
            std::thread::sleep(Duration::from_millis(20));
        }
        daemon
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Stops the daemon cleanly so that it unmounts its file system.
        let _ = Command::new("kill").arg(self.0.id().to_string()).status();
        let _ = self.0.wait();
    }
}
