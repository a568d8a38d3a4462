//! Tests that no device speaks as another through a mapping, or takes messages and capacity that are meant for another.

use std::assert_matches;

use serde_json::Value;

use crate::security::identity::harness::{
    SOON, bearer, binary, closed_gateway, device, start_gateway, subscribe, text, tidegate, with_token,
};
use crate::support::gateway::Gateway;
use crate::support::mqtt::{Client, Options, Reply};
use crate::support::process::run;

const REQUIRED: &str = "mode = \"required\"";

/// An operator who hands out jobs.
const BOSS: &str = "publish = [\"site/#\", \"devices/#\"]\nrole = \"operator\"";

fn mapping(topic: &str, keys: &str) -> String {
    format!("[[mapping]]\ntopic = \"{topic}\"\n{keys}\n")
}

async fn connect(gateway: &Gateway, name: &str, options: Options) -> Client {
    gateway.client(with_token(options, name)).await
}

/// Stops the gateway and returns the subjects of its events.
fn subjects(mut gateway: Gateway) -> Vec<String> {
    assert_eq!(gateway.process.terminate(SOON), Some(0));
    let lines = tidegate(&["outbox", "peek", "--config", text(&gateway.path("edge.toml")), "--json", "-n", "1000"]);
    let subject = |line| serde_json::from_str::<Value>(line).unwrap()["subject"].as_str().unwrap().to_owned();
    lines.lines().map(subject).collect()
}

/// Returns the warnings of `tidegate config check` that mention `verify_subject`.
fn warnings(gateway: &Gateway) -> Vec<String> {
    let (code, _, err) = run(binary(), &["config", "check", "--config", text(&gateway.path("edge.toml"))]);
    assert_eq!(code, 0, "{err}");
    err.lines().filter(|line| line.contains("verify_subject = false")).map(str::to_owned).collect()
}

/// Receives one QoS 1 message, and returns its payload.
async fn receive(client: &mut Client) -> String {
    let Reply::Publish { payload, id, .. } = client.next().await else { panic!("not a message") };
    client.answer(0x40, id).await;
    String::from_utf8(payload).unwrap()
}

#[tokio::test]
async fn client_id_cannot_be_used_to_impersonate_another_device() {
    let by_client = mapping("devices/+/data", "subject = \"{client}\"");
    let mut gateway = start_gateway(REQUIRED, &(device("a", "") + &device("b", "")), &by_client);
    for options in [Options::new("b"), Options::v311("b"), Options::new("a")] {
        connect(&gateway, "a", options).await.publish_and_wait("devices/a/data", "1").await;
    }
    let found = warnings(&gateway);
    assert!(found.len() == 1 && found[0].contains("mapping.subject"), "{found:?}");
    gateway.was_refused("subject", "a", "b; used the subject a/b instead");
    assert_eq!(subjects(gateway), ["a/b", "a/b", "a"]);
}

