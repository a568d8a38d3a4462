//! Destroys the server at random moments, while gateways send events and an operator changes the fleet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;

use super::{BackedUpSite, QUICK_RETURN, SetGuard, post_next};
use crate::support::gateway::Gateway;
use crate::support::random::Random;
use crate::support::size;

/// The changes that the server has confirmed, and that its backup has.
#[derive(Default)]
struct Changes {
    /// The digest of the documents, by gateway.
    pushed: BTreeMap<String, Value>,
    revoked: BTreeSet<String>,
}

#[test]
fn server_that_is_destroyed_at_random_moments_loses_no_event_and_no_change() {
    let mut random = Random::from_environment();
    let mut plant = BackedUpSite::start(size(2, 12));
    let mut changes = Changes::default();
    for round in 0..size(3, 30) {
        let gateway = random.below(plant.site.gateways.len() as u64) as usize;
        change(&mut plant, &mut changes, round, gateway);
        plant.site.wait_backup();
        destroy_under_load(&mut plant, &mut random);
        plant.wait_complete();

        let site = &mut plant.site;
        for name in site.gateways.iter().map(|gateway| gateway.name.clone()).collect::<Vec<_>>() {
            let view = site.wait_returned(&name);
            let pushed = changes.pushed.get(&name).cloned().unwrap_or_default();
            assert_eq!((&view["committed"]["sha256"], &view["assignment"]["sha256"]), (&pushed, &pushed), "{view:#}");
            assert_eq!(view["ahead"], false, "{view:#}");
        }
        for name in &changes.revoked {
            site.wait_gateway(name, |gateway| gateway["standing"] == "revoked");
        }
        println!("round {round}: {} events", plant.acknowledged.len());
    }
    plant.site.ok("audit");
}

/// Pushes to a gateway, replaces it, or revokes it and adds another, in turns. Its events are all stored.
fn change(plant: &mut BackedUpSite, changes: &mut Changes, round: usize, gateway: usize) {
    let site = &mut plant.site;
    let name = site.gateways[gateway].name.clone();
    let (new_id, token) = match round % 3 {
        0 => {
            site.ok(&site.push_line(&format!("[http]\nmax_batch = {}\n", 7 + round), &format!("--gateway {name}")));
            let view = site.wait_gateway(&name, |view| view["committed"]["sha256"] == view["assignment"]["sha256"]);
            changes.pushed.insert(name, view["committed"]["sha256"].clone());
            return;
        }
        1 => {
            site.gateways[gateway].stop();
            let token = site.ok(&format!("gateways replace {name}"));
            (name, token)
        }
        _ => {
            site.ok(&format!("gateways revoke {name}"));
            changes.revoked.insert(name);
            (format!("new-{round}"), site.server.join_token(&[]))
        }
    };
    let builder = Gateway::builder().name(&new_id).hardware(&format!("board-{round}")).join(token.trim());
    site.gateways[gateway] = builder.sections(QUICK_RETURN).start();
    let key = site.gateways[gateway].status()["membership"]["key"].take();
    site.wait_gateway(&new_id, |view| {
        let runs_assigned = view["committed"]["sha256"] == view["assignment"]["sha256"];
        view["key"] == key && view["present"] == true && runs_assigned && view["rollout"].is_null()
    });
}

/// Kills and restarts gateways while all of them get events, and then destroys and restores the server.
fn destroy_under_load(plant: &mut BackedUpSite, random: &mut Random) {
    let urls: Vec<String> = plant.site.gateways.iter().map(|gateway| gateway.url()).collect();
    let is_done = AtomicBool::new(false);
    let acknowledged = std::thread::scope(|scope| {
        let sender = scope.spawn(|| {
            let urls = urls.iter().cycle().take_while(|_| !is_done.load(Ordering::Relaxed));
            urls.inspect(|_| std::thread::sleep(Duration::from_millis(size(50, 10))))
                .filter_map(|url| post_next(url))
                .collect()
        });
        // Also ends the sender if an assertion fails.
        let _guard = SetGuard(&is_done);
        for _ in 0..=random.below(3) {
            std::thread::sleep(Duration::from_millis(random.below(700)));
            let gateway = random.below(urls.len() as u64) as usize;
            plant.site.gateways[gateway].kill_and_restart();
        }
        std::thread::sleep(Duration::from_millis(random.below(1000)));
        plant.restore();
        is_done.store(true, Ordering::Relaxed);
        let acknowledged: Vec<u64> = sender.join().unwrap();
        acknowledged
    });
    plant.acknowledged.extend(acknowledged);
}
