//! Tests device commands and configurations over MQTT with the real binary. Commands are retained until a device
//! publishes a result, also across kill -9.

use std::time::Duration;

use crate::support::gateway::Gateway;
use crate::support::mqtt::{Client, Options, Reply};
use crate::support::web;
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(30);

impl Gateway {
    fn send_command(&self, command: &Value) {
        let url = format!("{}/v1/devices/d/commands", self.process.url());
        let request = web::post(&url).header("content-type", "application/json");
        let sent = request.header("authorization", self.process.bearer()).send(command.to_string()).unwrap();
        assert_eq!(sent.status(), 201);
    }

    fn command_state(&self, id: &str) -> String {
        let path = format!("/v1/devices/d/commands/{id}?wait=10s");
        self.process.get(&path).unwrap()["state"].as_str().unwrap().to_owned()
    }

    async fn subscribe_to_commands(&self, options: Options) -> Client {
        let mut client = Client::connect(self.mqtt, options).await;
        client.subscribe("devices/d/commands/+", 1).await;
        client
    }

    /// Waits until all earlier changes have reached MQTT and the journal says so on disk. `name` must be new.
    ///
    /// Changes are published batch after batch. The first marker may share a batch with them; the second cannot.
    async fn wait_mirrored(&self, name: &str) {
        for n in 0..2 {
            let marker = format!("marker-{name}-{n}");
            let url = format!("{}/v1/devices/{marker}/config", self.process.url());
            let request = ureq::put(&url).header("content-type", "text/plain");
            request.header("authorization", self.process.bearer()).send("x").unwrap();
            let mut client = Client::connect(self.mqtt, Options::new(&marker)).await;
            client.subscribe(&format!("devices/{marker}/config"), 1).await;
            next(&mut client).await;
        }
        // A read is answered once the journal is on disk.
        web::get(format!("{}/v1/devices/marker/commands?wait=0s", self.process.url())).call().unwrap();
    }
}

