//! Counts a topic's messages with Pulsar's own Python client, independent of our code.

use std::process::Command;

use serde::Deserialize;

use super::python::python;

/// Output of count.py.
#[derive(Debug, Deserialize)]
pub struct TopicCounts {
    pub messages: u64,
    /// Number of distinct (stream, sequence number) pairs.
    pub distinct: u64,
    /// Sequences missing between 1 and the highest, over all streams.
    pub missing: u64,
    /// Messages whose key had a higher sequence before.
    pub out_of_order: u64,
    /// Messages whose payload is not what the sequence's event had (see count.py).
    pub altered: u64,
    pub highest: u64,
    /// Messages marked as late.
    pub late: u64,
    /// Number of partitions with messages.
    pub partitions: u64,
    /// Properties and key of the first message.
    pub first: serde_json::Value,
}

/// Reads all of `topic` from the beginning.
pub fn count(service_url: &str, topic: &str) -> TopicCounts {
    let script = &super::support_file("count.py");
    let out = Command::new(python()).args([script, service_url, topic]).output().unwrap();
    let text = String::from_utf8_lossy(&out.stdout);
    let errors = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success(), "count.py: {}\n{text}{errors}", out.status);
    serde_json::from_str(text.lines().last().unwrap_or_default()).unwrap_or_else(|e| panic!("{e}: {text}{errors}"))
}
