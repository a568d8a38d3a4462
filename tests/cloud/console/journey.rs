//! From a new server to a month's record, in the console alone and with default settings.
//!
//! The person opens only the links that they are given, and finds everything else by its text.

use std::fs;
use std::process::Command;

use serde_json::json;

use super::REBOUND;
use super::browser::Browser;
use crate::alerts::center::status_of;
use crate::cloud::history::{eventually, now_ms};
use crate::support::gateway::Gateway;
use crate::support::python::python;
use crate::support::receiver::Receiver;
use crate::support::server::Server;

struct Journey {
    size: &'static str,
    browser: Browser,
    server: Server,
}

#[test]
#[ignore = "needs Chromium, axe-core and Python"]
fn days_work_is_done_at_a_desk() {
    do_the_days_work("desk", 1280, 900);
}

#[test]
#[ignore = "needs Chromium, axe-core and Python"]
fn days_work_is_done_on_a_phone() {
    // The bars of a phone's browser leave about this height.
    do_the_days_work("phone", 390, 660);
}

fn do_the_days_work(size: &'static str, width: u32, height: u32) {
    let mut journey = Journey { size, server: Server::init(), browser: Browser::start(REBOUND) };
    let pager = Receiver::answering(|_| "200 OK");
    journey.browser.resize(width, height);
    journey.sign_in();
    let mut gateway = journey.add_gateway();
    measure(&gateway, -19);
    journey.name_the_freezer();
    journey.add_receiver(&pager);
    journey.add_rule();
    gateway.wait_status("to have the rule", |status| status["alerts"]["rules"] == 1);
    let thawed_ms = measure(&gateway, -5);
    journey.follow_the_notification(&pager);
    journey.acknowledge();
    journey.change_the_limit();
    journey.download_the_month(thawed_ms);
}

/// Sends the freezer's temperature `t`, and returns its time.
///
/// More than a page of other series have a "t" in their names, and come before it in the alphabet.
fn measure(gateway: &Gateway, degrees: i32) -> i64 {
    let at_ms = now_ms();
    let data = json!({ "t": degrees, "battery": vec![3; 12] });
    gateway.post_readings([("freezer-2", at_ms, data.to_string())]);
    at_ms
}

impl Journey {
    fn assert_usable(&self, step: &str) {
        self.browser.assert_usable(&format!("journey-{step}-{}", self.size));
    }

    fn sign_in(&self) {
        let link = self.server.said.split_whitespace().find(|word| word.contains("/#/sign-in/"));
        self.browser.open(link.expect("init prints a link"));
        self.browser.click("#token-form button[type=submit]");
        self.browser.wait("#next", |text| text.contains("gateway"));
        self.assert_usable("empty");
    }

    fn add_gateway(&self) -> Gateway {
        self.browser.press("Add gateway");
        self.browser.click("#request-send");
        let command = self.browser.wait("#join-command", |text| text.contains("tidegate join "));
        self.assert_usable("join");
        let token = command.split_whitespace().skip_while(|word| *word != "join").nth(1).unwrap();
        let gateway = Gateway::builder().name("weser").join(token).start();
        self.browser.press("Close");
        self.browser.wait("#sites", |text| text.contains("weser"));
        gateway
    }

    fn name_the_freezer(&self) {
        self.browser.press("Devices");
        self.browser.press("freezer-2");
        self.browser.wait("#charts", |text| text.contains("battery"));
        self.browser.press("Names");
        self.browser.fill("Name", "Fish freezer");
        self.browser.press("Save");
        self.browser.wait("#title", |text| text.starts_with("Fish freezer"));
    }

    /// Presses the button `preview`, looks at the result, and saves.
    fn try_and_save(&self, step: &str, preview: &str) {
        self.browser.press(preview);
        self.browser.wait("#request-send:enabled", |text| text.starts_with("Save"));
        self.assert_usable(step);
        self.browser.press("Save");
        self.browser.wait("#request-answer", |text| text.contains("Saved"));
        self.browser.press("Close");
    }

    fn add_receiver(&self, pager: &Receiver) {
        self.browser.press("Rules");
        self.browser.wait("#view", |text| text.contains("gateway-offline"));
        self.browser.press("Add a receiver");
        self.browser.fill("Name", "pager");
        self.browser.fill("URL", &pager.url);
        self.try_and_save("receiver", "Check");
    }

    fn add_rule(&self) {
        self.browser.press("Add a rule");
        for (label, text) in [("Series", "t"), ("Value", "-15"), ("For", "0"), ("Name", "thaw")] {
            self.browser.fill(label, text);
        }
        self.try_and_save("rule", "Try");
        self.browser.wait("#view", |text| text.contains("thaw") && text.contains("pager"));
        self.assert_usable("rules");
        self.browser.assert_dialogs_usable(&format!("journey-rules-{}", self.size));
    }

    fn follow_the_notification(&self, pager: &Receiver) {
        let notification = || pager.alerts().into_iter().find(|alert| alert["labels"]["alertname"] == "thaw");
        eventually("the notification", || notification().is_some());
        let alert = notification().unwrap();
        assert!(alert["annotations"].to_string().contains("Fish freezer"), "{alert:#}");
        // A new tab has only the cookie.
        self.browser.run("sessionStorage.clear()");
        self.browser.open("about:blank");
        self.browser.open(alert["generatorURL"].as_str().unwrap());
        self.browser.wait_property("#charts figure", "ariaLabel", |label| label.starts_with("t. Last: -5."));
        self.browser.wait("[data-act=ack]", |text| text == "Acknowledge");
        for part in ["#title", "[data-act=ack]", "#charts figure"] {
            let script = format!(
                "const {{ top, bottom, height }} = document.querySelector({part:?}).getBoundingClientRect();
                return (height > 0 && top >= 0 && bottom <= innerHeight) || [top, bottom]"
            );
            assert_eq!(self.browser.run(&script), true, "{part} is not on the first screen");
        }
        self.assert_usable("alarm");
    }

    fn acknowledge(&self) {
        self.browser.press("Acknowledge");
        self.browser.wait("#alarms", |text| text.contains("acknowledged by admin"));
    }

    fn change_the_limit(&mut self) {
        self.browser.click("[data-act=change-rule][data-name=thaw]");
        self.browser.fill("Value", "-12");
        self.try_and_save("limit", "Try");
        self.browser.wait("#charts .key", |text| text.contains("thaw: above -12"));
        self.server.wait_until("/v1/alerts/rules", |rules| status_of(rules, "thaw")["lacking"]["count"] == 0);
    }

    fn download_the_month(&self, thawed_ms: i64) {
        // Swedish dates start with the year and the month.
        let month = self.browser.run(&format!("return new Date({thawed_ms}).toLocaleDateString('sv').slice(0, 7)"));
        let month = month.as_str().unwrap();
        self.browser.press("Record");
        self.browser.choose("Site or group", "weser");
        self.browser.choose("Month", month);
        self.browser.press("Download");
        let file = self.browser.downloads().join(format!("record-weser-{month}.xlsx"));
        eventually("the download", || fs::metadata(&file).is_ok_and(|file| file.len() > 0));
        self.assert_usable("record");

        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/sheets.py");
        let output = Command::new(python()).arg(script).arg(file).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let sheets = String::from_utf8(output.stdout).unwrap();
        for text in ["Fish freezer", "thaw", "admin"] {
            assert!(sheets.contains(text), "the record lacks {text}: {sheets}");
        }
    }
}
