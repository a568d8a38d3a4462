//! Destroys one of two Pulsar clusters, which have TLS from a private CA and tokens.

use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;

use super::{BackedUpSite, SetGuard, Site, post_next};
use crate::support::files::read_values;
use crate::support::gateway::Gateway;
use crate::support::random::Random;
use crate::support::server::{SecuredPulsar, Server};
use crate::support::size;

const TENANT: &str = "plant";
const NAMES: [&str; 2] = ["east", "west"];
const EAST: usize = 0;
const WEST: usize = 1;

/// Follows the header `[downlink]` of a gateway's local configuration.
const QUICK_FAILOVER: &str = "[uplink]\nretry_max = \"1s\"\nfail_over_after = \"8s\"\nfail_back_after = \"3s\"\n";

/// The first number that the rollout log gives out in term 1.
const TERM_1: u64 = 1_000_000_000;

struct Regions {
    plant: BackedUpSite,
    clusters: [SecuredPulsar; 2],
    /// The gateways that were revoked. They keep running, and keep their tokens.
    revoked: Vec<Gateway>,
    /// The payloads of the events that those have accepted since.
    refused: BTreeSet<u64>,
}

impl Regions {
    fn start(gateways: usize) -> Self {
        let clusters = SecuredPulsar::pair(NAMES);
        let elsewhere = tempfile::tempdir().unwrap();
        let backup = elsewhere.path().join("backup");
        fs::create_dir(&backup).unwrap();
        let keys = [("backup.dir", &*format!("{backup:?}")), ("backup.interval", "'20s'")];
        let server = Server::on_clusters(&clusters, TENANT, &keys);
        let mut site = Site { gateways: Vec::new(), server };
        for index in 0..gateways {
            site.add(Gateway::builder().hardware(&format!("board-{index}")), "--group plant", QUICK_FAILOVER);
        }
        let plant = BackedUpSite { site, acknowledged: BTreeSet::new(), elsewhere };
        Self { plant, clusters, revoked: Vec::new(), refused: BTreeSet::new() }
    }

    /// Lets a gateway join and revokes it. Returns all that `revoke` printed.
    fn revoke_new(&mut self, name: &str) -> String {
        let site = &mut self.plant.site;
        let builder = Gateway::builder().name(name).hardware(name).join(&site.server.join_token(&[]));
        self.revoked.push(builder.sections(QUICK_FAILOVER).start());
        site.wait_returned(name);
        site.fails(&format!("gateways revoke {name}"), 0, "revoked")
    }

    /// Waits until the cloud stores from the cluster `current`, and says that `control` has the control plane.
    fn wait_placed(&mut self, current: usize, control: usize) -> Value {
        self.plant.site.server.wait_until("/v1/status", |status| {
            let clusters = &status["clusters"];
            let is_placed = clusters["current"] == NAMES[current] && clusters["control"] == NAMES[control];
            is_placed && status["ready"] == true && status["control"]["reading"] == false
        })
    }

    fn promote(&mut self, cluster: usize) -> String {
        let said = self.plant.site.ok(&format!("broker promote {}", NAMES[cluster]));
        self.wait_placed(cluster, cluster);
        self.plant.site.server.wait_until("/v1/status", |status| status["control"]["is_leader"] == true);
        said
    }

    /// Waits until every gateway delivers to `cluster`, and all that they have accepted is stored once.
    fn wait_delivered_through(&mut self, cluster: usize) {
        for index in 0..self.plant.site.gateways.len() {
            let is_there = |status: &Value| status["lanes"][0]["link"]["cluster"] == NAMES[cluster];
            self.plant.site.gateways[index].wait_status("to change its cluster", is_there);
            self.plant.post(index, 5);
        }
        self.plant.wait_complete();
    }

    fn assert_revoked_stay_out(&mut self, clusters: &[usize]) {
        for gateway in &self.revoked {
            self.plant.site.wait_gateway(&gateway.name, |view| view["standing"] == "revoked");
            for cluster in clusters {
                let broker = &self.clusters[*cluster].broker;
                let read = || broker.admin("GET", &format!("namespaces/{TENANT}/telemetry"), "");
                // A new cluster gets the permissions of the other gateways.
                self.plant.site.server.wait_until("/healthz", |_| read().contains("gw.gw-0."));
                let policies = read();
                assert!(!policies.contains(&format!("gw.{}.", gateway.name)), "{policies}");
            }
        }
        let stored = read_values(&self.plant.site.server.events("telemetry")).unwrap();
        let is_refused = |line: &&Value| {
            // The probes of replication come from no gateway.
            line["gateway"].is_null()
                || line["data"]["event"].as_u64().is_some_and(|event| self.refused.contains(&event))
        };
        assert_eq!(stored.iter().find(is_refused), None);
    }

