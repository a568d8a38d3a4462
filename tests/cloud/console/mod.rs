//! Tests the gateway's status page and the cloud's console in a real browser.
//!
//! The pages show the true state even with the broker or gateway down, escape device input, and reject cross-site
//! requests.

mod ages;
mod browser;
mod charts;
mod devices;
mod journey;
mod naming;
mod overview;
mod pages;
mod problems;
mod rules;
mod sign_in;
mod site;
mod site_page;
mod summaries;
mod work;

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::time::Duration;

use browser::{Browser, ENTER, LEFT};
use serde_json::json;

use crate::support::site::{PATIENCE, Site};

/// A device name that changes the page title if it is ever rendered as markup.
const EVIL: &str = "<img src=x onerror=\"document.title='pwned'\">";

/// An attacker's host name that resolves to this machine.
const REBOUND: &str = "evil.example";

#[test]
#[ignore = "needs Chromium and axe-core"]
fn console_shows_live_state_and_ignores_cross_site_requests() {
    let site = site::start_site();
    let browser = Browser::start(REBOUND);
    browser.open(&format!("{}/#/devices", site.clouds[0].url()));
    browser.wait("#notes", |text| text.contains("curl") && text.contains(r#"{"temperature":21.5}"#));
    check_gateway_page(&site, &browser);
    check_fleet_pages(&site, &browser);
    check_rollout_buttons(&site, &browser);
    check_cross_site_requests(&site, &browser);
    check_outages(site, &browser);
}

/// Asserts that no external input was rendered as markup.
fn stays_text(browser: &Browser) {
    assert_eq!(browser.run("return document.querySelectorAll('img, body script').length"), 0);
    assert!(!browser.run("return document.title").as_str().unwrap().contains("pwned"));
}

/// Signs out, and waits for the form that stays.
///
/// A refresh can learn first that the session has ended. The response then hides that form, and typed keys are lost.
fn sign_out(browser: &Browser) {
    browser.click("#token");
    browser.wait("body", |text| text.contains("tidegate operators link") && !text.contains("Your session has ended"));
}

fn check_gateway_page(site: &Site, browser: &Browser) {
    site.post_events("press-1", 3);
    site.post_events(EVIL, 1);
    browser.open(&site.gateways[0].url());
    browser.wait("h1", |text| text.starts_with("press-7"));
    browser.wait("#numbers", |text| {
        text.contains("connected") && !text.contains("disconnected") && text.contains("all delivered")
    });
    browser.wait("#devices", |text| text.contains(EVIL) && text.contains("press-1"));
    stays_text(browser);
    browser.wait("#fresh", |text| text == "live");
    // The chart can be read without a pointer.
    browser.wait_property("#backlog figure", "ariaLabel", |label| label.contains("0 events waiting"));
    browser.type_in("#backlog figure", &LEFT.to_string());
    browser.wait("#backlog .caption", |text| text.ends_with(" waiting"));
}

fn check_fleet_pages(site: &Site, browser: &Browser) {
    browser.open(&site.clouds[0].url());
    browser.wait("#sites", |text| text.contains("press-7") && text.contains("2 devices"));
    browser.click("#nav [href='#/fleet']");
    browser.wait("#gateways tbody", |text| ["press-7", "online", "plant-7"].iter().all(|word| text.contains(word)));
    // A search without matches shows a notice and is kept in the URL.
    browser.type_in("#search [name=name]", "x");
    browser.wait("#gateways", |text| text.contains("No gateways match the filter."));
    assert!(browser.run("return location.hash").as_str().unwrap().ends_with("?name=x"));
    browser.click("#fleet-nav [href='#/forecast']");
    browser.wait("#forecast", |text| text.contains("the disk of the sink") && text.contains("hours for"));
    browser.assert_accessible("the forecast");

    browser.open(&format!("{}/#/audit", site.clouds[0].url()));
    browser.wait("#totals", |text| text.starts_with("Stored\n4\n") && text.contains("Missing\nnone"));

    browser.open(&format!(
        "{}/#/events?device={}",
        site.clouds[0].url(),
        "%3Cimg%20src%3Dx%20onerror%3D%22document.title%3D%27pwned%27%22%3E"
    ));
    browser.wait("#listening", |text| text == "listening");
    site.post_events("press-1", 1);
    site.post_events(EVIL, 1);
    let log = browser.wait("#log", |text| text.contains(EVIL));
    assert!(!log.contains("press-1"), "the filter counts: {log}");
    stays_text(browser);
}

fn check_rollout_buttons(site: &Site, browser: &Browser) {
    site.draft("push-1");
    browser.open(&format!("{}/#/rollouts/push-1", site.clouds[0].url()));
    browser.wait("#progress", |text| text.starts_with("not started"));
    // Local access still needs the token.
    browser.wait("#acts", |text| text.contains("Sign in"));
    browser.click("#token");
    browser.type_in("#token-text", &format!("{}{ENTER}", site.clouds[0].token()));
    browser.wait("#acts", |text| text.contains("Start"));
    let act = |action: &str, state: &str| {
        browser.click(&format!("[data-act={action}]"));
        // Nothing happens before it is confirmed.
        browser.wait("#request-form", |text| text.contains("push-1"));
        browser.run("document.querySelector('#request-reason').value = 'a test'");
        browser.click("#request-send");
        browser.wait("#progress", |text| text.starts_with(state));
    };
    act("start", "waiting for approval");
    browser.assert_usable_at_both_sizes("console-rollout");

    // A colleague approves and starts wave 2 while the dialog for that wave is open.
    browser.click("[data-act=approve]");
    browser.wait("#request-form", |text| text.contains("wave 2 of 3"));
    for action in ["approve", "pass"] {
        assert_eq!(site.request(0, "POST", &format!("/v1/rollouts/push-1/{action}"), "{}").0, 200);
    }
    site.wait(0, "/v1/rollouts/push-1", |rollout| rollout["wave"] == 1);
    browser.click("#request-send");
    browser.wait("body:not(:has(#request-form[open]))", |text| text.contains("push-1"));
    assert_eq!(site.get(0, "/v1/rollouts/push-1")["waits_for_approval"], true);

    act("pause", "paused");
    // The gateway's report may be newer than the pause.
    let is_the_pause = |line: &serde_json::Value| line["what"] == "paused" && line["reason"] == "a test";
    site.wait(0, "/v1/rollout-log", |log| log["lines"].as_array().is_some_and(|lines| lines.iter().any(is_the_pause)));
}

/// Sends requests from a cross-site page and from a DNS-rebound one.
fn check_cross_site_requests(site: &Site, browser: &Browser) {
    let (edge, cloud) = (site.gateways[0].url(), site.clouds[0].url());
    let requests = json!([
        [format!("{cloud}/v1/rollouts/push-1/abort"), "{}"],
        [format!("{edge}/v1/devices/press-1/commands"), "{\"name\":\"reboot\"}"],
    ]);
    let send = |kind: &str, mode: &str| {
        format!(
            "return Promise.all({requests}.map(([url, body]) => fetch(url, {{ method: 'POST', mode: '{mode}', body, \
             headers: {{ 'content-type': '{kind}' }} }}).then((a) => `${{a.type}} ${{a.status}}`, () => 'failed')))"
        )
    };
    browser.open(&other_site());
    assert_eq!(browser.run(&send("application/json", "cors")), json!(["failed", "failed"]));
    assert_eq!(browser.run(&send("text/plain", "no-cors")), json!(["opaque 0", "opaque 0"]), "sent, and not read");
    for (url, path, body, status) in [
        (&cloud, "/v1/rollouts/push-1/abort", "{}", 401),
        (&edge, "/v1/devices/press-1/commands", "{\"name\":\"reboot\"}", 403),
    ] {
        browser.open(&url.replace("127.0.0.1", REBOUND));
        let script = format!(
            "return fetch('{path}', {{ method: 'POST', body: '{body}', headers: {{ 'content-type': 'application/json' }} }})\
             .then((answer) => answer.status)"
        );
        assert_eq!(browser.run(&script), status, "{path}");
    }
    browser.open(&cloud.replace("127.0.0.1", REBOUND));
    assert_eq!(
        browser.run("return fetch('/v1/gateways').then((answer) => answer.status)"),
        403,
        "nor does it see anything"
    );
    let rollout = site.clouds[0].get("/v1/rollouts/push-1").unwrap();
    assert_eq!(rollout["stage"], "running", "{rollout:#}");
    assert_eq!(site.gateways[0].get("/v1/status").unwrap()["commands"]["waiting"], 0);
}

/// Serves an unrelated page and returns its URL.
fn other_site() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let serve = move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            // A browser may open a connection in advance, and never use it.
            stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
            if stream.read(&mut [0; 4096]).is_err() {
                continue;
            }
            let _ = stream.write_all(
                b"HTTP/1.1 200 OK\r\ncontent-type: text/html\r\ncontent-length: 4\r\nconnection: close\r\n\r\nevil",
            );
        }
    };
    std::thread::Builder::new().name("other site".to_owned()).spawn(serve).unwrap();
    format!("http://localhost:{}", address.port())
}

fn check_outages(mut site: Site, browser: &Browser) {
    site.gateways[0].wait_drained(PATIENCE);
    site.broker.kill9();
    browser.open(&site.gateways[0].url());
    browser.wait("#troubles", |text| text.contains("Lane telemetry is not delivering"));
    site.post_events("press-1", 2);
    browser.wait("#numbers", |text| text.contains("disconnected") && text.contains("Waiting\n2\n"));
    browser.assert_usable_at_both_sizes("console-edge-no-broker");
    site.gateways[0].kill9();
    browser.wait("#troubles", |text| text.contains("The gateway is not responding"));
    browser.wait("#fresh", |text| text.contains("stale: last updated") && text.contains("no response"));
    browser.assert_accessible("the stale page of a gateway");
    browser.open(&site.clouds[0].url());
    browser.wait("#troubles", |text| text.contains("is not storing events: lane "));
    browser.wait("#view", |text| text.contains("Alerts may be missing") && text.contains("not storing"));
    assert_eq!(browser.run("return document.querySelectorAll('#sites .ok, #verdict .ok').length"), 0);
}
