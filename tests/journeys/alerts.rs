//! Rules raise alerts, and people are notified.

use serde_json::{Value, json};
use tidegate_support::mail::MailServer;
use tidegate_support::mqtt::Options;
use tidegate_support::receiver::Receiver;

use crate::plant::{Plant, wait};

const TOO_WARM: &str = "alerts set too-warm --series temperature --above 30";
const SUMMARY: &str = "temperature is 35, above 30";

#[test]
fn alert_reaches_ntfy_a_chat_a_webhook_and_alertmanager() {
    let plant = Plant::start();
    let receivers = ["text", "chat", "webhook", "alertmanager"].map(|format| plant.receiver(format, format));
    plant.ok("alerts test");
    plant.ok(TOO_WARM);
    plant.post("sensor-1", json!({ "temperature": 35 }));

    let [text, chat, webhook, alertmanager] = receivers.each_ref().map(|receiver| receiver.wait_line(SUMMARY));
    let parse = |body: &str| serde_json::from_str::<Value>(body).unwrap();
    assert!(text.contains("WARNING too-warm: sensor-1 on press-7"), "{text}");
    assert!(parse(&chat)["text"].is_string(), "{chat}");
    assert_eq!(parse(&webhook)["alerts"][0]["labels"]["device"], "sensor-1");
    assert_eq!(parse(&alertmanager)[0]["labels"]["alertname"], "too-warm");
    plant.wait_output("alerts", SUMMARY);

    plant.post("sensor-1", json!({ "temperature": 21.5 }));
    receivers[0].wait_line("RESOLVED too-warm");
}

#[test]
fn alert_reaches_a_receiver_that_was_busy_at_first() {
    let plant = Plant::start();
    let phone = Receiver::start();
    plant.ok(&format!("alerts receivers set phone --url {} --format text", phone.url));
    plant.ok(TOO_WARM);
    plant.post("sensor-1", json!({ "temperature": 35 }));
    phone.wait_line(SUMMARY);
}

#[test]
#[ignore = "needs Python"]
fn alert_arrives_by_e_mail() {
    let plant = Plant::start();
    let mail = MailServer::start();
    plant.ok(&format!(
        "alerts receivers set mail --url smtp://127.0.0.1:{} --from alerts@example.com --to anna@example.com",
        mail.plain_port
    ));
    plant.ok(TOO_WARM);
    plant.post("sensor-1", json!({ "temperature": 35 }));
    wait(|| mail.received(), |text| text.starts_with("anna@example.com|") && text.contains(SUMMARY));
}

#[test]
fn notification_repeats_until_it_is_acknowledged() {
    let plant = Plant::start();
    let phone = plant.receiver("phone", "text --repeat 1s");
    plant.ok(TOO_WARM);
    plant.post("sensor-1", json!({ "temperature": 35 }));
    phone.wait_lines("sensor-1", 2);
    plant.ok("alerts ack too-warm --device sensor-1");

    // The repeats of another alert show that enough time has passed.
    plant.post("sensor-2", json!({ "temperature": 35 }));
    phone.wait_line("sensor-2");
    let before = phone.lines("sensor-1");
    phone.wait_lines("sensor-2", 3);
    assert_eq!(phone.lines("sensor-1"), before);
}

#[test]
fn silent_device_raises_an_alert() {
    let plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set probe-dead --when silent --series temp --for 1s");
    plant.post("freezer-2", json!({ "temp": -20 }));
    phone.wait_line("probe-dead: freezer-2 on press-7");
}

#[test]
fn dead_gateway_is_reported_and_its_alert_stays_until_the_rule_goes() {
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set gateway-offline --for 1s");
    plant.ok(TOO_WARM);
    plant.post("sensor-1", json!({ "temperature": 35 }));
    phone.wait_line(SUMMARY);

    plant.gateway.kill9();
    phone.wait_line("gateway-offline");
    plant.wait_output("gateways list", "disconnected");
    assert!(plant.run("alerts").1.contains(SUMMARY));

    plant.gateway.start_again();
    plant.ok("alerts remove too-warm --yes");
    phone.wait_line("NO LONGER WATCHED too-warm");
    assert_eq!(phone.lines("RESOLVED too-warm"), [""; 0]);
}

#[tokio::test]
async fn rule_switches_a_siren_without_a_link_and_notifies_afterward() {
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.push("[[alert]]\nname = 'freezer-warm'\nseries = 'temp'\nabove = -15\ntopic = 'cmnd/siren/POWER'");
    plant.server.kill9();

    let mut siren = plant.gateway.client(Options::new("siren")).await;
    siren.subscribe("cmnd/siren/POWER", 0).await;
    assert_eq!(siren.next().await.payload(), b"OFF");
    plant.post("freezer-2", json!({ "temp": -5 }));
    assert_eq!(siren.next().await.payload(), b"ON");
    plant.post("freezer-2", json!({ "temp": -20 }));
    assert_eq!(siren.next().await.payload(), b"OFF");

    plant.server.restart();
    phone.wait_line("the worst value was -5");
}

#[test]
fn alert_that_a_wider_limit_ends_says_that_the_rule_changed() {
    let plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    let webhook = plant.receiver("webhook", "webhook");
    plant.ok(TOO_WARM);
    plant.post("sensor-1", json!({ "temperature": 35 }));
    phone.wait_line(SUMMARY);

    plant.ok("alerts set too-warm --above 40 --yes");
    let line = phone.wait_line("the rule or its tables have changed");
    assert!(line.contains("RULE CHANGED too-warm") && !line.contains("no longer watched"), "{line}");
    let body = webhook.wait_line("the rule or its tables have changed");
    assert!(!body.contains("no longer watched"), "{body}");
}
