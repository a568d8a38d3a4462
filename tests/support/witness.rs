//! Records a topic's messages with Pulsar's official Python client, as an independent check.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::oracle::Arrival;
use super::python::python;

/// A message recorded by the witness.
#[derive(Clone, Debug)]
pub struct WitnessedMessage {
    /// CloudEvents id.
    pub id: String,
    /// Partition key.
    pub key: String,
    /// Property `tg_stream`.
    pub stream: String,
    /// Property `tg_seq`.
    pub seq: u64,
    /// CRC32 of the payload.
    pub crc: u32,
    /// Partition's topic name.
    pub topic: String,
}

/// A running witness; killed when dropped.
pub struct Witness {
    child: Child,
    output: PathBuf,
}

impl Witness {
    /// Starts recording `topic` from its first message.
    pub fn start(service_url: &str, topic: &str, output: &Path) -> Self {
        Self::start_as(None, service_url, topic, output)
    }

    /// Like [`Witness::start`], with an optional token.
    pub fn start_as(token: Option<&str>, service_url: &str, topic: &str, output: &Path) -> Self {
        let script = super::support_file("witness.py");
        let child = Command::new(python())
            .arg(script)
            .args([service_url, topic])
            .arg(output)
            .args(token)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("start the witness");
        Self { child, output: output.to_owned() }
    }

    /// Everything seen so far.
    pub fn seen(&self) -> Vec<WitnessedMessage> {
        let text = fs::read_to_string(&self.output).unwrap_or_default();
        let complete = text.rfind('\n').map_or("", |end| &text[..end]);
        complete.lines().filter_map(parse).collect()
    }

    /// Waits until at least `count` messages were seen and none came for 2 s, at most `bound`.
    pub fn settle(&self, count: u64, bound: Duration) -> Vec<WitnessedMessage> {
        settle(&[self], count, bound)
    }
}

/// Like [`Witness::settle`], for several witnesses together.
pub fn settle(witnesses: &[&Witness], count: u64, bound: Duration) -> Vec<WitnessedMessage> {
    let end = Instant::now() + bound;
    let (mut lengths, mut since) = (Vec::new(), Instant::now());
    let seen = || witnesses.iter().flat_map(|witness| witness.seen()).collect::<Vec<_>>();
    loop {
        let now: Vec<u64> = witnesses.iter().map(|w| fs::metadata(&w.output).map_or(0, |m| m.len())).collect();
        if now != lengths {
            (lengths, since) = (now, Instant::now());
        }
        let quiet = since.elapsed() > Duration::from_secs(2);
        if Instant::now() > end || (quiet && seen().len() as u64 >= count) {
            return seen();
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Asserts that each stream's sequence numbers increase strictly within a partition, also from run to run.
pub fn assert_sequences_increase(seen: &[WitnessedMessage]) {
    let mut last = HashMap::new();
    for message in seen {
        let gateway = message.stream.split('.').next();
        let before = last.insert((&message.topic, gateway), message.seq);
        assert!(before < Some(message.seq), "sequence {} after {before:?} in {}", message.seq, message.topic);
    }
}

/// Converts messages to the oracle's input.
pub fn arrivals(seen: &[WitnessedMessage]) -> Vec<Arrival> {
    seen.iter().map(|s| Arrival { id: s.id.clone(), crc: s.crc }).collect()
}

fn parse(line: &str) -> Option<WitnessedMessage> {
    let mut fields = line.split('\t');
    let mut next = || fields.next();
    let (id, key, stream) = (next()?.to_owned(), next()?.to_owned(), next()?.to_owned());
    Some(WitnessedMessage {
        id,
        key,
        stream,
        seq: next()?.parse().unwrap_or(0),
        crc: next()?.parse().ok()?,
        topic: next()?.to_owned(),
    })
}

impl Drop for Witness {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
