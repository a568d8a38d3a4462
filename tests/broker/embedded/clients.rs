//! Pulsar's official Python client against the broker. The cases are in clients.py.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use crate::support::broker::Broker;
use crate::support::python::python;

/// Runs the cases in a new namespace, which has a topic for each. Returns the client's log.
fn run(broker: &Broker, deduplication: bool, cases: &[&str]) -> String {
    let namespace = format!("python-{}/cases", cases[0]);
    broker.create_namespace(&namespace);
    broker.set_dedup(&namespace, deduplication);
    for case in cases {
        match *case {
            "partitioned" => broker.create_partitioned_topic(&format!("{namespace}/{case}"), 3),
            _ => drop(broker.admin("PUT", &format!("persistent/{namespace}/{case}"), "")),
        }
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/broker/embedded/clients.py");
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut command = Command::new(python());
    command.args([script, &broker.service_url(), &namespace]).args(cases);
    let mut client =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log.reopen().unwrap()).spawn().unwrap();
    let mut passed = Vec::new();
    for line in BufReader::new(client.stdout.take().unwrap()).lines().map(Result::unwrap) {
        match line.as_str() {
            "kill" => broker.kill9(),
            "start" => broker.restart(),
            _ => {
                passed.extend(line.strip_prefix("ok: ").map(str::to_owned));
                continue;
            }
        }
        writeln!(client.stdin.as_ref().unwrap()).unwrap();
    }
    let status = client.wait().unwrap();
    let log = std::fs::read_to_string(log.path()).unwrap();
    assert!(status.success() && passed == cases, "{status} after {passed:?}\n{log}");
    log
}

#[test]
#[ignore = "needs Python"]
fn python_client_receives_every_message_kind_unchanged_from_broker() {
    run(&Broker::shared(), false, &["metadata", "batches", "compression", "chunking", "schemas", "partitioned"]);
}

#[test]
#[ignore = "needs Python"]
fn python_consumers_share_topic_according_to_subscription_type() {
    run(&Broker::shared(), false, &["exclusive", "shared", "failover", "key_shared"]);
}

#[test]
#[ignore = "needs Python"]
fn python_client_reads_seeks_and_acknowledges() {
    run(&Broker::shared(), false, &["readers", "seek", "cumulative", "negative"]);
}

#[test]
#[ignore = "needs Python"]
fn python_producer_is_deduplicated_across_repeats_and_broker_kill() {
    run(&Broker::start(), true, &["deduplication", "reconnect"]);
}

#[test]
#[ignore = "needs Python"]
fn python_client_gets_error_not_timeout_for_non_persistent_topic() {
    let log = run(&Broker::embedded(), false, &["unsupported"]);
    assert!(log.contains("does not support non-persistent topics"), "{log}");
}
