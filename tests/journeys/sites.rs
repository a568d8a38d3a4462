//! The start page's list says whether anything is wrong, and where.

use serde_json::{Value, json};
use tidegate_support::mqtt::Options;

use crate::plant::Plant;

/// Waits until the site `press-7` is as wanted, and returns the whole list.
fn wait_site(plant: &mut Plant, wanted: impl Fn(&Value) -> bool) -> Value {
    plant.server.wait_until("/v1/sites", |sites| {
        let items = sites["items"].as_array();
        items.is_some_and(|items| items.iter().any(|site| site["gateway"] == "press-7" && wanted(site)))
    })
}

#[tokio::test]
async fn thawing_site_is_listed_first_with_its_present_value() {
    let mut plant = Plant::with("[[mapping]]\npreset = 'tasmota'\n");
    let _other = plant.add_gateway("");
    plant.ok("gateways set press-7 --name Zurich");
    plant.post("freezer", json!({ "temp": -20 }));
    wait_site(&mut plant, |site| site["devices"]["total"] == 1 && site["has_rules"] == false && site["state"] != "ok");

    plant.ok("alerts set warm --series temp --above -15 --for 0s --severity critical");
    wait_site(&mut plant, |site| site["has_rules"] == true);
    plant.post("freezer", json!({ "temp": -9 }));
    wait_site(&mut plant, |site| site["state"] == "critical");
    plant.post("freezer", json!({ "temp": -4 }));
    let has_value =
        |site: &Value| site["alerts"][0]["summary"].as_str().is_some_and(|text| text.contains("temp is -4"));
    let sites = wait_site(&mut plant, has_value);
    assert_eq!(sites["items"][0]["name"], "Zurich", "{sites:#}");
    assert_eq!(sites["states"][0], json!(["critical", 1]), "{sites:#}");

    plant.post("freezer", json!({ "temp": -20 }));
    let mut plug = plant.gateway.client(Options::v311("plug").will("tele/plug/LWT", "Offline")).await;
    plug.publish_and_wait("tele/plug/SENSOR", json!({ "ENERGY": { "Power": 2000 } }).to_string()).await;
    drop(plug);
    wait_site(&mut plant, |site| site["firing"] == 0 && site["devices"]["stale"] == 1 && site["state"] != "ok");
    plant.gateway.kill9();
    wait_site(&mut plant, |site| site["is_online"] == false && site["state"] == "unknown");
}
