//! Tests power failures on a real file system.
//!
//! An outbox runs on an ext4 whose disk logs every write and flush (QEMU's storage daemon; no machine is emulated). The
//! disk is then rebuilt as a power failure at a random moment could have left it: flushed writes are intact, and the
//! others are complete, partial or missing. The outbox must open on that disk and contain every event acknowledged
//! before that moment.
//!
//! `TIDEGATE_TEST_CUTS=10000 cargo test --lib power_cut` sets the number of moments, and `TIDEGATE_TEST_SEED` repeats
//! an earlier run.

use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

use super::disk::{Mount, mounted};
use super::faults::{event, number};
use super::*;
use crate::native::faults;

/// Environment variable that passes the directory, the seed and the sync to skip to the child process.
const CHILD: &str = "TIDEGATE_TEST_CUTS_FROM";
const DISK_BYTES: u64 = 64 << 20;
/// The child runs until the disk's write log reaches this size.
const LOG_BYTES: u64 = 24 << 20;
/// Number of power failures simulated per recording.
const CUTS_OF_ONE: u64 = 500;

/// The child's actions, each with the length of the disk's write log after an acknowledgment or before a confirmation.
#[derive(Default)]
struct AckHistory {
    /// Write log length, sequence number and event number.
    acknowledged: Vec<(u64, Seq, u64)>,
    confirmed: Vec<(u64, Seq)>,
}

impl AckHistory {
    fn read(path: &Path) -> Self {
        let mut account = Self::default();
        for line in fs::read_to_string(path).unwrap().lines() {
            let numbers: Vec<u64> = line.split(' ').map(|n| n.parse().unwrap()).collect();
            match numbers[..] {
                [at, first, number, events] => {
                    account.acknowledged.extend((0..events).map(|i| (at, first + i, number + i)));
                }
                [at, seq] => account.confirmed.push((at, seq)),
                _ => panic!("{line}"),
            }
        }
        account
    }
}

/// Returns the outbox configuration for both the child and the checks after a power failure.
fn settings(dir: &Path, seed: u64) -> EdgeConfig {
    let (_dir, mut config) = config(&["a"]);
    config.node.data_dir = dir.join("data");
    config.outbox.durability = Durability::Disk;
    config.outbox.max_bytes = 16 << 20; // segments of 2 MiB
    config.outbox.compress = seed.is_multiple_of(2);
    config
}

/// Entry point of the child process; not a test itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the child process of the power cuts"]
async fn child() {
    let Ok(text) = std::env::var(CHILD) else { return };
    let [dir, seed, without] = text.split(' ').collect::<Vec<_>>()[..] else { panic!("{text}") };
    faults::skip_syncs(without);
    let (dir, seed) = (Path::new(dir), seed.parse().unwrap());
    let (config, numbers) = (settings(&dir.join("fs"), seed), AtomicU64::new(1));
    let logged = || fs::metadata(dir.join("log")).unwrap().len();
    let mut random = Seeded(seed);
    while logged() < LOG_BYTES {
        let outbox = open(&config);
        let account = OpenOptions::new().create(true).append(true).open(dir.join("account")).unwrap();
        let lives = (0..4).map(|task| {
            let (writer, reader) = (outbox.writer("a").unwrap(), (task == 0).then(|| outbox.reader("a").unwrap()));
            let mut random = Seeded(random.below(u64::from(u32::MAX)));
            let (numbers, mut account) = (&numbers, &account);
            async move {
                for _ in 0..random.below(200) {
                    let events = 1 + random.below(12);
                    let first = numbers.fetch_add(events, Ordering::Relaxed);
                    let answer = writer.append((first..first + events).map(event).collect()).await;
                    if let Ok(durable) = &answer {
                        writeln!(account, "{} {} {first} {events}", logged(), durable.first).unwrap();
                    }
                    // Confirms events occasionally, and whenever the outbox is full.
                    if let Some(reader) = reader.as_ref().filter(|_| answer.is_err() || random.below(8) == 0) {
                        let seq = reader.last_durable().saturating_sub(random.below(300));
                        writeln!(account, "{} {seq}", logged()).unwrap();
                        reader.confirm(seq);
                    }
                }
            }
        });
        futures_util::future::join_all(lives).await;
        if random.below(2) == 0 {
            outbox.close().await;
        }
    }
}

/// QEMU's storage daemon, which exports `disk` and records all requests in `log`.
struct Daemon(Child);

