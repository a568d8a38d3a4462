//! The start page, from an empty fleet to a thawing freezer.

use serde_json::json;

use super::browser::{Browser, ENTER};
use super::{EVIL, REBOUND, stays_text};
use crate::cloud::history::now_ms;
use crate::support::gateway::Gateway;
use crate::support::server::Server;

#[test]
#[ignore = "needs Chromium and axe-core"]
fn start_page_leads_from_an_empty_fleet_to_the_alert() {
    let server = Server::init();
    let browser = Browser::start(REBOUND);
    browser.open(&server.url());
    browser.type_in("#token-text", &format!("{}{ENTER}", server.token()));
    browser.wait("#next", |text| text.contains("Add your first gateway"));
    browser.wait("#server", |text| text.contains("no backup") && text.contains("nobody is notified"));
    browser.assert_usable_at_both_sizes("console-overview-empty");

    browser.click("[data-act=add]");
    browser.type_in("#request-fields [name=site]", &format!("Harbor Street{ENTER}"));
    let command = browser.wait("#join-command", |text| text.starts_with("sudo tidegate join "));
    browser.click("#request-cancel");
    let token = command.split_whitespace().last().unwrap();
    let rule = "[[alert]]\nname = \"warm\"\nseries = \"temp\"\nabove = -15\nseverity = \"critical\"\n";
    let mut gateway = Gateway::builder().name("store-1").join(token).sections(rule).start();
    gateway.wait_joined();
    browser.wait("#next", |text| text.contains("Send a first reading"));

    for temp in [-9, -4] {
        gateway.post_readings([(EVIL, now_ms(), json!({ "temp": temp }).to_string())]);
        browser.wait("#sites", |text| text.contains("Harbor Street") && text.contains(&format!("temp is {temp}")));
    }
    browser.wait("#verdict", |text| text.contains("1 critical"));
    browser.wait("#next", |text| text.contains("Add a receiver"));
    stays_text(&browser);
    browser.assert_usable_at_both_sizes("console-overview");
    browser.click("#sites .findings a");
    browser.wait("#charts", |text| text.contains("temp"));
}
