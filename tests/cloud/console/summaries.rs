//! What the pages say about summaries, and the button that fetches raw events.

use serde_json::json;

use super::REBOUND;
use super::browser::{Browser, ENTER};
use crate::cloud::history::now_ms;
use crate::support::broker::Broker;
use crate::support::site::{CloudOptions, Site};

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;

#[test]
#[ignore = "needs Chromium and axe-core"]
fn chart_marks_summaries_and_fetches_their_raw_events() {
    let options = CloudOptions { sink: "commit_after = \"50ms\"", ..CloudOptions::default() };
    let mut site = Site::with_cloud(Broker::start(), "summaries", options);
    site.add_gateway("press-7", "10min", &crate::summaries::table("15min"));
    let start_ms = (now_ms() / HOUR_MS - 3) * HOUR_MS;
    let reading = |minute: i64| ("pump-1", start_ms + minute * MINUTE_MS, json!({ "t": minute % 23 }).to_string());
    site.gateways[0].post_readings((0..120).map(reading));
    // The next heartbeat would take a minute.
    site.gateways[0].stop();
    site.gateways[0].start_again();
    let browser = Browser::start(REBOUND);
    browser.open(&site.gateways[0].url());
    browser.wait("#summaries", |text| ["pump-*", "15 min", "120 kept, back to"].iter().all(|it| text.contains(it)));
    browser.illustrate("console-summaries-status");

    let cloud = site.clouds[0].url();
    let open_chart = |hours: i64| {
        browser.open(&format!("{cloud}/#/devices/pump-1?from={start_ms}&to={}", start_ms + hours * HOUR_MS));
    };
    let wait_delivered = |site: &Site, events: u64| site.wait(0, "/v1/audit", |it| it["totals"]["delivered"] == events);
    browser.open(&format!("{cloud}/#/audit"));
    browser.wait("#totals", |text| text.contains("Kept") && text.contains("120"));
    browser.open(&format!("{cloud}/#/gateways/press-7"));
    browser.wait("#one", |text| text.contains("120 kept, back to"));
    wait_delivered(&site, 8);

    open_chart(1);
    browser.wait("#charts", |text| text.contains("summaries of 15 min"));
    assert_eq!(browser.run("return document.querySelector('.chart .summarized').getBBox().width > 500"), true);
    browser.click("#token");
    browser.type_in("#token-text", &format!("{}{ENTER}", site.clouds[0].token()));
    browser.run("performance.clearResourceTimings()");
    browser.click("[data-act=fetch]");
    browser.wait("#request-answer", |text| text.contains("About 60 events"));
    let requests = "return performance.getEntriesByType('resource').filter(({ name }) => name.endsWith('/requests'))";
    assert_eq!(browser.run(&format!("{requests}.length")), 1, "the gateway is asked for the size once");
    browser.assert_usable("console-summaries-size");
    browser.click("#request-send");
    browser.wait("#request-answer", |text| text.contains("is sending"));
    browser.click("#request-cancel");
    browser.wait("#charts", |text| !text.contains("summaries of"));

    site.gateways[0].stop();
    site.wait(0, "/v1/gateways/press-7", |gateway| gateway["present"] == false);
    open_chart(2);
    browser.wait("#charts", |text| text.contains("summaries of 15 min"));
    browser.illustrate("console-summaries-half");
    browser.click("[data-act=fetch]");
    browser.wait("#request-answer", |text| text.contains("An estimate from its last report"));
    browser.click("#request-send");
    browser.wait("#request-answer", |text| text.contains("when it returns"));
    site.gateways[0].start_again();
    wait_delivered(&site, 128);
}
