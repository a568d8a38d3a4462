//! Takes the steps in the world, and notes what they did in the truth.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};
use tidegate_common::event::Timestamp;

use super::oracle::{self, Verdict, require};
use super::schedule::{Artifact, GatewayStep, ServerStep, Step, WrongClock};
use super::truth::{
    DAY_MS, Device, HOUR_MS, MINUTE_MS, Reading, Rollout, Truth, WINDOW_MS, max_batch_of, name_of, version_of,
};
use super::world::{BACKUP_INTERVAL, MODEL, Machine, RELEASE_VARIABLE, World, copy_dir};
use crate::support::binary;
use crate::support::process::program;

/// The time that is skipped between two checks. It is well below the timeouts of trials.
const TICK: Duration = Duration::from_secs(15);
/// Replaces [`TICK`] while a release is on trial. The release is proven only 15 s before its trial ends, and a skip over
/// both moments lets the supervisor judge first.
const TRIAL_TICK: Duration = Duration::from_secs(5);
/// Tidegate must be right within this much of its own time. A dead link may take ten minutes to show, and the end of a
/// flapping alert is held back for fifteen.
const SETTLE_MS_MAX: i64 = HOUR_MS / 2;
/// After this time, all windows have ended, and no rollout waits for a gateway that is away.
const PAUSE: Duration = Duration::from_secs(30 * 60);
/// A gateway whose clock looks right waits for the true time only if its backlog is five minutes old.
const OUTAGE: Duration = Duration::from_secs(6 * 60);

const RULES: &str = r#"
[[alert]]
name = "warm"
device = "freezer"
series = "value"
above = 0

[[alert]]
name = "gateway-offline"
for = "20s"

[[alert]]
name = "unhealthy"
for = "20s"

[[alert]]
name = "audit-gap"
for = "20s"
"#;

/// Readings come with the steps and not by a timer, so a learned pace would depend on the machine's speed.
const SERIES: &str = "[[series]]\nseries = \"value\"\nsilent_after = \"25h\"\n";

/// Documents that pass the cloud's checks, but with which a gateway cannot work.
const BAD_DOCUMENTS: [&str; 2] =
    ["[uplink]\npulsar = [\"pulsar://127.0.0.1:1\"]\n", "[[lane]]\nname = \"misspelled\"\n"];

/// Shell commands that make a release crash, or keep it from delivering.
const BAD_RELEASES: [&str; 2] = ["exit 3", "export TIDEGATE_UPLINK_TENANT=elsewhere"];

pub struct Scenario {
    pub world: World,
    pub truth: Truth,
    /// The number of steps so far. It names the rollouts, and chooses between the bad documents and releases.
    steps: usize,
}

impl Scenario {
    /// Starts a fleet whose gateways have joined, and have its alert rules.
    pub fn start() -> Self {
        let world = World::start();
        let mut scenario = Self { truth: Truth::new(world.now_ms()), world, steps: 0 };
        scenario.wait_until(|world, _| world.get::<Value>("/v1/join-tokens").map(drop));

        let world = &mut scenario.world;
        let rules = format!("{RULES}\n[[notify]]\nname = \"phone\"\nurl = {:?}\n", world.receiver.url);
        let fleet = tempfile::tempdir().unwrap();
        fs::write(fleet.path().join("alerts.toml"), rules).unwrap();
        fs::write(fleet.path().join("series.toml"), SERIES).unwrap();
        world.command(&format!("config apply {} --yes", fleet.path().display()));
        let token = world.command("gateways token create");
        for index in scenario.truth.plant.members() {
            let machine = world.add_machine(index);
            fs::write(machine.disk.data_dir().join("join-token"), token.trim()).unwrap();
            machine.boot();
        }
        scenario.wait_until(|world, _| {
            let gateways: Value = world.get("/v1/gateways")?;
            let has_rules = |view: &&Value| view["parts"]["rules"] == "current";
            let ready = gateways["items"].as_array().unwrap().iter().filter(has_rules).count();
            require(ready == world.machines.len(), || format!("a gateway lacks the rules: {gateways}"))
        });
        scenario
    }

    pub fn day(&self) -> i64 {
        (self.world.now_ms() - self.truth.start_ms) / DAY_MS
    }

    /// Takes `step` while readings are in flight, and waits until the oracle is satisfied.
    pub fn take(&mut self, step: Step) {
        self.steps += 1;
        self.post_everywhere();
        let begun_ms = self.world.now_ms();
        match step {
            Step::Wait(time) => self.skip_when_idle(time),
            Step::Server(step) => self.act_on_server(step),
            Step::Gateway(machine, step) => self.act_on_gateway(machine, step),
        }
        self.truth.apply(step, &(begun_ms..self.world.now_ms()));
        self.post_everywhere();
        if matches!(step, Step::Gateway(_, GatewayStep::BootOffline(_))) {
            self.skip_when_idle(OUTAGE);
        }
        self.settle();
    }

