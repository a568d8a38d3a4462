//! Tests that `tidegate doctor support-bundle` contains the diagnostic files but none of the planted secrets.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tidegate_downlink::agent::ConfigStore;
use tidegate_downlink::trial::{Config, ConfigSource, Slot, TrialRecord};
use tidegate_fleet::artifact::Sha256Digest;

use super::binary;
use crate::support::process::Tidegate;
use crate::support::web;

/// Marker contained in every planted secret.
const SECRET: &str = "s3cr3t";

/// The files of a bundle by name, read with tar.
fn unpack(bundle: &Path, to: &Path) -> BTreeMap<String, String> {
    std::fs::create_dir(to).unwrap();
    let tar =
        Command::new("tar").arg("xzf").arg(bundle).arg("--strip-components=1").arg("-C").arg(to).output().unwrap();
    assert!(tar.status.success(), "{tar:?}");
    let files = std::fs::read_dir(to).unwrap().map(|entry| entry.unwrap());
    files.map(|e| (e.file_name().into_string().unwrap(), std::fs::read_to_string(e.path()).unwrap())).collect()
}

/// Runs the command with a secret in each variable that can have one.
fn bundle(dir: &Path, config: &Path, name: &str) -> (i32, BTreeMap<String, String>) {
    let (out, log) = (dir.join(format!("{name}.tar.gz")), dir.join("planted.log"));
    let line = format!(
        "GET http://me:{SECRET}-url@host/a?sig={SECRET}-query\nauthorization: Bearer {SECRET}bearer\npassword = \"{SECRET}-log\"\n\
         token {SECRET}-file refused\n-----BEGIN PRIVATE KEY-----\n{SECRET}\n-----END PRIVATE KEY-----\nlane telemetry is up\n"
    );
    std::fs::write(&log, line).unwrap();
    let run = Command::new(binary())
        .args(["doctor", "support-bundle", "--config", config.to_str().unwrap(), "--log", log.to_str().unwrap()])
        .args(["--out", out.to_str().unwrap()])
        .env("TIDEGATE_CLOUD_TOKEN", format!("{SECRET}-variable"))
        .output()
        .unwrap();
    let printed = format!("{}{}", String::from_utf8_lossy(&run.stdout), String::from_utf8_lossy(&run.stderr));
    assert!(!printed.contains(SECRET), "{printed}");
    assert_eq!(std::fs::metadata(&out).unwrap().mode() & 0o777, 0o600);
    let files = unpack(&out, &dir.join(name));
    for (name, text) in &files {
        assert!(printed.contains(name.as_str()), "{name} is not told: {printed}");
        let line = text.lines().find(|line| line.contains(SECRET));
        assert!(line.is_none(), "{name}: {line:?}");
    }
    (run.status.code().unwrap(), files)
}

/// Writes a committed pushed document that contains secrets.
fn push(data: &Path) {
    let text = format!(
        "[uplink]\ntoken = \"{SECRET}-pushed\"\n[[bridge]]\nname = \"old\"\nurl = \"mqtt://127.0.0.1:1\"\nuser_name = \"me\"\npassword = \"{SECRET}-bridge\"\n\
         [document]\nversion = 12\n"
    );
    let store = ConfigStore::open(data).unwrap();
    let digest = Sha256Digest::of(text.as_bytes()).bytes();
    store.slots().write(Slot::A, 3.into(), digest, text.as_bytes()).unwrap();
    let committed = Config { number: 3.into(), source: ConfigSource::Slot { slot: Slot::A, digest } };
    store.slots().persist(&TrialRecord { committed, ..TrialRecord::default() }).unwrap();
}

#[test]
fn support_bundle_contains_no_planted_secret() {
    let dir = tempfile::tempdir().unwrap();
    let place = |name: &str| dir.path().join(name);
    let data = place("data");
    std::fs::write(place("token"), format!("{SECRET}-file\n")).unwrap();
    std::fs::write(place("devices.toml"), "[[device]]\nname = \"a\"\n").unwrap();
    std::fs::write(
        place("edge.env"),
        format!("TIDEGATE_CLOUD_TOKEN_FILE=/x\nTIDEGATE_BRIDGE_PASSWORD={SECRET}-service\n"),
    )
    .unwrap();
    let gateway = format!(
        "# {SECRET} in a comment\n[gateway]\nid = \"press-7\"\ndata_dir = {data:?}\n[uplink]\npulsar = [\"pulsar://127.0.0.1:1\"]\n\
         token_file = {:?}\n[identity]\ndevices_file = {:?}\n[downlink]\nhealth_command = [\"/bin/true\", \"{SECRET}-argument\"]\n\
         [[model]]\nname = \"m\"\nhook = [\"/bin/true\", \"{SECRET}-argument\"]\nhttp = \"http://127.0.0.1:9/m?key={SECRET}\"\n",
        place("token"),
        place("devices.toml")
    );
    let mut edge = Tidegate::start(binary(), "edge", dir.path(), &gateway);
    edge.wait_ready(Duration::from_secs(30));
    let secret_event = format!("\"{SECRET}-event\"");
    web::post(format!("{}/v1/devices/a/events", edge.url()))
        .content_type("application/json")
        .send(&secret_event)
        .unwrap();
    let (code, files) = bundle(dir.path(), &place("edge.toml"), "running");
    assert_eq!(code, 0);
    let has = |files: &BTreeMap<String, String>, name: &str, words: &str| {
        assert!(files[name].contains(words), "{name}: {}", files[name]);
    };
    has(&files, "status.json", "\"gateway\":\"press-7\"");
    has(&files, "metrics.txt", "tidegate_uplink_connects");
    has(&files, "outbox.txt", "running, incarnation");
    has(&files, "doctor.txt", "Connection refused");
    has(&files, "configuration.txt", "uplink.pulsar = [\"pulsar://127.0.0.1:1\"]");
    has(&files, "log.txt", "lane telemetry is up");
    has(&files, "limits.txt", "Max open files");
    has(&files, "data.txt", "outbox/telemetry");
    assert_eq!(edge.terminate(Duration::from_secs(30)), Some(0));

    // Again with a pushed document and an invalid devices file.
    push(&data);
    let wrong = format!("[[device]]\nname = \"a\"\npassword = \"{SECRET}\"\ntoken_sha256 = [\"{SECRET}\"]\n");
    std::fs::write(place("devices.toml"), wrong).unwrap();
    let (_, files) = bundle(dir.path(), &place("edge.toml"), "pushed");
    has(&files, "configuration.txt", "with the document version 12");
    has(&files, "configuration.txt", "mqtt://127.0.0.1:1");
    has(&files, "outbox.txt", "stopped");
    has(&files, "doctor.txt", "devices.toml");

    // Invalid configuration files: a missing quote, and a secret under an unknown key.
    let token_file = format!("token_file = {:?}\n", place("token"));
    for (name, line, said) in [
        ("bad", format!("token = \"{SECRET}\n"), "bad.toml:2"),
        ("worse", format!("tokn = \"{SECRET}\"\n"), "did you mean"),
    ] {
        let file = place(&format!("{name}.toml"));
        let text = format!("[uplink]\n{line}pulsar = [\"pulsar://me:{SECRET}@a\"]\n{token_file}");
        std::fs::write(&file, text).unwrap();
        let (_, files) = bundle(dir.path(), &file, name);
        has(&files, "configuration.txt", said);
    }
}
