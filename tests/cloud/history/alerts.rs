//! Tests that alerts reach their receivers, through kills and outages.

use std::time::Duration;

use serde_json::{Value, json};

use super::{HOUR_MS, eventually, now_ms};
use crate::alerts::notified::start_site;
use crate::support::broker::Broker;
use crate::support::random::Random;
use crate::support::receiver::Receiver;
use crate::support::site::{CloudOptions, PATIENCE, Site};
use crate::support::size;
use tidegate_common::event::Timestamp;

const HIGH_PRESSURE: &str = "[[alert]]\nname = \"high-pressure\"\ndevice = \"pump-*\"\nseries = \"bar\"\nabove = 3\n";

#[test]
fn after_kills_history_equals_a_rebuild_and_no_alert_is_lost() {
    const BACKLOG: usize = 600;
    let rounds: usize = size(4, 12);
    let (receiver, mut random, start_ms) = (Receiver::start(), Random::from_environment(), now_ms());
    let sink = "commit_after = \"50ms\"\nrotate_bytes = \"64KiB\"";
    let mut site =
        Site::with_cloud(Broker::shared(), "history-kills", CloudOptions { sink, ..CloudOptions::default() });
    site.add_gateway("press-7", "20s", HIGH_PRESSURE);
    site.configure_alerts(&[], &[receiver.entry("webhook")]);
    for round in 0..rounds {
        // Quarters add up exactly, in whatever order.
        let old = |_| {
            let data = json!({"bar": random.below(40) as f64 / 4.0, "state": random.below(3).to_string() + "x"});
            ("old", start_ms - HOUR_MS - random.below(100 * HOUR_MS as u64) as i64, data.to_string())
        };
        site.gateways[0].post_readings((0..BACKLOG).map(old));
        let device = format!("pump-{round}");
        site.gateways[0].post_readings(
            [(-2, 4), (-1, 1)].map(|(ms, bar)| (&*device, now_ms() + ms, json!({"bar": bar}).to_string())),
        );
        std::thread::sleep(Duration::from_millis(random.below(1500)));
        match round % 4 {
            // A clean stop commits history, so that later runs continue in the middle of a file.
            1 => {
                site.wait_ready(0);
                site.clouds[0].terminate(PATIENCE);
            }
            _ => site.clouds[0].kill9(),
        }
        site.clouds[0].restart();
    }
    let charts = |site: &Site| {
        // Each round has two readings of a pump, and the start and the end of its episode.
        site.wait_history(rounds * (BACKLOG + 4));
        [12, 110, 700].map(|hours| {
            let [from, to] = [start_ms - hours * HOUR_MS, start_ms].map(Timestamp::from_unix_ms);
            site.get(0, &format!("/v1/series?device=old&from={from}&to={to}"))["series"].take()
        })
    };
    let kept = charts(&site);
    let counted: u64 = kept[2][0]["points"].as_array().unwrap().iter().map(|point| point[4].as_u64().unwrap()).sum();
    assert_eq!(counted, (rounds * BACKLOG) as u64, "seed {}", random.seed());
    for round in 0..rounds {
        let is_it = |alert: &Value| {
            alert["labels"]["device"] == format!("pump-{round}")
                && alert["status"] == "resolved"
                && alert["annotations"]["summary"].as_str().unwrap().ends_with("the worst value was 4")
                && alert["annotations"]["worst"] == "4"
        };
        eventually(&format!("the episode of pump-{round}"), || receiver.alerts().iter().any(is_it));
    }

    assert_eq!(site.clouds[0].terminate(PATIENCE), Some(0));
    std::fs::remove_dir_all(site.path("cloud-0/cloud-data/history")).unwrap();
    site.clouds[0].restart();
    assert_eq!(charts(&site), kept, "seed {}", random.seed());
}

#[test]
fn offline_gateway_raises_one_alert_and_not_one_for_each_device() {
    let receiver = Receiver::start();
    let rule = "[[alert]]\nname = \"quiet\"\nwhen = \"silent\"\nfor = \"8s\"\n";
    let mut site = start_site(Broker::shared(), "alerts-offline", rule, &[]);
    site.wait(0, "/v1/gateways/press-7", |gateway| gateway["present"] == true);
    let offline = json!({ "name": "gateway-offline", "when": "offline", "for_ms": 9000 });
    site.configure_alerts(&[offline], &[receiver.entry("text")]);
    let post = |site: &Site, devices: &[&str]| {
        site.gateways[0].post_readings(devices.iter().map(|d| (*d, now_ms(), "1".to_owned())))
    };
    post(&site, &["a", "b", "c"]);
    eventually("the silent device", || {
        post(&site, &["a", "b"]);
        std::thread::sleep(Duration::from_millis(250));
        !receiver.lines("quiet").is_empty()
    });
    // The gateway stays away for longer than a device may be silent.
    site.gateways[0].stop();
    receiver.wait_line("WARNING gateway-offline");
    site.gateways[0].start_again();
    eventually("both alerts to end", || {
        post(&site, &["a", "b", "c"]);
        std::thread::sleep(Duration::from_millis(250));
        ["RESOLVED gateway-offline", "RESOLVED quiet: c"].iter().all(|end| !receiver.lines(end).is_empty())
    });
    let mut lines = receiver.lines("");
    lines.retain(|line| !line.starts_with("RESOLVED gateway-offline") && !line.starts_with("RESOLVED quiet: c"));
    let starts =
        ["WARNING quiet: c on press-7: the device has sent nothing", "WARNING gateway-offline: press-7 is offline"];
    assert!(lines.len() == 2 && lines.iter().zip(starts).all(|(line, start)| line.starts_with(start)), "{lines:#?}");
}
