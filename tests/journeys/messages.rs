//! A notification says what a person needs: names, the newest and the worst value, the local time, and a link.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::json;
use tidegate_support::server::Server;

use crate::plant::{Plant, wait};

const WARM: &str = "alerts set warm --series temp --above -15 --severity critical";
const FORMATS: [&str; 4] = ["text", "chat", "webhook", "alertmanager"];
const NEWEST: &str = "temp is 12, above -15 (";
const WORST: &str = " ago); the worst so far is 14";

/// Lets the alert fire at -14.9, and the freezer then go to 14 and 12.
fn thaw(plant: &Plant, device: &str) {
    plant.post(device, json!({ "temp": -14.9 }));
    plant.wait_output("alerts", &format!("{device} on press-7: temp is -14.9"));
    plant.post(device, json!({ "temp": 14 }));
    plant.post(device, json!({ "temp": 12 }));
}

#[test]
fn list_and_reminders_have_the_newest_and_the_worst_value() {
    let mut plant = Plant::with("[[summary]]\ndevice = 'summed'\nevery = '1s'");
    let receivers = FORMATS.map(|format| plant.receiver(format, &format!("{format} --repeat 2s")));
    plant.ok(WARM);
    let is_current = |text: &str| text.contains(NEWEST) && text.contains(WORST);
    for device in ["freezer-2", "summed"] {
        thaw(&plant, device);
        wait(|| plant.ok("alerts"), |list| list.lines().any(|line| line.contains(device) && is_current(line)));
    }
    for receiver in &receivers {
        wait(|| receiver.bodies(), |bodies| bodies.iter().any(|body| is_current(body)));
    }
    plant.server.wait_until("/v1/series?device=freezer-2", |chart| is_current(&chart["alerts"].to_string()));
}

#[test]
fn alert_of_a_dead_device_says_that_it_has_no_value() {
    let plant = Plant::start();
    plant.ok(WARM);
    plant.post("freezer-1", json!({ "temp": -1 }));
    plant.wait_output("alerts", "temp is -1,");
    // The second reading lies within the episode, however long the first takes to arrive.
    plant.post("freezer-2", json!({ "temp": -5 }));
    plant.post("freezer-2", json!({ "temp": -5 }));
    plant.wait_output("alerts", "temp is -5");
    plant.post("freezer-2", json!({ "LWT": "Offline" }));
    plant.wait_output("alerts", "temp has no value (");
}

#[test]
fn without_history_an_alert_says_how_old_its_value_is() {
    let keys = [
        ("history.enabled", "false"),
        ("cloud.time_zone", "'Asia/Tokyo'"),
        ("http.public_url", "'https://cloud.example:8443'"),
    ];
    let mut plant = Plant::on(Server::init_with(&keys), "");
    let phone = plant.receiver("phone", "text");
    plant.ok(WARM);
    thaw(&plant, "freezer-2");
    phone.wait_line(" JST) https://cloud.example:8443/#/alerts");
    let list = plant.ok("alerts");
    assert!(list.contains("no newer value is known") || list.contains("as the gateway reported"), "{list}");

    // A gateway reports its episodes when it connects.
    plant.gateway.wait_status("to have the last value", |status| status["alerts"].to_string().contains("temp is 12"));
    plant.server.kill9();
    plant.server.restart();
    wait(|| plant.run("alerts").1, |list| list.contains(NEWEST) && list.contains(WORST));
}

#[test]
fn notification_has_names_the_local_time_a_link_and_a_priority() {
    let mut server = Server::init();
    server.kill9();
    server.process.env.push(("TZ", "Asia/Tokyo"));
    server.restart();
    let mut plant = Plant::on(server, "");
    plant.post("freezer-2", json!({ "temp": -20 }));
    plant.wait_chart("freezer-2", "temp", "-20");
    plant.server.succeed(&["gateways", "set", "press-7", "--name", "Köln Süd"]);
    plant.server.succeed(&["devices", "set", "freezer-2", "--label", "name=Fish freezer"]);
    plant.server.succeed(&["devices", "series", "set", "temp", "--label", "Air temperature"]);
    plant.ok(WARM);
    plant.post("freezer-2", json!({ "temp": -5 }));
    let summary = "Fish freezer on Köln Süd: Air temperature is -5, above -15";
    plant.wait_output("alerts", &format!("Köln Süd freezer-2 {summary}"));

    let chart = plant.server.get("/v1/series?device=freezer-2").unwrap();
    let since = Timestamp::from_millisecond(chart["alerts"][0]["since_ms"].as_i64().unwrap()).unwrap();
    let since = since.to_zoned_datetime(TimeZone::get("Asia/Tokyo").unwrap());
    let since = since.strftime("since %Y-%m-%d %H:%M:%S JST").to_string();
    let link = format!("https://localhost:{}/#/devices/freezer-2?gateway=press-7&", plant.server.api_port);
    let receivers = FORMATS.map(|format| plant.receiver(format, format));
    for receiver in &receivers {
        let line = receiver.wait_line(summary);
        assert!(line.contains(&since) && line.contains(&link), "no {since} or {link} in {line}");
    }
    let headers = receivers[0].headers();
    let title = "x-title: =?UTF-8?Q?CRITICAL_warm=3A_Fish_freezer_on_K=C3=B6ln";
    for header in [title, "x-priority: 5", &format!("x-click: {link}series=temp")] {
        assert!(headers.iter().any(|line| line.starts_with(header)), "no {header} in {headers:#?}");
    }
    plant.post("freezer-2", json!({ "temp": -20 }));
    receivers[0].wait_line("RESOLVED warm: Fish freezer on Köln Süd: Air temperature is -20");
}

#[test]
fn return_of_a_gateway_reads_as_a_return() {
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set gateway-offline --for 1s");
    plant.gateway.kill9();
    phone.wait_line("CRITICAL gateway-offline: press-7 is offline");
    plant.gateway.start_again();
    let line = phone.wait_line("RESOLVED gateway-offline");
    assert!(line.contains("press-7 is online again (") && line.ends_with("/#/gateways/press-7"), "{line}");
}