    /// Runs `work` while all gateways get events.
    fn under_load(&mut self, work: impl FnOnce(&mut Self)) {
        let urls: Vec<String> = self.plant.site.gateways.iter().map(|gateway| gateway.url()).collect();
        let is_done = AtomicBool::new(false);
        let acknowledged: Vec<u64> = std::thread::scope(|scope| {
            let sender = scope.spawn(|| {
                let urls = urls.iter().cycle().take_while(|_| !is_done.load(Ordering::Relaxed));
                let paced = urls.inspect(|_| std::thread::sleep(Duration::from_millis(100)));
                paced.filter_map(|url| post_next(url)).collect()
            });
            let guard = SetGuard(&is_done);
            work(self);
            drop(guard);
            sender.join().unwrap()
        });
        self.plant.acknowledged.extend(acknowledged);
    }

    /// Gives the entries of one partition far higher IDs than a new cluster has, as a year of operation does.
    fn age(&self, cluster: usize) {
        let broker = &self.clusters[cluster].broker;
        let partition = format!("{TENANT}/telemetry/telemetry-partition-0");
        for _ in 0..25 {
            broker.unload(&partition);
            broker.admin("GET", &format!("persistent/{partition}/stats"), "");
        }
    }

    /// Waits until `doctor` finds replication and standby in order.
    fn wait_doctor(&self) {
        let lines = ["went from east to west", "went from west to east", "is complete"];
        let mut said = String::new();
        // A replicator needs up to a minute to reconnect, and each run gives it a few seconds.
        for _ in 0..15 {
            said = self.plant.site.run("doctor").1.split_whitespace().collect::<Vec<_>>().join(" ");
            if lines.iter().all(|line| said.contains(line)) {
                return;
            }
        }
        panic!("{said}");
    }
}

#[test]
#[ignore = "needs Pulsar"]
fn storing_and_control_plane_move_to_the_surviving_cluster() {
    let mut regions = Regions::start(1);
    regions.wait_doctor();
    let said = regions.revoke_new("thief");
    assert!(said.contains("east") && said.contains("west") && !said.contains("warning"), "{said}");
    regions.refused.insert(post_next(&regions.revoked[0].url()).unwrap());
    regions.wait_delivered_through(EAST);
    regions.under_load(|regions| {
        regions.clusters[EAST].destroy();
        regions.wait_placed(WEST, EAST);
    });
    regions.wait_delivered_through(WEST);

    regions.promote(WEST);
    let site = &mut regions.plant.site;
    site.ok(&site.push_line("[http]\nmax_batch = 8\n", "--gateway gw-0"));
    regions.wait_delivered_through(WEST);
    regions.assert_revoked_stay_out(&[WEST]);
}

#[test]
#[ignore = "needs Pulsar"]
fn cluster_that_is_destroyed_in_a_rollout_and_built_again_loses_nothing() {
    let mut random = Random::from_environment();
    let mut regions = Regions::start(size(2, 4));
    regions.age(EAST);
    regions.wait_doctor();
    let mut control = EAST;
    for round in 0..size(2, 6) {
        let victim = if round < 2 { control } else { random.below(2) as usize };
        let survivor = 1 - victim;
        let said = regions.revoke_new(&format!("thief-{round}"));
        assert!(said.contains("east") && said.contains("west") && !said.contains("warning"), "{said}");
        regions.refused.extend(regions.revoked.iter().map(|gateway| post_next(&gateway.url()).unwrap()));

        let site = &mut regions.plant.site;
        let document = site.file("document.toml", format!("[http]\nmax_batch = {}\n", 7 + round));
        let rollout = format!("round-{round}");
        let page = format!("/v1/rollouts/{rollout}");
        site.ok(&format!(
            "config push {document} --all --yes --id {rollout} --waves 1%,100% --soak 0s --require-approval"
        ));
        site.server.wait_until(&page, |rollout| rollout["waits_for_approval"] == true);
        assert!(regions.promote(control).contains("has a complete copy"));
        regions.under_load(|regions| {
            regions.plant.site.ok(&format!("rollout resume {rollout} --wave 2"));
            std::thread::sleep(Duration::from_millis(random.below(1500)));
            regions.clusters[victim].destroy();
            if round == 0 {
                // Nobody has done anything yet.
                regions.wait_placed(survivor, control);
            }
        });
        if round == 0 {
            regions.wait_delivered_through(survivor);
            let site = &regions.plant.site;
            site.fails(&site.push_line("[http]\nmax_batch = 3\n", "--all"), 75, "tidegate broker promote west");
        }

        regions.promote(survivor);
        control = survivor;
        regions.wait_delivered_through(survivor);
        let site = &mut regions.plant.site;
        let is_due = |rollout: &Value| rollout["stage"] == "completed" || rollout["waits_for_approval"] == true;
        // The approval may have been lost with its cluster.
        if site.server.wait_until(&page, is_due)["stage"] != "completed" {
            site.ok(&format!("rollout resume {rollout} --wave 2"));
        }
        let finished = site.server.wait_until(&page, |rollout| rollout["stage"] == "completed");
        for name in site.gateways.iter().map(|gateway| gateway.name.clone()).collect::<Vec<_>>() {
            site.wait_gateway(&name, |view| {
                view["committed"]["sha256"] == finished["document"]["sha256"] && view["ahead"] == false
            });
        }

        regions.under_load(|regions| {
            regions.clusters[victim].broker.restart();
            let said = regions.plant.site.ok("broker provision --wait 120");
            assert!(said.contains(&format!("{} has a complete copy", NAMES[victim])), "{said}");
            assert!(round > 0 || said.contains("west had ignored the messages of east"), "{said}");
        });
        regions.wait_delivered_through(EAST);
        regions.assert_revoked_stay_out(&[EAST, WEST]);
        println!("round {round}: {} destroyed, {} events", NAMES[victim], regions.plant.acknowledged.len());
    }
    regions.wait_doctor();
    regions.plant.site.ok("audit");
}

