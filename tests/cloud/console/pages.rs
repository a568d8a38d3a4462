//! Every page of the console, on a desk and on a phone, with a server that `tidegate init` has set up.

use std::fs;

use serde_json::json;

use super::browser::{Browser, ENTER, LEFT, SIZES};
use super::{EVIL, REBOUND, stays_text};
use crate::cloud::history::{eventually, now_ms};
use crate::support::gateway::Gateway;
use crate::support::server::Server;

const MINUTE_MS: i64 = 60_000;

/// Each page, and a text that it shows once it has its data.
const PAGES: [(&str, &str); 13] = [
    ("fleet", "press-7"),
    ("gateways/press-7", "Link usage"),
    ("devices", "oven-9"),
    ("devices/pump", "\"pressure\":3.5"),
    ("alerts", "pump on press-7: pressure is 3.5, above 3"),
    ("rules", "high-pressure"),
    ("record", "press-7"),
    ("models", "anomaly"),
    ("forecast", "the disk of the sink"),
    ("rollouts", "Rollouts"),
    ("events", "listening"),
    ("audit", "Stored"),
    ("changes", "Publish a version of anomaly"),
];

struct Visit {
    browser: Browser,
    gateway: Gateway,
    server: Server,
}

#[test]
#[ignore = "needs Chromium and axe-core"]
fn operator_signs_in_and_works_in_every_page_at_both_sizes() {
    let server = Server::init();
    let rule = "[[alert]]\nname = \"high-pressure\"\nseries = \"pressure\"\nabove = 3\n";
    let mut gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).sections(rule).start();
    gateway.wait_joined();
    fs::write(server.path("weights"), "a model").unwrap();
    server.succeed(&["model", "publish", "anomaly", server.path("weights").to_str().unwrap()]);
    let visit = Visit { browser: Browser::start(REBOUND), gateway, server };
    visit.post_a_week();
    visit.sign_in();
    for (size, width, height) in SIZES {
        visit.browser.resize(width, height);
        for (page, text) in PAGES {
            visit.open(page, text);
            visit.browser.assert_usable(&format!("console-{}-{size}", page.replace('/', "-")));
            visit.browser.assert_dialogs_usable(&format!("console-{}-{size}", page.replace('/', "-")));
            stays_text(&visit.browser);
            visit.browser.wait("#troubles", str::is_empty);
        }
    }
    visit.search_zoom_and_export();
    visit.silence();
    visit.operate_the_gateway();
}

impl Visit {
    fn open(&self, page: &str, text: &str) {
        self.browser.open(&format!("{}/#/{page}", self.server.url()));
        self.browser.wait("#view", |shown| shown.contains(text));
    }

    fn post_a_week(&self) {
        let (now_ms, ovens) = (now_ms(), (1..=9).map(|n| format!("oven-{n}")).collect::<Vec<_>>());
        let pump = (0..7 * 288).map(|step: i64| {
            let pressure = if step == 0 { 3.5 } else { (200.0 + 80.0 * (step as f64 / 20.0).sin()).round() / 100.0 };
            let mode = ["auto", "manual"][usize::from(step / 70 % 3 == 1)];
            let data = json!({"pressure": pressure, "running": step / 50 % 2 == 0, "mode": mode});
            ("pump", now_ms - step * 5 * MINUTE_MS, data.to_string())
        });
        self.gateway.post_readings(pump.rev());
        let oven =
            |oven, ago| (oven, now_ms - ago * MINUTE_MS, json!({"temperature": 180 + ago * ago % 17}).to_string());
        self.gateway.post_readings(ovens.iter().flat_map(|name| (0..30).map(|ago| oven(name.as_str(), ago))));
        self.gateway.post_readings([(EVIL, now_ms, json!({ EVIL: 1e308 }).to_string())]);
    }

    fn sign_in(&self) {
        self.browser.open(&self.server.url());
        self.browser.wait("body", |text| text.contains("tidegate operators link") && !text.contains("authorization"));
        self.browser.assert_usable_at_both_sizes("console-sign-in");
        self.browser.type_in("#token-text", &format!("wrong{ENTER}"));
        self.browser.wait("#token-error", |text| text == "This token is not valid here.");
        self.browser.run("document.querySelector('#token-text').value = ''");
        self.browser.type_in("#token-text", &format!("{}{ENTER}", self.server.token()));
        self.browser.wait("#token", |text| text == "Sign out");
    }