    fn act_on_server(&mut self, step: ServerStep) {
        let world = &mut self.world;
        match step {
            ServerStep::Kill => {
                world.server.kill9();
                world.server.process.restart();
            }
            ServerStep::SwitchOff => world.server.kill9(),
            ServerStep::SwitchOn => world.boot_server(),
            ServerStep::FillDisk => world.server_disk.fill(),
            ServerStep::FreeDisk => world.server_disk.free(),
            ServerStep::Rotate("root") => {
                let spare = world.file("spare.key", world.server.spare_root_key());
                // Opening the old key gives the new one its passphrase.
                let old = world.server.path("offline-keys/root-1.key");
                world.command(&format!("keys rotate root --yes --key {spare} --key {}", old.display()));
                self.wait_for_trust_bundle();
            }
            ServerStep::Rotate(key) => {
                world.command(&format!("keys rotate {key} --yes"));
                self.wait_for_trust_bundle();
            }
            ServerStep::Push => {
                let document = format!("[http]\nmax_batch = {}\n", max_batch_of(self.truth.plant.documents + 1));
                let file = world.file("document.toml", &document);
                self.roll_out(&format!("config push {file} --yes"), None);
            }
            ServerStep::RestoreDuring(artifact) => self.restore_server_during(artifact),
            ServerStep::Upgrade => {
                let version = self.publish_release("");
                self.roll_out(&format!("release rollout {version}"), None);
            }
        }
    }

    fn act_on_gateway(&mut self, index: usize, step: GatewayStep) {
        let machine = &mut self.world.machines[index];
        match step {
            // The next readings have the new temperature.
            GatewayStep::WarmFreezer | GatewayStep::CoolFreezer => {}
            GatewayStep::CutLink => machine.link.close(),
            GatewayStep::SilenceLink => machine.link.silence(true),
            GatewayStep::RepairLink => {
                machine.link.silence(false);
                machine.link.open();
            }
            GatewayStep::Kill => {
                machine.kill();
                machine.start();
            }
            GatewayStep::Boot(clock) => {
                self.reboot(index, clock);
                // A known gap: a time that looks right is sent at once, and stays.
                if matches!(clock, WrongClock::Stale | WrongClock::Ahead) {
                    self.wait_until(|world, _| oracle::shows_wrong_clock(world, index));
                }
            }
            GatewayStep::BootOffline(clock) => {
                machine.link.close();
                self.reboot(index, clock);
            }
            GatewayStep::SynchronizeClock => {
                machine.time.synchronize();
                // The next readings must be later than the corrected ones, whatever error those have.
                self.skip_when_idle(TICK);
            }
            GatewayStep::SwitchOn if self.truth.plant.gateways[index].has_wrong_clock() => {
                self.reboot(index, WrongClock::Unset);
            }
            GatewayStep::SwitchOff => machine.kill(),
            GatewayStep::SwitchOn => machine.boot(),
            GatewayStep::FillDisk => machine.disk.fill(),
            GatewayStep::FreeDisk => machine.disk.free(),
            GatewayStep::PushBadDocument => {
                // The oracle sees by this limit whether the document runs.
                let document = format!("[http]\nmax_batch = 7\n{}", BAD_DOCUMENTS[self.steps % BAD_DOCUMENTS.len()]);
                let file = self.world.file("document.toml", &document);
                self.roll_out(&format!("config push {file} --yes"), Some(index));
            }
            GatewayStep::RollOutBadRelease => {
                let version = self.publish_release(BAD_RELEASES[self.steps % BAD_RELEASES.len()]);
                self.roll_out(&format!("release rollout {version}"), Some(index));
            }
            GatewayStep::Clone => self.clone_gateway(index),
            GatewayStep::Remove => {
                self.pause();
                self.world.machines[index].kill();
                self.world.command(&format!("gateways remove {} --yes", name_of(index)));
            }
            GatewayStep::MissRestore => self.restore_server_without(index),
        }
    }

    /// Waits until each healthy gateway has reported the new trust bundle, because the next step may skip years.
    fn wait_for_trust_bundle(&mut self) {
        for machine in self.delivering() {
            if !self.truth.plant.gateways[machine].has_wrong_clock() {
                self.wait_until(|world, _| oracle::shows_trust_bundle(world, machine));
            }
        }
    }

