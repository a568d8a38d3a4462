//! An operator's day in the console: a new rule, its alert, large events and the changes. A viewer only reads.

use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::write::ZlibEncoder;
use serde_json::json;

use super::browser::{Browser, ENTER};
use super::{REBOUND, sign_out};
use crate::cloud::history::now_ms;
use crate::support::gateway::Gateway;
use crate::support::server::Server;
use crate::support::web;

const MINUTE_MS: i64 = 60_000;

/// The browser's time zone. It has no summer time, and its minutes differ from those in UTC.
const ZONE: &str = "Asia/Katmandu";
const ZONE_OFFSET_MS: i64 = (5 * 60 + 45) * MINUTE_MS;

/// The buttons that change nothing, and ask no gateway.
const READING_BUTTONS: [&str; 4] = ["back", "on", "range", "export"];

struct Day {
    browser: Browser,
    gateway: Gateway,
    server: Server,
}

#[test]
#[ignore = "needs Chromium and axe-core"]
fn operator_saves_a_tried_rule_and_viewer_only_reads() {
    let server = Server::init();
    // This alert is older than the critical one, and its name comes first.
    let rule = "[[alert]]\nname = \"a-door\"\nseries = \"open\"\nequals = \"true\"\n";
    let mut gateway = Gateway::builder().name("store-12").join(&server.join_token(&[])).sections(rule).start();
    gateway.wait_joined();
    let mut day = Day { browser: Browser::start(REBOUND), gateway, server };
    day.post_events();
    day.browser.set_time_zone(ZONE);
    day.browser.open(&day.server.url());
    day.sign_in(&day.server.token());
    day.add_a_rule();
    day.see_large_events();
    day.see_one_time_zone();
    day.acknowledge();
    day.see_the_changes();
    day.look_as_a_viewer();
}

/// Returns a black PNG picture.
fn png(width: u32, height: u32) -> Vec<u8> {
    let mut pixels = ZlibEncoder::new(Vec::new(), Compression::fast());
    // Each row has the byte of its filter, and one bit for each pixel.
    pixels.write_all(&vec![0; ((1 + width.div_ceil(8)) * height) as usize]).unwrap();
    let header = [&width.to_be_bytes()[..], &height.to_be_bytes(), &[1, 0, 0, 0, 0]].concat();
    let mut file = b"\x89PNG\r\n\x1a\n".to_vec();
    for (kind, data) in [(b"IHDR", header), (b"IDAT", pixels.finish().unwrap()), (b"IEND", Vec::new())] {
        let chunk = [&kind[..], &data].concat();
        file.extend((data.len() as u32).to_be_bytes());
        file.extend(&chunk);
        file.extend(crc32fast::hash(&chunk).to_be_bytes());
    }
    file
}

impl Day {
    fn open(&self, page: &str, text: &str) {
        self.browser.open(&format!("{}/#/{page}", self.server.url()));
        self.browser.wait("#view", |shown| shown.contains(text));
    }

    fn sign_in(&self, token: &str) {
        self.browser.type_in("#token-text", &format!("{token}{ENTER}"));
        self.browser.wait("#token", |text| text == "Sign out");
    }

    fn post_events(&mut self) {
        let now_ms = now_ms();
        let temperatures = [(90, -18), (60, -9), (50, -8), (40, -18), (30, -18)];
        let reading = |(ago, temp): (i64, i32)| ("freezer-3", now_ms - ago * MINUTE_MS, json!({ "temp": temp }));
        let others = [
            ("door-1", now_ms, json!({ "open": true })),
            ("camera", now_ms - 2000, json!({ "report": format!("{}the end", "all is well ".repeat(25_000)) })),
            ("camera", now_ms - 1000, json!({ "image": STANDARD.encode(png(4100, 4100)) })),
        ];
        let events = temperatures.map(reading).into_iter().chain(others);
        self.gateway.post_readings(events.map(|(device, at_ms, data)| (device, at_ms, data.to_string())));
        let mut photo = png(320, 200);
        photo.resize(300_000, 0);
        let drawing = b"<svg xmlns='http://www.w3.org/2000/svg' onload='alert(1)'>\xff</svg>".to_vec();
        for (content_type, data) in [("application/octet-stream", photo), ("image/svg+xml", drawing)] {
            let event = json!({
                "specversion": "1.0", "id": content_type, "source": "/camera", "type": "picture", "subject": "camera",
                "datacontenttype": content_type, "data_base64": STANDARD.encode(data),
            });
            let request = web::post(format!("{}/v1/events", self.gateway.url()));
            let request = request.header("content-type", "application/cloudevents+json");
            assert_eq!(request.send(event.to_string()).unwrap().status(), 202);
        }
        self.server.wait_until("/v1/events?device=camera", |page| page["items"][3].is_object());
        self.server.wait_until("/v1/devices", |page| page["total"] == 3);
    }