    fn search_zoom_and_export(&self) {
        let browser = &self.browser;
        self.open("devices", EVIL);
        assert!(browser.run("return document.querySelector('#devices').offsetHeight").as_u64() < Some(700));
        browser.type_in("#search", "PUM");
        browser.wait("#devices", |text| text.contains("pressure") && !text.contains("oven"));
        browser.type_in("#devices a", &ENTER.to_string());
        browser.wait("#charts", |text| text.contains("3.5"));
        browser.click("[data-key='7 days']");
        let span_ms = || {
            let script =
                "const [a, b] = ['from', 'to'].map((id) => new Date(document.getElementById(id).value)); return b - a";
            browser.run(script).as_i64().unwrap()
        };
        eventually("a week", || span_ms() > 9000 * MINUTE_MS);
        let chart = "figure[aria-label^=pressure]";
        // The last quarters of an hour have fewer readings, because the test has run since it posted them.
        browser.type_in(chart, &LEFT.to_string().repeat(4));
        browser.wait("#charts", |text| text.contains("3 readings)"));
        browser.drag(chart, 0, 60);
        eventually("the zoom", || span_ms() < 3000 * MINUTE_MS);

        browser.click("[data-act=export]");
        browser.click("#request-send");
        let download = || fs::read_dir(browser.downloads()).ok()?.flatten().map(|file| file.path()).next();
        eventually("the download", || download().is_some_and(|file| file.extension().is_some_and(|end| end == "csv")));
        // Chromium creates an empty file, and then moves the download over it.
        eventually("its rows", || download().is_some_and(|file| fs::metadata(file).is_ok_and(|file| file.len() > 0)));
        let rows = fs::read_to_string(download().unwrap()).unwrap().matches(",press-7,pump,pressure,").count() as i64;
        assert!((rows - span_ms() / (5 * MINUTE_MS)).abs() <= 1, "{rows} rows for {} ms", span_ms());

        browser.click("[data-act=command]");
        browser.type_in("#request-fields [name=name]", &format!("flush{ENTER}"));
        browser.wait("#commands", |text| text.contains("flush"));
    }

    fn silence(&self) {
        self.open("alerts", "firing");
        self.browser.wait("#firing", |text| text == "1");
        self.browser.click("[data-act=ack]");
        self.browser.wait("#alerts", |text| text.contains("acknowledged by"));
        self.browser.click("[data-act=silence]");
        self.browser.type_in("#request-fields [name=reason]", &format!("new valve{ENTER}"));
        self.browser.wait("#alerts", |text| text.contains("silenced") && text.contains("new valve"));
        self.browser.click("[data-act=unsilence]");
        self.browser.wait("#firing", |text| text == "1");
    }

    fn operate_the_gateway(&self) {
        let browser = &self.browser;
        self.open("gateways/press-7", "Link usage");
        for (action, text) in [("doctor", "Finding"), ("log", "INFO"), ("settings", "gateway.data_dir")] {
            browser.click(&format!("[data-act={action}]"));
            browser.wait("#answer", |answer| answer.contains(text));
        }
        browser.click("[data-act=restart]");
        browser.click("#request-send");
        browser.wait("#one", |text| text.contains("1 restart"));
        eventually("the dialog to close", || browser.run("return document.querySelector('dialog').open") == false);
        browser.click("[data-act=revoke]");
        browser.click("#request-send");
        browser.wait("#one", |text| text.contains("revoked"));

        self.open("fleet", "press-7");
        browser.click("[data-act=add]");
        browser.click("#request-send");
        browser.wait("#request-answer", |text| text.contains("tidegate join "));
        let token = self.server.join_token(&["--require-approval"]);
        let mut second = Gateway::builder().name("press-8").with_join_token(&token).spawn();
        browser.click("#request-cancel");
        self.open("gateways/press-8", "Approve");
        browser.click("[data-act=approve]");
        browser.click("#request-send");
        second.wait_joined();
    }
}
