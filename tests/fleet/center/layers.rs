//! Configuration in layers: pushes, variables and `config show`.

use serde_json::Value;

use super::{Site, WAVES};
use crate::support::gateway::Gateway;
use crate::support::mosquitto::Mosquitto;

const BY_LABEL: &str = "[log]\nlevel = \"${level}\"\n[document.variables]\nlevel = [\"info\", \"warn\"]\n";

impl Site {
    /// Returns the value and the source of `key`, as `config show` prints them.
    pub(super) fn setting(&self, gateway: &str, key: &str) -> String {
        let all = self.ok(&format!("config show --gateway {gateway} --defaults --json"));
        let row = all.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()).find(|row| row["key"] == key);
        let row = row.unwrap_or_else(|| panic!("no {key} in\n{all}"));
        format!("{} from {}", row["value"].as_str().unwrap(), row["source"].as_str().unwrap())
    }

    /// Waits until `gateway` has committed exactly these layers.
    pub(super) fn wait_layers(&mut self, gateway: &str, wanted: &[&str]) {
        self.wait_gateway(gateway, |gateway| {
            let layers = gateway["committed"]["layers"].as_array().into_iter().flatten();
            let is_settled =
                gateway["assignment"]["sha256"] == gateway["committed"]["sha256"] && gateway["rollout"].is_null();
            is_settled && layers.map(|layer| layer["layer"].as_str().unwrap()).eq(wanted.iter().copied())
        });
    }
}

#[test]
#[ignore = "needs mosquitto"]
fn a_site_keeps_its_own_bridge_when_the_fleet_layer_changes() {
    let (mut site, broker) = (Site::start(2, ""), Mosquitto::start());
    site.ok(&site.push_line("[http]\nmax_batch = 100\n", "--all"));
    site.ok(&site.push_line("[log]\nlevel = \"warn\"\n", "--group plant"));
    let bridge = format!(
        "[[bridge]]\nname = \"site\"\nurl = {:?}\ntopics = [\"#\"]\nuser_name = \"u\"\npassword = \"hunter2-secret\"\n",
        broker.url()
    );
    site.ok(&site.push_line(&format!("[log]\nlevel = \"info\"\n{bridge}"), "--gateway gw-0"));
    site.ok(&site.push_line("[http]\nmax_batch = 200\n", "--all"));
    site.wait_layers("gw-0", &["fleet", "group:plant", "gateway"]);

    site.gateways[0].wait_status("to have its bridge", |status| status["bridges"]["site"]["connected"] == true);
    assert_eq!(site.setting("gw-0", "http.max_batch"), "200 from fleet layer, version 4");
    assert_eq!(site.setting("gw-0", "log.level"), "\"info\" from gateway layer, version 3");
    assert_eq!(site.setting("gw-1", "log.level"), "\"warn\" from group:plant layer, version 2");
    assert!(site.setting("gw-0", "http.listen").ends_with("from local file"));
    assert!(site.setting("gw-0", "uplink.pulsar").ends_with("from joining"));
    let online = site.ok("config show --gateway gw-0");

    site.fails("config rollback --all --to none", 64, "needs the layer fleet");
    site.ok(&format!("config rollback --all --wait {WAVES}"));
    site.wait_layers("gw-0", &["fleet", "group:plant", "gateway"]);
    assert_eq!(site.setting("gw-0", "http.max_batch"), "100 from fleet layer, version 1");

    site.gateways[0].stop();
    site.wait_gateway("gw-0", |gateway| gateway["present"] == false);
    for shown in [online, site.ok("config show --gateway gw-0")] {
        assert!(shown.contains(&broker.url()) && !shown.contains("hunter2"), "{shown}");
    }
}

