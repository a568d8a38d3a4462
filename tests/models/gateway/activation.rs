//! Tests activation of healthy models, reverts of unhealthy ones, and rollbacks.

use std::fs;
use std::time::{Duration, Instant};

use rumqttc::{AsyncClient, Event, EventLoop, MqttOptions, Packet, QoS};
use serde_json::{Value, json};
use tidegate_fleet::artifact::Mode;
use tidegate_fleet::report::{GatewayReport, ModelOutcome, ReportBody};

use super::site::{MIB, SOON, active, start_site};
use crate::support::eventually;
use crate::support::models::{messages_out, noise};
use crate::support::mqtt;
use crate::support::site::Site;

#[tokio::test(flavor = "multi_thread")]
async fn gateway_fetches_and_activates_model_and_reverts_unhealthy_one() {
    let dir = tempfile::tempdir().unwrap();
    let heard = dir.path().join("heard");
    let hook = format!("echo $TIDEGATE_MODEL_NAME $TIDEGATE_MODEL_VERSION >> {}", heard.display());
    let model = format!(
        "[[model]]\nname = \"anomaly\"\nhook = [\"/bin/sh\", \"-c\", {hook:?}]\n\
         health = [\"/bin/sh\", \"-c\", \"! grep -q BROKEN $TIDEGATE_MODEL_PATH\"]\nhealth_timeout = \"5s\"\n"
    );
    let mut site = start_site("models-used", &model).await;
    let heard = || fs::read_to_string(&heard).unwrap_or_default();

    let one = site.version("anomaly", 1, noise(1, 3 * MIB), &[]);
    assert_eq!(site.publish_and_activate(&one).await, active());
    assert!(site.current_model("anomaly").as_ref() == Some(&one.file));
    assert_eq!(heard(), "anomaly 1\n");

    // A new version downloads only the changed chunks.
    let mut file = one.file.clone();
    file[MIB..MIB + 1000].copy_from_slice(&noise(2, 1000));
    let two = site.version("anomaly", 2, file, &[&one]);
    assert!(two.messages.len() <= 3, "{}", two.messages.len());
    assert_eq!(site.publish_and_activate(&two).await, active());
    assert!(site.current_model("anomaly").as_ref() == Some(&two.file));
    assert!(messages_out(&site.broker, &one.topic(&site.gateways[0].name)) <= one.messages.len() as u64);

    // A local operator rolls back, and the cloud rolls forward again.
    let begun = Instant::now();
    let (code, out, err) = site.gateways[0].cli(&["model", "rollback", "anomaly"]);
    println!("rollback on a running gateway: {:?}, with the start of the command", begun.elapsed());
    assert_eq!(
        (code, out.as_str()),
        (0, "version 1 of anomaly is now active\n"),
        "{err}\n{}",
        site.gateways[0].assert_running()
    );
    assert!(site.current_model("anomaly").as_ref() == Some(&one.file));
    let (code, _, err) = site.gateways[0].cli(&["model", "rollback", "anomaly"]);
    assert!(code == 75 && err.contains("no previous version"), "{code} {err}");
    eventually("the hook", SOON, heard, |heard| heard == "anomaly 1\nanomaly 2\nanomaly 1\n").await;
    let number = site.assign(vec![two.assigned(Mode::Active)]).await;
    assert_eq!(site.model_outcome(number, two.version).await, active());
    assert!(messages_out(&site.broker, &two.topic(&site.gateways[0].name)) <= two.messages.len() as u64);
    let (_, out, _) = site.gateways[0].cli(&["model", "status"]);
    assert!(out.lines().nth(1).is_some_and(|line| line.starts_with("anomaly  2       1")), "{out}");

    // An unhealthy version.
    let mut file = two.file.clone();
    file[..6].copy_from_slice(b"BROKEN");
    let three = site.version("anomaly", 3, file, &[&one, &two]);
    assert_eq!(site.publish_and_activate(&three).await, (ModelOutcome::Reverted, "unhealthy".to_owned()));
    assert!(site.current_model("anomaly").as_ref() == Some(&two.file));
    assert!(heard().ends_with("anomaly 1\nanomaly 2\nanomaly 3\nanomaly 2\n"), "{}", heard());

    // Shadow mode, then off.
    let number = site.assign(vec![two.assigned(Mode::Active), one.assigned(Mode::Shadow)]).await;
    assert_eq!(site.model_outcome(number, one.version).await, (ModelOutcome::Shadowing, String::new()));
    let shadow = || fs::read(site.gateways[0].models_dir().join("anomaly/shadow/model")).ok();
    assert!(shadow().as_ref() == Some(&one.file) && site.current_model("anomaly").as_ref() == Some(&two.file));
    assert_eq!((site.model_outcome(number, two.version).await, heard().lines().count()), (active(), 7));
    // An assignment that is already in effect is only reported.
    let number = site.assign(vec![two.assigned(Mode::Active), one.assigned(Mode::Shadow)]).await;
    assert_eq!((site.model_outcome(number, two.version).await, heard().lines().count()), (active(), 7));
    assert_eq!(site.model_outcome(number, one.version).await, (ModelOutcome::Shadowing, String::new()));

    // Outcomes survive a kill, and acknowledged ones get no new number.
    let name = site.gateways[0].name.clone();
    let told = |site: &Site| {
        let seq = |report: &GatewayReport| match report.what {
            ReportBody::Model { seq, .. } => Some(seq),
            _ => None,
        };
        site.fake_cloud().reports(&name).iter().filter_map(seq).max().unwrap()
    };
    let before = told(&site);
    site.gateways[0].kill_and_restart();
    assert!(site.current_model("anomaly").as_ref() == Some(&two.file));
    let present = |site: &Site| site.gateways[0].downlink_status()["models"][0].clone();
    eventually("the model on the status page", SOON, || present(&site), |m| m["version"] == 2 && m["shadow"] == 1)
        .await;
    let number = site.assign(vec![two.assigned(Mode::Off)]).await;
    assert_eq!(site.model_outcome(number, two.version).await, (ModelOutcome::Off, String::new()));
    assert!(site.current_model("anomaly").is_none());
    assert_eq!((told(&site), heard().lines().last().unwrap()), (before + 1, "anomaly"));
}

