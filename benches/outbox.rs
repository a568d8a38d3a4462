//! Compares the outbox with its underlying disk:
//! `BENCH_DIR=… cargo bench --bench outbox -- [single] [many] [churn] [backlog] [sealed] [wear]`.
//!
//! Every figure is a ratio of alternating measurements: the outbox, and a bare file with the same bytes and one `write`
//! and `fdatasync` per commit.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt as _;
use tidegate_common::event::{Event, Timestamp, record};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Durability;
use tidegate_storage::outbox::Outbox;

const ROUNDS: usize = 5;
const WRITERS: usize = 256;
const BACKLOG_BYTES: u64 = 1 << 30;

fn main() {
    let parts: Vec<String> = std::env::args().skip(1).filter(|a| !a.starts_with("--")).collect();
    let wanted = |part: &str| parts.is_empty() || parts.iter().any(|p| p == part);
    let dir = std::env::var_os("BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    let dir = dir.join(format!("tidegate-bench-{}", std::process::id()));
    fs::create_dir_all(&dir).expect("the directory can be made");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("threads");
    runtime.block_on(async {
        if wanted("single") {
            single_writer(&dir).await;
        }
        if wanted("many") {
            many_writers(&dir).await;
        }
        if wanted("churn") {
            churn(&dir).await;
        }
        if wanted("backlog") {
            backlog(&dir).await;
        }
        if wanted("sealed") {
            sealed(&dir).await;
        }
        if wanted("wear") {
            wear(&dir).await;
        }
    });
    fs::remove_dir_all(&dir).expect("the directory can be removed");
}

/// An event of about 330 bytes as stored.
fn event(n: u64) -> Event {
    Event {
        id: format!("{n:032}"),
        id_is_ours: true,
        source: "urn:bench".into(),
        ty: "reading".into(),
        subject: Some(format!("device-{}", n % 50)),
        time: Timestamp::from_unix_ms(1_700_000_000_000),
        time_is_ours: false,
        datacontenttype: Some("application/json".into()),
        dataschema: None,
        extensions: Vec::new(),
        data: Bytes::from(vec![b'7'; 215]),
    }
}

fn open(dir: &Path, durability: Durability) -> Outbox {
    let mut config = EdgeConfig::default();
    config.gateway.data_dir = dir.to_owned();
    config.outbox.durability = durability;
    config.outbox.max_bytes = 4 << 30;
    Outbox::open(&config, &Clock::system(), &Metrics::default()).expect("the outbox opens")
}

fn median(mut times: Vec<Duration>) -> f64 {
    times.sort();
    times[times.len() / 2].as_secs_f64()
}

/// Median time of one write and one fdatasync of `bytes` bytes.
fn raw(dir: &Path, bytes: usize, commits: usize) -> f64 {
    let path = dir.join("raw");
    let mut file = File::create(&path).expect("a file can be made");
    let block = vec![7; bytes];
    let times = (0..commits).map(|_| {
        let start = Instant::now();
        file.write_all(&block).and_then(|()| file.sync_data()).expect("the disk takes it");
        start.elapsed()
    });
    let times = median(times.collect());
    fs::remove_file(path).expect("the file can be removed");
    times
}

async fn single_writer(dir: &Path) {
    let outbox = open(&dir.join("single"), Durability::Disk);
    println!("resident, open and idle: {} KB", resident_kb());
    let writer = outbox.writer("telemetry").expect("the default lane");
    let mut file = File::create(dir.join("raw")).expect("a file can be made");
    let block = vec![7; record::encoded_len(&event(1)) + 100]; // about what sled writes for it
    let (mut ours, mut bare) = (Vec::new(), Vec::new());
    for n in 0..1500 {
        let start = Instant::now();
        writer.append(vec![event(n)]).await.expect("taken");
        ours.push(start.elapsed());
        let start = Instant::now();
        file.write_all(&block).and_then(|()| file.sync_data()).expect("the disk takes it");
        bare.push(start.elapsed());
    }
    let (ours, bare) = (median(ours), median(bare));
    let what = "outbox, one writer, against a bare write and fdatasync: median µs";
    println!("| {what} | {:.0} | {:.0} | {:.2} |", ours * 1e6, bare * 1e6, ours / bare);
    outbox.close().await;
}

async fn many_writers(dir: &Path) {
    let outbox = open(&dir.join("many"), Durability::Disk);
    let record_len = record::encoded_len(&event(1));
    let mut rounds = Vec::new();
    for round in 0..ROUNDS {
        let bare = WRITERS as f64 / raw(dir, WRITERS * record_len, 300);
        let before = outbox.status()[0].last;
        let tasks = Tasks::new();
        let start = Instant::now();
        for w in 0..WRITERS as u64 {
            let writer = outbox.writer("telemetry").expect("the default lane");
            let stop = tasks.stopping().clone();
            tasks.spawn("writer", async move {
                let mut n = w << 32;
                while !stop.is_cancelled() {
                    writer.append(vec![event(n)]).await?;
                    n += 1;
                }
                Ok::<_, tidegate_storage::outbox::AppendError>(())
            });
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        let ours = (outbox.status()[0].last - before) as f64 / start.elapsed().as_secs_f64();
        assert!(tasks.stop(Duration::from_secs(10)).await && tasks.failure().is_none());
        println!(
            "{WRITERS} writers of {record_len} bytes, round {round}: {ours:.0}/s; bare {bare:.0}/s; ratio {:.2}",
            ours / bare
        );
        rounds.push((ours / bare, ours, bare));
    }
    rounds.sort_by(|a, b| a.0.total_cmp(&b.0));
    let (ratio, ours, bare) = rounds[ROUNDS / 2];
    println!(
        "| outbox, {WRITERS} writers, against bare writes of as many events: events/s | {ours:.0} | {bare:.0} | {ratio:.2} |"
    );
    let status = &outbox.status()[0];
    println!("resident: {} KB", resident_kb());
    println!("bytes on disk / bytes of events: {:.3}", status.disk_bytes as f64 / status.backlog_bytes as f64);
    outbox.close().await;
}

/// Measures peak disk usage and bytes written while five million events pass through a backlog of 200,000.
async fn churn(dir: &Path) {
    const EVENTS: u64 = 5_000_000;
    const BACKLOG: u64 = 200_000;
    let outbox = open(&dir.join("churn"), Durability::Disk);
    let (tasks, start) = (Tasks::new(), Instant::now());
    for w in 0..WRITERS as u64 {
        let writer = outbox.writer("telemetry").expect("the default lane");
        tasks.spawn("writer", async move {
            for n in (w..EVENTS).step_by(WRITERS) {
                writer.append(vec![event(n)]).await?;
            }
            Ok::<_, tidegate_storage::outbox::AppendError>(())
        });
    }
    let mut reader = outbox.reader("telemetry").expect("the default lane");
    let (mut next, mut space) = (1, 0.0_f64);
    while next <= EVENTS {
        next = reader.read(next, 128 << 10).await.expect("readable").last().map_or(next, |e| e.seq + 1);
        if next > BACKLOG {
            reader.confirm(next - BACKLOG);
            let status = &outbox.status()[0];
            space = space.max(status.disk_bytes as f64 / status.backlog_bytes as f64);
        }
    }
    let wear = outbox.wear();
    println!(
        "churn of {EVENTS} events in {:.0} s, {BACKLOG} of them waiting: at most {space:.2} bytes on disk for a byte that waits; {:?} written for \
         a byte of events by this process, {:?} by all programs and the file system",
        start.elapsed().as_secs_f64(),
        wear.amplification,
        wear.written_bytes.map(|bytes| (bytes * 100 / wear.events_bytes) as f64 / 100.0)
    );
    println!("resident: {} KB", resident_kb());
    outbox.close().await;
}

async fn backlog(dir: &Path) {
    let place = dir.join("backlog");
    println!("resident: {} KB before", resident_kb());
    let outbox = open(&place, Durability::Os);
    let writer = outbox.writer("telemetry").expect("the default lane");
    let start = Instant::now();
    let mut n = 0;
    while outbox.status()[0].backlog_bytes < BACKLOG_BYTES {
        writer.append((n..n + 1000).map(event).collect()).await.expect("taken");
        n += 1000;
    }
    println!("{n} events into memory in {:.1} s; resident {} KB", start.elapsed().as_secs_f64(), resident_kb());
    outbox.close().await;
    drop(outbox);
    drop(writer);

    let start = Instant::now();
    let outbox = open(&place, Durability::Disk);
    println!("open with {n} events waiting: {:.1} ms", start.elapsed().as_secs_f64() * 1e3);
    let mut reader = outbox.reader("telemetry").expect("the default lane");
    for run in ["first", "second"] {
        let (start, mut from, mut bytes) = (Instant::now(), 1, 0);
        while from <= n {
            let events = reader.read(from, 128 << 10).await.expect("readable");
            bytes += events.iter().map(|e| e.record.len()).sum::<usize>();
            from = events.last().map_or(from, |e| e.seq + 1);
        }
        let seconds = start.elapsed().as_secs_f64();
        let (rate, mega) = (n as f64 / seconds, bytes as f64 / seconds / 1e6);
        println!("reader, {run} run: {rate:.0} events/s, {mega:.0} MB/s; resident {} KB", resident_kb());
    }
    let start = Instant::now();
    reader.confirm(n);
    while outbox.status()[0].disk_bytes > 16 << 20 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    println!(
        "drained and removed: {:.1} s, {} bytes left",
        start.elapsed().as_secs_f64(),
        outbox.status()[0].disk_bytes
    );
    outbox.close().await;
}

/// Returns a machine reading with realistic entropy.
fn reading(n: u64) -> Event {
    let mut dice = n.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut roll = |sides: u64| {
        dice ^= dice << 13;
        dice ^= dice >> 7;
        dice ^= dice << 17;
        dice % sides
    };
    let data = format!(
        r#"{{"temperature":{}.{:02},"pressure":{}.{:03},"vibration":{{"x":0.{:04},"y":0.{:04}}},"current":{}.{:02},"state":"running","cycle":{n}}}"#,
        60 + roll(9),
        roll(100),
        4 + roll(2),
        roll(1000),
        roll(10_000),
        roll(10_000),
        11 + roll(3),
        roll(100)
    );
    let time = Timestamp::from_unix_ms(1_700_000_000_000 + i64::try_from(n * 20 + roll(20)).unwrap_or(0));
    Event { id: format!("{:016x}-{n:08x}", roll(u64::MAX)), time, data: data.into(), ..event(n) }
}

/// Compares compressed and encrypted storage with plain storage, in alternating runs.
async fn sealed(dir: &Path) {
    const EVENTS: u64 = 400_000;
    let key_file = dir.join("outbox.key");
    tidegate_storage::outbox::add_key(&key_file).expect("a key can be made");
    for batch in [1, 100] {
        let events = if batch == 1 { 4_000 } else { EVENTS };
        let mut plain = Vec::new();
        for round in 0..3 {
            for (name, compress, encrypt) in
                [("plain", false, false), ("compressed", true, false), ("encrypted", false, true), ("both", true, true)]
            {
                let mut config = EdgeConfig::default();
                config.gateway.data_dir = dir.join(format!("sealed-{batch}-{round}-{name}"));
                config.outbox.compress = compress;
                config.outbox.key_file = encrypt.then(|| key_file.clone());
                let outbox = Outbox::open(&config, &Clock::system(), &Metrics::default()).expect("the outbox opens");
                let (writer, cpu, start) =
                    (outbox.writer("telemetry").expect("the default lane"), cpu(), Instant::now());
                for n in (0..events).step_by(batch) {
                    writer.append((n..n + batch as u64).map(reading).collect()).await.expect("taken");
                }
                let (wrote, spent) = (events as f64 / start.elapsed().as_secs_f64(), self::cpu() - cpu);
                let status = outbox.status().remove(0);
                let size = status.disk_bytes as f64 / status.backlog_bytes as f64;
                let (mut reader, mut from, start) = (outbox.reader("telemetry").expect("there"), 1, Instant::now());
                while from <= events {
                    from = reader.read(from, 128 << 10).await.expect("readable").last().map_or(from, |e| e.seq + 1);
                }
                let read = events as f64 / start.elapsed().as_secs_f64();
                if name == "plain" {
                    plain = vec![wrote, read, spent];
                }
                println!(
                    "{batch} at once, {name}: {wrote:.0} events/s ({:.2}), {:.1} µs of processor each ({:.2}), read {read:.0}/s ({:.2}), {size:.3} \
                     bytes on disk for each",
                    wrote / plain[0],
                    spent / events as f64 * 1e6,
                    spent / plain[2],
                    read / plain[1]
                );
                outbox.close().await;
            }
        }
    }
}

/// Measures disk wear at 100 single events per second with different commit delays.
async fn wear(dir: &Path) {
    const DEVICES: u64 = 20;
    for (wait_ms, compress) in [(0, false), (100, false), (1000, false), (1000, true)] {
        let mut config = EdgeConfig::default();
        config.gateway.data_dir = dir.join(format!("wear-{wait_ms}-{compress}"));
        config.outbox.commit_wait = Duration::from_millis(wait_ms);
        config.outbox.compress = compress;
        let (metrics, tasks) = (Metrics::default(), Tasks::new());
        let outbox = Outbox::open(&config, &Clock::system(), &metrics).expect("the outbox opens");
        for device in 0..DEVICES {
            let (writer, stop) = (outbox.writer("telemetry").expect("the default lane"), tasks.stopping().clone());
            tasks.spawn("device", async move {
                tokio::time::sleep(Duration::from_millis(10 * device)).await;
                let mut every = tokio::time::interval(Duration::from_millis(200));
                for n in 0.. {
                    every.tick().await;
                    if stop.is_cancelled() {
                        break;
                    }
                    // A device does not wait for the answer before it measures again.
                    drop(writer.append(vec![reading(n * DEVICES + device)]).now_or_never());
                }
                Ok::<_, tidegate_storage::outbox::AppendError>(())
            });
        }
        tokio::time::sleep(Duration::from_secs(10)).await;
        let (wear, metrics) = (outbox.wear(), metrics.text().expect("the metrics can be formatted"));
        let syncs = metrics.lines().find_map(|line| line.strip_prefix("tidegate_outbox_fsyncs_total "));
        let syncs = syncs.expect("the outbox counts its syncs");
        assert!(tasks.stop(Duration::from_secs(10)).await && tasks.failure().is_none());
        println!(
            "commit_wait {wait_ms} ms, compressed {compress}: {} events, {syncs} syncs, {:?} bytes written, {:?} times the events'",
            outbox.status()[0].last,
            wear.own_written_bytes,
            wear.amplification
        );
        outbox.close().await;
    }
}

/// Processor time of this process so far, in seconds.
fn cpu() -> f64 {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let after = stat.rsplit(") ").next().unwrap_or_default();
    let ticks = |i: usize| after.split(' ').nth(i).and_then(|t| t.parse::<f64>().ok()).unwrap_or(0.0);
    (ticks(11) + ticks(12)) / 100.0
}

fn resident_kb() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:")).unwrap_or_default();
    line.trim().trim_end_matches(" kB").parse().unwrap_or(0)
}
