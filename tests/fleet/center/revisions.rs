//! `config apply`: the whole fleet from one directory, in one rollout.

use std::collections::BTreeSet;
use std::fs;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{PATIENCE, Site, WAVES, post};
use crate::support::gateway::Gateway;
use crate::support::modbus::ModbusDevice;
use crate::support::mosquitto::Mosquitto;
use crate::support::ports::free_port;
use crate::support::process::{Running, run_with_env};
use tidegate_fleet::artifact::Sha256Digest;

const WARN: &str = "[log]\nlevel = \"warn\"\n";

fn batch(events: u32) -> String {
    format!("[http]\nmax_batch = {events}\n")
}

/// Returns a layer that fails its trial at once, and the socket that is in its way.
pub(super) fn broken_layer() -> (TcpListener, String) {
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let layer = format!("[mqtt]\nws_listen = '{}'\n", socket.local_addr().unwrap());
    (socket, layer)
}

impl Site {
    /// Returns the fleet's rules that `gateway` has, with their tables and labels.
    pub(super) fn rules(&self, gateway: &str) -> String {
        self.ok(&format!("config show --gateway {gateway} --part rules --json"))
    }

    fn wait_rules(&self, number: usize, text: &str) {
        let begun = Instant::now();
        while !self.run(&format!("config show --gateway gw-{number} --part rules")).1.contains(text) {
            assert!(begun.elapsed() < PATIENCE, "gw-{number} lacks {text}");
        }
    }

    fn viewer_token(&self) -> &'static str {
        let operators = self.server.path("operators.toml");
        let line = format!("vera = {{ role = 'viewer', token = '{}' }}\n", Sha256Digest::of(b"vera"));
        fs::write(&operators, line + &fs::read_to_string(&operators).unwrap()).unwrap();
        "vera"
    }

    /// Makes `files` the content of the directory, and returns the command line that applies it.
    pub(super) fn commit(&self, files: &[(&str, &str)]) -> String {
        self.commit_to("git", files)
    }

    pub(super) fn commit_to(&self, folder: &str, files: &[(&str, &str)]) -> String {
        let dir = self.server.path("work").join(folder);
        let _ = fs::remove_dir_all(&dir);
        for (name, text) in files {
            self.file(&format!("{folder}/{name}.toml"), text);
        }
        format!("config apply {} {WAVES}", dir.display())
    }

    /// Adds a gateway whose ID the directory has prepared, so that an ordinary token does not suffice.
    pub(super) fn add_prepared(&mut self, profile: &str) {
        let name = format!("gw-{}", self.gateways.len());
        let token = self.server.join_token(&profile.split_whitespace().collect::<Vec<_>>());
        self.gateways.push(Gateway::builder().name(&name).with_join_token(&token).start());
        self.wait_gateway(&name, |gateway| gateway["standing"] == "pending");
        self.ok(&format!("gateways approve {name}"));
        self.wait_gateway(&name, |gateway| gateway["present"] == true && gateway["health"].is_object());
    }

    /// Returns each stack that `gateway` has been assigned, oldest first, such as `fleet 1, group:plant 2`.
    fn stacks(&self, gateway: &str) -> Vec<String> {
        let log = self.server.get(&format!("/v1/rollout-log?gateway={gateway}")).unwrap();
        let stack = |change: &Value| {
            let layers = change["document"]["layers"].as_array().into_iter().flatten();
            let label = |layer: &Value| format!("{} {}", layer["layer"].as_str().unwrap(), layer["version"]);
            Vec::from_iter(layers.map(label)).join(", ")
        };
        log["assignments"].as_array().unwrap().iter().rev().map(stack).collect()
    }

    /// Starts the stopped server, and waits until it has read its control topics. Its readiness does not include that.
    pub(super) fn restart_and_read_topics(&mut self) {
        self.server.restart();
        self.server.wait_until("/v1/status", |status| status["control"]["reading"] == false);
    }

    pub(super) fn rollouts(&self) -> Vec<Value> {
        self.server.get("/v1/rollouts").unwrap()["items"].as_array().unwrap().clone()
    }
}