#[test]
#[ignore = "needs Pulsar"]
fn returning_cluster_doubles_nothing_and_its_unreplicated_changes_are_listed() {
    let mut regions = Regions::start(1);
    regions.plant.site.ok(&regions.plant.site.push_line("[http]\nmax_batch = 7\n", "--all"));
    let weights = regions.plant.site.file("weights", [7; 100_000]);
    regions.plant.site.ok(&format!("model publish detector {weights} --format opaque"));
    regions.wait_doctor();
    regions.clusters[WEST].broker.stop();
    regions.plant.post(0, 20);
    regions.plant.wait_complete();
    let said = regions.revoke_new("thief");
    assert!(said.contains("cluster west does not have this change yet"), "{said}");
    regions.revoked.clear();
    regions
        .plant
        .site
        .server
        .wait_until("/v1/alerts", |alerts| alerts.to_string().contains("cluster west cannot be used"));

    // The server is lost together with its region.
    regions.plant.site.wait_backup();
    regions.plant.site.server.kill9();
    regions.clusters[EAST].broker.stop();
    regions.clusters[WEST].broker.restart();
    regions.plant.post(0, 20);
    assert!(regions.plant.restore().contains("tidegate broker promote west"));
    assert!(regions.promote(WEST).contains("may lack the last changes of east"));
    regions.wait_delivered_through(WEST);
    let site = &mut regions.plant.site;
    site.ok(&site.push_line("[http]\nmax_batch = 8\n", "--all"));
    let assigned = site.wait_returned("gw-0")["assignment"].take();
    assert!(assigned["number"].as_u64() > Some(TERM_1), "{assigned}");

    regions.clusters[EAST].broker.restart();
    let site = &mut regions.plant.site;
    let lists_revocation = |status: &Value| status["problems"].to_string().contains("admin revoked thief");
    site.server.wait_until("/v1/status", lists_revocation);
    let said = site.ok("broker promote west");
    assert!(said.contains("admin revoked thief") && said.contains("--discard"), "{said}");
    site.fails("broker promote east", 64, "never reached west");
    assert!(site.ok("broker promote west --discard").contains("east has a complete copy"));
    site.server.wait_until("/v1/status", |status| !lists_revocation(status));
    regions.wait_doctor();
    regions.wait_delivered_through(EAST);

    // The way back loses nothing.
    assert!(regions.promote(EAST).contains("in term 2, with every change"));
    assert_eq!(regions.plant.site.wait_returned("gw-0")["assignment"], assigned);
    assert!(regions.plant.site.ok("model list").contains("detector"));
    let pack = format!("persistent/{TENANT}/models/pack-detector-1/internalStats");
    let entries = regions.clusters.each_ref().map(|cluster| {
        serde_json::from_str::<Value>(&cluster.broker.admin("GET", &pack, "")).unwrap()["numberOfEntries"].take()
    });
    assert!(entries[EAST] == entries[WEST] && entries[WEST].as_u64() > Some(0), "{entries:?}");
    regions.wait_delivered_through(EAST);
    regions.plant.site.ok("audit");
}
