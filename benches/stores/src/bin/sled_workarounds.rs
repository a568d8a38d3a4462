//! Measures a commit with and without two workarounds for sled, of which the outbox uses one (docs/decisions/sled.md).
//! Usage: `sled_workarounds DIRECTORY SLOW_SYNC_LIBRARY`.
//!
//! The commits make the same calls as `ActiveSegment` in src/storage/outbox/segment.rs. Each measurement fills one
//! segment in a process of its own, because all databases of a process share sled's threads.

#[path = "../../../../src/storage/preallocation.rs"]
mod preallocation;

use std::fs::{self, File};
use std::path::Path;
use std::pin::pin;
use std::process::{Command, Stdio};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

type Failed = Box<dyn std::error::Error>;

const REAL_CALL: &str = "libc's sync_file_range";
const PARKED: &str = "six threads parked";
const VARIANTS: [&str; 3] = ["as shipped", REAL_CALL, PARKED];

/// The units of [`counters`].
const UNITS: [&str; 4] = ["µs", "µs of CPU", "bytes written", "wake-ups"];
type Costs = [f64; UNITS.len()];

const TREE_VALUES_MAX: u64 = 9;
const VALUE_BYTES_MAX: usize = 14 * 1024;
const LONE_BYTES: usize = 319;
const LARGE_BYTES: usize = 256 * LONE_BYTES;

struct Case {
    name: &'static str,
    /// Bytes per commit. With 0, each step is a second without a commit.
    bytes: usize,
    steps: u32,
    rounds: usize,
    is_slow: bool,
}

const CASES: [Case; 5] = [
    Case { name: "1 event", bytes: LONE_BYTES, steps: 400, rounds: 9, is_slow: false },
    Case { name: "256 events", bytes: LARGE_BYTES, steps: 50, rounds: 9, is_slow: false },
    Case { name: "1 event, slow card", bytes: LONE_BYTES, steps: 27, rounds: 1, is_slow: true },
    Case { name: "256 events, slow card", bytes: LARGE_BYTES, steps: 27, rounds: 1, is_slow: true },
    Case { name: "an idle second", bytes: 0, steps: 2, rounds: 1, is_slow: false },
];

fn main() -> Result<(), Failed> {
    match &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        [place, slow_sync] => CASES.iter().try_for_each(|case| compare(case, place, slow_sync)),
        [place, case, variant] => {
            let case = CASES.iter().find(|known| known.name == case).ok_or("unknown case")?;
            let dir = Path::new(place).join(format!("sled-workarounds-{}", std::process::id()));
            for cost in measure(case, variant, &dir)? {
                println!("{cost}");
            }
            Ok(fs::remove_dir_all(dir)?)
        }
        _ => Err("usage: sled_workarounds DIRECTORY SLOW_SYNC_LIBRARY".into()),
    }
}