#[test]
fn apply_makes_the_fleet_match_a_directory_once() {
    let mut site = Site::start(2, "");
    let apply = site.commit(&[("fleet", &batch(100)), ("groups/plant", WARN), ("gateways/gw-1", &batch(0))]);
    site.fails(&apply, 64, "gw-1.toml:2");

    site.commit(&[("fleet", &batch(100)), ("groups/plant", WARN), ("gateways/gw-1", &batch(5))]);
    let plan = format!("{apply} --dry-run");
    let said = site.fails(&plan, 1, "3 layers would change");
    assert!(said.contains("gateway layer: new for gw-1\n  + http.max_batch = 5\n"), "{said}");
    assert_eq!(site.server.get("/v1/documents").unwrap()["version_max"], 0);
    site.ok(&apply);
    site.wait_layers("gw-1", &["fleet", "group:plant", "gateway"]);
    for again in [&apply, &plan] {
        assert_eq!(site.ok(again), "the fleet matches the directory\n");
    }

    site.commit(&[("fleet", &batch(100)), ("group/plant", WARN)]);
    site.fails(&format!("{apply} --yes"), 64, "group/plant.toml is no layer");
    site.commit(&[("fleet", &batch(101)), ("gateways/gw-1", &batch(5))]);
    site.file("git/groups/plant.toml.txt", WARN);
    let said = site.fails(&apply, 64, "  - log.level = \"warn\"  (removed)\n");
    assert!(said.contains("groups/plant.toml.txt has settings, but is not read"), "{said}");
    let said = site.ok(&format!("{apply} --yes"));
    assert!(said.contains("  - http.max_batch = 100\n  + http.max_batch = 101\n"), "{said}");
    assert_eq!(site.ok(&apply), "the fleet matches the directory\n");

    site.commit(&[("fleet", &format!("# a comment\n{}", batch(101))), ("gateways/gw-1", &batch(6))]);
    site.ok(&apply);
    assert_eq!(site.stacks("gw-0"), ["fleet 1, group:plant 1", "fleet 2"]);
    let stacks = ["fleet 1, group:plant 1, gateway 1", "fleet 2, gateway 2", "fleet 2, gateway 3"];
    assert_eq!(site.stacks("gw-1"), stacks);
    let listed = site.ok("rollout list");
    for text in ["version 3 for gw-1 ", "version 1 for fleet, group plant, gw-1 ", " ago "] {
        assert!(listed.contains(text), "{listed}");
    }
    let history = site.ok("config history");
    assert!(history.contains("gateway layer of gw-1, compared with version 2\n  - http.max_batch = 5\n"), "{history}");
}

#[test]
fn deleted_file_removes_what_the_directory_has_set_and_nothing_else() {
    let mut site = Site::start(1, "");
    let alerts = "[[alert]]\nname = 'warm'\nseries = 't'\nabove = 8\n\
                  [[notify]]\nname = 'phone'\nurl = 'https://127.0.0.1:1/phone'\n";
    let series = "[[series]]\nseries = 't'\nunit = 'K'\n[labels.gw-0]\noven = { place = 'Bonn' }\n";
    let gateways = "[gw-0]\nname = 'North'\ngroups = ['plant']\nlabels = { line = '2' }\n";
    site.ok(&site.commit(&[("fleet", WARN), ("alerts", alerts), ("series", series), ("gateways", gateways)]));
    for line in [
        "alerts set door --series door --equals open",
        "alerts receivers set chat --url https://127.0.0.1:1/chat",
        "devices series set p --unit bar",
        "devices set oven --gateway gw-0 --label floor=1",
        "gateways set gw-0 --label shift=night",
    ] {
        site.ok(line);
    }

    let apply = site.commit(&[("fleet", WARN)]) + " --yes";
    site.fails(&format!("{apply} --dry-run"), 1, "gateways.toml, alerts.toml, series.toml would change");
    site.fails(&apply, 64, "pass --force");
    site.ok(&format!("{apply} --force"));
    let paths = ["/v1/descriptions", "/v1/alerts/receivers", "/v1/gateways/gw-0"];
    let [left, receivers, gateway] = paths.map(|path| site.server.get(path).unwrap());
    let all = |list: &Value, pointer| Value::from_iter(list.as_array().unwrap().iter().map(|it| it[pointer].clone()));
    assert_eq!((all(&left["rules"], "name"), all(&left["series"], "unit")), (json!(["door"]), json!(["bar"])));
    assert_eq!(left["labels"], json!({ "gw-0": { "oven": { "floor": "1" } } }));
    assert!(receivers.to_string().contains("chat") && !receivers.to_string().contains("phone"), "{receivers}");
    assert_eq!((&gateway["name"], &gateway["labels"]), (&json!("gw-0"), &json!({ "shift": "night" })));
    site.ok("alerts set warm --series t --above 9");
    assert_eq!(site.ok(&apply), "the fleet matches the directory\n");

    // A directory that has no kind of file in common with the first is another one.
    site.commit(&[("series", "")]);
    site.fails(&apply, 0, "another directory has set the layers");
    site.commit(&[("fleet", WARN), ("series", "")]);
    assert_eq!(site.ok(&apply), "the fleet matches the directory\n");
    site.server.stop();
    site.restart_and_read_topics();
    site.commit(&[("series", "")]);
    site.fails(&apply.replace(" --yes", ""), 64, "  - log.level = \"warn\"  (removed)\n");
    assert!(site.ok(&apply).ends_with("1 layer changed\n"));
    assert_eq!(site.stacks("gw-0"), ["fleet 1", ""]);

    site.commit(&[("groups/north", WARN), ("series", "")]);
    site.ok(&apply);
    site.ok(&site.push_line(&batch(5), "--gateway gw-0"));
    site.commit(&[("series", "")]);
    assert!(site.ok(&apply).ends_with("1 layer changed\n"));
    assert_eq!(site.ok(&apply), "the fleet matches the directory\n");
    site.wait_layers("gw-0", &["gateway"]);
}

