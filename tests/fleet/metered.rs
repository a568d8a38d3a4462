//! Tests a gateway with `uplink.profile = "metered"` against a real cloud and broker.

use serde_json::Value;

use crate::support::broker::Broker;
use crate::support::gateway::Gateway;
use crate::support::site::{CloudOptions, Site};
use crate::support::web;

/// Only a cause other than time can end a wait of this length within a test.
const METERED: &str = "[uplink]\nprofile = \"metered\"\nlinger = \"10min\"\n";

/// Posts events one by one, and waits until they linger.
fn post_lingering(gateway: &mut Gateway, events: u64) {
    let link = |status: &Value| status["lanes"][0]["link"].clone();
    gateway.wait_status("an idle lane", |s| link(s)["state"] == "up" && s["lanes"][0]["backlog_events"] == 0);
    for n in 0..events {
        let request = web::post(format!("{}/v1/devices/press/events", gateway.url()));
        request.content_type("application/json").send(format!("{{\"n\":{n}}}")).unwrap();
    }
    gateway.wait_status("lingering events", |status| link(status)["lingering"] == events);
}

#[tokio::test(flavor = "multi_thread")]
async fn metered_gateway_stays_online_and_sends_lingering_events_for_a_trial_and_at_shutdown() {
    let broker = tokio::task::spawn_blocking(Broker::shared).await.unwrap();
    let mut site = Site::with_cloud(broker, "metered", CloudOptions::default());
    site.wait_ready(0);
    // The second trial waits for devices for three quarters of this time.
    site.add_gateway("press-7", "20s", "");
    site.wait(0, "/v1/gateways/press-7", |gateway| {
        gateway["present"] == true && gateway["heartbeat_interval_s"] == 300
    });
    let push = |site: &Site, text: &str| {
        let [file, key] = [site.file("pushed.toml", text), site.path("anna.key")].map(|p| p.display().to_string());
        let plan = ["--group", "plant-7", "--waves", "100%", "--soak", "0s", "--wait"];
        let (code, out, err) = site.cli(0, &[&["config", "push", &file, "--sign", &key][..], &plan[..]].concat());
        assert_eq!(code, 0, "{out}{err}");
    };
    push(&site, METERED);
    site.wait(0, "/v1/gateways/press-7", |gateway| {
        gateway["present"] == true && gateway["heartbeat_interval_s"] == 1800
    });

    // This document leaves the uplink running, and its trial adds no probe event to a lane with waiting events.
    post_lingering(&mut site.gateways[0], 3);
    push(&site, &format!("{METERED}[http]\nmax_batch = 5\n"));

    post_lingering(&mut site.gateways[0], 40);
    let stored = site.gateways[0].stored();
    site.gateways[0].stop();
    site.wait(0, "/v1/audit", |audit| audit["totals"]["delivered"] == stored && audit["totals"]["waiting"] == 0);
}