/// Runs the variants in turns. Prints each median cost, and the median of its ratios to the first variant.
fn compare(case: &Case, place: &str, slow_sync: &str) -> Result<(), Failed> {
    let mut rounds = vec![[Costs::default(); VARIANTS.len()]; case.rounds];
    for (number, round) in rounds.iter_mut().enumerate() {
        for turn in 0..VARIANTS.len() {
            let variant = (number + turn) % VARIANTS.len();
            let mut child = Command::new(std::env::current_exe()?);
            if case.is_slow {
                child.env("LD_PRELOAD", slow_sync);
            }
            let output = child.args([place, case.name, VARIANTS[variant]]).stderr(Stdio::inherit()).output()?;
            let costs: Vec<f64> = str::from_utf8(&output.stdout)?.lines().map(str::parse).collect::<Result<_, _>>()?;
            round[variant] = costs.try_into().map_err(|_| "a measurement failed")?;
        }
    }
    println!("{}", case.name);
    for (variant, name) in VARIANTS.iter().enumerate() {
        print!("  {name:22}");
        for (index, unit) in UNITS.iter().enumerate() {
            let cost = median(rounds.iter().map(|round| round[variant][index]));
            let ratio = median(rounds.iter().map(|round| round[variant][index] / round[0][index]));
            if ratio.is_finite() {
                print!(" {cost:9.1} {unit} ({ratio:.2})");
            }
        }
        println!();
    }
    Ok(())
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Returns the mean costs of one step.
fn measure(case: &Case, variant: &str, dir: &Path) -> Result<Costs, Failed> {
    let db = sled::Config::new().path(dir).cache_capacity(1 << 20).flush_every_ms(None).create_new(true).open()?;
    db.flush()?;
    if variant == PARKED {
        park_six_threads(&db);
    }
    if variant == REAL_CALL {
        forward_sync_file_range();
    }
    let file = File::options().write(true).open(dir.join("db"))?;
    let mut segment = Segment { tree: (*db).clone(), db, values: 0, file, file_bytes: 0 };
    let events = vec![7; case.bytes];
    // sled's threads start and go to sleep meanwhile.
    std::thread::sleep(Duration::from_millis(20));
    let start = Instant::now();
    let before = counters(start);
    for _ in 0..case.steps {
        if events.is_empty() {
            std::thread::sleep(Duration::from_secs(1));
        } else {
            segment.commit(&events)?;
        }
    }
    let after = counters(start);
    Ok(std::array::from_fn(|index| (after[index] - before[index]) / f64::from(case.steps)))
}

struct Segment {
    db: sled::Db,
    tree: sled::Tree,
    values: u64,
    file: File,
    file_bytes: u64,
}

impl Segment {
    fn commit(&mut self, events: &[u8]) -> Result<(), Failed> {
        for block in events.chunks(VALUE_BYTES_MAX) {
            if self.values.is_multiple_of(TREE_VALUES_MAX) {
                self.tree = self.db.open_tree(u16::try_from(self.values / TREE_VALUES_MAX)?.to_be_bytes())?;
            }
            self.tree.insert(self.values.to_be_bytes(), block)?;
            self.values += 1;
        }
        self.db.flush()?;
        let file_bytes = self.file.metadata()?.len();
        if file_bytes > self.file_bytes {
            let ahead = preallocation::bytes_ahead(file_bytes, events.len() as u64, u64::MAX);
            self.file_bytes = preallocation::extend(&self.file, file_bytes, ahead);
        }
        Ok(self.file.sync_data()?)
    }
}

/// Returns the totals of this process. The bytes omit the file system's journal, and the wake-ups include this thread's.
fn counters(start: Instant) -> Costs {
    // SAFETY: the structure has only numbers, and the call writes nothing else.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &mut usage);
        usage
    };
    let micros = |time: libc::timeval| time.tv_sec as f64 * 1e6 + time.tv_usec as f64;
    let cpu = micros(usage.ru_utime) + micros(usage.ru_stime);
    [start.elapsed().as_micros() as f64, cpu, usage.ru_oublock as f64 * 512.0, usage.ru_nvcsw as f64]
}

/// A waker that never returns. sled calls it on the I/O thread that finishes a task.
struct ParkingWaker;

impl Wake for ParkingWaker {
    fn wake(self: Arc<Self>) {
        loop {
            std::thread::park();
        }
    }
}

/// Leaves sled one of its seven I/O threads.
fn park_six_threads(db: &sled::Db) {
    let waker = Waker::from(Arc::new(ParkingWaker));
    // A transaction blocks all flushes, so that none can finish before it has the waker.
    let _aborted = db.transaction(|_| {
        for _ in 0..6 {
            let _pending = pin!(db.flush_async()).poll(&mut Context::from_waker(&waker));
        }
        sled::transaction::abort::<(), ()>(())
    });
}

type SyncFileRange = extern "C" fn(i32, i64, i64, u32) -> i32;
static FORWARD_TO: OnceLock<SyncFileRange> = OnceLock::new();

/// Lets sled's calls reach libc, or the preloaded library.
fn forward_sync_file_range() {
    // SAFETY: the symbol is a function of this type, and a null pointer becomes `None`.
    let next: Option<SyncFileRange> =
        unsafe { std::mem::transmute(libc::dlsym(libc::RTLD_NEXT, c"sync_file_range".as_ptr())) };
    FORWARD_TO.get_or_init(|| next.expect("this benchmark needs a dynamically linked libc"));
}

// SAFETY: the name and signature match libc's.
#[unsafe(no_mangle)]
extern "C" fn sync_file_range(fd: i32, offset: i64, bytes: i64, flags: u32) -> i32 {
    FORWARD_TO.get().map_or(0, |next| next(fd, offset, bytes, flags))
}