#[test]
fn table_that_moves_between_layers_keeps_running() {
    let site = Site::start(1, "");
    let rule = "[[alert]]\nname = \"hot\"\nseries = \"t\"\nabove = 8\n";
    let apply = site.commit(&[("fleet", &format!("{WARN}{rule}"))]);
    site.ok(&apply);
    site.commit(&[("fleet", WARN), ("groups/plant", rule)]);
    let said = site.ok(&format!("{apply} --yes"));
    assert!(!said.contains("replaces alert.hot"), "{said}");
    assert_eq!(site.stacks("gw-0"), ["fleet 1", "fleet 2, group:plant 2"]);
    assert_eq!(site.rollouts().len(), 2);
}

#[test]
fn files_wait_for_their_gateways_which_get_all_layers_at_once() {
    let mut site = Site::start(1, "");
    let apply = site.commit(&[("fleet", WARN), ("groups/plant", &batch(1))]);
    site.ok(&apply);
    site.commit(&[("fleet", WARN), ("groups/plant", &batch(1)), ("groups/north", &batch(2)), ("gateways/gw-1", WARN)]);
    site.fails(&format!("{apply} --dry-run"), 1, "group:north layer: new for gateways that join later");
    site.ok(&apply);
    assert_eq!(site.ok(&apply), "the fleet matches the directory\n");
    site.ok(&format!("config set log.level=info --all --wait {WAVES}"));

    site.add_prepared("--group north");
    site.wait_layers("gw-1", &["fleet", "group:north", "gateway"]);
    assert_eq!(site.stacks("gw-1"), ["fleet 3, group:north 2, gateway 2"]);
    site.ok("gateways set gw-0 --group north");
    site.wait_layers("gw-0", &["fleet", "group:north"]);
    assert_eq!(site.stacks("gw-0"), ["fleet 1, group:plant 1", "fleet 3, group:plant 1", "fleet 3, group:north 2"]);
}

#[test]
fn offline_gateway_holds_up_no_commit_and_returns_to_the_newest() {
    let mut site = Site::start(2, "");
    site.gateways[1].stop();
    site.wait_gateway("gw-1", |gateway| gateway["present"] == false);
    let apply = site.commit(&[("gateways/gw-1", &batch(1))]);
    site.fails(&apply, 2, "do not run the directory yet: gw-1 (offline)");
    site.fails(&apply, 2, "gw-1 (offline)");
    assert_eq!(site.rollouts().len(), 1);

    site.commit(&[("gateways/gw-1", &batch(2))]);
    site.fails(&apply, 2, "gw-1 (offline)");
    site.commit(&[("fleet", WARN), ("gateways/gw-1", &batch(3))]);
    site.fails(&apply, 2, "yet: gw-1 (offline)");
    assert_eq!(site.stacks("gw-0"), ["fleet 3"]);

    site.server.stop();
    site.restart_and_read_topics();
    site.gateways[1].start_again();
    site.wait_layers("gw-1", &["fleet", "gateway"]);
    assert_eq!(site.setting("gw-1", "http.max_batch"), "3 from gateway layer, version 3");
    assert_eq!(site.ok(&apply), "the fleet matches the directory\n");
}

