//! Tests TLS certificate renewal under load, invalid certificate files and expiry reporting.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::client::TlsStream;

use super::harness::{
    Http, bearer, closed_gateway, connack, device, eventually, start_gateway, text, tidegate, with_token,
};
use crate::support::gateway::Gateway;
use crate::support::mqtt::{Client, Options};

/// Clients that publish all the time.
const CLIENTS: usize = 16;

/// Number of consecutive certificate renewals.
const RENEWALS: usize = 5;

fn shown(stream: &TlsStream<TcpStream>) -> CertificateDer<'static> {
    stream.get_ref().1.peer_certificates().unwrap()[0].clone().into_owned()
}

fn renew(gateway: &Gateway) -> CertificateDer<'static> {
    tidegate(&["keys", "server", "--name", "localhost", "--dir", text(&gateway.path("tls"))]);
    CertificateDer::from_pem_file(gateway.path("tls/server.pem")).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn server_certificate_rotation_does_not_disturb_publishing_clients() {
    let mut gateway = start_gateway("mode = \"required\"\nmax_connections = 100", &device("a", ""), "");
    let (stop, sent) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let mut all = JoinSet::new();
    for n in 0..CLIENTS / 2 {
        let mut client =
            Client::over(gateway.tls(gateway.mqtts, None).await, with_token(Options::new(&n.to_string()), "a")).await;
        let mut https = Http::over(gateway.tls(gateway.https, None).await);
        let (stop, sent) = (stop.clone(), sent.clone());
        // A failure is a panic of the task. Both keep their connections to the end.
        all.spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                client.publish_and_wait("devices/a/x", "{}").await;
                let answer = https.call("POST /v1/devices/a/events", &bearer("a"), "{}").await;
                assert_eq!(answer.status, 202, "{answer:?}");
                sent.fetch_add(2, Ordering::Relaxed);
            }
        });
    }
    let first = shown(&gateway.tls(gateway.mqtts, None).await);
    let mut last = first.clone();
    for _ in 0..RENEWALS {
        let before = sent.load(Ordering::Relaxed);
        let new = renew(&gateway);
        gateway.reload_credentials("loaded the TLS certificate");
        assert_ne!(new, last);
        for address in [gateway.mqtts, gateway.https, gateway.wss] {
            assert_eq!(shown(&gateway.tls(address, None).await), new, "new connections get the new one");
        }
        last = new;
        eventually("the clients to go on", async || sent.load(Ordering::Relaxed) > before + 100).await;
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(done) = all.join_next().await {
        done.unwrap();
    }
    let stored = gateway.status()["lanes"][0]["last_seq"].as_u64().unwrap();
    assert_eq!(stored, sent.load(Ordering::Relaxed), "each of them once");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_tls_files_on_reload_are_reported_and_ignored() {
    let mut gateway = closed_gateway(&device("a", ""));
    let good = fs::read(gateway.path("tls/server.pem")).unwrap();
    let first = shown(&gateway.tls(gateway.mqtts, None).await);
    let unrelated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    for (bad, said) in [
        (b"no certificate".to_vec(), "has no certificate"),
        (unrelated.cert.pem().into(), "does not match the certificate"),
    ] {
        fs::write(gateway.path("tls/server.pem"), bad).unwrap();
        gateway.reload_credentials("cannot load the changed TLS files");
        let status = gateway.status();
        assert!(status["tls"]["error"].as_str().unwrap().contains(said), "{status}");
        assert_eq!(gateway.process.metric("tidegate_tls_files_bad") as u8, 1);
        assert_eq!(shown(&gateway.tls(gateway.mqtts, None).await), first);
    }
    fs::write(gateway.path("tls/server.pem"), good).unwrap();
    gateway.reload_credentials("loaded the TLS certificate");
    assert!(gateway.status()["tls"].get("error").is_none());
    assert_eq!(gateway.process.metric("tidegate_tls_files_bad") as u8, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_expiry_shows_in_status_metrics_and_cli() {
    let gateway = closed_gateway(&device("a", ""));
    let status = gateway.status();
    let all = status["tls"]["certificates"].as_array().unwrap();
    let of = |name: &str| {
        let file = gateway.path(name);
        all.iter().find(|c| c["file"] == text(&file)).unwrap_or_else(|| panic!("no {name} in {status}")).clone()
    };
    let server = of("tls/server.pem");
    assert!((823..=825).contains(&server["days_left"].as_i64().unwrap()), "{server}");
    assert!(of("tls/ca.pem")["days_left"].as_i64().unwrap() > 7000);
    let line =
        format!("tidegate_tls_certificate_expiry_timestamp_seconds{{file={:?}}}", gateway.path("tls/server.pem"));
    assert_eq!(gateway.process.metric(&line) as i64, server["expires_unix_s"].as_i64().unwrap());
    let listed = tidegate(&["keys", "list", "--dir", text(&gateway.path("tls"))]);
    assert!(listed.contains("CN=localhost") && listed.contains(" CA "), "{listed}");
}

/// After the CA is replaced, certificates of the old CA are rejected, but open connections stay.
#[tokio::test(flavor = "multi_thread")]
async fn device_ca_can_be_replaced_at_runtime() {
    let mut gateway = closed_gateway("[[device]]\nname = \"shown\"\n");
    let mine = gateway.certificate("shown");
    let mut inside = Client::over(gateway.tls(gateway.mqtts, Some(&mine)).await, Options::new("in")).await;
    let other = gateway.path("other");
    tidegate(&["keys", "server", "--name", "x", "--dir", text(&other)]);
    tidegate(&["keys", "device", "shown", "--dir", text(&other)]);
    let theirs = ["pem", "key"].map(|end| other.join(format!("shown.{end}")));
    // With TLS 1.3, the client only sees the rejection on its first read.
    let refused = async |gateway: &Gateway, files: &[std::path::PathBuf; 2]| {
        let Ok(stream) = gateway.try_tls(gateway.mqtts, Some(files)).await else { return true };
        let mut client = Client::raw(stream, true);
        client.write(&Options::new("x").bytes()).await;
        client.ends().await
    };
    assert!(refused(&gateway, &theirs).await);
    // The clients keep trusting the server's CA.
    fs::rename(gateway.path("tls/ca.pem"), gateway.path("trusted.pem")).unwrap();
    fs::copy(other.join("ca.pem"), gateway.path("tls/ca.pem")).unwrap();
    gateway.reload_credentials("loaded the TLS certificate");
    assert!(refused(&gateway, &mine).await);
    assert_eq!(connack(gateway.tls(gateway.mqtts, Some(&theirs)).await, Options::new("new")).await, 0);
    inside.publish_and_wait("devices/shown/x", "{}").await;
}
