//! Tests the control link against a real broker under faults: the newest inbox message wins, commands are redelivered
//! until acknowledged, and reports are stored.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use crate::support::broker::{Broker, Options};
use crate::support::certificates::certificates;
use crate::support::control_link::{InProcessLink, settings};
use crate::support::pulsar_client::{Client, client, send};
use crate::support::raw_producer::{Checksum, RawProducer};
use crate::support::{eventually, topic};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message as _;
use pulsar::message::proto::MessageMetadata;
use tidegate_common::security::jwt::issuer::sign_hs256;
use tidegate_downlink::link::{COMMANDS_MAX, LinkEvent, Settings};
use tidegate_pulsar::credentials::Credentials;
use tidegate_pulsar::wire::Connector;

/// Creates namespaces with automatic topic creation, as `tidegate broker provision` does.
fn create_namespace(broker: &Broker, tenant: &str) {
    // The broker fails one of two concurrent requests.
    static ONE: Mutex<()> = Mutex::new(());
    let _one = ONE.lock();
    let topics = r#"{"allowAutoTopicCreation":true,"topicType":"non-partitioned"}"#;
    for namespace in ["control", "reports"] {
        broker.create_namespace(&format!("{tenant}/{namespace}"));
        broker.admin("POST", &format!("namespaces/{tenant}/{namespace}/autoTopicCreation"), topics);
    }
}

/// Main tenant on the shared broker. Do not unload its shared topics: that drops the links of other tests.
const TENANT: &str = "link";
const UNLOADED: &str = "unloaded";
const MANY: &str = "many";

async fn shared() -> (Arc<Broker>, Client) {
    shared_in(TENANT).await
}

async fn shared_in(tenant: &str) -> (Arc<Broker>, Client) {
    let broker = tokio::task::spawn_blocking(Broker::shared).await.unwrap();
    create_namespace(&broker, tenant);
    let client = client(&broker.service_url()).await;
    (broker, client)
}

fn inbox(gateway: &str) -> String {
    inbox_in(TENANT, gateway)
}

fn inbox_in(tenant: &str, gateway: &str) -> String {
    format!("persistent://{tenant}/control/inbox-{gateway}")
}

fn commands(gateway: &str) -> String {
    format!("persistent://{TENANT}/control/commands-{gateway}")
}

fn numbered(range: std::ops::Range<usize>) -> Vec<(String, String)> {
    range.map(|n| ("key".to_owned(), n.to_string())).collect()
}