impl Daemon {
    fn start(dir: &Path) -> Option<Self> {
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
        let daemon = match child {
            Ok(child) => Self(child),
            Err(e) => {
                eprintln!("skipped: cannot run qemu-storage-daemon (Debian: qemu-system-common): {e}");
                return None;
            }
        };
        let start = Instant::now();
        while fs::metadata(dir.join("disk")).unwrap().len() != DISK_BYTES {
            if start.elapsed() > Duration::from_secs(20) {
                eprintln!("skipped: qemu-storage-daemon shows no disk; it needs FUSE");
                return None;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Some(daemon)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Stops the daemon cleanly so that it unmounts its file system.
        let _ = Command::new("kill").arg(self.0.id().to_string()).status();
        let _ = self.0.wait();
    }
}

/// A disk and the log of all writes to it.
struct Recording {
    dir: Mount,
    account: AckHistory,
    log: Vec<Entry>,
    seed: u64,
}

/// One request of the log: dm-log-writes' format, as QEMU's `blklogwrites` writes it.
struct Entry {
    /// Log offset of the end of this entry.
    end: u64,
    /// Log offset of the entry's data.
    at: u64,
    /// Destination offset on the disk, in bytes.
    to: u64,
    len: u64,
    is_flush: bool,
}

const SECTOR: u64 = 512;

fn entries(log: &mut File) -> Vec<Entry> {
    let (len, mut at, mut out) = (log.metadata().unwrap().len(), SECTOR, Vec::new());
    while at + SECTOR <= len {
        let mut head = [0; 32];
        log.seek(SeekFrom::Start(at)).and_then(|_| log.read_exact(&mut head)).unwrap();
        let field = |i: usize| u64::from_le_bytes(head[8 * i..8 * i + 8].try_into().unwrap());
        let (to, sectors, flags) = (field(0) * SECTOR, field(1), field(2));
        assert!(flags < 4, "a discard at {at}, which nobody has asked for");
        let len = sectors * SECTOR;
        at += SECTOR;
        out.push(Entry { end: at + len, at, to, len, is_flush: flags & 1 != 0 });
        at += len;
    }
    out
}

/// Runs the child on a new disk. Prints the reason and returns `None` if that is not possible here.
fn record(seed: u64, without: &str) -> Option<Recording> {
    let dir = Mount::tmpfs(8 * DISK_BYTES)?;
    let path = dir.path();
    let blank = File::create(path.join("blank")).unwrap();
    blank.set_len(DISK_BYTES).unwrap();
    run("mke2fs", &["-q", "-t", "ext4", "-b", "4096"], &[&path.join("blank")]);
    run("cp", &["--sparse=always"], &[&path.join("blank"), &path.join("data")]);
    fs::create_dir(path.join("fs")).unwrap();
    let daemon = Daemon::start(path)?;
    // Half of the runs disable ext4's safeguards for programs that omit syncs.
    let options = if (seed / 2).is_multiple_of(2) { "loop" } else { "loop,data=writeback,noauto_da_alloc" };
    let file_system = mounted(options, &path.join("disk"), &path.join("fs"))?;
    let run = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "outbox::tests::cuts::child", "--ignored", "--nocapture", "--test-threads=1"])
        .env(CHILD, format!("{} {seed} {without}", path.display()))
        .output()
        .unwrap();
    assert!(run.status.success(), "seed {seed}: {run:?}");
    drop(file_system);
    drop(daemon);
    let log = entries(&mut File::open(path.join("log")).unwrap());
    assert!(log.iter().filter(|entry| entry.is_flush).count() > 100, "the disk was not asked to flush");
    Some(Recording { account: AckHistory::read(&path.join("account")), log, dir, seed })
}

fn run(program: &str, options: &[&str], paths: &[&Path]) {
    let done = Command::new(program).args(options).args(paths).output().unwrap();
    assert!(done.status.success(), "{program}: {}", String::from_utf8_lossy(&done.stderr));
}

