//! Plays a random history of commits, joins, regroupings, outages, failed trials, interrupted commands, restarts and
//! operators who apply at the same time, with real processes. The controller's test of the same name plays 500 without
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::revisions::broken_layer;
use super::{PATIENCE, Site, WAVES, post};
use crate::support::process::run;
use crate::support::random::Random;
use crate::support::{binary, seeds, size};

const GATEWAYS: usize = 3;
const GROUPS: [&str; 2] = ["plant", "north"];

/// One commit. Each layer has its own text, so that a mix of two commits shows.
#[derive(Clone)]
struct Commit {
    /// By their paths in the directory.
    layers: BTreeMap<String, String>,
    groups: [&'static str; GATEWAYS],
    /// The limit of a rule for the group `plant`, or `None` if its file is deleted.
    limit: Option<u64>,
}

struct History {
    site: Site,
    random: Random,
    broken: String,
    commits: Vec<Commit>,
    offline: BTreeSet<usize>,
}

impl Commit {
    fn stack(&self, number: usize, group: &str) -> Vec<toml::Table> {
        let paths = ["fleet".to_owned(), format!("groups/{group}"), format!("gateways/gw-{number}")];
        paths.iter().filter_map(|path| Some(self.layers.get(path)?.parse().unwrap())).collect()
    }
}

impl History {
    fn pick(&mut self, count: usize) -> usize {
        self.random.below(count as u64) as usize
    }

    fn last(&self) -> &Commit {
        self.commits.last().unwrap()
    }

    fn step(&mut self) {
        let number = self.pick(self.site.gateways.len());
        match self.pick(10) {
            0 if self.site.gateways.len() < GATEWAYS && self.has_listed_all() => self.join(),
            1 | 2 => self.switch(number),
            3 => self.restart(),
            4 | 5 => self.apply_two_at_once(),
            _ => {
                self.change_files();
                self.apply();
            }
        }
    }

    fn has_listed_all(&self) -> bool {
        self.site.server.get("/v1/gateways").unwrap()["items"].as_array().unwrap().len() == GATEWAYS
    }

    fn join(&mut self) {
        self.site.add_prepared("");
        let number = self.site.gateways.len() - 1;
        self.send_reading(number);
    }

