//! Kills an appending process with SIGKILL at random moments. In every second round, it also packs a segment.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use super::packing_faults::{LONE_BYTES, LONE_EVENTS, key_in};
use super::*;
use crate::native::faults;
use tidegate_common::sys::BoxError;

const WRITERS: u64 = 8;
/// One more writer, which fills a segment for packing before the others start.
const LONE_WRITER: u64 = WRITERS;

fn child_config(dir: &Path) -> EdgeConfig {
    let mut config = EdgeConfig::default();
    config.gateway.data_dir = dir.to_owned();
    config.lanes[0].name = "a".to_owned();
    // Small segments make kills hit segment rollovers. No memory limit is approached.
    config.outbox.max_bytes = 1 << 30;
    config.outbox.key_file = key_in(dir);
    config
}

/// Returns the payload of event `index` in batch `count` of `writer`. A few are too large for a single value.
fn content(round: u64, writer: u64, count: u64, index: u64) -> Bytes {
    let mut dice = Seeded(round ^ (writer << 40) ^ (count << 8) ^ index);
    dice.below(2);
    let len = if dice.below(50) == 0 { 20_000 + dice.below(60_000) } else { dice.below(400) };
    let mut text = format!("{round} {writer} {count} {index} ");
    let len = if writer == LONE_WRITER { LONE_BYTES } else { usize::try_from(len).unwrap() };
    text += &"abcdefghijklmnopqrstuvwxyz".repeat(len / 26 + 1)[..len];
    text.into()
}

/// Entry point of the child process; not a test itself. Appends and reports to standard output until it is killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the child process of killed_outbox_loses_no_events_and_leaves_no_gap"]
async fn appending_child_process() {
    let Some(text) = child_argument() else { return };
    let [dir, round, without] = text.split('#').collect::<Vec<_>>()[..] else { panic!("{text}") };
    faults::skip_syncs(without);
    let round: u64 = round.parse().unwrap();
    let config = child_config(Path::new(dir));
    let say = |line: String| {
        std::io::stdout().lock().write_all(line.as_bytes()).unwrap();
        // Drains the serial line's buffer, which a power failure would lose.
        let _ = rustix::termios::tcdrain(std::io::stdout());
    };
    let mut lone_segment = None;
    if round % 2 == 1 {
        let outbox = open(&config);
        for count in 0..LONE_EVENTS {
            let event = ours(content(round, LONE_WRITER, count, 0));
            let durable = outbox.writer("a").unwrap().append(vec![event]).await.unwrap();
            say(format!("\nA {LONE_WRITER} {count} 1 {}\n", durable.first));
        }
        lone_segment = stores(&config, "a").pop();
    }
    let outbox = open(&config);
    let tasks = tasks::Tasks::new();
    for w in 0..WRITERS {
        let writer = outbox.writer("a").unwrap();
        tasks.spawn("writer", async move {
            let mut dice = Seeded(round * 100 + w);
            for count in 0.. {
                let events = 1 + dice.below(6);
                let batch = (0..events).map(|i| ours(content(round, w, count, i))).collect();
                let durable = writer.append(batch).await?;
                say(format!("\nA {w} {count} {events} {}\n", durable.first));
            }
            Ok::<_, AppendError>(())
        });
    }
    if let Some(segment) = lone_segment {
        say("\npacking\n".to_owned());
        testing::pack(&outbox);
        assert!(testing::is_packed(&segment));
        say("\npacked\n".to_owned());
    }
    let mut reader = outbox.reader("a").unwrap();
    let mut next = reader.first_unconfirmed();
    loop {
        let read = reader.read(next, 50_000).await.unwrap();
        next = read.last().unwrap().seq + 1;
        // Lags behind, so that most events are still there to be checked.
        if let Some(through) = next.checked_sub(2000) {
            say(format!("\nC {through}\n"));
            reader.confirm(through);
        }
    }
}

/// Runs the child until it prints the line `awaited`, and for about `life` more. Then kills it and returns its output.
fn run_child(dir: &Path, round: u64, awaited: Option<&str>, life: Duration) -> Vec<String> {
    let mut child =
        child_process("outbox::tests::kill::appending_child_process", &format!("{}#{round}#nothing", dir.display()))
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
    let mut out = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    let mut early: Vec<String> = Vec::new();
    while early.last().map(String::as_str) != awaited {
        early.push(out.next().expect("the child has ended without packing"));
    }
    let lines = tasks::thread("child-output", move || early.into_iter().chain(out).collect()).unwrap();
    std::thread::sleep(life);
    child.kill().unwrap(); // SIGKILL
    child.wait().unwrap();
    lines.join().unwrap()
}

