//! Pushes hostile configurations to real gateways under load and kill -9. No gateway may be stranded, each outcome must
//! be reported with its reason, and no acknowledged event may be lost or duplicated.
//!
//! Each entry gets one kill at a random moment. At the long size, it gets a kill at each change of the trial's files, at
//! two random moments, after the report, and no kill.

mod campaign;
mod devices;
mod endpoints;
mod library;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::support::fake_cloud::FakeCloud;
use crate::support::random::Random;
use crate::support::size;
use campaign::{Campaign, Figures, Kills, name_of};
use endpoints::Endpoints;

const TENANT: &str = "hostile";
const GATEWAYS: usize = 12;

/// A kill late in a trial leaves a quarter of this. A debug build needs about two seconds to connect and pass its checks.
const TRIAL_MS: u64 = 10_000;

/// Gateways that start at the same time.
const STARTING_MAX: usize = 2;

#[test]
fn hostile_configuration_fixtures_have_at_least_80_uniquely_named_entries() {
    let all = library::all();
    let names: BTreeSet<&str> = all.iter().map(|entry| entry.name).collect();
    assert!(names.len() == all.len() && names.len() >= 80, "{} entries, {} names", all.len(), names.len());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn no_hostile_configuration_strands_a_gateway_or_loses_an_event() {
    let mut random = Random::from_environment();
    let begun = Instant::now();
    let endpoints = Endpoints::start(TENANT).await;
    let names: Vec<String> = (0..GATEWAYS).map(name_of).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let fake_cloud = FakeCloud::start(&endpoints.broker, TENANT, &names).await;
    println!("brokers are up after {:?}", begun.elapsed());
    let campaign = Arc::new(Campaign {
        endpoints,
        fake_cloud,
        tenant: TENANT.to_owned(),
        confirm: Duration::from_millis(TRIAL_MS),
        starting: Semaphore::new(STARTING_MAX),
        figures: Mutex::new(Figures::default()),
    });
    let work = library::all().into_iter().map(|entry| (entry, size(Kills::Random, Kills::Every))).collect();
    campaign.run(work, GATEWAYS, &mut random).await;
    let figures = campaign.figures.lock();
    println!("{figures:#?}\nin {:?}", begun.elapsed());
    assert!(figures.stranded.is_empty(), "stranded, seed {}: {:#?}", random.seed(), figures.stranded);
    assert!(figures.unreported.is_empty(), "not as it should, seed {}: {:#?}", random.seed(), figures.unreported);
    let counts = figures.counts;
    assert_eq!(
        (counts.lost, counts.duplicates, counts.altered, counts.gaps),
        (0, 0, 0, 0),
        "seed {}: {counts:?}",
        random.seed()
    );
    assert!(counts.acknowledged > 0);
}
