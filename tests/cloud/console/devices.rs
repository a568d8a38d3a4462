//! The list of devices and the comparison, for two cold stores with a warm freezer and a stale one.

use serde_json::{Value, json};

use super::REBOUND;
use super::browser::{Browser, ENTER};
use crate::alerts::center::{Center, wait_firing};
use crate::cloud::history::{HOUR_MS, now_ms};
use crate::support::gateway::Gateway;

const DOWN: char = '\u{E015}';

const DESCRIPTIONS: &str = r#"
[[series]]
series = "t"
label = "Air"
unit = "°C"

[labels.north]
warm = { name = "Fish", kind = "freezer" }
mended = { kind = "freezer" }
"#;

#[test]
#[ignore = "needs Chromium and axe-core"]
fn devices_page_puts_trouble_first_and_compares_with_limit_and_episodes() {
    let mut center = Center::start();
    let mut north = center.add_gateway("north", "--group stores", "");
    let south = center.add_gateway("south", "--group depots", "");
    center.apply("series.toml", DESCRIPTIONS, "", 0);
    center.run("alerts set thaw --series t --above -15 --severity critical", 0);
    center.wait_lacking("thaw", &[]);
    let now_ms = now_ms();
    post_readings(&north, &south, now_ms);
    wait_firing(&mut north, &["thaw warm"]);
    center.wait_ended(1);
    center.server.wait_until("/v1/devices", |page| page["total"] == 63);

    let browser = Browser::start(REBOUND);
    let url = center.server.url();
    browser.open(&url);
    browser.type_in("#token-text", &format!("{}{ENTER}", center.server.token()));
    browser.wait("#token", |text| text == "Sign out");
    browser.open(&format!("{url}/#/devices"));
    check_list(&browser);
    check_comparison(&browser);

    let (from_ms, to_ms) = (now_ms - 15 * HOUR_MS, now_ms - 13 * HOUR_MS);
    browser.open(&format!("{url}/#/devices/warm?from={from_ms}&to={to_ms}"));
    browser.wait("#charts > :first-child h3", |text| text == "Air now -9 °C\n-19.3 °C to -18.3 °C");
    browser.wait("#alarms", |text| text.contains("critical") && text.contains("thaw"));
    browser.assert_usable("console-device-past");
}

/// By name, the devices with trouble are on the second page.
fn post_readings(north: &Gateway, south: &Gateway, now_ms: i64) {
    let reading = |device, hours_ago: i64, degrees: f64| {
        (device, now_ms - hours_ago * HOUR_MS, json!({ "t": degrees, "door": false }).to_string())
    };
    let usual = |hours_ago: i64| [-18.3, -19.3][hours_ago as usize % 2];
    north.post_readings((0..20).rev().map(|ago| reading("warm", ago, if ago < 2 { -9.0 } else { usual(ago) })));
    north.post_readings((0..20).rev().map(|ago| reading("mended", ago, if ago == 9 { -12.0 } else { usual(ago) })));
    let healthy: Vec<String> = (0..60).map(|number| format!("box-{number:02}")).collect();
    south.post_readings(healthy.iter().map(|name| reading(name.as_str(), 0, -20.0)));
    south.post_readings([reading("unplugged", 30, -25.0)]);
}

/// Waits until the list starts with `names`, and has `total` devices on all pages.
fn wait_first(browser: &Browser, total: usize, names: &[&str]) {
    for (index, name) in names.iter().enumerate() {
        browser.wait(&format!("#devices tbody tr:nth-child({}) a", index + 1), |text| text == *name);
    }
    browser.wait("#shown", |text| text == total.to_string());
}

fn of_all(browser: &Browser, selector: &str, expression: &str) -> Value {
    browser.run(&format!("return [...document.querySelectorAll({selector:?})].map((one) => {expression})"))
}

fn check_list(browser: &Browser) {
    wait_first(browser, 63, &["Fish", "unplugged", "box-00"]);
    browser.wait("#states", |text| ["1 critical", "1 stale", "61 ok"].iter().all(|count| text.contains(count)));
    let heads = json!(["Device", "State", "Air", "door", "Gateway", "Last reading"]);
    assert_eq!(of_all(browser, "#devices thead th", "one.textContent"), heads);
    browser.wait("#devices tbody tr", |row| ["kind=freezer", "thaw", "-9 °C"].iter().all(|text| row.contains(text)));

    browser.click("[data-sort='value:t']");
    wait_first(browser, 63, &["unplugged"]);
    browser.click("[data-sort='value:t']");
    wait_first(browser, 63, &["Fish", "mended"]);
    browser.click("[data-state=stale]");
    wait_first(browser, 1, &["unplugged"]);
    browser.wait("#devices tbody tr", |row| row.contains("readings overdue") && row.contains("was -25 °C 1 d 6 h ago"));
    browser.click("[data-state='']");
    browser.click("#group [value=depots]");
    wait_first(browser, 61, &["box-00"]);
    browser.click("#group [value='']");
    browser.type_in("[name=label]", "kind=freezer");
    wait_first(browser, 2, &["Fish", "mended"]);
    browser.assert_usable_at_both_sizes("console-device-list");

    // The line of a door that stayed shut lies at the bottom of its 18 pixels.
    let trend = "return import('/console/plot.js').then(({ trend }) =>
        trend({ points: [[0, 0, 0, 0, 1], [1, 0, 0, 0, 1]] }).firstChild.getAttribute('d'))";
    assert_eq!(browser.run(trend), "M0.0,16.0L56.0,16.0");
}

fn check_comparison(browser: &Browser) {
    browser.click("#compare a");
    browser.wait("#charts .key", |text| text.contains("thaw: above -15 °C") && text.contains("2 critical episodes"));
    assert_eq!(of_all(browser, "#charts .edge:not(.quiet)", "one.getBBox().width > 500"), json!([true, true]));
    let axis = of_all(browser, "#charts [text-anchor=end]", "one.textContent");
    assert_eq!(axis, json!(["-20", "-18", "-16", "-14", "-12", "-10", "-8"]));
    // The limit is at seven twelfths of 310 pixels, below a margin of 8.
    assert_eq!(of_all(browser, "#charts line.limit", "Math.round(one.y1.baseVal.value)"), json!([189]));
    browser.wait("#lines tbody tr:last-child", |row| row.contains("-19.3 °C\t-12 °C\t1 (1 h)"));
    browser.type_in("#charts figure", &format!("{DOWN}{DOWN}"));
    browser.wait("#charts .caption", |text| text.starts_with("mended, "));
    browser.assert_usable_at_both_sizes("console-comparison");
}
