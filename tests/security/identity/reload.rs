//! Tests reloads of the devices file under load: only changed devices are affected, and an invalid file changes
//! nothing.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::task::JoinSet;

use super::harness::{SOON, bearer, closed_gateway, device, eventually, with_token};
use crate::support::mqtt::{Options, Reply};

const DEVICES: usize = 40;
const CHANGES: usize = 10;

#[tokio::test(flavor = "multi_thread")]
async fn devices_file_reload_does_not_disturb_unchanged_devices() {
    let names: Vec<String> = (0..DEVICES).map(|n| format!("d{n}")).collect();
    let devices = names.iter().map(|name| device(name, "")).collect::<String>() + &device("flip", "");
    let mut gateway = closed_gateway(&devices);
    let (stop, sent) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let mut all = JoinSet::new();
    for name in names {
        let mut client = gateway.client(with_token(Options::new(&name), &name)).await;
        let mut http = gateway.connect().await;
        let mqtt = gateway.mqtt;
        let (stop, sent) = (stop.clone(), sent.clone());
        // Some devices reconnect for each message, and must never be denied during a reload.
        let comes_anew = all.len() % 4 == 0;
        all.spawn(async move {
            let topic = format!("devices/{name}/x");
            while !stop.load(Ordering::Relaxed) {
                client.publish_and_wait(&topic, "{}").await;
                let head = format!("POST /v1/devices/{name}/events");
                assert_eq!(http.call(&head, &bearer(&name), "{}").await.status, 202);
                sent.fetch_add(2, Ordering::Relaxed);
                if comes_anew {
                    client.disconnect().await;
                    let options = with_token(Options::new(&name), &name);
                    client = crate::support::mqtt::Client::connect(mqtt, options).await;
                }
            }
        });
    }
    for _ in 0..CHANGES {
        let before = sent.load(Ordering::Relaxed);
        let mut flip = gateway.client(with_token(Options::new("flip"), "flip")).await;
        gateway.devices(&["disable", "flip"]);
        gateway.reload_credentials("reloaded the devices file");
        assert_eq!(flip.next().await, Reply::Disconnect { reason: 0x98 });
        gateway.devices(&["enable", "flip"]);
        gateway.reload_credentials("reloaded the devices file");
        eventually("the others to go on", async || sent.load(Ordering::Relaxed) > before + 100).await;
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(done) = all.join_next().await {
        done.unwrap();
    }
    let stored = gateway.status()["lanes"][0]["last_seq"].as_u64().unwrap();
    assert_eq!(stored, sent.load(Ordering::Relaxed), "each of them once");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_devices_file_reload_is_reported_and_ignored() {
    let mut gateway = closed_gateway(&device("a", ""));
    let mut client = gateway.client(with_token(Options::new("c"), "a")).await;
    fs::write(gateway.path("devices.toml"), "[[device]]\nnam = \"s3cret\"\n").unwrap();
    gateway.reload_credentials("keeping the previous list of devices");
    client.ping().await;
    let status = gateway.status();
    let error = status["identity"]["devices_file_error"].as_str().unwrap();
    assert!(error.contains("devices.toml:2: unknown key") && !error.contains("s3cret"), "{status}");
    assert_eq!(status["identity"]["devices"], 1);
    assert_eq!(gateway.process.metric("tidegate_identity_file_bad{file=\"devices\"}") as u8, 1);
    fs::remove_file(gateway.path("devices.toml")).unwrap();
    gateway.reload_credentials("keeping the previous list of devices");
    assert_eq!(gateway.connack(with_token(Options::new("d"), "a")).await, 0);
    gateway.write_devices(&device("a", ""));
    client.ping().await;
    assert!(gateway.status()["identity"].get("devices_file_error").is_none());
    assert_eq!(gateway.process.metric("tidegate_identity_file_bad{file=\"devices\"}") as u8, 0);
}

/// A power cut can leave the files damaged like this.
#[tokio::test(flavor = "multi_thread")]
async fn damaged_identity_files_at_startup_deny_access_until_fixed() {
    let mut gateway = closed_gateway(&device("a", ""));
    let certificate = gateway.path("tls/server.pem");
    let good = fs::read(&certificate).unwrap();
    gateway.process.kill9();
    fs::write(&certificate, "").unwrap();
    fs::write(gateway.path("devices.toml"), "[[devi").unwrap();
    gateway.process.restart();
    gateway.process.wait_ready(SOON);
    assert_eq!(gateway.post("a", &bearer("a")).await.problem(), (503, "not-ready".to_owned()));
    assert!(gateway.try_tls(gateway.https, None).await.is_err());
    let status = gateway.status();
    assert!(status["identity"]["devices_file_error"].is_string() && status["tls"]["error"].is_string(), "{status}");

    fs::write(&certificate, good).unwrap();
    gateway.write_devices(&device("a", ""));
    assert_eq!(gateway.post("a", &bearer("a")).await.status, 202);
    eventually("TLS to be back", async || gateway.try_tls(gateway.https, None).await.is_ok()).await;
}
