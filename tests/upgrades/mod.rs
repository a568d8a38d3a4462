//! Opens and restores what earlier releases have stored. `scripts/record_release.py` has made each archive in
//! `tests/data/releases`, and says what its fleet has done.

mod interruptions;
mod refusals;
mod release;
mod shown;

use std::fs;

use self::release::{FORMAT_1, FORMAT_2, Release};

#[test]
fn data_of_format_1_opens_whole() {
    opens_whole(Release::unpack(FORMAT_1));
}

#[test]
fn data_of_format_2_opens_whole() {
    opens_whole(Release::unpack(FORMAT_2));
}

#[test]
fn backup_of_format_1_restores_whole() {
    restores_whole(Release::unpack(FORMAT_1));
}

#[test]
fn backup_of_format_2_restores_whole() {
    restores_whole(Release::unpack(FORMAT_2));
}

#[test]
fn lost_history_is_healed_from_a_backup_of_format_1() {
    let mut release = Release::unpack(FORMAT_1);
    fs::write(release.path("server/data/history/history.db"), "damaged").unwrap();
    release.start_server();
    shown::wait_for_history_and_alerts(&mut release);
}

fn opens_whole(mut release: Release) {
    release.start_server();
    shown::wait_for_all(&mut release);
    let gateways = release.json("/v1/gateways");
    for gateway in gateways["items"].as_array().unwrap() {
        let problem = &gateway["problems"][0];
        let is_named = problem["subject"] == "too-old" && problem["severity"] == "critical";
        assert_eq!(is_named, release.name == FORMAT_1, "{gateway}");
    }
    goes_on(&mut release);
}

fn restores_whole(mut release: Release) {
    // No backup has the operator's keys.
    fs::rename(release.path("server/offline-keys"), release.path("offline-keys")).unwrap();
    fs::remove_dir_all(release.path("server")).unwrap();
    let backup = release.path("backup");
    release.succeed(&["restore", backup.to_str().unwrap(), "--dir", release.path("server").to_str().unwrap()]);
    fs::rename(release.path("offline-keys"), release.path("server/offline-keys")).unwrap();
    release.start_server();
    shown::wait_for_all_after_restore(&mut release);
    goes_on(&mut release);
}

/// Starts the gateways with their old data, and uses the fleet with the operator's old login.
fn goes_on(release: &mut Release) {
    release.start_gateways();
    let backlog = release.receiver.wait_line("freezer-3 on Harbor store");
    assert!(backlog.contains("Air is -3 °C, above -15"), "{backlog}");
    release.wait("/v1/export?format=ndjson&device=counter", |events| events.lines().count() == 100);

    release.post("freezer-4", r#"{"t":2}"#);
    release.receiver.wait_line("freezer-4 on Harbor store: Air is 2 °C, above -15");
    release.post("freezer-1", r#"{"t":-21}"#);
    release.receiver.wait_line("Fish freezer on Harbor store: Air is -21 °C; the worst value was -5 °C");
    let acknowledged = release.receiver.lines("freezer-2");
    assert!(acknowledged.is_empty(), "an acknowledged alert was told again: {acknowledged:?}");

    let rollouts = release.json("/v1/rollouts");
    let waiting = rollouts["items"].as_array().unwrap().iter().find(|rollout| rollout["stage"] == "running").unwrap();
    let id = waiting["id"].as_str().unwrap();
    release.succeed(&["rollout", "resume", id, "--wave", "2"]);
    release.wait(&format!("/v1/rollouts/{id}"), |rollout| rollout.contains(r#""stage":"completed""#));
    let key = release.path("server/offline-keys/artifact.key");
    let push = "config set log.level=debug --gateway north --waves 100% --soak 0s --wait --sign";
    release.succeed(&[push.split(' ').collect(), vec![key.to_str().unwrap()]].concat());
    let running = release.succeed(&["config", "show", "--gateway", "north"]);
    for (key, value) in [("log.level", r#""debug""#), ("http.max_batch", "5000")] {
        assert!(running.lines().any(|line| line.starts_with(key) && line.ends_with(value)), "{running}");
    }

    release.wait_for_success(&["audit"]);
    release.wait("/v1/gateways", |gateways| !gateways.contains("too-old") && !gateways.contains("rules-blocked"));
    let unreadable: Vec<_> = release.files().into_keys().filter(|path| path.contains(".quarantined-")).collect();
    assert!(unreadable.is_empty(), "{unreadable:?}");
}