#[tokio::test]
async fn topics_wills_and_decoded_lines_cannot_impersonate_another_device() {
    let mappings = mapping("devices/+/for/{who}", "subject = \"{who}\"")
        + &mapping("devices/+/lines/{device}", "payload = \"influx\"")
        + &mapping("devices/+/event/{user}", "subject = \"{user}\"\npayload = \"cloudevents\"");
    let gateway = start_gateway(REQUIRED, &device("a", "speaks_for = [\"mine\"]"), &mappings);
    let mut client = connect(&gateway, "a", Options::new("c").will("devices/a/for/will", "gone")).await;
    for (topic, payload) in [
        ("for/b", "1"),
        ("for/mine", "1"),
        ("lines/c", "cpu idle=1\ncpu idle=2"),
        ("event/d", r#"{"specversion":"1.0","id":"1","source":"s","type":"t","subject":"d"}"#),
    ] {
        client.publish_and_wait(&format!("devices/a/{topic}"), payload).await;
    }
    let _successor = connect(&gateway, "a", Options::v311("c")).await;
    assert_eq!(subjects(gateway), ["a/b", "mine", "a/c", "a/c", "a/d", "a/will"]);
}

#[tokio::test]
async fn wide_publish_permission_does_not_allow_impersonating_another_device() {
    let wide = "publish = [\"devices/#\"]";
    let devices = device("a", wide)
        + &device("a/c", "")
        + &device("hub", &format!("{wide}\nspeaks_for = [\"b\"]"))
        + &device("boss", BOSS);
    let gateway = closed_gateway(&devices);
    for (name, topic) in [("a", "b/x"), ("a", "c/x"), ("hub", "b/x"), ("boss", "b/commands/open")] {
        connect(&gateway, name, Options::new(name)).await.publish_and_wait(&format!("devices/{topic}"), "1").await;
    }
    let found = warnings(&gateway);
    assert_eq!(subjects(gateway), ["a/b", "a", "b", "b"]);
    assert!(found.len() == 1 && found[0].contains("device \"a\""), "{found:?}");
}

#[tokio::test]
async fn mapping_with_verify_subject_off_lets_device_publish_under_another_subject() {
    let mappings = mapping("old/#", "subject = \"{client}\"\nverify_subject = false")
        + &mapping("devices/{device}/{rest...}", "type = \"{rest}\"\nverify_subject = false");
    let gateway = start_gateway(REQUIRED, &device("a", "publish = [\"#\"]"), &mappings);
    let mut client = connect(&gateway, "a", Options::v311("serial-1")).await;
    for topic in ["old/x", "devices/b/x"] {
        client.publish_and_wait(topic, "1").await;
    }
    assert_eq!(warnings(&gateway), [""; 0]);
    assert_eq!(subjects(gateway), ["serial-1", "b"]);
}

#[tokio::test]
async fn only_authorized_devices_may_join_a_shared_subscription_group() {
    const JOBS: &str = "$share/workers/site/jobs";
    let devices = device("worker", &format!("subscribe = [{JOBS:?}]")) + &device("a", "") + &device("boss", BOSS);
    let gateway = start_gateway(&format!("{REQUIRED}\njoin_any_group = false"), &devices, "");
    let mut other = connect(&gateway, "a", Options::new("a")).await;
    for (filter, reason) in [(JOBS, 0x87), ("site/jobs", 1), ("$share/replicas/devices/a/#", 1)] {
        assert_eq!(subscribe(&mut other, filter).await, reason, "{filter}");
    }
    let mut worker = connect(&gateway, "worker", Options::new("w")).await;
    worker.subscribe(JOBS, 1).await;
    connect(&gateway, "boss", Options::new("boss")).await.publish_and_wait("site/jobs", "1").await;
    assert_eq!(receive(&mut worker).await, "1");
}

#[tokio::test]
async fn disabled_device_session_receives_no_shared_group_messages() {
    let others = device("worker", "") + &device("boss", BOSS);
    let mut gateway = closed_gateway(&(device("stolen", "") + &others));
    for name in ["stolen", "worker"] {
        let mut member = connect(&gateway, name, Options::new(name).stays()).await;
        member.subscribe("$share/workers/site/jobs", 1).await;
        member.disconnect().await;
    }
    gateway.write_devices(&(device("stolen", "disabled = true") + &others));
    let mut boss = connect(&gateway, "boss", Options::new("boss")).await;
    let jobs = ["1", "2", "3", "4"];
    for job in jobs {
        boss.publish_and_wait("site/jobs", job).await;
    }
    let mut worker = connect(&gateway, "worker", Options::new("worker").stays()).await;
    for job in jobs {
        assert_eq!(receive(&mut worker).await, job);
    }
}

#[tokio::test]
async fn thingsboard_rpc_messages_do_not_reach_other_anonymous_mqtt_clients() {
    let gateway = start_gateway("mode = \"open\"", "", "[[mapping]]\npreset = \"thingsboard\"");
    let (mut listener, mut caller) = (gateway.client(Options::new("a")).await, gateway.client(Options::new("b")).await);
    listener.subscribe("#", 1).await;
    for topic in ["v1/devices/me/rpc/request/1", "v1/devices/me/attributes", "v2/r/req/1", "v1/gateway/rpc", "end"] {
        caller.publish_and_wait(topic, topic).await;
    }
    assert_eq!(receive(&mut listener).await, "end");
}

#[tokio::test]
async fn one_sparkplug_node_cannot_exhaust_rebirth_requests_of_others() {
    /// A payload with one metric that has only an alias and a value.
    const DATA: [u8; 6] = [0x12, 4, 0x10, 1, 0x50, 1];
    let rights = "publish = [\"spBv1.0/{device}/#\"]\nsubscribe = [\"spBv1.0/{device}/#\"]";
    let gateway =
        start_gateway(REQUIRED, &(device("a", rights) + &device("b", rights)), "[[mapping]]\npreset = \"sparkplug-b\"");
    let mut flooder = connect(&gateway, "a", Options::new("a")).await;
    for name in 0..1100 {
        flooder.publish(&format!("spBv1.0/a/NDATA/{name}"), DATA, 0).await;
    }
    flooder.publish_and_wait("spBv1.0/a/NDATA/last", DATA).await;
    let mut name = connect(&gateway, "b", Options::new("b")).await;
    name.subscribe("spBv1.0/b/NCMD/n", 0).await;
    name.publish("spBv1.0/b/NDATA/n", DATA, 0).await;
    assert_matches!(name.next().await, Reply::Publish { topic, .. } if topic == "spBv1.0/b/NCMD/n");
}

#[tokio::test]
async fn canceled_command_does_not_reach_device_that_was_offline() {
    let gateway = closed_gateway(&(device("a", "") + &device("boss", BOSS)));
    let mut absent = connect(&gateway, "a", Options::new("absent").stays()).await;
    absent.subscribe("devices/a/commands/+", 1).await;
    absent.disconnect().await;
    let mut watcher = connect(&gateway, "a", Options::new("watcher")).await;
    watcher.subscribe("devices/a/commands/+", 1).await;
    let boss = bearer("boss");
    for id in ["1", "2"] {
        let command = format!(r#"{{"id": "{id}", "name": "open", "data": {id}}}"#);
        assert_eq!(gateway.call("POST /v1/devices/a/commands", &boss, &command).await.status, 201);
        assert_eq!(receive(&mut watcher).await, id);
        if id == "1" {
            assert_eq!(gateway.call("DELETE /v1/devices/a/commands/1", &boss, "").await.status, 200);
        }
    }
    assert_eq!(receive(&mut connect(&gateway, "a", Options::new("absent").stays()).await).await, "2");
}
