//! Reads and writes topics with Pulsar's own Python client, independent of our code.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::{Command, Stdio};

use serde::Deserialize;

use super::python::python;

#[derive(Debug, Deserialize)]
pub struct Message {
    pub key: String,
    pub producer: String,
    pub data: String,
    pub properties: BTreeMap<String, String>,
}

/// Waits for the first `n` messages of `topic`. With 0, returns all existing messages.
pub fn read(service_url: &str, topic: &str, n: usize) -> Vec<Message> {
    let out = Command::new(python())
        .arg(super::support_file("topic.py"))
        .args(["read", service_url, topic, &n.to_string()])
        .output()
        .unwrap();
    assert!(out.status.success(), "topic.py read {topic}: {out:?}");
    String::from_utf8_lossy(&out.stdout).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Sends `messages`, which must not contain line breaks. See topic.py for `options`.
pub fn send(service_url: &str, topic: &str, options: &str, messages: &[&str]) {
    let mut child = Command::new(python())
        .arg(super::support_file("topic.py"))
        .args(["send", service_url, topic, options])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    messages.iter().for_each(|m| writeln!(input, "{m}").unwrap());
    drop(input);
    let out = child.wait_with_output().unwrap();
    assert!(out.status.success(), "topic.py send {topic} {options}: {out:?}");
}
