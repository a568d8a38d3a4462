//! Tests what a gateway without a link does with its own rules.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::time::Duration;

use serde_json::{Value, json};

use super::site::{LOCAL, next_episode, post, problems, subscribe};
use crate::support::gateway::{Gateway, GatewayBuilder};
use crate::support::outbox::events_in;
use crate::support::running_time::RunningTime;
use crate::support::web;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_storage::testing::Mount;

const WARM: &str = "[[alert]]\nname = \"warm\"\nseries = \"temp\"\nabove = -15\n";
const RELOADED: &str = "applying changed alert rules";
const HOUR: Duration = Duration::from_secs(3600);

fn with_rules(rules: &str) -> GatewayBuilder {
    Gateway::builder().mqtt("").sections(rules)
}

fn wait_firing(gateway: &mut Gateway, count: usize) -> Value {
    gateway.wait_status(&format!("to have {count} open episodes"), |status| status["alerts"]["firing"] == count);
    gateway.status()["alerts"].clone()
}

#[tokio::test]
async fn episode_is_retained_and_switches_a_siren_also_after_a_crash() {
    let mut gateway = with_rules(&format!("{WARM}topic = \"cmnd/siren/POWER\"\n")).start();
    let mut siren = subscribe(&gateway, "cmnd/siren/POWER").await;
    assert_eq!(siren.next().await.payload(), b"OFF");
    let mut panel = subscribe(&gateway, &format!("{LOCAL}/#")).await;
    post(&gateway, "freezer-1", &json!({"temp": -5}));
    let (topic, started) = next_episode(&mut panel).await;
    assert_eq!(topic, format!("{LOCAL}/warm/freezer-1/temp"));
    assert_eq!((&started["state"], &started["summary"]), (&json!("firing"), &json!("temp is -5, above -15")));
    assert_eq!(siren.next().await.payload(), b"ON");

    gateway.kill_and_restart();
    let mut siren = subscribe(&gateway, "cmnd/siren/POWER").await;
    assert_eq!(siren.next().await.payload(), b"ON");
    let mut panel = subscribe(&gateway, &format!("{LOCAL}/#")).await;
    assert_eq!(next_episode(&mut panel).await.1, started);

    // The siren stays on until the last freezer is cold.
    for (device, temp) in [("freezer-2", -5), ("freezer-1", -2), ("freezer-1", -20)] {
        post(&gateway, device, &json!({"temp": temp}));
    }
    assert_eq!(next_episode(&mut panel).await.1["device"], "freezer-2");
    let ended = next_episode(&mut panel).await.1;
    assert_eq!((&ended["id"], &ended["state"], &ended["worst"]), (&started["id"], &json!("resolved"), &json!(-2.0)));
    siren.ping().await;
    post(&gateway, "freezer-2", &json!({"temp": -20}));
    assert_eq!(siren.next().await.payload(), b"OFF");

    gateway.stop();
    let events = events_in(&gateway.data_dir(), "episodes").await;
    let id = started["id"].as_str().unwrap();
    let ids: Vec<&str> = events.iter().map(|event| event.id.as_str()).collect();
    assert_eq!((ids.len(), ids[0], ids[2]), (4, &*format!("{id}-start"), &*format!("{id}-end")), "{ids:?}");
}

#[test]
fn freezer_whose_clock_is_an_hour_slow_fires() {
    let mut gateway = with_rules(WARM).start();
    let time = Timestamp::from_unix_ms(Clock::system().unix_ms() - 3_600_000).to_string();
    let event = json!({
        "specversion": "1.0", "id": "1", "source": "/freezer", "type": "reading", "subject": "freezer",
        "time": time, "data": {"temp": -5},
    });
    let request = web::post(format!("{}/v1/events", gateway.url())).content_type("application/cloudevents+json");
    request.send(event.to_string()).unwrap();
    assert_eq!(wait_firing(&mut gateway, 1)["open"][0]["since"], time);
}