#[test]
fn aborted_revision_leaves_nothing_behind() {
    // The check of the bridge has a quarter of this time to report. After that, the reason is only a timeout.
    let mut site = Site::start(1, "trial_timeout = \"24s\"");
    let apply = site.commit(&[("fleet", WARN)]);
    site.ok(&apply);
    let broker = Gateway::builder().mqtt("").sections("[identity]\nmode = 'required'\n").start();
    let bridge = &format!("[[bridge]]\nname = 'site'\nurl = 'mqtt://{}'\ntopics = ['#']\n", broker.mqtt);
    site.commit(&[("fleet", &format!("{WARN}{}", batch(7))), ("groups/north", &batch(2)), ("gateways/gw-0", bridge)]);
    site.fails(&apply, 1, "bridge site: ");
    site.wait_layers("gw-0", &["fleet"]);

    site.add(Gateway::builder(), "--group north", "");
    site.wait_layers("gw-1", &["fleet"]);
    assert_eq!(site.stacks("gw-1"), ["fleet 1"]);
    site.commit(&[("fleet", WARN)]);
    assert_eq!(site.ok(&apply), "the fleet matches the directory\n");
}

#[test]
fn interrupted_command_goes_on_and_another_commit_is_told_to_wait() {
    let site = Site::start(2, "");
    let apply = site.commit(&[("fleet", WARN)]);
    let waiting = apply.replace(WAVES, "--waves 50%,100% --soak 0s --require-approval --timeout 1s");
    site.fails(&waiting, 75, "timed out");
    site.commit(&[("fleet", &format!("{WARN}{}", batch(1)))]);
    site.fails(&apply, 75, "in active rollouts");

    site.commit(&[("fleet", WARN)]);
    let id = site.rollouts()[0]["id"].as_str().unwrap().to_owned();
    site.ok(&format!("rollout resume {id} --wave 2"));
    site.ok(&apply);
    assert_eq!((site.rollouts().len(), site.stacks("gw-0"), site.stacks("gw-1").len()), (1, vec!["fleet 1".into()], 1));
}

#[test]
fn of_concurrent_revisions_one_counts_and_the_others_leave_nothing() {
    let mut site = Site::start(2, "");
    let apply = site.commit(&[("fleet", WARN)]);
    site.ok(&apply);
    let first = site.rollouts().remove(0);
    let (agent, url, bearer) = (site.server.agent(), site.server.url(), site.server.bearer());
    let send = |path: &str, body: String| {
        let request = agent.post(format!("{url}{path}")).header("authorization", &bearer);
        let mut response = request.content_type("application/json").send(body).unwrap();
        (response.status().as_u16(), response.body_mut().read_to_string().unwrap().parse::<Value>().unwrap())
    };
    let key = site.server.path("offline-keys/artifact.key");
    let documents = Vec::from_iter((2..8).map(|version| {
        let file = site.file("document.toml", format!("{}[document]\nversion = {version}\n", batch(version)));
        let sign = ["config", "sign", &file, "--sign", key.to_str().unwrap()];
        let (code, envelope, error) = run_with_env(crate::support::binary(), &[], &sign);
        assert_eq!(code, 0, "{error}");
        send("/v1/documents", envelope).1["sha256"].clone()
    }));
    let create = &|number: usize, based_on: Option<u64>| {
        let wave = |share_ppm, approval| json!({ "share_ppm": share_ppm, "soak_ms": 0, "approval": approval });
        let mut plan = first["plan"].clone();
        plan["waves"] = json!([wave(500_000, false), wave(1_000_000, true)]);
        let request = json!({
            "id": format!("commit-{number}"), "all": true, "start": true, "plan": plan, "based_on": based_on,
            "revision": { "fleet": documents[number] },
            "profiles": { "gw-0": { "labels": { "commit": number.to_string() } } },
        });
        send("/v1/rollouts", request.to_string()).0
    };
    assert_eq!(create(0, Some(0)), 409, "its plan is older than the first revision");

    let statuses = std::thread::scope(|scope| {
        let requests = Vec::from_iter((0..documents.len()).map(|number| scope.spawn(move || create(number, None))));
        Vec::from_iter(requests.into_iter().map(|request| request.join().unwrap()))
    });
    assert_eq!(statuses.iter().filter(|status| **status == 409).count(), 5, "{statuses:?}");
    let winner = statuses.iter().position(|status| *status == 201).unwrap();
    assert_eq!(site.stacks("gw-0").len() + site.stacks("gw-1").len(), 3);
    site.ok(&format!("rollout resume commit-{winner} --wave 2"));
    site.ok(&format!("rollout show commit-{winner} --wait"));
    let gateway = site.wait_gateway("gw-0", |gateway| gateway["committed"]["sha256"] == documents[winner]);
    assert_eq!(gateway["labels"], json!({ "commit": winner.to_string() }));
}

