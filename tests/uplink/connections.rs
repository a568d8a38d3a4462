//! Tests how many connections a gateway keeps, what they carry while it is idle, and when it replaces them.

use std::process::Command;
use std::time::Duration;

use pulsar::message::proto::ProducerAccessMode;
use tidegate_pulsar::wire::{Address, Connector, requests};

use crate::broker::provision::{config_for, provision};
use crate::support::broker::{Broker, Options};
use crate::support::namespace::is_in_namespace;
use crate::support::site::Site;
use crate::support::uplink::{InProcessUplink, config};
use crate::support::{eventually, web};

const SOON: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn lane_shares_the_control_links_connection_until_it_has_a_large_event() {
    let mut site = Site::new(Broker::start_with(Options { proxied: true, ..Options::default() }), "sharing");
    provision(&config_for(&site.broker, "sharing"), false).unwrap();
    let others = site.broker.proxy().connections();
    site.add_gateway("press-7", "60s", "");
    let (gateway, proxy) = (&mut site.gateways[0], site.broker.proxy());
    gateway.wait_status("the control link", |status| status["downlink"]["link"]["state"] == "up");
    for (bytes, connections) in [(100, 1), (100_000, 2)] {
        let request = web::post(format!("{}/v1/devices/press/events", gateway.url()));
        request.content_type("application/json").send(format!("{:?}", "x".repeat(bytes))).unwrap();
        gateway.wait_status("delivery", |status| status["lanes"][0]["backlog_events"] == 0);
        eventually("the connections", SOON, || proxy.connections(), |open| *open == others + connections).await;
    }
    assert_eq!(gateway.process.log().matches("will be retried").count(), 0, "the control link was interrupted");
}

fn proxied_broker(conf: Vec<String>) -> Broker {
    let broker = Broker::embedded_with(Options { proxied: true, conf, ..Options::default() });
    broker.create_namespace("idle/telemetry");
    broker.create_partitioned_topic("idle/telemetry/telemetry", 1);
    broker
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_gateway_is_not_pinged_by_the_embedded_broker() {
    let broker = proxied_broker(vec!["keepAliveIntervalSeconds=1".to_owned()]);
    let (proxy, edge) = (broker.proxy(), InProcessUplink::start(config(&broker.service_url(), "idle")));
    eventually("a connection", SOON, || edge.counter("uplink_connects"), |connects| *connects == 1).await;
    let before = proxy.forwarded();
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!((proxy.forwarded(), proxy.connections()), (before, 1));
    edge.disconnect().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_gateway_finds_a_dead_connection_after_keep_alive() {
    let broker = proxied_broker(Vec::new());
    let mut config = config(&broker.service_url(), "idle");
    config.uplink.keep_alive = Duration::from_secs(1);
    let edge = InProcessUplink::start(config);
    eventually("a connection", SOON, || edge.counter("uplink_connects"), |connects| *connects == 1).await;
    broker.proxy().silence(true);
    let is_found = |error: &Option<String>| error.as_ref().is_some_and(|e| e.contains("received nothing from"));
    eventually("the dead connection is found", SOON, || edge.link().last_error, is_found).await;
}

#[test]
#[ignore = "needs root"]
fn idle_connection_is_replaced_when_the_machine_gets_a_new_address() {
    if !is_in_namespace() {
        return;
    }
    let site = Site::new(Broker::embedded(), "moved");
    provision(&config_for(&site.broker, "moved"), false).unwrap();
    let mut gateway = site.new_gateway("press-7").sections("keep_alive = \"30min\"\n").start();
    gateway.wait_status("a connection", |status| status["lanes"][0]["link"]["state"] == "up");
    let route = "route replace local 127.0.0.1 dev lo src 127.0.0.9 table local";
    assert!(Command::new("ip").args(route.split(' ')).status().unwrap().success());
    gateway.wait_status("another connection", |status| {
        let link = &status["lanes"][0]["link"];
        link["state"] == "up" && link["last_error"].as_str().is_some_and(|error| error.contains("a new address"))
    });
}

/// A gateway with a new address cannot close its old connection. Asking that connection would take 5 s.
#[tokio::test(flavor = "multi_thread")]
async fn embedded_broker_gives_a_producer_name_to_a_new_connection_of_the_same_gateway_only() {
    let broker = proxied_broker(Vec::new());
    let address = Address::parse(&broker.service_url()).unwrap();
    let open = async |instance| {
        let connector = Connector { instance: Some(instance), ..Connector::default() };
        let mut connection = connector.connect(&address, None).await.unwrap();
        let topic = "persistent://idle/telemetry/telemetry-partition-0";
        let request = |id| requests::producer(topic, 0, id, "lane", ProducerAccessMode::Shared);
        (connection.request("opening", request).await.unwrap().error.is_none(), connection)
    };
    let (_, mut first) = open(1).await;
    // Reading answers the broker's pings, so the connection stays alive.
    let first_ends = tokio::spawn(async move { while first.next().await.is_ok() {} });
    assert!(!open(2).await.0, "another gateway has taken the name");
    assert!(open(1).await.0);
    first_ends.await.unwrap();
}