#[test]
fn dead_probe_and_dead_modbus_device_are_silent_until_they_are_removed() {
    // The port accepts connections, and never answers.
    let dead = TcpListener::bind("127.0.0.1:0").unwrap();
    let modbus = format!(
        "[[modbus]]\nname = \"meter\"\nurl = \"tcp://{}\"\ninterval = \"200ms\"\ntimeout = \"100ms\"\nheartbeat = \"1s\"\n\
         values = [{{ name = \"kwh\", address = 0 }}]\n",
        dead.local_addr().unwrap()
    );
    let probe = "[[alert]]\nname = \"probe\"\nwhen = \"silent\"\nseries = \"temp\"\nfor = \"2s\"\n";
    let device = "[[alert]]\nname = \"dead\"\nwhen = \"silent\"\ndevice = \"m*\"\nfor = \"3s\"\n";
    let mut gateway = with_rules(&format!("{probe}{device}{modbus}")).start();
    gateway.wait_for("to find both silent", Duration::from_secs(90), |process| {
        web::post(format!("{}/v1/devices/freezer/events", process.url())).send_json(json!({"temp": null})).unwrap();
        process.get("/v1/status").is_some_and(|status| status["alerts"]["firing"] == 2)
    });
    let summaries = |episodes: &Value| -> Vec<String> {
        let line = |episode: &Value| format!("{}: {}", episode["device"], episode["summary"]).replace('"', "");
        let mut lines: Vec<String> = episodes.as_array().unwrap().iter().map(line).collect();
        lines.sort();
        lines
    };
    let silent = ["freezer: temp has had no value for 2s", "meter: the device has sent nothing for 3s"];
    assert_eq!(summaries(&gateway.status()["alerts"]["open"]), silent);

    gateway.stop();
    gateway.edit_config(&modbus, "");
    gateway.start_again();
    let removed =
        "meter: no longer watched, because the device was removed; before, the device has sent nothing for 3s";
    assert_eq!(summaries(&wait_firing(&mut gateway, 1)["ended"]), [removed]);
}

#[tokio::test]
async fn new_rule_judges_the_last_value_and_a_removed_one_resolves_nothing() {
    let mut gateway = with_rules("# no rules\n").start();
    post(&gateway, "cellar", &json!({"flood": true}));
    gateway.kill_and_restart();
    assert!(!gateway.data_dir().join("alerts-local").exists() && !gateway.data_dir().join("outbox/episodes").exists());

    let rule = "[[alert]]\nname = \"flood\"\nseries = \"flood\"\nequals = \"true\"\ntopic = \"pump\"\n";
    gateway.edit_config("# no rules\n", rule);
    gateway.reload(RELOADED);
    let mut pump = subscribe(&gateway, "pump").await;
    assert_eq!(pump.next().await.payload(), b"ON");
    assert_eq!(wait_firing(&mut gateway, 1)["open"][0]["summary"], "flood is true");

    gateway.edit_config(rule, "");
    gateway.reload(RELOADED);
    assert_eq!(pump.next().await.payload(), b"OFF");
    assert_eq!(wait_firing(&mut gateway, 0)["ended"][0]["state"], "unwatched");
}

#[test]
fn first_rule_judges_a_value_whose_event_has_left_the_outbox() {
    let mut time = RunningTime::build();
    let outbox = "[outbox]\nmax_bytes = \"16MiB\"\n[[lane]]\nname = \"telemetry\"\non_full = \"drop-oldest\"\n";
    let mut gateway = with_rules(&format!("{outbox}# no rules\n")).start();
    post(&gateway, "freezer", &json!({"temp": -5}));
    gateway.stop();
    gateway.env.extend(time.env());
    gateway.start_again();
    time.skip(HOUR);
    let state_file = gateway.data_dir().join("alerts-local");
    gateway.wait_status("to save the last values", |_| state_file.exists());

    for _ in 0..100 {
        post(&gateway, "camera", &json!({"picture": "x".repeat(200_000)}));
    }
    gateway.wait_status("to evict the oldest events", |status| problems(status).contains(&"events-lost"));
    gateway.kill9();
    time.reboot();
    gateway.edit_config("# no rules\n", WARM);
    gateway.start_again();
    assert_eq!(wait_firing(&mut gateway, 1)["open"][0]["device"], "freezer");
}

