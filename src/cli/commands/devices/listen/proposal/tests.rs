//! Tests which devices, series and permissions a sample leads to.

use serde_json::json;

use super::*;
use tidegate_fleet::traffic::{
    Announcement, Fate, ListedDevice, SampledClient, SampledMessage, Sender, SenderProtocol,
};

fn bridge() -> Sender {
    Sender { protocol: SenderProtocol::Bridge, client: "site".to_owned(), ..Sender::default() }
}

fn client(id: &str) -> Sender {
    Sender { client: id.to_owned(), ..Sender::default() }
}

fn device(name: &str) -> Sender {
    Sender { device: name.to_owned(), ..client(name) }
}

/// Each message is `TOPIC PAYLOAD`.
fn sample_of(senders: &[(Sender, &[&str])]) -> TrafficSample {
    let own_topics = vec!["devices/{device}/#".to_owned()];
    let mut sample = TrafficSample {
        requires_credentials: senders.iter().any(|(sender, _)| !sender.device.is_empty()),
        default_permissions: TopicPermissions { publish: own_topics, ..TopicPermissions::default() },
        ..TrafficSample::default()
    };
    for (sender, messages) in senders {
        if sender.protocol == SenderProtocol::Mqtt {
            sample.clients.push(SampledClient { sender: sender.clone(), ..SampledClient::default() });
        }
        if !sender.device.is_empty() {
            sample.devices.push(ListedDevice { name: sender.device.clone(), permissions: None });
        }
        for (topic, payload) in messages.iter().filter_map(|message| message.split_once(' ')) {
            match Announcement::parse(sender, topic, payload.as_bytes()) {
                Some(values) => sample.announcements.extend(values),
                None => sample.messages.push(SampledMessage {
                    sender: sender.clone(),
                    topic: topic.to_owned(),
                    count: 1,
                    bytes: payload.len(),
                    payload: Some(payload.to_owned()),
                    fate: Fate::Retained,
                }),
            }
        }
    }
    sample
}

fn proposal_for(sample: &TrafficSample, known: &[&str]) -> Proposal {
    let devices = known.iter().map(ToString::to_string).collect();
    propose(sample, &Site { gateway: "g", devices: &devices, tables: &SeriesTables::default() }, None).unwrap()
}

/// Returns `DEVICE: SERIES UNIT, …` for each device.
fn outline(proposal: &Proposal) -> Vec<String> {
    let series =
        |(name, series): (&String, &ProposedSeries)| format!("{name} {}", series.unit.as_deref().unwrap_or(""));
    let device = |(name, all): (&String, &BTreeMap<String, ProposedSeries>)| {
        format!("{name}: {}", Vec::from_iter(all.iter().map(|one| series(one).trim_end().to_owned())).join(", "))
    };
    proposal.devices.iter().map(device).collect()
}

fn announce(id: &str, state_topic: &str, template: &str, unit: &str) -> String {
    let device = json!({"ids": "a1", "name": "Cold Room"});
    let payload = json!({"name": id, "stat_t": state_topic, "val_tpl": template, "unit_of_meas": unit, "dev": device});
    format!("homeassistant/sensor/cold/{id}/config {payload}")
}

