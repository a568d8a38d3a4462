//! Tests that a publication interrupted by a crash stays invisible, and that the next cloud process resumes it.

use std::time::{Duration, Instant};

use super::site::{signed, start_site, weights};
use crate::support::site::PATIENCE;
use crate::support::site::Site;
use crate::support::site::operator_request;
use crate::support::size;

#[test]
fn model_publication_interrupted_by_cloud_kill_resumes_when_retried() {
    let mut site = start_site("models-killing", "");
    let kills = size(2, 10);
    let (mut resumed, mut version) = (0, 0);
    while resumed < kills {
        version += 1;
        assert!(version < 20 * kills, "too seldom killed in the middle: {resumed} of {version}");
        let file = weights(8_000_000, version);
        let manifest = signed("press", version, &file);
        let (url, token) = (site.clouds[0].url(), site.clouds[0].bearer());
        let body = [manifest.as_bytes(), b"\n", &file].concat();
        // It is killed at another moment every time.
        let places = |site: &Site| {
            let shown = site.clouds[0].get("/v1/models/press").unwrap_or_default();
            shown["publishing"]["messages"].as_u64().unwrap_or(0)
        };
        let path = "/v1/models/press/versions";
        let is_answered = std::thread::scope(|scope| {
            let sent = scope.spawn(|| {
                operator_request("POST", &format!("{url}{path}"), &token, "application/octet-stream", &body).0 == 201
            });
            let begun = Instant::now();
            while places(&site) <= version * 7 % 25 && !sent.is_finished() {
                assert!(begun.elapsed() < PATIENCE, "it does not begin\n{}", site.clouds[0].log_tail());
                std::thread::sleep(Duration::from_millis(3));
            }
            site.clouds[0].kill9();
            sent.join().unwrap()
        });
        site.clouds[0].restart();
        site.wait_catalog();
        let entries = site.entries("press", version).len();
        if is_answered {
            assert_eq!(site.versions("press").first(), Some(&version), "what was answered is there");
            continue;
        }
        if site.versions("press").first() == Some(&version) {
            continue; // killed after the catalog write, before the response
        }
        // Even a complete pack only counts once it is in the catalog.
        let path = site.file("press.bin", &file);
        let signed = site.file("press.signed", manifest.as_bytes());
        let args = ["publish", "press", path.to_str().unwrap(), "--manifest", signed.to_str().unwrap()];
        let (code, out, err) = site.model_cli(&args);
        assert_eq!(code, 0, "{out}{err}\n{}", site.clouds[0].log_tail());
        assert_eq!(site.versions("press").first(), Some(&version));
        assert!(site.assemble("press", version).0 == file);
        let whole = site.entries("press", version).len();
        println!("version {version}: {entries} of {whole} messages were there");
        resumed += u64::from(entries > 0 && entries < whole);
    }
    assert!(site.clouds[0].log().contains("resuming an interrupted model publication"));

    // A different file cannot reuse the number of an interrupted version; it gets the next one.
    let all = site.versions("press");
    assert!(all.windows(2).all(|pair| pair[0] > pair[1]), "{all:?}");
}
