//! Starts a server with data that no migration reads.

use std::fs;

use serde_json::json;
use tidegate_common::sys::state_file::StateFormat;

use super::release::{FORMAT_2, Release};

#[test]
fn data_of_another_release_is_refused_and_stays_untouched() {
    let mut release = Release::unpack(FORMAT_2);
    let marker = json!({ "data_format": 99, "release": "9.1.0" });
    StateFormat::new("data-format", 1, 0).write(&release.path("server/data/data-format"), &marker).unwrap();
    assert_refused(&release, "was written by Tidegate 9.1.0");

    for (schema, reason) in [(6, "older than any release"), (99, "was written by a later release")] {
        release.reset();
        let history = rusqlite::Connection::open(release.path("server/data/history/history.db")).unwrap();
        history
            .execute_batch(&format!("pragma user_version = {schema}; update checksum set version = {schema}"))
            .unwrap();
        history.close().unwrap();
        assert_refused(&release, reason);
    }

    release.reset();
    fs::write(release.path("server/data/history/alerts.json"), StateFormat::new("alerts", 1, 0).encode(b"{}")).unwrap();
    assert_refused(&release, "older than any release");
}

fn assert_refused(release: &Release, reason: &str) {
    let before = release.files();
    let (code, said) = release.run(&["cloud", "--config", release.server.config()]);
    assert!(code == 64 && said.contains(reason) && said.lines().count() == 1, "{code}: {said}");
    assert!(release.files() == before, "a file has changed");
}