/// A local MQTT subscriber to a model's state.
struct Follower {
    events: EventLoop,
    _client: AsyncClient,
}

impl Follower {
    async fn new(site: &Site, name: &str) -> Self {
        let mut options = MqttOptions::new(name, "127.0.0.1", site.gateways[0].mqtt.port());
        options.set_keep_alive(Duration::from_secs(30));
        let (client, events) = AsyncClient::new(options, 10);
        client.subscribe("plant/models/anomaly", QoS::AtLeastOnce).await.unwrap();
        Self { events, _client: client }
    }

    /// Returns the next message and its retain flag.
    async fn next(&mut self) -> (Value, bool) {
        let next = async {
            loop {
                if let Event::Incoming(Packet::Publish(publish)) = self.events.poll().await.unwrap() {
                    assert_eq!(publish.qos, QoS::AtLeastOnce);
                    return (serde_json::from_slice(&publish.payload).unwrap(), publish.retain);
                }
            }
        };
        tokio::time::timeout(SOON, next).await.expect("a message in time")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_announces_active_model_over_mqtt_after_activation_and_rollback() {
    let model = "[[model]]\nname = \"anomaly\"\ntopic = \"plant/models/anomaly\"\n\
                 health = [\"/bin/sh\", \"-c\", \"! grep -q BROKEN $TIDEGATE_MODEL_PATH\"]\nhealth_timeout = \"5s\"\n";
    let mut site = start_site("models-followed", model).await;
    let path = |site: &Site, version: u64| site.gateways[0].models_dir().join(format!("anomaly/{version}/model"));
    let said = |site: &Site, version: u64, previous: Option<u64>| json!({ "name": "anomaly", "version": version, "path": path(site, version), "previous": previous });
    let mut follower = Follower::new(&site, "program").await;
    let none = json!({ "name": "anomaly", "version": null, "path": null, "previous": null });
    assert_eq!(follower.next().await, (none, true), "there is none yet");

    // Small files with no chunks in common.
    let file = |n: u64| noise(200 + n, 64 << 10);
    let (one, two) = (site.version("anomaly", 1, file(1), &[]), site.version("anomaly", 2, file(2), &[]));
    assert_eq!(site.publish_and_activate(&one).await, active());
    assert_eq!(follower.next().await, (said(&site, 1, None), false));
    assert_eq!(site.publish_and_activate(&two).await, active());
    assert_eq!(follower.next().await, (said(&site, 2, Some(1)), false));
    let three = site.version("anomaly", 3, [b"BROKEN".to_vec(), file(3)].concat(), &[]);
    assert_eq!(site.publish_and_activate(&three).await, (ModelOutcome::Reverted, "unhealthy".to_owned()));
    assert_eq!(follower.next().await, (said(&site, 3, Some(2)), false));
    assert_eq!(follower.next().await, (said(&site, 2, Some(1)), false), "it went back by itself");

    // No client may publish on the model topic, whatever its permissions.
    let mut liar = mqtt::Client::connect(site.gateways[0].mqtt, mqtt::Options::new("liar")).await;
    let id = liar.publish("plant/models/anomaly", "{\"version\":9}", 1).await;
    let mqtt::Reply::Puback { id: answered, reason, .. } = liar.next().await else { panic!("no PUBACK") };
    assert_eq!((answered, reason), (id, 0x87), "not authorized (MQTT 5.0 section 3.4.2.1)");
    let will = mqtt::Options::new("dying").will("plant/models/anomaly", "{\"version\":9}");
    let mut dying = mqtt::Client::raw(tokio::net::TcpStream::connect(site.gateways[0].mqtt).await.unwrap(), true);
    dying.write(&will.bytes()).await;
    let refused = dying.next_or_end().await;
    assert!(!matches!(refused, Some(mqtt::Reply::Connack { reason: 0, .. })), "a will on it: {refused:?}");

    // After the automatic revert, an operator rolls back one more version.
    let begun = Instant::now();
    let (code, out, err) = site.gateways[0].cli(&["model", "rollback", "anomaly"]);
    println!("rollback after the gateway had gone back: {:?}", begun.elapsed());
    assert_eq!((code, out.as_str()), (0, "version 1 of anomaly is now active\n"), "{err}");
    assert_eq!(follower.next().await, (said(&site, 1, None), false));
    assert!(site.current_model("anomaly").as_ref() == Some(&one.file));
    let (code, _, err) = site.gateways[0].cli(&["model", "rollback", "anomaly"]);
    assert!(
        code == 75 && err.contains("no previous version to roll back to; assign the version that you want"),
        "{err}"
    );

    // Roll back on a stopped gateway; the retained message is correct after the restart.
    let number = site.assign(vec![two.assigned(Mode::Active)]).await;
    assert_eq!(site.model_outcome(number, two.version).await, active());
    assert_eq!(site.gateways[0].process.terminate(SOON), Some(0));
    let begun = Instant::now();
    let (code, out, err) = site.gateways[0].cli(&["model", "rollback", "anomaly"]);
    println!("rollback on a stopped gateway: {:?}", begun.elapsed());
    assert_eq!((code, out.as_str()), (0, "version 1 of anomaly is now active\n"), "{err}");
    let (code, _, err) = site.gateways[0].cli(&["model", "rollback", "other"]);
    assert!(code == 75 && err.contains("other has no previous version to roll back to"), "{code} {err}");
    site.gateways[0].start_again();
    assert_eq!(Follower::new(&site, "another").await.next().await, (said(&site, 1, None), true));
    assert!(site.current_model("anomaly").as_ref() == Some(&one.file), "a start does not undo it");
}