#[test]
fn a_gateway_follows_its_groups_and_labels() {
    let mut site = Site::start(2, "");
    site.ok("gateways set gw-0 --label level=warn");
    site.fails(&site.push_line(BY_LABEL, "--all"), 64, "gw-1: the fleet layer, version 1, needs the label level");
    site.ok("gateways set gw-1 --label level=trace");
    site.fails(&site.push_line(BY_LABEL, "--all"), 64, "does not allow the label level = \"trace\"");
    assert!(site.server.get("/v1/gateways/gw-0").unwrap()["assignment"].is_null());

    site.ok("gateways set gw-1 --label level=info");
    site.ok(&site.push_line(BY_LABEL, "--all"));
    site.ok(&site.push_line("[http]\nmax_batch = 7\n", "--group plant"));
    assert_eq!(site.setting("gw-0", "log.level"), "\"warn\" from fleet layer, version 1");

    site.ok("gateways set gw-0 --no-groups --label level=info");
    site.wait_layers("gw-0", &["fleet"]);
    assert_eq!(site.setting("gw-0", "log.level"), "\"info\" from fleet layer, version 1");
    site.ok("gateways set gw-0 --group plant");
    site.wait_layers("gw-0", &["fleet", "group:plant"]);

    site.fails("gateways set gw-0 --label level=trace", 0, "keeps its configuration");
    site.wait_gateway("gw-0", |gateway| gateway["problems"][0]["code"] == "layer-blocked");

    site.add(Gateway::builder(), "--group plant --label level=warn", "");
    site.wait_layers("gw-2", &["fleet", "group:plant"]);
    assert_eq!(site.setting("gw-2", "log.level"), "\"warn\" from fleet layer, version 1");
}

#[test]
#[ignore = "needs mosquitto"]
fn new_bridge_takes_no_message_before_its_mappings_apply() {
    let (mut site, broker) = (Site::start(1, ""), Mosquitto::start());
    for topic in ["cellar/leak", "private/camera"] {
        broker.publish(&["-t", topic, "-m", "{\"on\":1}", "-r", "-q", "1"]);
    }
    let document = format!(
        "[[bridge]]\nname = \"site\"\nurl = {:?}\ntopics = [\"#\"]\n\
         [[mapping]]\ntopic = \"private/#\"\nupstream = false\n\
         [[mapping]]\ntopic = \"cellar/leak\"\nsubject = \"sensor\"\n",
        broker.url()
    );
    site.ok(&site.push_line(&document, "--gateway gw-0"));
    site.server.wait_until("/v1/devices", |page| page["items"].as_array().is_some_and(|items| !items.is_empty()));
    broker.publish(&["-t", "last", "-m", "1", "-q", "1"]);
    let page = site.server.wait_until("/v1/devices", |page| page["items"].to_string().contains("\"last\""));
    let mut names = Vec::from_iter(page["items"].as_array().unwrap().iter().map(|item| item["device"].to_string()));
    names.sort();
    assert_eq!(names, ["\"last\"", "\"sensor\""]);
}

#[test]
fn a_document_whose_bridge_or_lane_does_not_work_is_reverted_without_a_trace() {
    let mut site = Site::start(1, "trial_timeout = \"8s\"");
    let broker = Gateway::builder().mqtt("").sections("[identity]\nmode = 'required'\n").start();
    let bridge = format!("[[bridge]]\nname = 'site'\nurl = 'mqtt://{}'\ntopics = ['#']\n", broker.mqtt);
    site.fails(&site.push_line(&bridge, "--gateway gw-0"), 1, "rejected the connection");
    site.fails(&site.push_line("[[lane]]\nname = \"telemtry\"\n", "--gateway gw-0"), 1, "lane telemtry");
    site.gateways[0].wait_status("to be healthy", |status| {
        status["lanes"].as_array().unwrap().len() == 1 && status["problems"] == serde_json::json!([])
    });
    let said = site.fails(&site.push_line("[log]\nlevl = \"info\"\n", "--gateway gw-0"), 64, "level");
    assert!(!said.contains("local setting"), "{said}");
}

#[cfg(feature = "inference")]
#[test]
fn a_document_that_stops_the_scoring_is_reverted() {
    let site = Site::start(1, "trial_timeout = \"8s\"");
    let scoring = |model: &str, device: &str| {
        let document = format!("[[inference]]\nmodel = {model:?}\ndevice = {device:?}\n");
        site.push_line(&document, "--all")
    };
    site.ok("model publish sum tests/data/models/sum.onnx --inputs tests/data/models/inputs.json --no-self-test");
    site.ok(&format!("model rollout sum 1 --all --wait {WAVES}"));
    let url = site.gateways[0].url();
    std::thread::scope(|scope| {
        let pushes = scope.spawn(|| {
            site.ok(&scoring("sum", "press"));
            site.fails(&scoring("sum", "typo"), 1, "model sum");
            site.fails(&scoring("other", "press"), 1, "model other");
        });
        while !pushes.is_finished() {
            super::post(&url, "press", None, "{\"a\":1,\"b\":2}");
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
    });
}
