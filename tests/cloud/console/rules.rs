//! Rules and receivers are added, changed, tried and removed in the console. A form changes only what was edited.

use serde_json::{Value, json};

use super::browser::{Browser, ENTER};
use super::{REBOUND, sign_out};
use crate::cloud::history::now_ms;
use crate::support::gateway::Gateway;
use crate::support::receiver::Receiver;
use crate::support::server::Server;

const TOKEN: &str = "s3cret-token";
const SIREN: &str = "[[alert]]\nname = 'siren'\nseries = 'temp'\nabove = 0\ntopic = 'cmnd/siren/POWER'\n";

/// A form cannot spell this duration or this label exactly.
const RULE: &str = "alerts set warm --series temp --above -15 --below -30 --equals 85 --hysteresis 0.5 --for 100s \
                    --group north --label place=Berlin,Mitte --gateway store-12 --severity critical";

struct Desk {
    browser: Browser,
    server: Server,
    phone: Receiver,
    office: Receiver,
}

#[test]
#[ignore = "needs Chromium and axe-core"]
fn rules_and_receivers_change_only_as_previewed() {
    let mut server = Server::init();
    let mut gateway = Gateway::builder().name("store-12").join(&server.join_token(&[])).sections(SIREN).start();
    gateway.wait_joined();
    gateway.post_readings([("freezer-3", now_ms(), json!({ "temp": -20, "rssi": -70 }).to_string())]);
    server.wait_until("/v1/alerts/coverage", |coverage| coverage["items"].to_string().contains("freezer-3"));
    let [phone, office] = [(); 2].map(|()| Receiver::answering(|_| "200 OK"));
    let desk = Desk { browser: Browser::start(REBOUND), server, phone, office };
    desk.command("gateways set store-12 --group north --label place=Berlin,Mitte");
    desk.command(RULE);
    desk.command(&format!("alerts receivers set office --url {} --label alertname=unhealthy", desk.office.url));

    desk.browser.open(&desk.server.url());
    desk.sign_in(&desk.server.token(), "admin");
    desk.add_a_receiver();
    desk.change_and_try_the_receiver();
    desk.change_the_limit_on_the_device_page();
    desk.try_the_rule_and_keep_a_concurrent_change();
    desk.turn_a_default_rule_off_and_reset_it();
    desk.see_only_usable_buttons();
    desk.remove_both();
}

impl Desk {
    fn command(&self, line: &str) -> String {
        self.server.succeed(&line.split_whitespace().collect::<Vec<_>>())
    }

    fn rules(&self) -> Value {
        self.server.get("/v1/descriptions").unwrap()["rules"].take()
    }

    fn receivers(&self) -> Value {
        self.server.get("/v1/alerts/receivers").unwrap()["items"].take()
    }

    fn sign_in(&self, token: &str, role: &str) {
        self.browser.type_in("#token-text", &format!("{}{ENTER}", token.trim()));
        self.browser.wait("#who", |text| text.contains(role));
    }

    fn open(&self, page: &str, selector: &str, text: &str) -> String {
        self.browser.open(&format!("{}/#/{page}", self.server.url()));
        self.browser.wait(selector, |shown| shown.contains(text))
    }

    /// Opens the dialog of a button in the row of `name`.
    fn begin(&self, action: &str, name: &str) {
        self.browser.click(&format!("[data-act={action}][data-name={name}]"));
        self.browser.wait("#request-form[open] h2", |title| title.contains(name));
    }

    fn enter(&self, name: &str, keys: &str) {
        let field = format!("#request-fields [name={name}]");
        self.browser.run(&format!("document.querySelector('{field}').value = ''"));
        self.browser.type_in(&field, keys);
    }

    fn answer(&self, text: &str) -> String {
        self.browser.wait("#request-answer", |shown| shown.contains(text))
    }

    fn submit(&self, answer: &str) -> String {
        self.browser.click("#request-send:enabled");
        self.answer(answer)
    }

    fn finish(&self, answer: &str) {
        self.submit(answer);
        self.browser.click("#request-cancel");
    }

    fn add_a_receiver(&self) {
        self.open("rules", "#rules", "temp above -15");
        self.browser.click("[data-act=add-receiver]");
        self.enter("name", "office");
        self.enter("url", &self.phone.url);
        self.enter("token", TOKEN);
        self.submit("The receiver office exists");
        self.enter("name", "phone");
        self.submit("phone is told about temp of freezer-3 at store-12");
        self.browser.assert_usable_at_both_sizes("console-receiver");
        assert!(self.receivers()[1].is_null(), "a preview saves nothing");
        self.finish("Saved phone");
        self.browser.wait("#rules [data-key=warm]", |row| row.contains("phone") && row.contains("1 series"));
        self.browser.assert_usable_at_both_sizes("console-rules");
    }

