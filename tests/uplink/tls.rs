//! Tests TLS with a private CA, and tokens. Each missing setting is reported and can be fixed without a restart.

use std::time::Duration;

use rustls::pki_types::ServerName;
use tidegate_common::security::tls;
use tidegate_pulsar::wire::{Address, Connector};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::support::broker::{Broker, Options};
use crate::support::certificates::certificates;
use crate::support::eventually;
use crate::support::tokens::{authentication, token};
use crate::support::uplink::{InProcessUplink, config};

const WITHIN: Duration = Duration::from_secs(30);
async fn says(edge: &InProcessUplink, words: &str) {
    let told = |e: &Option<String>| e.as_deref().is_some_and(|e| e.contains(words));
    eventually(words, WITHIN, || edge.link().last_error, told).await;
    assert_eq!(edge.confirmed(), 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn uplink_reports_tls_and_token_errors_and_recovers_when_fixed() {
    let dir = tempfile::tempdir().unwrap();
    let tls = certificates(dir.path(), &["localhost", "127.0.0.1"]);
    let admin = token("admin", 3600);
    let options = Options {
        conf: authentication(&admin),
        tls: Some(tls.clone()),
        admin_token: Some(admin),
        ..Options::default()
    };
    let broker = Broker::start_with(options);
    broker.create_namespace("secure/telemetry");
    broker.create_partitioned_topic("secure/telemetry/telemetry", 2);

    let (ca_file, token_file) = (dir.path().join("edge-ca.pem"), dir.path().join("edge.token"));
    let mut config = config(&broker.tls_url(), "secure");
    (config.uplink.ca_file, config.uplink.token_file) = (Some(ca_file.clone()), Some(token_file.clone()));
    let mut edge = InProcessUplink::start(config);
    edge.append(100, 5, 100).await;
    says(&edge, "edge-ca.pem").await;
    let other = tempfile::tempdir().unwrap();
    std::fs::copy(&certificates(other.path(), &["localhost"])[2], &ca_file).unwrap();
    says(&edge, "the broker's CA is not trusted: add its certificate to uplink.ca_file").await;
    std::fs::copy(&tls[2], &ca_file).unwrap();
    says(&edge, "check uplink.token_file").await;
    std::fs::write(&token_file, "not.a.token").unwrap();
    says(&edge, "check uplink.token, uplink.token_file or uplink.certificate_file").await;
    std::fs::write(&token_file, token("gateway", 3600)).unwrap();
    says(&edge, "grant the missing permission to the token's role (docs/reference/security.md)").await;
    let renew = || std::fs::write(&token_file, token("gateway", 5)).unwrap();
    renew();
    broker.admin("POST", "namespaces/secure/telemetry/permissions/gateway", r#"["produce"]"#);
    // On a busy machine, a token may expire before its first use.
    let state = || {
        renew();
        (edge.confirmed(), edge.link())
    };
    eventually("all confirmed", WITHIN, state, |s| s.0 == 100).await;

    // When the token expires, the broker challenges the client and gets the file's current content.
    std::fs::write(&token_file, token("gateway", 3600)).unwrap();
    let connects = edge.counter("uplink_connects");
    tokio::time::sleep(Duration::from_secs(8)).await;
    edge.append(100, 5, 100).await;
    eventually("all confirmed", WITHIN, || (edge.confirmed(), edge.link()), |s| s.0 == 200).await;
    assert!(edge.counter("uplink_connects") <= connects + 1, "the connection should have survived the token");
    edge.disconnect().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn uplink_authenticates_to_pulsar_with_tls_client_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let tls = certificates(dir.path(), &["localhost", "127.0.0.1"]);
    let admin = token("admin", 3600);
    let mut conf = authentication(&admin);
    let providers = conf.iter_mut().find(|line| line.starts_with("authenticationProviders=")).unwrap();
    providers.push_str(",org.apache.pulsar.broker.authentication.AuthenticationProviderTls");
    let broker =
        Broker::start_with(Options { conf, tls: Some(tls.clone()), admin_token: Some(admin), ..Options::default() });
    broker.create_namespace("secure/telemetry");
    broker.create_partitioned_topic("secure/telemetry/telemetry", 2);
    broker.admin("POST", "namespaces/secure/telemetry/permissions/gateway", r#"["produce"]"#);

    let mut config = config(&broker.tls_url(), "secure");
    config.uplink.ca_file = Some(tls[2].clone());
    let mut edge = InProcessUplink::start(config.clone());
    edge.append(100, 5, 100).await;
    says(&edge, "check uplink.token, uplink.token_file or uplink.certificate_file").await;
    config.uplink.certificate_file = Some(dir.path().join("gateway.pem"));
    config.uplink.key_file = Some(dir.path().join("gateway.key"));
    edge.disconnect().await;
    edge.connect(&config);
    eventually("all confirmed", WITHIN, || (edge.confirmed(), edge.link()), |s| s.0 == 100).await;
    edge.disconnect().await;

    // In a resumed session the client sends no certificate, so the broker must remember it.
    let (connector, address) = (Connector::from(&config.uplink), Address::parse(&broker.tls_url()).unwrap());
    for _ in 0..3 {
        connector.connect(&address, None).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_resumes_the_tls_session_of_an_earlier_connection() {
    let dir = tempfile::tempdir().unwrap();
    let files = certificates(dir.path(), &["localhost", "127.0.0.1"]);
    let broker = Broker::start_with(Options { tls: Some(files.clone()), ..Options::default() });
    let mut uplink = config(&broker.tls_url(), "secure").uplink;
    uplink.ca_file = Some(files[2].clone());
    let address = Address::parse(&broker.tls_url()).unwrap();
    Connector::from(&uplink).connect(&address, None).await.unwrap();

    let client = TlsConnector::from(tls::client(Some(&files[2])).unwrap());
    let stream = TcpStream::connect(("127.0.0.1", address.port)).await.unwrap();
    let stream = client.connect(ServerName::try_from("localhost").unwrap(), stream).await.unwrap();
    assert_eq!(stream.get_ref().1.handshake_kind(), Some(rustls::HandshakeKind::Resumed));
}