    /// Publishes a script that runs the shell commands `before`, and then the gateway. Returns its version.
    fn publish_release(&self, before: &str) -> String {
        let version = version_of(self.truth.plant.releases + 1);
        let script = format!(
            "#!/bin/sh\n[ \"$1\" = --version ] && echo tidegate {version} && exit\n\
             export {RELEASE_VARIABLE}={version}\n{before}\nexec {} \"$@\"\n",
            program(binary()).display()
        );
        let file = self.world.file("release", &script);
        self.world.command(&format!("release publish {version} {}={file}", tidegate_fleet::release::processor()));
        version
    }

    /// Starts a rollout. A good change goes to the whole fleet, and a bad one to its `victim`.
    fn roll_out(&mut self, command: &str, victim: Option<usize>) {
        let plant = &self.truth.plant;
        if victim.is_none() && plant.members().any(|index| !plant.delivers(index)) {
            self.pause();
        }
        self.start_rollout(command, victim);
    }

    fn start_rollout(&mut self, command: &str, victim: Option<usize>) {
        let target = victim.map_or_else(|| "--all".to_owned(), |index| format!("--gateway {}", name_of(index)));
        let id = format!("step-{}", self.steps);
        self.world.command(&format!("{command} {target} --id {id} --waves 100% --soak 0s"));
        self.truth.last_rollout = Some(Rollout { id, is_good: victim.is_none() });
    }

    fn reboot(&mut self, index: usize, clock: WrongClock) {
        self.world.machines[index].kill();
        let cut_ms = self.world.now_ms();
        self.skip_when_idle(if clock == WrongClock::Stale { OUTAGE } else { TICK });
        self.world.machines[index].boot_at(match clock {
            WrongClock::Unset => 0,
            WrongClock::Stale => cut_ms,
            WrongClock::Behind => cut_ms - 40 * DAY_MS,
            WrongClock::Ahead => cut_ms + 400 * DAY_MS,
        });
    }

    /// The copy has a backlog, which both machines deliver.
    fn clone_gateway(&mut self, original: usize) {
        // Each copy would sum up the readings of an open window.
        self.pause();
        self.world.machines[original].link.close();
        self.post(original, original, Device::Freezer);
        self.world.machines[original].kill();
        let card = self.world.machines[original].disk.data_dir();
        let clone = self.world.machines.len();
        copy_dir(&card, &self.world.add_machine(original).disk.data_dir());
        self.world.machines[original].link.open();

        let first_reading = self.truth.readings.len() - 1;
        for machine in [original, clone] {
            self.world.machines[machine].boot();
            self.post(machine, original, Device::Freezer);
        }
        self.wait_until(|world, truth| {
            oracle::has_stored(world, first_reading..truth.readings.len())?;
            oracle::shows_clone(world, original)
        });

        let hardware = &self.world.machines[clone].hardware;
        let name = name_of(clone);
        self.world.command(&format!("gateways approve {} --machine {hardware} --as {name}", name_of(original)));
        self.wait_until(|world, _| {
            let status = world.machines[clone].status().unwrap_or_default();
            require(status["gateway"] == name, || format!("the clone does not take its name: {status}"))
        });
    }

    fn restore_server_without(&mut self, away: usize) {
        // The lost events are then only those below, and no summary is among them.
        self.pause();
        self.keep_next_backup();

        let first_reading = self.truth.readings.len();
        for machine in self.delivering() {
            self.post(machine, machine, Device::Freezer);
        }
        self.wait_until(|world, truth| oracle::has_stored(world, first_reading..truth.readings.len()));
        self.world.machines[away].link.close();
        for reading in &mut self.truth.readings[first_reading..] {
            reading.is_forgotten = reading.machine == away;
        }
        self.restore_kept_backup();
    }

    fn restore_server_during(&mut self, artifact: Artifact) {
        let command = match artifact {
            Artifact::Release => format!("release rollout {}", self.publish_release("")),
            Artifact::Model => {
                let version = (self.truth.plant.models + 1).to_string();
                self.world.command(&format!("model publish {MODEL} {}", self.world.file("limits.json", &version)));
                format!("model rollout {MODEL} {version}")
            }
        };
        self.pause();
        // One gateway holds the rollout up until the backup is made. The others finish first, because the skip
        // to that backup is longer than a trial.
        let delivering = self.delivering();
        let slow = delivering[self.steps % delivering.len()];
        self.world.machines[slow].link.silence(true);
        self.start_rollout(&command, None);
        self.wait_until(|world, truth| oracle::has_successes(world, truth, delivering.len() - 1));
        self.keep_next_backup();
        self.world.machines[slow].link.silence(false);
        self.wait_until(oracle::check_rollout);
        self.restore_kept_backup();
    }

    fn delivering(&self) -> Vec<usize> {
        self.truth.plant.members().filter(|machine| self.truth.plant.delivers(*machine)).collect()
    }