    fn change_and_try_the_receiver(&self) {
        self.command("alerts receivers set phone --repeat 100s --label place=Berlin,Mitte --yes");
        let mut expected = self.receivers();
        self.begin("change-receiver", "phone");
        let values = "[...document.querySelectorAll('input, textarea')].map((input) => input.value)";
        let page = self.browser.run(&format!("return document.body.outerHTML + {values}")).to_string();
        assert!(!page.contains(TOKEN) && !page.contains("/hook"), "{page}");
        self.browser.click("#request-fields [value=critical]");
        self.submit("phone is no longer told about");
        self.finish("Saved phone");
        expected[1]["receiver"]["severity"] = "critical".into();
        assert_eq!(self.receivers(), expected);

        self.begin("change-receiver", "phone");
        self.enter("url", &self.office.url);
        self.finish("was given for another server");

        self.begin("test-receiver", "phone");
        self.finish("phone: sent");
        let headers = self.phone.headers().join("\n");
        assert!(headers.contains("POST /hook ") && headers.contains(TOKEN), "{headers}");
        assert_eq!(self.office.lines("sample"), [""; 0]);

        self.begin("change-receiver", "phone");
        self.browser.click("[name=remove_token]");
        self.submit("stay the same");
        self.finish("Saved phone");
        expected[1]["has_token"] = false.into();
        assert_eq!(self.receivers(), expected);
    }

    fn change_the_limit_on_the_device_page(&self) {
        self.command("alerts silence siren");
        let watches = self.open("devices/freezer-3", "#watches", "temp above -15");
        for text in ["siren", "silenced", "gateway-offline", "No rule watches rssi"] {
            assert!(watches.contains(text), "{text}: {watches}");
        }
        self.browser.wait("#watches [data-key=warm]", |row| row.contains("phone") && !row.contains("office"));
        let mut expected = self.rules();
        self.begin("change-rule", "warm");
        self.enter("limit", "-12,0");
        let preview = self.submit("the rule warm becomes less strict for temp of freezer-3 at store-12");
        assert!(preview.contains("It would not have fired"), "{preview}");
        assert_eq!(self.rules(), expected);
        self.finish("Saved warm");
        expected[0]["above"] = json!(-12.0);
        assert_eq!(self.rules(), expected);
        self.browser.wait("#watches", |text| text.contains("temp above -12"));
    }

    fn try_the_rule_and_keep_a_concurrent_change(&self) {
        self.open("rules", "#rules", "temp above -12");
        self.begin("try-rule", "warm");
        self.answer("It would not have fired");
        self.browser.click("#request-cancel");
        self.begin("change-rule", "warm");
        self.enter("limit", "-14");
        self.submit("stay the same");
        self.command("alerts set warm --hysteresis 1");
        let expected = self.rules();
        self.submit("Nothing was saved");
        self.finish("Somebody has changed the rule warm");
        assert_eq!(self.rules(), expected);
    }

    fn turn_a_default_rule_off_and_reset_it(&self) {
        self.begin("change-rule", "audit-gap");
        self.browser.click("#request-fields [name=enabled] [value=false]");
        self.submit("the rule audit-gap no longer watches store-12");
        self.finish("Saved audit-gap");
        let off = json!({
            "name": "audit-gap", "when": "gap", "gateway": "*", "device": "*", "severity": "critical", "enabled": false,
        });
        assert_eq!(self.rules()[1], off);
        self.begin("reset-rule", "audit-gap");
        self.answer("the rule audit-gap starts to watch store-12");
        self.finish("applies again");
        assert!(self.rules()[1].is_null());
    }

    fn see_only_usable_buttons(&self) {
        for (role, expected) in [
            ("viewer", json!([])),
            ("operator", json!(["change-rule", "remove-rule", "rule", "test-receiver", "try-rule"])),
        ] {
            let token = self.command(&format!("operators add a-{role} --role {role}"));
            sign_out(&self.browser);
            self.sign_in(&token, role);
            let receivers = self.open("rules", "#receivers", "phone");
            assert!(!receivers.contains("127.0.0.1"), "{receivers}");
            self.browser.wait("#rules", |text| text.contains("temp above -12"));
            let actions = self.browser.run(
                "const buttons = [...document.querySelectorAll('#view button')].filter((one) => one.checkVisibility());
                 return [...new Set(buttons.map((one) => one.dataset.act))].sort()",
            );
            assert_eq!(actions, expected, "{role}");
        }
        sign_out(&self.browser);
        self.sign_in(&self.server.token(), "admin");
    }

    fn remove_both(&self) {
        self.open("rules", "#receivers", "phone");
        let office = self.receivers()[0].take();
        self.begin("remove-receiver", "phone");
        self.answer("the rule warm has no receiver for temp of freezer-3 at store-12");
        self.finish("Removed phone");
        assert_eq!(self.receivers(), json!([office]));
        self.begin("remove-rule", "warm");
        self.answer("the rule warm no longer watches temp of freezer-3 at store-12");
        self.finish("Removed warm");
        assert_eq!(self.rules(), json!([]));
    }
}