/// Acknowledges the next message and returns its topic and payload.
async fn next(client: &mut Client) -> (String, String) {
    match client.next().await {
        Reply::Publish { topic, payload, id, .. } => {
            client.answer(0x40, id).await;
            (topic, String::from_utf8(payload).unwrap())
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_device_receives_pending_commands_on_connect_and_publishes_results() {
    let mut edge = Gateway::builder().mqtt("").start();
    edge.send_command(&json!({ "id": "early", "name": "open", "data": { "valve": 3 } }));
    edge.process.kill9();
    edge.process.restart();
    edge.process.wait_ready(SOON);
    let mut device = edge.subscribe_to_commands(Options::new("device")).await;
    let early = ("devices/d/commands/early".to_owned(), "{\"valve\":3}".to_owned());
    assert_eq!(next(&mut device).await, early);
    edge.send_command(&json!({ "id": "late", "name": "reboot" }));
    assert_eq!(next(&mut device).await, ("devices/d/commands/late".into(), "null".into()));
    // Unanswered commands are delivered again on reconnect, also with MQTT 3.1.1.
    let mut old = edge.subscribe_to_commands(Options::v311("old")).await;
    let mut found = [next(&mut old).await.0, next(&mut old).await.0];
    found.sort();
    assert_eq!(found, ["devices/d/commands/early", "devices/d/commands/late"]);
    device.publish_and_wait("devices/d/commands/early/result", r#"{"status":"failed","detail":"stuck"}"#).await;
    assert_eq!(edge.command_state("early"), "failed", "it was over before it was acknowledged");
    old.publish_and_wait("devices/d/commands/late/result", "").await;
    assert_eq!(edge.command_state("late"), "done");
    // Unknown or malformed results are acknowledged, because a retry would not help.
    old.publish_and_wait("devices/d/commands/none/result", "").await;
    old.publish_and_wait("devices/d/commands/late/result", "done!").await;
    edge.process.wait_for("to have two results", SOON, |p| p.backlog() == Some(2));
    edge.process.kill9();
    edge.process.restart();
    edge.process.wait_ready(SOON);
    let mut again = edge.subscribe_to_commands(Options::new("again")).await;
    assert!(again.within(Duration::from_millis(500)).await.is_none(), "what was answered is not retained");
}

#[tokio::test(flavor = "multi_thread")]
async fn device_configuration_is_retained_on_mqtt_until_replaced() {
    let edge = Gateway::builder().mqtt("").start();
    let url = format!("{}/v1/devices/d/config", edge.process.url());
    let token = edge.process.bearer();
    let put = |text: &str| {
        let request = ureq::put(&url).header("content-type", "text/plain").header("authorization", &token);
        request.send(text.to_owned()).unwrap()
    };
    put("rate = 1");
    let mut device = Client::connect(edge.mqtt, Options::new("device")).await;
    device.subscribe("devices/d/config", 1).await;
    assert_eq!(next(&mut device).await, ("devices/d/config".into(), "rate = 1".into()));
    put("rate = 2");
    assert_eq!(next(&mut device).await.1, "rate = 2");
    assert_eq!(ureq::delete(&url).header("authorization", &token).call().unwrap().status(), 204);
    edge.wait_mirrored("deleted").await;
    let mut other = Client::connect(edge.mqtt, Options::new("other")).await;
    other.subscribe("devices/d/config", 1).await;
    assert!(other.within(Duration::from_millis(300)).await.is_none());
}

/// Reads the properties with an independent client implementation.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_5_command_carries_name_id_content_type_and_expiry() {
    use rumqttc::v5::mqttbytes::QoS;
    use rumqttc::v5::mqttbytes::v5::Packet;
    use rumqttc::v5::{AsyncClient, Event, MqttOptions};

    let edge = Gateway::builder().mqtt("").start();
    edge.send_command(&json!({ "id": "a", "name": "open", "data": { "valve": 3 }, "expires_in": "1h" }));
    let (client, mut events) = AsyncClient::new(MqttOptions::new("device", "127.0.0.1", edge.mqtt.port()), 10);
    client.subscribe("devices/d/commands/+", QoS::AtLeastOnce).await.unwrap();
    let message = loop {
        let event = tokio::time::timeout(SOON, events.poll()).await.unwrap().unwrap();
        if let Event::Incoming(Packet::Publish(message)) = event {
            break message;
        }
    };
    let properties = message.properties.unwrap();
    assert_eq!(properties.content_type.as_deref(), Some("application/json"));
    let left = properties.message_expiry_interval.unwrap();
    assert!((3500..=3600).contains(&left), "{left}");
    let user = |name: &str| properties.user_properties.iter().find(|(n, _)| n == name).unwrap().1.clone();
    assert_eq!((user("id"), user("name")), ("a".to_owned(), "open".to_owned()));
    assert!(user("expires").ends_with('Z'));
}

/// Regression test: a client that was offline for five restarts got six copies.
#[tokio::test(flavor = "multi_thread")]
async fn offline_mqtt_device_gets_command_and_configuration_once_despite_restarts() {
    let mut edge = Gateway::builder().mqtt("").start();
    let mut device = edge.subscribe_to_commands(Options::new("device").stays()).await;
    device.subscribe("devices/d/config", 1).await;
    device.disconnect().await;
    edge.send_command(&json!({ "id": "a", "name": "open", "data": 1 }));
    let url = format!("{}/v1/devices/d/config", edge.process.url());
    let token = edge.process.bearer();
    let put = |text: &str| {
        ureq::put(&url).header("content-type", "text/plain").header("authorization", &token).send(text).unwrap()
    };
    put("rate = 1");
    for restart in 0..4 {
        // Use a fresh client to wait until both are published.
        for topic in ["devices/d/commands/+", "devices/d/config"] {
            let mut fresh = Client::connect(edge.mqtt, Options::new("fresh")).await;
            fresh.subscribe(topic, 1).await;
            next(&mut fresh).await;
        }
        edge.wait_mirrored(&restart.to_string()).await;
        if restart % 2 == 0 {
            edge.process.kill9();
        } else {
            edge.process.terminate(SOON).unwrap();
        }
        edge.process.restart();
        edge.process.wait_ready(SOON);
    }
    let mut device = Client::connect(edge.mqtt, Options::new("device").stays()).await;
    assert!(device.present);
    let mut found = [next(&mut device).await, next(&mut device).await];
    found.sort();
    assert_eq!(found.map(|(topic, _)| topic), ["devices/d/commands/a", "devices/d/config"]);
    assert_eq!(device.within(Duration::from_millis(500)).await, None, "one copy only");
    // A changed configuration is delivered.
    put("rate = 2");
    assert_eq!(next(&mut device).await.1, "rate = 2");
}