    fn send_reading(&mut self, number: usize) {
        assert_eq!(post(&self.site.gateways[number].url(), "oven", None, r#"{"t":1}"#), Some(202));
        let path = format!("/v1/series?gateway=gw-{number}&device=oven");
        self.site.server.wait_until(&path, |chart| chart["series"][0].is_object());
    }

    fn switch(&mut self, number: usize) {
        let returns = self.offline.remove(&number);
        if returns {
            self.site.gateways[number].start_again();
        } else {
            self.offline.insert(number);
            // After a restart of the server, the gateway must have connected again, or its goodbye is lost.
            self.site.ok(&format!("gateways logs gw-{number} --from 1s"));
            self.site.gateways[number].stop();
        }
        self.site.wait_gateway(&format!("gw-{number}"), |gateway| gateway["present"] == returns);
    }

    fn restart(&mut self) {
        self.site.server.kill9();
        self.site.restart_and_read_topics();
        self.site.server.wait_until("/v1/gateways", |page| page["items"].is_array());
    }

    fn change_files(&mut self) {
        let mut commit = self.last().clone();
        commit.layers.retain(|_, text| *text != self.broken);
        let text = format!("[http]\nmax_batch = {}\n", self.commits.len() + 1);
        for _ in 0..=self.pick(3) {
            let number = self.pick(GATEWAYS);
            let group = GROUPS[self.pick(2)];
            let path = [format!("groups/{group}"), format!("gateways/gw-{number}")][self.pick(2)].clone();
            match self.pick(13) {
                0..2 => commit.layers.extend([("fleet".to_owned(), text.clone())]),
                2..6 => commit.layers.extend([(path, text.clone())]),
                6 => commit.layers.retain(|other, _| *other != path),
                7 => commit.layers.extend([(format!("gateways/gw-{number}"), self.broken.clone())]),
                8 | 9 => commit.groups[number] = group,
                10 => commit.limit = None,
                _ => commit.limit = Some(10 + self.random.below(10)),
            }
        }
        self.commits.push(commit);
    }

    /// Writes `commit` into the directory `name`, and returns the command line that applies it.
    fn check_out(&self, commit: &Commit, name: &str) -> String {
        let rule = |limit| format!("[[alert]]\nname = 'hot'\ngroup = 'plant'\nseries = 't'\nabove = {limit}\n");
        let entry = |(number, group)| format!("[gw-{number}]\ngroups = ['{group}']\n");
        let mut files = commit.layers.clone();
        files.insert("gateways".to_owned(), commit.groups.iter().enumerate().map(entry).collect());
        files.extend(commit.limit.map(|limit| ("alerts".to_owned(), rule(limit))));
        println!("{name}: {files:?}, offline: {:?}", self.offline);
        let files = Vec::from_iter(files.iter().map(|(path, text)| (path.as_str(), text.as_str())));
        self.site.commit_to(name, &files) + " --yes --force"
    }

    /// Two operators change the fleet's layer of the same commit, and something else each.
    fn apply_two_at_once(&mut self) {
        let base = self.last().clone();
        let commits = ["anna", "ben"].map(|name| {
            self.commits.push(base.clone());
            self.change_files();
            let text = format!("[http]\nmax_batch = {}\n", self.commits.len());
            self.commits.last_mut().unwrap().layers.insert("fleet".to_owned(), text);
            (self.last().clone(), self.check_out(self.last(), name))
        });
        let config = self.site.server.config();
        let apply = |line: &str| {
            let args = Vec::from_iter(line.split_whitespace().chain(["--config", config]));
            let (code, out, error) = run(binary(), &args);
            println!("{line}\n{error}{out}exit code {code}\n");
            assert!([0, 1, 2, 75].contains(&code));
            (code, error)
        };
        let [first, second] = self.while_devices_send(|| {
            thread::scope(|scope| {
                commits.each_ref().map(|(_, line)| scope.spawn(|| apply(line))).map(|it| it.join().unwrap())
            })
        });
        // One command may have planned after the other had finished. The newer rollout then counts.
        let rollouts = self.site.rollouts();
        let Some(newest) = rollouts.iter().find(|rollout| rollout["stage"].is_string()) else { return };
        for ((commit, _), (code, said)) in commits.iter().zip([first, second]) {
            if code == 0 && said.contains(rollouts[0]["id"].as_str().unwrap()) {
                self.assert_all_run(commit);
            }
            if code == 75 {
                let is_its_own = |sha256: &Value| self.text_of(sha256) == commit.stack(0, "none")[0];
                let rollout = self.site.server.get(&format!("/v1/rollouts/{}", newest["id"].as_str().unwrap()));
                assert!(!is_its_own(&rollout.unwrap()["revision"]["fleet"]), "a refused commit is rolled out");
            }
        }
    }

    /// Applies the last commit, checks what its exit code promises, and returns that.
    fn apply(&mut self) -> i32 {
        let commit = self.last().clone();
        let line = self.check_out(&commit, "git");
        let was_idle = self.site.rollouts().iter().all(|rollout| rollout["stage"] != "running");
        let before = self.stored_state();
        let mut said = String::new();
        if self.pick(4) == 0 {
            said = self.site.run(&line.replace(WAVES, "--waves 1%,100% --soak 1s --timeout 1ms")).1;
            if self.pick(2) == 0 {
                self.restart();
            }
        }
        let (code, output) = self.while_devices_send(|| self.site.run(&line));
        said += &output;
        println!("{said}exit code {code}\n");
        let after = self.stored_state();
        assert!([0, 1, 2, 75].contains(&code));
        if code == 0 {
            self.assert_all_run(&commit);
            assert_eq!(self.site.ok(&format!("{line} --dry-run")), "the fleet matches the directory\n");
        }
        if code == 1 && was_idle && said.contains("layer: ") {
            assert_eq!(before, after, "an aborted revision has left something behind");
        }
        let has_ended_watch = (0..self.site.gateways.len()).any(|number| {
            let is_wider = after["limit"].is_null() || after["limit"].as_f64() > before["limit"].as_f64();
            let is_weaker = after["groups"][number][0] != "plant" || is_wider;
            before["groups"][number][0] == "plant" && before["limit"].is_number() && is_weaker
        });
        assert!(!was_idle || !has_ended_watch || said.contains("needs confirmation"), "a watch has ended silently");
        code
    }

    /// A gateway that has had events waits for another one in each trial.
    fn while_devices_send<T>(&self, work: impl FnOnce() -> T) -> T {
        let online = (0..self.site.gateways.len()).filter(|number| !self.offline.contains(number));
        let urls = Vec::from_iter(online.map(|number| self.site.gateways[number].url()));
        let (_running, ended) = mpsc::channel::<()>();
        thread::spawn(move || {
            while ended.recv_timeout(Duration::from_millis(200)) == Err(RecvTimeoutError::Timeout) {
                for url in &urls {
                    post(url, "oven", None, r#"{"t":1}"#);
                }
            }
        });
        work()
    }

    fn stored_state(&self) -> Value {
        let gateways = self.site.server.get("/v1/gateways").unwrap();
        let groups = Vec::from_iter(gateways["items"].as_array().unwrap().iter().map(|gateway| &gateway["groups"]));
        json!({ "groups": groups, "limit": self.site.server.get("/v1/descriptions").unwrap()["rules"][0]["above"] })
    }

    fn assert_all_run(&self, commit: &Commit) {
        let groups = commit.groups.map(|group| [group]);
        let stored = self.stored_state();
        assert_eq!((&stored["groups"], stored["limit"].as_f64()), (&json!(groups), commit.limit.map(|it| it as f64)));
        for number in 0..self.site.gateways.len() {
            let gateway = self.site.server.get(&format!("/v1/gateways/gw-{number}")).unwrap();
            let group = commit.groups[number];
            assert_eq!(self.settings_of(&gateway["committed"]), commit.stack(number, group), "gw-{number}");
            if !self.offline.contains(&number) {
                let rules: Value = self.site.rules(&format!("gw-{number}")).parse().unwrap_or_default();
                assert_eq!(
                    rules["rules"][0]["above"].as_f64(),
                    commit.limit.filter(|_| group == "plant").map(|it| it as f64)
                );
            }
        }
    }

    fn assert_no_gateway_got_a_mix(&self) {
        for number in 0..self.site.gateways.len() {
            let log = self.site.server.get(&format!("/v1/rollout-log?gateway=gw-{number}")).unwrap();
            for change in log["assignments"].as_array().unwrap() {
                let stack = self.settings_of(&change["document"]);
                let is_of = |commit: &Commit| commit.stack(number, commit.groups[number]) == stack;
                assert!(stack.is_empty() || self.commits.iter().any(is_of), "gw-{number} got {stack:?}");
            }
        }
    }

    fn settings_of(&self, stack: &Value) -> Vec<toml::Table> {
        stack["layers"].as_array().into_iter().flatten().map(|layer| self.text_of(&layer["sha256"])).collect()
    }

    fn text_of(&self, sha256: &Value) -> toml::Table {
        let path = format!("/v1/documents/{}/text", sha256.as_str().unwrap());
        let mut settings: toml::Table = self.site.server.get(&path).unwrap()["text"].as_str().unwrap().parse().unwrap();
        settings.remove("document");
        settings
    }
}

#[test]
fn gateways_run_one_commit_and_exit_codes_tell_the_truth() {
    let (_socket, broken) = broken_layer();
    let layers = BTreeMap::from([("fleet".to_owned(), "[http]\nmax_batch = 1\n".to_owned())]);
    let commits = vec![Commit { layers, groups: ["plant"; GATEWAYS], limit: Some(15) }];
    let random = Random::seeded(seeds(1).start);
    let mut history =
        History { site: Site::start(GATEWAYS - 1, ""), random, broken, commits, offline: BTreeSet::new() };
    (0..GATEWAYS - 1).for_each(|number| history.send_reading(number));
    assert_eq!(history.apply(), 0);
    for step in 0..size(20, 300) {
        history.step();
        if step % 10 == 9 {
            history.assert_no_gateway_got_a_mix();
        }
    }

    for number in history.offline.clone() {
        history.switch(number);
    }
    let mut repaired = history.last().clone();
    repaired.layers.retain(|_, text| *text != history.broken);
    history.commits.push(repaired);
    let begun = Instant::now();
    while history.apply() != 0 {
        assert!(begun.elapsed() < PATIENCE, "the fleet does not reach the last commit");
    }
    history.assert_no_gateway_got_a_mix();
}