    /// Waits for a backup of all that has happened so far, and sets a copy aside.
    fn keep_next_backup(&mut self) {
        let now_ms = self.world.now_ms();
        self.skip_when_idle(BACKUP_INTERVAL);
        self.wait_until(|world, _| {
            let backup = world.get::<Value>("/v1/status")?["backup"].take();
            require(backup["complete_ms"].as_i64() > Some(now_ms), || format!("the backup is old: {backup}"))
        });
        let [backup, old_backup] = ["backup", "old-backup"].map(|name| self.world.path(name));
        self.world.server.kill9();
        copy_dir(&backup, &old_backup);
        self.world.server.process.restart();
    }

    fn restore_kept_backup(&mut self) {
        let [backup, old_backup] = ["backup", "old-backup"].map(|name| self.world.path(name));
        self.world.server.kill9();
        fs::remove_dir_all(&backup).unwrap();
        fs::rename(old_backup, backup).unwrap();
        self.world.restore_server();
        self.world.boot_server();
    }

    fn post_everywhere(&mut self) {
        for machine in 0..self.truth.plant.gateways.len() {
            if self.truth.plant.gateways[machine].is_on {
                self.post(machine, machine, Device::Freezer);
                self.post(machine, machine, Device::Pump);
            }
        }
    }

    /// Sends a reading to `machine`, which has the name of `gateway`.
    fn post(&mut self, machine: usize, gateway: usize, device: Device) {
        let state = self.truth.plant.gateways[gateway];
        let id = self.truth.readings.len();
        let magnitude = 1 + id as i64 * 37 % 101;
        let value = if device == Device::Pump || state.is_freezer_warm { magnitude } else { -magnitude };
        let has_own_time = !state.has_wrong_clock();
        // The window and the day of a corrected time must be certain.
        while !has_own_time && !(MINUTE_MS / 6..WINDOW_MS - MINUTE_MS / 2).contains(&(self.world.now_ms() % WINDOW_MS))
        {
            self.skip_when_idle(TICK);
        }
        // No two readings have the same time, so their order in a chart is certain.
        let time_ms = self.world.now_ms().max(self.truth.readings.last().map_or(0, |last| last.time_ms + 1));
        let notifications_before = self.world.receiver.bodies().len();
        let mut event = json!({
            "specversion": "1.0", "id": id.to_string(), "source": "/plant", "type": "reading", "subject": device.name(),
            "data": { "value": value },
        });
        if has_own_time {
            event["time"] = json!(Timestamp::from_unix_ms(time_ms));
        }
        let is_acknowledged = self.world.machines[machine].send(&event);
        assert!(is_acknowledged || state.is_disk_full, "{} refuses a reading, although it has room", name_of(machine));
        let list = if is_acknowledged { &mut self.truth.readings } else { &mut self.truth.refused };
        list.push(Reading {
            machine,
            gateway,
            device,
            value,
            time_ms,
            has_own_time,
            acknowledged_ms: self.world.now_ms(),
            notifications_before,
            is_settled: false,
            is_forgotten: false,
        });
    }

    fn pause(&mut self) {
        self.skip_when_idle(PAUSE);
        self.settle();
    }

    fn skip_when_idle(&mut self, time: Duration) {
        let begun_ms = self.world.now_ms();
        loop {
            if self.world.wait_until_idle() {
                // A release on trial gives no sign of life during a skip, so after a long one it would count as hung.
                if !self.is_trying_release() {
                    return self.world.skip(time);
                }
                self.world.skip(TRIAL_TICK);
            }
            assert!(self.world.now_ms() - begun_ms < SETTLE_MS_MAX, "a process never rests, or a trial never ends");
        }
    }

    fn is_trying_release(&self) -> bool {
        self.world.machines.iter().any(Machine::is_trying_release)
    }

    fn settle(&mut self) {
        let begun_ms = self.world.now_ms();
        self.wait_until(|world, truth| oracle::judge(world, truth, begun_ms));
        self.truth.settle(begun_ms);
    }

    /// Lets time pass until `check` succeeds. Panics with its last error if that takes too long.
    fn wait_until(&mut self, check: impl Fn(&World, &Truth) -> Verdict) {
        let begun_ms = self.world.now_ms();
        loop {
            let is_idle = self.world.wait_until_idle();
            let Err(error) = check(&self.world, &self.truth) else { return };
            let waited_ms = self.world.now_ms() - begun_ms;
            assert!(waited_ms < SETTLE_MS_MAX, "after {} minutes: {error}", waited_ms / 60_000);
            if is_idle {
                self.world.skip(if self.is_trying_release() { TRIAL_TICK } else { TICK });
            }
        }
    }
}