/// The acknowledgments that the child processes reported. All of these events must survive.
#[derive(Default)]
pub(super) struct AckHistory {
    acknowledged: BTreeMap<Seq, Bytes>,
    confirmed: Seq,
    heard: u64,
    /// Identifies the run in failure messages.
    seed: u64,
}

impl AckHistory {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }

    /// Records the output of the child process of `round`. Fails if a sequence number was used twice.
    pub(super) fn hear<'l>(&mut self, round: u64, lines: impl Iterator<Item = &'l str>) -> Result<(), BoxError> {
        let seed = self.seed;
        for line in lines.filter(|l| l.starts_with("A ") || l.starts_with("C ")) {
            let fields: Vec<u64> = line.split(' ').skip(1).map_while(|f| f.parse().ok()).collect();
            match fields[..] {
                [through] => self.confirmed = self.confirmed.max(through),
                [w, count, events, first] => {
                    self.heard += events;
                    for i in 0..events {
                        let now = content(round, w, count, i);
                        if let Some(before) = self.acknowledged.insert(first + i, now.clone()) {
                            let start = |text: &Bytes| text.slice(..text.len().min(40));
                            let (before, now) = (start(&before), start(&now));
                            let seq = first + i;
                            return Err(
                                format!("seed {seed}: sequence {seq} was given twice: {before:?}, {now:?}").into()
                            );
                        }
                    }
                }
                _ => panic!("seed {seed}: {line}"),
            }
        }
        Ok(())
    }

    /// Checks that the outbox in `dir` has every acknowledged event at its sequence number and reports no losses.
    pub(super) async fn judge(&mut self, dir: &Path) -> Result<(), BoxError> {
        let (confirmed, last) = (self.confirmed, self.acknowledged.keys().next_back().copied().unwrap_or(0));
        let outbox = open(&child_config(dir));
        let mut reader = outbox.reader("a").unwrap();
        let (from, to) = (reader.first_unconfirmed(), reader.last_durable());
        let stored = read_all(&mut reader, from).await;
        let other = |(seq, data): &&(Seq, Bytes)| self.acknowledged.get(seq).is_some_and(|sent| sent != data);
        let losses = metadata::read_loss_log(&dir.join("outbox/a")).0;
        let wrong = if from > confirmed + 1 {
            format!("the cursor is at {from}, the child confirmed {confirmed}")
        } else if to < last {
            format!("{last} was acknowledged, and {to} is the last")
        } else if !stored.iter().map(|s| s.0).eq(from..=to) {
            format!("there is a gap between {from} and {to}")
        } else if let Some((seq, _)) = stored.iter().find(other) {
            format!("event {seq} is not what was sent")
        } else if !losses.losses().is_empty() {
            format!("{:?} is reported", losses.losses())
        } else {
            self.acknowledged.retain(|seq, _| *seq >= from);
            return Ok(());
        };
        Err(format!("seed {}: {wrong}", self.seed).into())
    }

    /// Returns the total number of acknowledged events.
    pub(super) fn heard(&self) -> u64 {
        self.heard
    }

    /// Returns whether the child processes made enough progress for a meaningful test.
    pub(super) fn is_filled(&self) -> bool {
        self.confirmed > 0 && self.acknowledged.len() > 100
    }
}

#[tokio::test]
async fn killed_outbox_loses_no_events_and_leaves_no_gap() {
    let dir = tempfile::tempdir().unwrap();
    let seed = seed();
    let (mut dice, mut account) = (Seeded(seed), AckHistory::new(seed));
    let rounds = size(4, 6, 100);
    let mut round = 0;
    // On a slow disk the children write less, so it takes more rounds to fill the outbox.
    while round < rounds || !account.is_filled() && round < rounds + 200 {
        if round == rounds / 2 {
            add_key(&dir.path().join("outbox.key")).unwrap();
        }
        let (awaited, life_ms) = match round % 4 {
            1 => (Some("packing"), dice.below(40)),
            3 => (Some("packed"), dice.below(350)),
            _ => (None, 60 + dice.below(350)),
        };
        let lines = run_child(dir.path(), round, awaited, Duration::from_millis(life_ms));
        account.hear(round, lines.iter().map(String::as_str)).unwrap();
        // In some rounds the next child has to recover from the kill itself.
        if round % 3 == 2 || round + 1 >= rounds {
            account.judge(dir.path()).await.unwrap();
        }
        round += 1;
    }
    println!("seed {seed}: {round} kills, {} events acknowledged", account.heard());
    assert!(account.is_filled(), "the children did something");
}
