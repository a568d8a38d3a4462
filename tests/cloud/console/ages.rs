//! The console shows old and incomplete knowledge as such.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::json;
use tidegate_fleet::traffic::REPEATED_REFUSALS_MIN;

use super::REBOUND;
use super::browser::{Browser, ENTER};
use crate::alerts::center::{Center, send};
use crate::support::gateway::Gateway;
use crate::support::running_time::RunningTime;
use crate::support::site::PATIENCE;

/// A device that mistakes the HTTP port for that of MQTT sends this.
const MQTT_CONNECT: &[u8] = b"\x10\x0c\0\x04MQTT\x04\x02\0\x3c\0\0";

/// Makes each trial look as if its time had run out, which takes 45 s and a week of a large fleet's events.
const PRETEND_CUT_SHORT: &str = "
    const realFetch = window.fetch;
    window.fetch = async (path, request) => {
        const answer = await realFetch(path, request);
        if (path !== '/v1/alerts/dry-run') return answer;
        return new Response(JSON.stringify({ ...(await answer.json()), is_cut_short: true }), answer);
    };";

struct Visit {
    browser: Browser,
    gateway: Gateway,
    center: Center,
}

#[test]
#[ignore = "needs Chromium and axe-core"]
fn console_shows_nothing_old_as_current() {
    let mut center = Center::start();
    let gateway = center.add_gateway("store-1", "", "");
    let mut visit = Visit { browser: Browser::start(REBOUND), gateway, center };
    visit.browser.open(&visit.center.server.url());
    visit.browser.type_in("#token-text", &format!("{}{ENTER}", visit.center.server.token()));
    visit.browser.wait("#token", |text| text == "Sign out");
    visit.try_a_rule_without_events();
    visit.pause_and_abort_a_rollout();
    visit.listen_after_a_refusal();
    visit.audit_an_offline_gateway();
    visit.revoke_the_gateway();
}

impl Visit {
    fn open(&self, page: &str, selector: &str, text: &str) -> String {
        self.browser.open(&format!("{}/#/{page}", self.center.server.url()));
        self.browser.wait(selector, |shown| shown.contains(text))
    }

    fn try_a_rule_without_events(&self) {
        self.center.run("alerts set warm --series temp --above -15", 0);
        self.open("rules", "#rules", "temp above -15");
        let assert_unknown = |reason: &str| {
            self.browser.click("[data-act=try-rule][data-name=warm]");
            let answer = self.browser.wait("#request-answer", |text| text.contains("Tried on 0 stored events"));
            assert!(answer.contains(reason) && !answer.contains("would not have fired"), "{answer}");
            self.browser.click("#request-cancel");
        };
        assert_unknown("Unknown: there are no events");
        self.browser.run(PRETEND_CUT_SHORT);
        assert_unknown("Unknown: the trial stopped early");
    }

    fn pause_and_abort_a_rollout(&mut self) {
        let file = self.center.file("store.toml", "[log]\nlevel = 'warn'");
        self.center.run(&format!("config push {file} --gateway store-1 --waves 50%,100% --soak 1h --id quiet"), 0);
        self.open("rollouts/quiet", "#progress", "This wave ends at");
        self.center.run("rollout pause quiet", 0);
        let paused = self.browser.wait("#progress", |text| text.starts_with("paused"));
        assert!(!paused.contains("in progress") && !paused.contains("This wave ends at"), "{paused}");
        self.center.run("rollout abort quiet", 0);
        let aborted = self.browser.wait("#progress", |text| text.starts_with("aborted"));
        assert!(aborted.contains("stopped here") && aborted.contains("never started"), "{aborted}");
        self.browser.assert_usable_at_both_sizes("console-aborted-rollout");
        self.center.server.wait_until("/v1/gateways/store-1", |view| view["assignment"]["outstanding"] == false);
    }

    fn listen_after_a_refusal(&mut self) {
        let mut time = RunningTime::build();
        self.gateway.stop();
        self.gateway.env.extend(time.env());
        self.gateway.start_again();
        send(&self.gateway, "freezer", &json!({ "temp": -20 }));
        self.center.server.wait_until("/v1/devices", |page| page["items"].to_string().contains("freezer"));
        for _ in 0..REPEATED_REFUSALS_MIN {
            let mut device = TcpStream::connect(self.gateway.url().trim_start_matches("http://")).unwrap();
            device.write_all(MQTT_CONNECT).unwrap();
            device.read_to_end(&mut Vec::new()).unwrap();
        }
        self.gateway.wait_for("to log the refusals", PATIENCE, |gateway| gateway.log().contains("refused a client"));
        // The wall clock must end up at the server's time.
        time.set_clock(time.true_ms() - 3 * 3_600_000);
        time.skip(Duration::from_hours(3));
        self.center.server.wait_until("/v1/gateways/store-1", |view| {
            self.gateway.status().is_object() && view["uptime_s"].as_u64() >= Some(3 * 3600)
        });

        self.open("gateways/store-1", "#one", "These figures are from its report");
        self.browser.click("[data-act=listen]");
        let answer = self.browser.wait("#answer", |text| text.contains("Cause"));
        assert!(answer.contains("3 h") && answer.contains("before listening"), "{answer}");
        assert!(answer.starts_with("The gateway answered on"), "{answer}");
        self.browser.assert_usable_at_both_sizes("console-old-refusal");
        self.open("audit", "#totals", "no gaps");
        self.gateway.stop();
    }

    fn audit_an_offline_gateway(&self) {
        self.open("audit", "#doubts", "More events may wait on 1 offline gateway: store-1 (last report");
        let totals = self.browser.wait("#totals", |text| text.contains("Waiting\nunknown"));
        assert!(!totals.contains("no gaps"), "{totals}");
        self.browser.wait("#streams", |text| text.contains("was 0"));
        assert_eq!(self.browser.run("return document.querySelectorAll('#view .ok').length"), 0);
        self.browser.assert_usable_at_both_sizes("console-old-audit");
        self.open("fleet", "#gateways", "was 0");
        self.browser.assert_usable_at_both_sizes("console-old-fleet");
    }

    fn revoke_the_gateway(&self) {
        self.center.run("gateways revoke store-1", 0);
        let row = self.open("fleet", "#gateways tbody", "revoked");
        assert!(!row.contains("never"), "{row}");
    }
}