#[test]
fn shape_of_topics_decides_the_devices() {
    for (sender, messages, expected) in [
        (client("c"), &["inv/ac/power 1", "inv/dc/power 2"][..], &["inv: ac/power, dc/power"][..]),
        (client("c"), &[r#"site/logger/data {"t":1}"#], &["logger: t"]),
        (client("c"), &["plc/40001 1", "plc/40002 2"], &["plc: 40001, 40002"]),
        (client("c"), &[r#"lora/up {"devEUI":"24e1","t":1}"#], &["24e1: t"]),
        (
            client("c"),
            &[r#"ble/A4C1385D {"t":1}"#, r#"ble/A4C138B1 {"t":2}"#, "ble/status online"],
            &["A4C1385D: t", "A4C138B1: t", "ble: status"],
        ),
        (bridge(), &["home/kitchen/t 1", "home/cellar/t 2"], &["cellar: t", "kitchen: t"]),
        (bridge(), &["inv/ac/power 1", "inv/status online"], &["inv: ac/power, status"]),
        (bridge(), &["plant/tele/p1/SENSOR {\"ENERGY\":{\"Power\":1}}"], &["p1: ENERGY.Power W"]),
    ] {
        assert_eq!(outline(&proposal_for(&sample_of(&[(sender, messages)]), &[])), expected);
    }
}

#[test]
fn device_that_connects_only_to_send_is_mapped_like_one_that_stays() {
    let visit = |id: &str| Sender { device: "roof".to_owned(), ..client(id) };
    for (first, second, expected) in [
        ("solar/114182912345/ac/power 1", "solar/114182912345/dc/power 2", "roof: ac/power, dc/power"),
        (r#"lora/up {"devEUI":"24e1","t":1}"#, r#"lora/up {"devEUI":"24e1","t":2}"#, "roof/24e1: t"),
    ] {
        // mosquitto_pub 2.0 sends an empty client ID by default.
        for [first_id, second_id] in [["a", "b"], ["", ""]] {
            let mut leaving = sample_of(&[(visit(first_id), &[first]), (visit(second_id), &[second])]);
            leaving.clients.clear();
            leaving.devices.truncate(1);
            assert_eq!(outline(&proposal_for(&leaving, &[])), [expected]);
        }
    }
}

#[test]
fn only_a_plain_lookup_gets_its_announced_unit() {
    let messages = [
        announce("t", "cold/state", "{{ value_json.probe.t }}", "°C"),
        announce("energy", "cold/state", "{{ value_json.wh / 1000 }}", "kWh"),
        announce("a", "cold/state", "{{ value_json.u }}", "V"),
        announce("b", "cold/state", "{{ value_json.u }}", "mV"),
        r#"cold/state {"probe":{"t":4},"wh":5,"u":3}"#.to_owned(),
    ];
    let proposal = proposal_for(&sample_of(&[(bridge(), &messages.each_ref().map(String::as_str))]), &[]);
    assert_eq!(outline(&proposal), ["Cold-Room: probe.t °C, u, wh"]);
    assert_eq!((proposal.series.len(), proposal.notes.len()), (1, 2), "{proposal:?}");
}

#[test]
fn announcement_takes_no_name_of_another_device() {
    let sample = sample_of(&[(client("c"), &[&announce("t", "other/t", "{{ value }}", "K")])]);
    assert_eq!(outline(&proposal_for(&sample, &["Cold-Room"])), ["Cold-Room-t: t K"]);
}

#[test]
fn accepted_proposal_leaves_nothing_to_propose() {
    let mut sample = sample_of(&[
        (client("c"), &["inv/ac/power 1", "inv/debug x", r#"inv/state {"t":1}"#]),
        (bridge(), &["home/kitchen/t 1", "zigbee2mqtt/door {\"contact\":true}"]),
    ]);
    let first = proposal_for(&sample, &["inv/debug", "untouched"]);
    assert_eq!(Vec::from_iter(first.replaced.keys()), ["inv/debug"]);
    sample.mappings = expand(&first.mappings).unwrap().iter().map(Mapping::to_toml).collect();
    assert!(proposal_for(&sample, &[]).is_empty());
}

#[test]
fn device_is_granted_only_its_own_topics() {
    let sample = sample_of(&[
        (device("a"), &["meters/1/flow 1", "meters/1/total 2", "shared/t 3", "devices/b/t 4"]),
        (device("b"), &["shared/t 5", "shared/b 6"]),
    ]);
    let proposal = proposal_for(&sample, &[]);
    assert_eq!(proposal.permissions["a"].publish, ["devices/{device}/#", "meters/1/#"]);
    assert_eq!(proposal.permissions["b"].publish, ["devices/{device}/#", "shared/b"]);
    assert_eq!(outline(&proposal), ["a: flow, total", "b: b"]);
}

#[test]
fn device_with_a_credential_gets_short_names_for_its_series() {
    let mut sample = sample_of(&[(device("inv"), &["solar/temperature 45", "solar/ac/power 1"])]);
    sample.default_permissions.publish.push("#".to_owned());
    let proposal = proposal_for(&sample, &["inv"]);
    assert_eq!(outline(&proposal), ["inv: ac/power, temperature"]);
    assert_eq!(Vec::from_iter(&proposal.renamed["inv"]), ["solar/ac/power", "solar/temperature"]);
}

#[test]
fn device_does_not_speak_for_one_that_exists() {
    let sample = sample_of(&[(device("plug"), &["tele/pantry/LWT Online"])]);
    assert_eq!(proposal_for(&sample, &[]).permissions["plug"].speaks_for, ["pantry"]);
    assert!(proposal_for(&sample, &["pantry"]).permissions["plug"].speaks_for.is_empty());
}

#[test]
fn site_has_room_for_the_mappings_of_a_hundred_devices() {
    let messages = Vec::from_iter((0..100).map(|number| format!("inv{number}/ac/power 1")));
    let mut sample = sample_of(&[(bridge(), &Vec::from_iter(messages.iter().map(String::as_str)))]);
    let first = proposal_for(&sample, &[]);
    assert_eq!(first.devices.len(), 100);
    sample.mappings = expand(&first.mappings).unwrap().iter().map(Mapping::to_toml).collect();
    assert!(proposal_for(&sample, &[]).is_empty());
}