    fn add_a_rule(&mut self) {
        self.open("devices/freezer-3", "temp");
        let browser = &self.browser;
        let enter = |name: &str, keys: &str| {
            let field = format!("#request-fields [name={name}]");
            browser.run(&format!("document.querySelector('{field}').value = ''"));
            browser.type_in(&field, keys);
        };
        browser.click("[data-act=alert]");
        browser.click("#request-fields [value=critical]");
        enter("limit", &format!("-1,500{ENTER}"));
        browser.wait("#request-answer", |text| text.contains("is not a number"));
        enter("limit", &format!("0{ENTER}"));
        browser.wait("#request-answer", |text| text.contains("It would not have fired"));
        // After an edit, the rule is tried again and not saved.
        enter("limit", &format!("-15{ENTER}"));
        browser.wait("#request-answer", |text| text.contains("It would have fired 1 time for 1 device"));
        browser.assert_usable_at_both_sizes("console-rule");
        assert_eq!(self.server.get("/v1/descriptions").unwrap()["rules"], json!([]));
        enter("name", &format!("gateway-offline{ENTER}"));
        browser.wait("#request-answer", |text| text.contains("The rule gateway-offline exists"));
        enter("minutes", "0.01");
        enter("name", &format!("freezer-warm{ENTER}"));
        browser.wait("#request-send", |text| text == "Save the rule");
        browser.click("#request-send");
        browser.wait("#request-answer", |text| text.contains("Saved freezer-warm"));
        browser.click("#request-cancel");
        let rule = json!({
            "name": "freezer-warm", "when": "value", "gateway": "store-12", "device": "freezer-3", "series": "temp",
            "above": -15.0, "for_ms": 600, "severity": "critical", "enabled": true,
        });
        assert_eq!(self.server.get("/v1/descriptions").unwrap()["rules"], json!([rule]));
        self.server.wait_until("/v1/alerts/rules", |rules| rules["items"][0]["lacking"]["count"] == 0);
    }

    fn see_large_events(&self) {
        let browser = &self.browser;
        self.open("devices/camera", "all is well");
        browser.wait("#events", |text| text.contains("4,100 × 4,100 pixels, which is too many"));
        browser.wait_property("#events img", "src.slice(0, 15)", |start| start == "data:image/png;");
        assert_eq!(browser.run("return [...document.images].map((image) => image.naturalWidth)"), json!([320]));
        browser.click("#events tbody tr:last-child summary");
        browser.wait_property("#events pre", "textContent.slice(-9)", |end| end == "the end\"}");
        browser.click("#events tbody tr:last-child summary");
        browser.assert_usable_at_both_sizes("console-camera");
    }

    /// Also lets the freezer's alert begin.
    fn see_one_time_zone(&self) {
        self.open("fleet", "Last seen");
        self.browser.wait("#zone", |text| text.starts_with("Times in Asia/Kat"));
        self.open("events?device=freezer-3", "listening");
        let at_ms = now_ms();
        let warm = |at_ms| ("freezer-3", at_ms, json!({ "temp": -5 }).to_string());
        self.gateway.post_readings([warm(at_ms - 1000), warm(at_ms)]);
        let second = (at_ms + ZONE_OFFSET_MS) / 1000;
        let local = format!("{:02}:{:02}:{:02}", second / 3600 % 24, second / 60 % 60, second % 60);
        self.browser.wait("#log", |text| text.contains(&local));

        self.open("gateways/store-12", "Link usage");
        self.browser.click("[data-act=log]");
        let log = self.browser.wait("#answer", |text| text.contains("INFO"));
        assert!(!log.contains("Z "), "{log}");
    }

    fn acknowledge(&self) {
        self.open("alerts", "a-door");
        let first = "#alerts tbody tr";
        self.browser.wait(first, |text| text.contains("freezer-warm") && text.contains("critical"));
        self.browser.click("[data-act=ack]");
        self.browser.wait(first, |text| text.contains("freezer-warm") && text.contains("acknowledged by admin"));
        self.browser.assert_usable_at_both_sizes("console-severities");
    }

    fn see_the_changes(&self) {
        self.server.succeed(&["gateways", "set", "store-12", "--group", "north"]);
        self.open("changes", "Change the gateway store-12");
        let text = self.browser.wait("#requests", |text| text.contains("groups: north"));
        for change in ["Create a join token", "set rule", "freezer-warm", "Acknowledge an alert"] {
            assert!(text.contains(change), "{change}: {text}");
        }
        assert!(!text.contains("POST") && !text.contains("dry-run"), "{text}");
        self.browser.assert_usable_at_both_sizes("console-operator-changes");
    }

    fn look_as_a_viewer(&self) {
        let token = self.server.succeed(&["operators", "add", "wall", "--role", "viewer"]);
        sign_out(&self.browser);
        self.sign_in(token.trim());
        for (page, text) in [
            ("fleet", "store-12"),
            ("gateways/store-12", "Link usage"),
            ("devices/freezer-3", "temp"),
            ("alerts", "a-door"),
        ] {
            self.open(page, text);
            self.browser.wait("#who", |text| text == "wall · viewer");
            let buttons = self.browser.run(
                "return [...document.querySelectorAll('button[data-act]')]
                    .filter((button) => button.checkVisibility()).map((button) => button.dataset.act)",
            );
            let is_for_reading = |action: &serde_json::Value| READING_BUTTONS.iter().any(|name| action == name);
            assert!(buttons.as_array().unwrap().iter().all(is_for_reading), "{page}: {buttons}");
        }
    }
}
