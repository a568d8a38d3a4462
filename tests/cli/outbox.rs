//! Tests moving events from a dead gateway to another with `tidegate outbox verify`, `peek`, `export` and `import`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use super::binary;
use crate::support::process::{Tidegate, run};
use crate::support::web;

const LANES: &str = "[[lane]]\nname = \"alarms\"\ntypes = [\"*.alarm\"]\n[[lane]]\nname = \"telemetry\"\n";

/// Returns a gateway configuration for `dir` with a compressed and encrypted outbox.
fn gateway(dir: &Path) -> String {
    let key = dir.join("outbox.key");
    fs::create_dir_all(dir).unwrap();
    assert_eq!(run(binary(), &["keys", "outbox", key.to_str().unwrap()]).0, 0);
    let data = dir.join("data");
    format!("[gateway]\nid = \"press-7\"\ndata_dir = {data:?}\n[outbox]\ncompress = true\nkey_file = {key:?}\n{LANES}")
}

/// `tidegate outbox …` with the file of the gateway in `dir`.
fn outbox(dir: &Path, words: &[&str]) -> (i32, String, String) {
    let config = dir.join("edge.toml");
    run(binary(), &[&["outbox"], words, &["--config", config.to_str().unwrap()]].concat())
}

fn ok(dir: &Path, words: &[&str]) -> String {
    let (code, out, err) = outbox(dir, words);
    assert_eq!(code, 0, "{words:?}: {out}{err}");
    out
}

#[test]
fn outbox_export_and_import_move_events_to_another_gateway_once() {
    let all = tempfile::tempdir().unwrap();
    let (old, new) = (all.path().join("old"), all.path().join("new"));
    let mut edge = Tidegate::start(binary(), "edge", &old, &gateway(&old));
    edge.wait_ready(Duration::from_secs(30));
    let post = |path: &str, body: &str| {
        let url = format!("{}/v1/devices/{path}", edge.url());
        web::post(url).header("content-type", "application/x-ndjson").send(body).unwrap();
    };
    let lines: String = (0..3000).map(|n| format!("{{\"n\":{n},\"x\":1.50}}\n")).collect();
    post("a/events", &lines);
    post("b/events?type=heat.alarm", "{\"hot\":true}\n{\"hot\":false}\n");
    for words in [&["verify"][..], &["peek"], &["export"], &["import", "-"]] {
        let (code, _, err) = outbox(&old, words);
        let who = format!("is in use by process {}; stop the gateway first", edge.pid().unwrap());
        assert!(code == 75 && err.contains(&who), "{words:?}: {code} {err}");
    }
    assert!(ok(&old, &["status"]).starts_with("running"));
    assert!(ok(&old, &["status", "--url", &edge.url()]).starts_with("running"));
    // A running gateway cannot be queried by directory alone, and the error must not suggest stopping it.
    let (code, _, err) = outbox(&old, &["status", "--data-dir", old.join("data").to_str().unwrap()]);
    assert!(code == 75 && err.contains("file with --config") && !err.contains("stop that process"), "{code} {err}");
    edge.kill9();
    assert!(ok(&old, &["status"]).starts_with("stopped"));

    let verified: Value = serde_json::from_str(&ok(&old, &["verify", "--json"])).unwrap();
    assert_eq!((&verified["lanes"][0]["events"], &verified["lanes"][1]["events"]), (&2.into(), &3000.into()));
    let peeked = ok(&old, &["peek", "--device", "b", "--type", "*.alarm", "-n", "1"]);
    assert!(
        peeked.lines().count() == 2 && peeked.contains("alarms/1 ") && peeked.contains("{\"hot\":true}"),
        "{peeked}"
    );
    assert_eq!(ok(&old, &["peek", "telemetry", "--from", "2991", "--json"]).lines().count(), 10);
    let alarms = |option, time| ok(&old, &["peek", "alarms", option, time, "--json"]).lines().count();
    assert_eq!([alarms("--from", "24h"), alarms("--from", "2999-01-01")], [2, 0]);
    assert_eq!([alarms("--to", "24h"), alarms("--to", "2999-01-01")], [0, 2]);
    assert!(outbox(&old, &["peek", "no"]).2.contains("has these lanes: alarms, telemetry"));

    let exported = ok(&old, &["export"]);
    assert_eq!(exported.lines().count(), 3002);
    let file = all.path().join("press-7.ndjson");
    fs::write(&file, &exported).unwrap();
    fs::write(new.with_extension("toml"), "").unwrap();
    let config = gateway(&new);
    fs::write(new.join("edge.toml"), format!("[mqtt]\nlisten = \"off\"\n{config}")).unwrap();
    let file = file.to_str().unwrap();
    assert_eq!(ok(&new, &["import", file]), "3002 events imported, 0 skipped as duplicates\n");
    assert_eq!(ok(&new, &["import", file]), "0 events imported, 3002 skipped as duplicates\n");
    // The same events, in the same lanes and order.
    assert_eq!(ok(&new, &["export"]), exported);
    // Imported events are still recognized after they are delivered and deleted.
    for lane in ["alarms", "telemetry"] {
        fs::remove_dir_all(new.join("data/outbox").join(lane)).unwrap();
    }
    assert_eq!(ok(&new, &["import", file]), "0 events imported, 3002 skipped as duplicates\n");
    let (code, out, err) = outbox(&new, &["import", new.join("edge.toml").to_str().unwrap()]);
    assert!(code == 64 && out.starts_with("0 events") && err.contains("line 1: not valid JSON"), "{code} {out}{err}");
}

/// Exit code 75 would make a script retry forever.
#[test]
fn missing_outbox_directory_is_a_usage_error() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("edge.toml"), format!("[gateway]\nid = \"press-7\"\ndata_dir = {:?}\n", dir.path()))
        .unwrap();
    for words in [&["status"][..], &["verify"], &["peek"], &["export"]] {
        let (code, _, err) = outbox(dir.path(), words);
        assert!(code == 64 && err.contains("no outbox found in "), "{words:?}: {code} {err}");
    }
}

#[test]
fn damaged_outbox_export_names_losses_and_exports_the_rest() {
    let all = tempfile::tempdir().unwrap();
    let dir = all.path().join("edge");
    let mut edge = Tidegate::start(binary(), "edge", &dir, &gateway(&dir));
    edge.wait_ready(Duration::from_secs(30));
    for n in 0..50 {
        let url = format!("{}/v1/devices/a/events", edge.url());
        web::post(url).header("content-type", "application/json").send(format!("{{\"n\":{n}}}")).unwrap();
    }
    assert_eq!(edge.terminate(Duration::from_secs(30)), Some(0));
    let store = dir.join("data/outbox/telemetry/00000000000000000001/db");
    let mut bytes = fs::read(&store).unwrap();
    // Preallocated zeros follow the events.
    let middle = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2;
    bytes[middle..middle + 600].fill(0);
    fs::write(&store, bytes).unwrap();
    let (code, out, err) = outbox(&dir, &["verify"]);
    assert!(code == 1 && out.contains("the blocks that held the events are damaged"), "{code} {out}{err}");
    let left = ok(&dir, &["export"]).lines().count();
    assert!(
        (45..50).contains(&left) && err.contains(&format!("{} events are damaged and cannot be read", 50 - left)),
        "{left} {err}"
    );
}