#[test]
fn rollback_of_one_layer_also_holds_for_gateways_that_join_later() {
    let mut site = Site::start(1, "");
    let apply = site.commit(&[("fleet", &batch(1)), ("groups/plant", WARN)]);
    site.ok(&apply);
    site.commit(&[("fleet", &batch(2)), ("groups/plant", WARN)]);
    site.ok(&apply);
    site.fails(&format!("rollout close {}", site.rollouts()[0]["id"].as_str().unwrap()), 64, "cannot be closed");
    site.ok(&format!("config rollback --all --wait {WAVES}"));
    site.add(Gateway::builder(), "--group plant", "");
    site.wait_layers("gw-1", &["fleet", "group:plant"]);
    assert_eq!(site.stacks("gw-1"), ["fleet 1, group:plant 1"]);
    site.fails(&format!("{apply} --dry-run"), 1, "fleet layer: changed for 2 gateways");
}

#[test]
fn plan_refuses_a_key_that_needs_a_restart() {
    let site = Site::start(1, "");
    let apply = site.commit(&[("groups/plant", "[mqtt]\nreceive_max = 7\n")]);
    site.fails(&format!("{apply} --dry-run"), 64, "need a restart: mqtt.receive_max = 7");
    site.fails("config set mqtt.receive_max=7 --gateway gw-0 --dry-run", 64, "need a restart");
}

#[test]
fn sites_differ_in_a_number_within_the_signed_limits() {
    let site = Site::start(1, "");
    let with = |allowed: &str| format!("[http]\nmax_batch = \"${{batch}}\"\n[document.variables]\nbatch = {allowed}\n");
    site.ok("gateways set gw-0 --label batch=7");
    let apply = site.commit(&[("fleet", &with("'\\d+'"))]);
    site.fails(&apply, 64, "declare batch = { min = ");
    site.commit(&[("fleet", &with("{ min = 1, max = 10 }"))]);
    site.ok(&apply);
    assert_eq!(site.setting("gw-0", "http.max_batch"), "7 from fleet layer, version 1");
    site.fails("gateways set gw-0 --label batch=11", 0, "does not allow the label batch = \"11\", but only 1 to 10");
}