#[test]
fn neither_downtime_nor_a_clock_jump_makes_a_device_silent() {
    let mut time = RunningTime::build();
    let mut gateway = with_rules(&format!("{WARM}[[alert]]\nname = \"dead\"\nwhen = \"silent\"\n")).start();
    gateway.stop();
    gateway.env.extend(time.env());
    gateway.start_again();
    post(&gateway, "door", &json!({"open": false}));
    time.set_clock(time.true_ms() + 400 * 86_400_000);
    post(&gateway, "freezer", &json!({"temp": -20}));
    gateway.kill9();
    time.reboot();
    gateway.start_again();
    gateway.kill9();
    time.skip(5 * HOUR);
    gateway.start_again();

    time.skip(HOUR / 2);
    post(&gateway, "freezer", &json!({"temp": -5}));
    assert_eq!(wait_firing(&mut gateway, 1)["open"][0]["rule"], "warm");
    time.skip(HOUR / 2);
    let alerts = wait_firing(&mut gateway, 2);
    assert_eq!((&alerts["open"][0]["device"], &alerts["ended"]), (&json!("door"), &json!([])), "{alerts:#}");
}

#[test]
fn device_with_too_many_alerts_is_a_problem_and_hides_no_other() {
    let mut gateway = with_rules("[[alert]]\nname = \"any\"\nseries = \"*\"\nabove = 0\n").start();
    post(&gateway, "loud", &(0..1500).map(|n| (format!("s{n}"), json!(1))).collect());
    post(&gateway, "freezer", &json!({"temp": 5}));
    wait_firing(&mut gateway, 201);
    assert!(problems(&gateway.status()).contains(&"alerts-limited"));
}

#[test]
fn episode_takes_the_room_of_old_telemetry_in_a_full_outbox() {
    let outbox = "[outbox]\nmax_bytes = \"16MiB\"\n[[lane]]\nname = \"telemetry\"\non_full = \"drop-oldest\"\n";
    let mut gateway =
        with_rules(&format!("{outbox}{WARM}[[alert]]\nname = \"any\"\nseries = \"s*\"\nabove = 0\n")).start();
    for _ in 0..100 {
        post(&gateway, "camera", &json!({"picture": "x".repeat(200_000)}));
    }
    let bad: Value = (0..200).map(|n| (format!("s{n:0200}"), json!(1))).collect();
    for n in 0..10 {
        post(&gateway, &format!("loud-{n}"), &bad);
    }
    let last_seq = |status: &Value| status["lanes"][1]["last_seq"].as_u64();
    gateway.wait_status("to store all episodes", |status| last_seq(status) == Some(2000));
}

#[test]
fn rejected_readings_are_judged_and_their_retries_are_not() {
    let mut gateway = with_rules(&format!("[outbox]\nmax_bytes = \"16MiB\"\n{WARM}")).start();
    let url = format!("{}/v1/events", gateway.url());
    let start_ms = Clock::system().unix_ms() - 60_000;
    let is_stored = |device: &str, number: i64, temp: i32| {
        let time = Timestamp::from_unix_ms(start_ms + number).to_string();
        let event = json!({
            "specversion": "1.0", "id": number.to_string(), "source": "/store", "type": "reading", "subject": device,
            "time": time, "data": {"temp": temp, "picture": "x".repeat(500_000)},
        });
        web::post(&url).content_type("application/cloudevents+json").send(event.to_string()).is_ok()
    };
    assert!((0..100).any(|number| !is_stored("camera", number, -20)));
    for (device, number, temp) in [("freezer", 1, 5), ("freezer", 2, -20), ("freezer", 1, 5), ("chest", 1, 5)] {
        assert!(!is_stored(device, number, temp));
    }
    gateway.wait_status("to judge the chest", |status| status["alerts"]["open"][0]["device"] == "chest");
    let alerts = gateway.status()["alerts"].take();
    assert_eq!((&alerts["firing"], alerts["ended"].as_array().unwrap().len()), (&json!(1), 1), "{alerts:#}");
}

