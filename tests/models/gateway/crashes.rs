//! Measures how much data is fetched again after a kill.

use std::fs;
use std::time::{Duration, Instant};

use tidegate_fleet::artifact::Mode;
use tidegate_fleet::report::ModelOutcome;
use tidegate_models::plan::FetchPlan;

use super::site::{MIB, SOON, active, start_site};
use crate::support::gateway::Gateway;
use crate::support::models::{Version, messages_out, noise, readers};
use crate::support::random::Random;
use crate::support::{eventually, size};

#[tokio::test(flavor = "multi_thread")]
async fn killed_model_download_resumes_where_it_stopped() {
    let kills: u64 = size(3, 6);
    let mut random = Random::from_environment();
    let mut site = start_site("models-killed", "").await;
    let (mut killed, mut n, mut versions) = (0, 0, Vec::<Version>::new());
    // Messages fetched twice: in total, and the maximum per kill.
    let (mut twice, mut twice_most) = (0, 0);
    while killed < kills {
        n += 1;
        let version = site.version("anomaly", n, noise(100 + n, 6 * MIB), &[]);
        site.broker.proxy().slow(0);
        site.publish(&version).await;
        // Six megabytes in four seconds.
        site.broker.proxy().slow(3 * MIB as u64 / 2);
        let number = site.assign(vec![version.assigned(Mode::Active)]).await;
        versions.push(version.clone());
        let name = site.gateways[0].name.clone();
        let mut of_this = 0;
        while site
            .fake_cloud()
            .model(&name, number, n)
            .last()
            .is_none_or(|(outcome, _)| *outcome == ModelOutcome::Fetched)
        {
            if killed >= kills {
                break;
            }
            tokio::time::sleep(Duration::from_millis(200 + random.below(1500))).await;
            site.gateways[0].process.kill9();
            killed += 1;
            // Requested messages may still be in flight, so count only after the reader is gone.
            let readers = || readers(&site.broker, &version.topic(&name));
            eventually("the end of the reader", SOON, readers, |readers| *readers == 0).await;
            let out = messages_out(&site.broker, &version.topic(&name));
            let more = out.saturating_sub(on_disk(&site.gateways[0], &version) + of_this);
            // Only the message in flight is repeated, because a slow link has no prefetch.
            assert!(more <= 1, "kill {killed} of version {n}: {more} messages come again");
            (of_this, twice_most) = (of_this + more, twice_most.max(more));
            let seen = site.current_model("anomaly");
            let whole = seen.is_none() || versions.iter().any(|version| seen.as_ref() == Some(&version.file));
            assert!(whole, "after kill {killed}: current/model is no version that was published");
            site.gateways[0].start_again();
        }
        assert_eq!(site.model_outcome(number, version.version).await, active());
        assert!(site.current_model("anomaly").as_ref() == Some(&version.file));
        let (out, places) = (messages_out(&site.broker, &version.topic(&name)), version.messages.len() as u64);
        assert!(out <= places + of_this, "version {n}: {out} messages for {places}, {of_this} of them twice");
        twice += of_this;
    }
    let mean = twice as f64 / killed as f64;
    println!("{killed} kills, {n} versions: for a kill {mean:.2} messages come twice, at most {twice_most}");

    // A fast link prefetches more, but still fetches nothing twice.
    site.broker.proxy().slow(0);
    let megabytes: u64 = size(4, 8);
    let fast = site.version("fast", 1000, noise(99, megabytes as usize * 1_000_000), &[]);
    site.publish(&fast).await;
    let (number, begun) = (site.assign(vec![fast.assigned(Mode::Active)]).await, Instant::now());
    assert_eq!(site.model_outcome(number, fast.version).await, active());
    let seconds = begun.elapsed().as_secs_f64();
    println!("{megabytes} MB in use after {seconds:.2} s: {:.1} MB/s", megabytes as f64 / seconds);
    assert!(messages_out(&site.broker, &fast.topic(&site.gateways[0].name)) <= fast.messages.len() as u64);
}

/// Counts the messages of a version's pack that are already on disk.
fn on_disk(gateway: &Gateway, version: &Version) -> u64 {
    let dir = gateway.models_dir().join(version.name.as_str());
    let read = |of: String, file: &str| fs::read(dir.join(of).join(file)).ok();
    if let Some(data) = read(format!("partial-{}", version.version), "data") {
        let placed: Vec<_> =
            version.index.entries_with_offsets().map(|(at, e)| at as usize..at as usize + e.length as usize).collect();
        let has =
            |n: u32| placed.get(n as usize).is_some_and(|at| data.get(at.clone()) == version.file.get(at.clone()));
        return (version.messages.len() - FetchPlan::of(&version.index, has).messages()) as u64;
    }
    let is_whole = dir.join(version.version.to_string()).exists();
    if is_whole { version.messages.len() as u64 } else { 0 }
}