#[test]
fn pipeline_of_the_example_plans_and_applies() {
    let mut site = Site::start(0, "");
    let token = site.server.join_token(&[]);
    site.gateways.push(Gateway::builder().name("store-7").join(&token).start());
    site.wait_gateway("store-7", |gateway| gateway["health"].is_object());
    site.file("viewer", site.viewer_token());
    let pipeline = |line: &str| {
        let programs = crate::support::binary().parent().unwrap().display();
        let mut command = Command::new("examples/fleet/pipeline.sh");
        command.env("PATH", format!("{programs}:/usr/bin:/bin")).env("COMMIT", "c0ffee");
        let output = command.args(line.split_whitespace()).args(["--config", site.server.config()]).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let plan = format!("plan --token-file {}", site.server.path("work/viewer").display());
    let changes = "3 layers, gateways.toml, alerts.toml, series.toml would change";
    for (line, text) in [(&plan, changes), (&format!("apply {WAVES}"), "c0ffee"), (&plan, "matches")] {
        let (code, said) = pipeline(line);
        assert!(code == 0 && said.contains(text), "{line}: {said}");
    }
    assert!(site.setting("store-7", "alert siren.above").starts_with("-15"));
    assert!(site.rules("store-7").contains("freezer-warm"));
}

#[test]
fn new_gateway_gets_all_pushed_layers_in_one_trial() {
    let mut site = Site::start(1, "");
    site.ok(&site.push_line(WARN, "--all"));
    site.ok(&site.push_line(&batch(1), "--group plant"));
    site.add(Gateway::builder(), "--group plant", "");
    site.wait_layers("gw-1", &["fleet", "group:plant"]);
    assert_eq!(site.stacks("gw-1"), ["fleet 1, group:plant 2"]);
}

#[test]
fn groups_labels_and_names_change_with_the_layers_in_one_trial() {
    let site = Site::start(2, "");
    let north = "[http]\nmax_batch = \"${batch}\"\n[document.variables]\nbatch = { min = 1, max = 10 }\n";
    let commit = |gateways: &str| {
        site.commit(&[
            ("groups/plant", &batch(1)),
            ("groups/north", north),
            ("gateways/gw-0", WARN),
            ("gateways", gateways),
        ])
    };
    let said = site.ok(&commit("[gw-0]\ngroups = ['plant']\n"));
    assert!(!said.contains("gateways.toml:"), "{said}");
    site.fails(&commit("[gw-0]\ngroups = ['north']\n"), 64, "needs the label batch");

    let moved = "[gw-0]\nname = 'North'\ngroups = ['north']\nlabels = { batch = 7 }\n";
    let said = site.fails(&commit(moved), 64, "  + gw-0.labels.batch = \"7\"\n");
    assert!(
        said.contains("group:plant layer: removed for 1 gateway") && said.contains("not in gateways.toml"),
        "{said}"
    );
    let apply = format!("{} --yes", commit(moved));
    site.ok(&apply);
    assert_eq!(site.stacks("North"), ["group:plant 1, gateway 1", "group:north 1, gateway 2"]);
    site.ok(&commit(&moved.replace('7', "8")));
    assert_eq!(site.setting("North", "http.max_batch"), "8 from group:north layer, version 1");
    assert_eq!((site.stacks("gw-1").len(), site.rollouts().len()), (1, 3));

    site.ok("gateways set North --label shift=night");
    site.fails(&format!("{apply} --dry-run"), 1, "  - gw-0.labels.shift = \"night\"  (removed)\n");
}

#[test]
fn gateway_has_the_rules_of_its_layers_and_an_abort_leaves_none() {
    let mut site = Site::start(3, "");
    let commit = |site: &Site, events: u32, series: &str| {
        let rule = format!("[[alert]]\nname = '{series}-high'\nseries = '{series}'\nabove = 8\n");
        let gateways = format!("[gw-0]\ngroups = ['plant']\nlabels = {{ series = '{series}' }}\n");
        site.commit(&[("fleet", &batch(events)), ("alerts", &rule), ("gateways", &gateways)]) + " --yes"
    };
    site.ok(&commit(&site, 1, "old"));
    site.gateways[2].stop();
    site.wait_gateway("gw-2", |gateway| gateway["present"] == false);
    let start_first_wave = |site: &mut Site| {
        let apply = commit(site, 2, "new");
        site.fails(
            &apply.replace(WAVES, "--waves 50%,100% --soak 0s --require-approval --timeout 1s"),
            75,
            "timed out",
        );
        let gateways = site.server.get("/v1/gateways").unwrap()["items"].as_array().unwrap().clone();
        let first = gateways.iter().position(|gateway| gateway["assignment"]["version"] != 1).unwrap();
        site.wait_rules(first, "new-high");
        assert!(site.rules(&format!("gw-{}", 1 - first)).contains("old-high"));
        (first, site.rollouts()[0]["id"].as_str().unwrap().to_owned())
    };

    let (first, id) = start_first_wave(&mut site);
    site.ok(&format!("rollout abort {id}"));
    site.wait_rules(first, "old-high");
    assert_eq!(site.server.get("/v1/gateways/gw-0").unwrap()["labels"]["series"], "old");
    assert!(!site.ok("alerts rules").contains("new-high"));

    // The episode of a staged rule is notified, and a colleague's rule survives the completion and a restart.
    let (first, id) = start_first_wave(&mut site);
    assert_eq!(post(&site.gateways[first].url(), "oven", None, r#"{"new":9}"#), Some(202));
    let is_firing = |alerts: &Value| alerts["items"].to_string().contains("new-high");
    site.server.wait_until("/v1/alerts", is_firing);
    site.ok("alerts set door --series door --equals open");
    site.server.stop();
    site.restart_and_read_topics();
    site.ok(&format!("rollout resume {id} --wave 2"));
    site.wait_rules(1 - first, "new-high");
    site.wait_gateway("gw-0", |gateway| gateway["labels"]["series"] == "new" && gateway["rollout"].is_null());
    let rules = site.ok("alerts rules");
    assert!(rules.contains("door") && rules.contains("new-high") && !rules.contains("old-high"), "{rules}");
    assert!(is_firing(&site.server.get("/v1/alerts").unwrap()));
}

#[test]
fn gateway_that_fails_a_completed_revision_keeps_its_rules() {
    let mut site = Site::start(2, "");
    let rule = |name: &str| format!("[[alert]]\nname = '{name}'\nseries = '{name}'\nabove = 8\n");
    site.ok(&site.commit(&[("fleet", WARN), ("alerts", &rule("old"))]));
    site.gateways[1].stop();
    site.wait_gateway("gw-1", |gateway| gateway["present"] == false);
    let (_socket, broken) = broken_layer();
    let apply = site.commit(&[("fleet", &batch(1)), ("gateways/gw-1", &broken), ("alerts", &rule("new"))]);
    site.fails(&format!("{apply} --yes"), 2, "gw-1 (offline)");
    site.gateways[1].start_again();
    site.wait_gateway("gw-1", |it| it["assignment"]["version"] == 2 && it["assignment"]["outstanding"] == false);
    assert!(site.rules("gw-0").contains("new") && site.rules("gw-1").contains("old"));
    site.ok("alerts set door --series door --equals open");
    site.wait_rules(1, "door");
}

#[test]
#[ignore = "needs mosquitto"]
fn export_has_no_secret_changes_nothing_and_sets_up_a_new_server() {
    let (site, broker) = (Site::start(2, ""), Mosquitto::start());
    let bridge = format!(
        "# was s3cret-old\n[[bridge]]\nname = 'site'\nurl = {:?}\ntopics = ['#']\nuser_name = 'u'\npassword = 's3cret'\n",
        broker.url()
    );
    site.ok(&site.push_line(&batch(5), "--gateway gw-0 --gateway gw-1"));
    site.ok(&site.push_line(&bridge, "--group plant"));
    site.ok(&site.push_line(WARN, "--all"));
    for line in [
        "config set http.max_batch=6 --gateway gw-1 --wait".to_owned(),
        "gateways set gw-0 --name North --label line=2".to_owned(),
        "alerts set warm --series t --above 8 --gateway North".to_owned(),
        "devices series set t --scale 0.1".to_owned(),
        "devices set oven --gateway North --label place=Bonn".to_owned(),
        format!(
            "alerts receivers set chat --url https://127.0.0.1:1/s3cret --secret-file {}",
            site.file("t", "s3cret")
        ),
    ] {
        site.ok(&line);
    }
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let said = site.ok(&format!("config export {path}"));
    site.fails(&format!("config export {path}"), 64, "export to a new directory");
    assert_eq!(Command::new("grep").args(["-r", "s3cret", path]).status().unwrap().code(), Some(1));
    let apply = format!("config apply {path} {WAVES}");
    let rollouts = site.rollouts().len();
    assert_eq!(site.ok(&apply), "the fleet matches the directory\n");
    assert_eq!(site.rollouts().len(), rollouts);

    let mut new = Site::start(0, "");
    new.fails(&apply, 64, "NOTIFY_CHAT_URL");
    let variables = [
        ("GROUP_PLANT_BRIDGE_SITE_PASSWORD", "s3cret"),
        ("NOTIFY_CHAT_URL", "https://127.0.0.1:1/s3cret"),
        ("NOTIFY_CHAT_TOKEN", "s3cret"),
    ];
    assert!(variables.iter().all(|(name, _)| said.contains(name)), "{said}");
    let run = |site: &Site, line: &str| {
        let args = Vec::from_iter(line.split_whitespace().chain(["--config", site.server.config()]));
        let (code, out, error) = run_with_env(crate::support::binary(), &variables, &args);
        assert!(!out.contains("s3cret") && !error.contains("s3cret"), "{out}{error}");
        (code, out + &error)
    };
    assert_eq!(run(&new, &apply).0, 0);
    for id in ["gw-0", "gw-1"] {
        new.add_prepared("");
        new.wait_layers(id, &["fleet", "group:plant", "gateway"]);
    }
    assert_eq!(run(&new, &apply), (0, "the fleet matches the directory\n".to_owned()));
    for gateway in ["North", "gw-1"] {
        for key in ["http.max_batch", "log.level", "bridge site.url", "bridge site.password"] {
            let [before, after] =
                [&site, &new].map(|it| it.setting(gateway, key).split(", version").next().map(String::from));
            assert_eq!(before, after);
        }
        assert_eq!(site.rules(gateway), new.rules(gateway));
    }

    // A viewer sees the keys that change, and nobody signs a secret that only the server knows.
    let plant = dir.path().join("groups/plant.toml");
    fs::write(&plant, fs::read_to_string(&plant).unwrap().replace("\"#\"", "\"a/#\"")).unwrap();
    let (code, said) = run(&new, &format!("{apply} --dry-run --token-file {}", new.file("viewer", new.viewer_token())));
    assert!(code == 1 && said.contains("+ bridge.site.topics = [\"a/#\"]") && !said.contains("password"), "{said}");
    new.fails(&format!("{apply} --yes"), 64, "set GROUP_PLANT_BRIDGE_SITE_PASSWORD");
}

#[test]
#[ignore = "needs mosquitto and pymodbus"]
fn settings_that_stay_restart_no_poll_bridge_or_listener() {
    let (site, broker) = (Site::start(1, ""), Mosquitto::start());
    let device = ModbusDevice::with_quirk("tcp", "none");
    let port = free_port();
    // Two late replies would make the gateway connect to the meter again.
    let sources = format!(
        "[mqtt]\nlisten = '127.0.0.1:{port}'\n[[bridge]]\nname = 'site'\nurl = {:?}\ntopics = ['#']\n{}",
        broker.url(),
        device.table("meter", "timeout = '30s'\nvalues = [{ name = 'p', address = 7 }]")
    );
    site.ok(&site.commit(&[("fleet", &sources), ("groups/plant", WARN)]));
    // A socket that is opened again has another inode.
    let ports =
        [broker.url(), device.url.clone(), format!(":{port}")].map(|url| url.rsplit(':').next().unwrap().to_owned());
    let sockets = || {
        let filter = format!("dport = :{} or dport = :{} or sport = :{}", ports[0], ports[1], ports[2]);
        let listed = Command::new("ss").args(["-Hte", "state", "established", "state", "listening", &filter]).output();
        let text = String::from_utf8(listed.unwrap().stdout).unwrap();
        BTreeSet::from_iter(text.split_whitespace().filter(|word| word.starts_with("ino:")).map(String::from))
    };
    let before = sockets();
    assert_eq!(before.len(), 3);
    site.ok(&format!("{} --yes", site.commit(&[("fleet", WARN), ("groups/plant", &sources)])));
    assert_eq!((site.stacks("gw-0").len(), sockets()), (2, before));
}

#[test]
#[ignore = "needs mosquitto"]
fn new_listener_takes_no_message_before_its_mappings_apply() {
    // The health command keeps the trial open until the device has tried to publish.
    let gate = tempfile::tempdir().unwrap();
    let open = gate.path().join("open");
    let wait = format!("until [ -e {} ]; do sleep 0.1; done", open.display());
    let mut site = Site::start(1, &format!("health_command = ['/bin/sh', '-c', {wait:?}]"));
    let port = free_port();
    let document =
        format!("[mqtt]\nlisten = '127.0.0.1:{port}'\n[[mapping]]\ntopic = 'cellar/leak'\nsubject = 'sensor'\n");
    site.ok(&format!("config push {} --gateway gw-0", site.file("document.toml", document)));
    site.server.wait_for("the listener", PATIENCE, |_| TcpStream::connect(("127.0.0.1", port)).is_ok());
    let line = format!("-p {port} -q 1 -t cellar/leak -m 1");
    let mut device = Running(Command::new("mosquitto_pub").args(line.split(' ')).spawn().unwrap());
    std::thread::sleep(Duration::from_secs(1));
    fs::write(open, "").unwrap();
    assert!(device.0.wait().unwrap().success());
    let page = site.server.wait_until("/v1/devices", |page| page["items"][0].is_object());
    assert_eq!(page["items"][0]["device"], "sensor");
}