/// Replacing a file wears the flash as much as ten events do.
#[tokio::test]
async fn busy_door_does_not_replace_the_state_file_and_survives_a_kill() {
    let builder = Gateway::builder().mqtt("");
    let key_file = builder.dir().join("outbox.key");
    tidegate_storage::outbox::add_key(&key_file).unwrap();
    let rule = "[[alert]]\nname = \"door\"\nseries = \"open\"\nequals = \"true\"\ntopic = \"siren\"\n";
    let mut gateway = builder.sections(&format!("[outbox]\nkey_file = {key_file:?}\n{rule}")).start();
    let path = gateway.data_dir().join("alerts-local");
    let mut change = |number: u64| {
        post(&gateway, "door", &json!({"open": number % 2 == 1}));
        let has_it = |lane: &Value| lane["name"] == "episodes" && lane["last_seq"] == number;
        gateway.wait_status("to store the transition", |status| status["lanes"].as_array().unwrap().iter().any(has_it));
    };
    (1..=2).for_each(&mut change);
    let file = fs::File::open(&path).unwrap();
    (3..=7).for_each(&mut change);
    assert_eq!(file.metadata().unwrap().nlink(), 1, "the file was replaced");
    let zstd_magic = 0xFD2F_B528_u32.to_le_bytes();
    assert!(!fs::read(&path).unwrap().windows(4).any(|bytes| bytes == zstd_magic));

    let before = wait_firing(&mut gateway, 1);
    gateway.kill_and_restart();
    assert_eq!(wait_firing(&mut gateway, 1), before);
    assert_eq!(subscribe(&gateway, "siren").await.next().await.payload(), b"ON");
}

#[test]
fn state_is_encrypted_with_the_outbox_and_rebuilt_if_it_is_damaged() {
    let builder = Gateway::builder();
    let key_file = builder.dir().join("outbox.key");
    tidegate_storage::outbox::add_key(&key_file).unwrap();
    let mut gateway = builder.sections(&format!("[outbox]\nkey_file = {key_file:?}\n{WARM}")).start();
    post(&gateway, "freezer", &json!({"temp": -5}));
    let first = wait_firing(&mut gateway, 1);
    gateway.stop();
    let path = gateway.data_dir().join("alerts-local");
    let zstd_magic = 0xFD2F_B528_u32.to_le_bytes();
    assert!(!fs::read(&path).unwrap().windows(4).any(|bytes| bytes == zstd_magic));
    gateway.start_again();
    assert_eq!(gateway.status()["alerts"], first);

    gateway.stop();
    fs::write(&path, "damaged").unwrap();
    gateway.start_again();
    assert_eq!(wait_firing(&mut gateway, 1)["open"][0]["since"], first["open"][0]["since"]);
    assert!(problems(&gateway.status()).contains(&"file-quarantined"));
}

#[tokio::test]
#[ignore = "needs root and mounts"]
async fn full_disk_silences_no_siren_and_loses_no_transition() {
    let disk = Mount::tmpfs(64 << 20);
    let builder = with_rules(&format!("{WARM}for = \"1h\"\ntopic = \"siren\"\n"));
    symlink(disk.path(), builder.dir().join("data")).unwrap();
    let mut time = RunningTime::build();
    let mut gateway = builder.start();
    gateway.stop();
    gateway.env.extend(time.env());
    gateway.start_again();
    let mut siren = subscribe(&gateway, "siren").await;
    assert_eq!(siren.next().await.payload(), b"OFF");
    post(&gateway, "freezer", &json!({"temp": -5}));

    let filler = disk.path().join("filler");
    assert!(fs::write(&filler, vec![0; 64 << 20]).is_err());
    time.skip(HOUR);
    gateway.wait_status("to say that it cannot send", |status| problems(status).contains(&"alerts-not-sent"));
    assert_eq!(subscribe(&gateway, "siren").await.next().await.payload(), b"ON");

    fs::remove_file(filler).unwrap();
    time.skip(HOUR);
    gateway.wait_status("to recover", |status| !problems(status).contains(&"alerts-not-sent"));
    gateway.stop();
    assert_eq!(events_in(&gateway.data_dir(), "episodes").await.len(), 1);
}