async fn write(client: &Client, topic: &str, range: std::ops::Range<usize>) {
    // Deduplication may be on in this namespace: each producer counts from 0 again, and needs a name of its own.
    let name = format!("cloud-{}", uuid::Uuid::new_v4());
    send(client, topic, &name, &numbered(range)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn control_link_skips_to_the_newest_inbox_message_on_connect() {
    let (broker, client) = shared().await;
    write(&client, &inbox("newest"), 0..1001).await;
    let mut gateway = InProcessLink::connected("newest", &broker.service_url(), "link", 1).await;
    assert_eq!(gateway.inbox().await, "1000");
    gateway.quiet().await;
    for n in 1001..1005 {
        write(&client, &inbox("newest"), n..n + 1).await;
        assert_eq!(gateway.inbox().await, n.to_string());
    }
    // Offline: no Pulsar at all, then back.
    gateway.link.set(None, 2);
    assert_matches!(gateway.next().await, LinkEvent::Disconnected { generation: 2, .. });
    write(&client, &inbox("newest"), 2000..2010).await;
    gateway.link.set(Some(settings(&broker.service_url(), "link", "newest")), 3);
    gateway.until_connected(3).await;
    assert_matches!(gateway.next().await, LinkEvent::Inbox { generation: 3, bytes, .. } if bytes == "2009");
    gateway.quiet().await;
    // A broker's restart and an unload end the topic's open ledger: the last message is in one before it.
    broker.unload("link/control/inbox-newest");
    assert_eq!(gateway.inbox().await, "2009");
    // The same settings again: the connection stays.
    gateway.link.set(Some(settings(&broker.service_url(), "link", "newest")), 4);
    gateway.until_connected(4).await;
    gateway.quiet().await;
}

/// Any permitted writer can send such a message. While it is the last one, the broker reports no last message ID, or
/// one that is never delivered.
#[tokio::test(flavor = "multi_thread")]
async fn control_link_reads_newest_valid_inbox_message_when_last_one_is_unparsable() {
    let (broker, client) = shared().await;
    for (name, is_marker) in [("unreadable", false), ("marker", true)] {
        write(&client, &inbox(name), 0..3).await;
        let mut odd = RawProducer::open(&broker, &inbox(name)).await;
        let marker = MessageMetadata { marker_type: Some(10), ..odd.metadata() }.encode_to_vec();
        odd.send(Checksum::Right, if is_marker { &marker[..] } else { &b"\xff\xff"[..] }, b"odd").await;
        odd.finish().await;
        let mut gateway = InProcessLink::connected(name, &broker.service_url(), "link", 1).await;
        assert_eq!(gateway.inbox().await, "2");
        write(&client, &inbox(name), 3..4).await;
        assert_eq!(gateway.inbox().await, "3");
    }
}

/// Brokers charge flow permits by the message count that the producer declares, and stop sending when permits run out.
#[tokio::test(flavor = "multi_thread")]
async fn malformed_message_does_not_block_later_control_link_messages() {
    let (broker, client) = shared().await;
    let mut gateway = InProcessLink::connected("counts", &broker.service_url(), "link", 1).await;
    for topic in [inbox("counts"), commands("counts")] {
        let mut odd = RawProducer::open(&broker, &topic).await;
        odd.send_miscounted().await;
        odd.finish().await;
        write(&client, &topic, 7..8).await;
    }
    assert_eq!(gateway.inbox().await, "7");
    assert_eq!(gateway.command().await.0, "7");
}

#[tokio::test(flavor = "multi_thread")]
async fn control_link_keeps_delivering_after_pulsar_unloads_its_topics() {
    let (broker, client) = shared_in(UNLOADED).await;
    let mut gateway = InProcessLink::connected("fresh", &broker.service_url(), UNLOADED, 1).await;
    gateway.quiet().await;
    write(&client, &inbox_in(UNLOADED, "fresh"), 7..8).await;
    assert_eq!(gateway.inbox().await, "7");
    for round in 0..3 {
        for topic in ["control/inbox-fresh", "control/commands-fresh", "reports/gateways"] {
            broker.unload(&format!("{UNLOADED}/{topic}"));
        }
        let n = 10 + round;
        write(&client, &inbox_in(UNLOADED, "fresh"), n..n + 1).await;
        write(&client, &format!("persistent://{UNLOADED}/control/commands-fresh"), n..n + 1).await;
        gateway.report(n as u64).await;
        let (mut newest, mut command) = (false, false);
        while !(newest && command) {
            match gateway.next().await {
                LinkEvent::Inbox { bytes, .. } => newest |= bytes == n.to_string(),
                LinkEvent::Command { bytes, ack } => {
                    // The broker may forget an acknowledgement when the topic moves (4.0.7): the link does not.
                    assert_eq!(String::from_utf8(bytes.to_vec()).unwrap(), n.to_string(), "in round {round}");
                    ack.done();
                    command = true;
                }
                _ => {}
            }
        }
        let backlog =
            || figures_in(UNLOADED, &broker, "commands-fresh")["subscriptions"]["tidegate"]["msgBacklog"].as_u64();
        eventually("the acknowledgement arrives", Duration::from_secs(30), backlog, |b| *b == Some(0)).await;
    }
}

fn figures(broker: &Broker, topic: &str) -> serde_json::Value {
    figures_in(TENANT, broker, topic)
}

fn figures_in(tenant: &str, broker: &Broker, topic: &str) -> serde_json::Value {
    let path = format!("persistent/{tenant}/control/{topic}/stats?getPreciseBacklog=true");
    serde_json::from_str(&broker.admin("GET", &path, "")).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn control_link_redelivers_a_command_until_the_gateway_acknowledges_it() {
    let (broker, client) = shared().await;
    let url = broker.service_url();
    write(&client, &commands("taker"), 0..40).await;
    let mut gateway = InProcessLink::connected("taker", &url, "link", 1).await;
    let mut held = Vec::new();
    for n in 0..COMMANDS_MAX {
        let (text, taken) = gateway.command().await;
        assert_eq!(text, n.to_string());
        held.push(taken);
    }
    gateway.quiet().await;
    // An abandoned command is redelivered; those still held are not.
    drop(held.remove(3));
    let (text, again) = gateway.command().await;
    assert_eq!(text, "3");
    again.done();
    held.remove(0).done();
    for n in [16, 17] {
        let (text, taken) = gateway.command().await;
        assert_eq!(text, n.to_string());
        held.push(taken);
    }
    // A reconnect redelivers held commands. The link does not hand them out twice, and acknowledges them on the new
    // connection.
    broker.unload("link/control/commands-taker");
    gateway.quiet().await;
    held.into_iter().for_each(|taken| taken.done());
    for n in 18..40 {
        let (text, taken) = gateway.command().await;
        assert_eq!(text, n.to_string());
        taken.done();
    }
    let backlog = || figures(&broker, "commands-taker")["subscriptions"]["tidegate"]["msgBacklog"].as_u64();
    eventually("all are acknowledged", Duration::from_secs(30), backlog, |b| *b == Some(0)).await;
    drop(gateway);
    write(&client, &commands("taker"), 40..41).await;
    let mut gateway = InProcessLink::connected("taker", &url, "link", 1).await;
    assert_eq!(gateway.command().await.0, "40");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn control_link_writes_reports_to_pulsar_keyed_by_gateway_name() {
    let (broker, _) = shared().await;
    create_namespace(&broker, "reporting");
    let gateway = InProcessLink::start("reporter");
    assert_eq!(
        gateway.link.report(&crate::support::control_link::report("reporter", 0)).await.unwrap_err().to_string(),
        "no uplink is configured (uplink.pulsar)"
    );
    drop(gateway);
    // Deduplication would drop the second session's reports if they repeated the first one's name and sequence IDs.
    for life in 0..2 {
        let gateway = InProcessLink::connected("reporter", &broker.service_url(), "reporting", 1).await;
        let sent = join_all((0..10).map(|n| gateway.report(life * 10 + n))).await;
        assert_eq!(sent, [0; 10]);
        gateway.link.set(None, 2);
    }
    let url = broker.service_url();
    let read = tokio::task::spawn_blocking(move || topic::read(&url, "persistent://reporting/reports/gateways", 20));
    for (n, message) in read.await.unwrap().into_iter().enumerate() {
        let (gateway, random) = message.producer.split_once('.').unwrap();
        assert_eq!((message.key.as_str(), gateway, random.len()), ("reporter", "reporter", 16));
        let report: serde_json::Value = serde_json::from_str(&message.data).unwrap();
        assert_eq!(report["committed"]["number"], n, "{}", message.data);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn control_link_keeps_working_after_compressed_batched_or_oversized_messages() {
    let (broker, client) = shared().await;
    let url = broker.service_url();
    let mut gateway = InProcessLink::connected("tools", &url, "link", 1).await;
    let by_tool = |options: &'static str, messages: Vec<String>| {
        let url = url.clone();
        tokio::task::spawn_blocking(move || {
            topic::send(&url, &inbox("tools"), options, &messages.iter().map(String::as_str).collect::<Vec<_>>());
        })
    };
    for options in ["lz4", "zlib", "zstd", "lz4,batch", "zstd,batch", "batch"] {
        let text = format!("{options} {}", "x".repeat(3000));
        by_tool(options, vec!["older".to_owned(), text.clone()]).await.unwrap();
        gateway.inbox_until(&text).await;
    }
    let large = "x".repeat(2 << 20);
    for (options, text, reason) in [
        ("snappy", "y".repeat(3000), "not-as-sent-by-tidegate"),
        ("none", large.clone(), "too-large"),
        ("zstd", large.clone(), "too-large"),
        ("chunk", "z".repeat(6 << 20), "too-large"),
    ] {
        by_tool(options, vec![text]).await.unwrap();
        let heard = gateway.next().await;
        assert_matches!(&heard, LinkEvent::Unreadable { reason: r, .. } if *r == reason, "{options}: {heard:?}");
        // A chunked message causes several events.
        while tokio::time::timeout(Duration::from_millis(300), gateway.heard.recv()).await.is_ok() {}
    }
    // The link stays usable, even if such a message is the last one when it connects.
    gateway.link.set(None, 2);
    while !matches!(gateway.next().await, LinkEvent::Disconnected { generation: 2, .. }) {}
    gateway.link.set(Some(settings(&url, "link", "tools")), 3);
    gateway.until_connected(3).await;
    assert_matches!(gateway.next().await, LinkEvent::Unreadable { generation: 3, .. });
    by_tool("none", vec!["after".to_owned()]).await.unwrap();
    assert_eq!(gateway.inbox().await, "after");
    // A permanently invalid command does not block the next one.
    let payload = [("key".to_owned(), large), ("key".to_owned(), "small".to_owned())];
    send(&client, &commands("tools"), "cloud-tools", &payload).await;
    assert_eq!(gateway.command().await.0, "small");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_gateways_with_same_identity_both_send_reports_and_receive_assignments() {
    let (broker, client) = shared().await;
    let url = broker.service_url();
    let mut first = InProcessLink::connected("copied", &url, "link", 1).await;
    let mut second = InProcessLink::connected("copied", &url, "link", 1).await;
    for seq in 0..3 {
        assert_eq!((first.report(seq).await, second.report(seq).await), (0, 0));
    }
    write(&client, &inbox("copied"), 1..2).await;
    assert_eq!(first.inbox().await, "1");
    assert_eq!(second.inbox().await, "1");
    // Only one of them receives commands, and the other says why.
    let warnings = || [&first, &second].map(|gateway| gateway.link.status().warning);
    let names_copy = |warnings: &[Option<String>; 2]| warnings.iter().flatten().any(|why| why.contains("copied disk"));
    eventually("a warning about commands", Duration::from_secs(60), warnings, names_copy).await;
}

/// Cuts, silences and kills a dedicated broker behind a proxy, then switches to the shared broker.
#[tokio::test(flavor = "multi_thread")]
async fn control_link_reconnects_after_network_faults_and_broker_kill_or_change() {
    let (other, other_client) = shared().await;
    let options = || Options { proxied: true, ..Options::default() };
    let broker = tokio::task::spawn_blocking(move || Broker::start_with(options())).await.unwrap();
    create_namespace(&broker, "link");
    let url = broker.service_url();
    let client = client(&url).await;
    let mut gateway = InProcessLink::connected("rough", &url, "link", 1).await;
    for n in 0..3 {
        broker.proxy().cut();
        write(&client, &inbox("rough"), n..n + 1).await;
        gateway.inbox_until(&n.to_string()).await;
        gateway.report(n as u64).await;
    }
    // A half-open connection is detected, and reconnects fail until traffic resumes.
    while gateway.heard.try_recv().is_ok() {}
    broker.proxy().silence(true);
    assert_matches!(gateway.next().await, LinkEvent::Disconnected { why, .. } if why.contains("received nothing from"));
    let refused = gateway.link.report(&crate::support::control_link::report("rough", 99)).await.unwrap_err();
    assert!(refused.to_string().starts_with("the control link is down: "), "{refused}");
    broker.proxy().silence(false);
    gateway.until_connected(1).await;
    assert_eq!(gateway.inbox().await, "2");
    // kill -9 with an unacknowledged command.
    write(&client, &commands("rough"), 0..2).await;
    let (_, taken) = gateway.command().await;
    let (_, forgotten) = gateway.command().await;
    broker.kill9();
    assert_matches!(gateway.next().await, LinkEvent::Disconnected { .. });
    taken.done();
    drop(forgotten);
    broker.restart();
    gateway.until_connected(1).await;
    assert_eq!(gateway.inbox().await, "2");
    // The broker resends both because the first acknowledgment was lost; the link filters out the first.
    let (second, taken) = gateway.command().await;
    assert_eq!(second, "1");
    taken.done();
    let backlog = || figures(&broker, "commands-rough")["subscriptions"]["tidegate"]["msgBacklog"].as_u64();
    eventually("both are acknowledged", Duration::from_secs(30), backlog, |b| *b == Some(0)).await;
    // To the other broker and back: each has its own newest message.
    write(&other_client, &inbox("rough"), 77..78).await;
    gateway.link.set(Some(settings(&other.service_url(), "link", "rough")), 2);
    gateway.until_connected(2).await;
    assert_matches!(gateway.next().await, LinkEvent::Inbox { generation: 2, bytes, .. } if bytes == "77");
    gateway.report(5).await;
    gateway.link.set(Some(settings(&url, "link", "rough")), 3);
    gateway.until_connected(3).await;
    assert_matches!(gateway.next().await, LinkEvent::Inbox { generation: 3, bytes, .. } if bytes == "2");
    gateway.report(6).await;
    let metrics = gateway.metrics.text().unwrap();
    assert!(metrics.contains("tidegate_control_connected 1\n"), "{metrics}");
    assert!(metrics.contains("tidegate_control_errors_total{class=\"timeout\"}"), "{metrics}");
}

/// For this test only.
const SIGNING_KEY: &str = "bm90IGEgc2VjcmV0LCBidXQgbG9uZyBlbm91Z2ggZm9yIEhTMjU2IHRvIHRha2U=";

/// The broker accepts anonymous plain connections, but rejects invalid tokens.
#[tokio::test(flavor = "multi_thread")]
async fn control_link_reconnects_over_tls_with_token() {
    let dir = tempfile::tempdir().unwrap();
    let tls = certificates(dir.path(), &["localhost"]);
    let (ca_file, token_file) = (tls[2].clone(), dir.path().join("gateway.token"));
    let conf = [
        "authenticationEnabled=true".to_owned(),
        "authenticationProviders=org.apache.pulsar.broker.authentication.AuthenticationProviderToken".to_owned(),
        format!("tokenSecretKey=data:;base64,{SIGNING_KEY}"),
        "anonymousUserRole=anonymous".to_owned(),
    ];
    let options = Options { conf: conf.to_vec(), tls: Some(tls), ..Options::default() };
    let broker = tokio::task::spawn_blocking(move || Broker::start_with(options)).await.unwrap();
    create_namespace(&broker, "link");
    let cloud = client(&broker.service_url()).await;
    write(&cloud, &inbox("secure"), 0..1).await;
    let connector =
        Connector { credentials: Credentials::File(token_file.clone()), ca_file: Some(ca_file), ..Default::default() };
    let settings = Settings { connector, ..settings(&broker.tls_url(), "link", "secure") };
    std::fs::write(&token_file, "not.a.token").unwrap();
    let mut gateway = InProcessLink::start("secure");
    gateway.link.set(Some(settings), 1);
    assert_matches!(gateway.next().await, LinkEvent::Disconnected { why, .. } if why.contains("uplink.token_file"));
    let claims = serde_json::json!({ "sub": "gateway", "exp": 4_000_000_000_u64 });
    let token = sign_hs256(&BASE64_STANDARD.decode(SIGNING_KEY).unwrap(), &claims);
    std::fs::write(&token_file, token).unwrap();
    gateway.until_connected(1).await;
    assert_eq!(gateway.inbox().await, "0");
    gateway.report(1).await;
    broker.kill9();
    assert_matches!(gateway.next().await, LinkEvent::Disconnected { .. });
    broker.restart();
    gateway.until_connected(1).await;
    assert_eq!(gateway.inbox().await, "0");
    gateway.report(2).await;
    let cloud = client(&broker.service_url()).await;
    write(&cloud, &inbox("secure"), 1..2).await;
    assert_eq!(gateway.inbox().await, "1");
}

/// Resident memory of this process, in KiB.
fn resident_kib() -> i64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|l| l.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn many_concurrent_control_links_each_read_their_inbox_and_send_reports() {
    let links = 50;
    let (broker, client) = shared_in(MANY).await;
    let names: Vec<String> = (0..links).map(|n| format!("many-{n}")).collect();
    for name in &names {
        write(&client, &inbox_in(MANY, name), 0..2).await;
    }
    let before = resident_kib();
    let mut gateways: Vec<InProcessLink> = names.iter().map(|n| InProcessLink::start(n)).collect();
    for gateway in &gateways {
        gateway.link.set(Some(settings(&broker.service_url(), MANY, &gateway.name)), 1);
    }
    for gateway in &mut gateways {
        assert_eq!(gateway.inbox().await, "1");
    }
    join_all(gateways.iter().map(|gateway| gateway.report(1))).await;
    println!("{} KiB resident for each of {links} links", (resident_kib() - before) / links as i64);
    broker.unload(&format!("{MANY}/reports/gateways"));
    join_all(gateways.iter().map(|gateway| gateway.report(2))).await;
}