impl Recording {
    /// Simulates `cuts` power failures at different moments and returns the first problem found.
    async fn cut(&self, cuts: u64) -> Result<(), String> {
        let path = self.dir.path();
        let log = File::open(path.join("log")).unwrap();
        let flushed = OpenOptions::new().write(true).open(path.join("blank")).unwrap();
        let write = |to: &File, entry: &Entry, is_kept: &mut dyn FnMut(u64) -> bool| {
            let mut bytes = vec![0; usize::try_from(entry.len).unwrap()];
            log.read_exact_at(&mut bytes, entry.at).unwrap();
            for (i, sector) in (0..).zip(bytes.chunks(512)).filter(|(i, _)| is_kept(*i)) {
                to.write_all_at(sector, entry.to + i * SECTOR).unwrap();
            }
        };
        let mut random = Seeded(self.seed);
        let mut moments: Vec<u64> = (0..cuts).map(|_| random.below(self.log.len() as u64)).collect();
        moments.sort_unstable();
        let mut done = 0;
        for moment in moments {
            let before = &self.log[..usize::try_from(moment).unwrap()];
            let safe = before.iter().rposition(|entry| entry.is_flush).unwrap_or(0);
            for entry in &before[done.min(safe)..safe] {
                write(&flushed, entry, &mut |_| true);
            }
            done = done.max(safe);
            run("cp", &["--sparse=always"], &[&path.join("blank"), &path.join("cut")]);
            let cut = OpenOptions::new().write(true).open(path.join("cut")).unwrap();
            let share = random.below(5);
            for entry in &before[safe..] {
                // The superblock is written atomically: it has one checksum and no second copy in use.
                let (is_whole, is_kept) = (entry.to < 4096 || random.below(4) > 0, random.below(4) < share);
                write(&cut, entry, &mut |_| if is_whole { is_kept } else { random.below(4) < share });
            }
            let at = before.last().map_or(0, |entry| entry.end);
            let what = |e| format!("seed {}, power cut after request {moment} of {}: {e}", self.seed, self.log.len());
            self.judge(at).await.map_err(what)?;
        }
        Ok(())
    }

    /// Opens and checks the outbox as it was left when the write log had length `cut`.
    async fn judge(&self, cut: u64) -> Result<(), String> {
        let place = self.dir.path().join("fs");
        let _file_system = mounted("loop", &self.dir.path().join("cut"), &place).ok_or("it cannot be mounted")?;
        let opened = Outbox::open(&settings(&place, self.seed), &Clock::system(), &Metrics::default());
        let outbox = opened.map_err(|e| format!("it does not start: {e}"))?;
        let mut reader = outbox.reader("a").unwrap();
        let from = reader.first_unconfirmed();
        let stored: HashMap<Seq, u64> =
            read_all(&mut reader, from).await.iter().map(|(seq, data)| (*seq, number(data))).collect();
        let confirmed = self.account.confirmed.iter().filter(|(at, _)| *at <= cut).map(|(_, seq)| *seq).max();
        let acknowledged = || self.account.acknowledged.iter().filter(|(at, ..)| *at <= cut);
        let missing = acknowledged().filter(|(_, seq, n)| *seq >= from && stored.get(seq) != Some(n)).count();
        // The outbox may be full, so confirm what was read to free space.
        reader.confirm(reader.last_durable());
        let next = outbox.writer("a").unwrap().append(vec![event(1)]).await.map_err(|e| e.to_string())?.first;
        let lost = outbox.status().remove(0).lost;
        outbox.close().await;
        if missing > 0 {
            return Err(format!("{missing} of {} acknowledged events are missing; {lost:?}", acknowledged().count()));
        }
        if from > confirmed.unwrap_or(0) + 1 {
            return Err(format!("{from} is taken for the first unconfirmed one, and {confirmed:?} was confirmed"));
        }
        if let Some((_, seq, _)) = acknowledged().find(|(_, seq, _)| *seq >= next) {
            return Err(format!("sequence {next} is used again, {seq} was acknowledged"));
        }
        if !lost.is_empty() {
            return Err(format!("nothing was damaged, and {lost:?} is reported"));
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_power_cut_at_any_moment_costs_nothing_that_was_acknowledged() {
    let cuts = setting("TIDEGATE_TEST_CUTS").unwrap_or(80);
    let seed = setting("TIDEGATE_TEST_SEED").unwrap_or_else(|| tidegate_common::sys::random::bits() >> 32);
    let recordings = cuts.div_ceil(CUTS_OF_ONE).max(2);
    for i in 0..recordings {
        let Some(recording) = record(seed + i, "nothing") else { return };
        let events = recording.account.acknowledged.len();
        println!("seed {}: {} requests to the disk, {events} events acknowledged", seed + i, recording.log.len());
        recording.cut(cuts / recordings).await.unwrap();
    }
}

/// Verifies that the simulation detects bugs by skipping each of these syncs once. Missing directory syncs go
/// undetected, because ext4 commits a file's name when the file is synced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sync_that_is_left_out_is_found_by_power_cuts() {
    for without in ["events", "notes"] {
        let Some(recording) = record(2, without) else { return };
        let found = recording.cut(60).await;
        println!("without syncs of {without}: {found:?}");
        assert!(found.is_err(), "nobody misses syncs of {without}");
    }
}
