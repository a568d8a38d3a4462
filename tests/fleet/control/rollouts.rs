//! Tests rollouts: waves, a bad document that stops in its first wave, late joiners, and a leader killed in every wave.

use serde_json::json;

use super::fake_gateways::{BAD, FakeGateways};
use super::site::{document, plan, start_site};
use crate::support::eventually;
use crate::support::site::PATIENCE;

fn names(n: usize) -> Vec<String> {
    (0..n).map(|n| format!("press-{n}")).collect()
}

fn is(stage: &'static str) -> impl Fn(&serde_json::Value) -> bool {
    move |rollout| rollout["stage"] == stage || rollout["stage"].get(stage).is_some()
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_runs_in_waves_stops_on_failure_and_includes_late_gateways() {
    let site = start_site("waves", "absent_after = \"5s\"");
    let fleet = FakeGateways::start(&site);
    fleet.install(names(10), "plant-7");
    site.wait(0, "/v1/gateways?group=plant-7&state=present", |gateways| {
        gateways["items"].as_array().is_some_and(|n| n.len() == 10)
    });
    fleet.online(&["press-3"], false);

    let first = site.store(0, &document(1, "max_batch = 5"));
    let to = json!({ "groups": ["plant-7"] });
    site.push(0, "one", Some(&first), &to, &plan(&[10, 50, 100], 500));
    let done = site.wait(0, "/v1/rollouts/one", is("completed"));
    assert_eq!((&done["members"], &done["failed"]), (&json!(10), &json!(0)), "{done:#}");
    eventually("the nine", PATIENCE, || fleet.running(Some(1)), |n| *n == 9).await;
    // An offline gateway reads its inbox when it comes back online.
    fleet.online(&["press-3"], true);
    eventually("the tenth", PATIENCE, || fleet.running(Some(1)), |n| *n == 10).await;
    // A gateway that joins the group later gets the completed rollout.
    fleet.install(["press-new".to_owned()], "plant-7");
    eventually("the new one", PATIENCE, || fleet.running(Some(1)), |n| *n == 11).await;

    let bad = site.store(0, &document(2, BAD));
    site.push(0, "two", Some(&bad), &to, &plan(&[20, 100], 500));
    let aborted = site.wait(0, "/v1/rollouts/two", is("aborted"));
    assert!(aborted["failures"][0][1].as_str().unwrap().contains("not-connected"), "{aborted:#}");
    assert_eq!(aborted["wave"], 0, "{aborted:#}");
    let tried = |version| {
        let all = fleet.all();
        all.values().filter(|g| g.decided.iter().any(|(_, v, _)| *v == Some(version))).count()
    };

    // The three gateways were rolled back under a higher number, and report it.
    site.wait(0, "/v1/gateways?limit=1000", |gateways| {
        let mut assignments = gateways["items"].as_array().unwrap().iter().map(|gateway| &gateway["assignment"]);
        assignments.all(|assignment| assignment["outstanding"] == false && assignment["version"] == 1)
    });
    assert_eq!(tried(2), 3, "the first wave of 11");
    assert_eq!(fleet.running(Some(1)), 11);
    let failed = aborted["failures"][0][0].as_str().unwrap();
    assert_eq!(site.get(0, &format!("/v1/gateways/{failed}"))["assignment"]["rollout"], "two");
    let log = site.get(0, &format!("/v1/rollout-log?gateway={failed}"));
    let outcomes: Vec<_> = log["assignments"].as_array().unwrap().iter().map(|a| a["outcome"].clone()).collect();
    assert_eq!(outcomes, [json!("success"), json!("failure"), json!("success")], "{log:#}");
    assert!(fleet.all().values().all(|g| g.refused.iter().all(|code| code == "replayed")));
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_completes_although_leader_is_killed_in_every_wave() {
    let mut site = start_site("failover", "");
    let fleet = FakeGateways::start(&site);
    fleet.install(names(10), "plant-7");
    site.wait_ready(0);
    site.wait(0, "/v1/gateways?state=present", |gateways| gateways["items"].as_array().is_some_and(|n| n.len() == 10));
    let first = site.store(0, &document(1, "max_batch = 5"));
    let waves = [10, 30, 60, 100];
    site.push(0, "one", Some(&first), &json!({ "all": true }), &plan(&waves, 1_000));
    site.wait_leader();
    for wave in 0..waves.len() {
        let is_there = |r: &serde_json::Value| r["wave"].as_u64() >= Some(wave as u64) || r["stage"] == "completed";
        site.wait(0, "/v1/rollouts/one", is_there);
        site.clouds[0].kill9();
        site.clouds[0].restart();
        site.wait_leader();
    }
    let done = site.wait(0, "/v1/rollouts/one", is("completed"));
    assert_eq!((&done["members"], &done["failed"], &done["held"]), (&json!(10), &json!(0), &json!(0)), "{done:#}");
    eventually("all run it", PATIENCE, || fleet.running(Some(1)), |n| *n == 10).await;
    let log = site.get(0, "/v1/rollout-log?limit=1000");
    let lines = log["lines"].as_array().unwrap();
    let counted = |what: &str| {
        let of = lines.iter().filter(|line| line["what"] == what && line["rejected"].is_null());
        of.map(|line| line["wave"].clone()).collect::<Vec<_>>()
    };
    assert_eq!(counted("advanced"), [json!(3), json!(2), json!(1)], "each once: {lines:#?}");
    assert_eq!(counted("completed").len(), 1);
    assert!(counted("claimed").len() > waves.len(), "each start claims a term");
    for (name, gateway) in fleet.all() {
        assert_eq!(gateway.decided.len(), 1, "{name} was told once: {gateway:?}");
        assert!(gateway.refused.iter().all(|code| code == "replayed"), "{name}: {:?}", gateway.refused);
    }
}
