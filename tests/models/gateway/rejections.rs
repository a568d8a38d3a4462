//! Tests which model versions a gateway rejects, and the reported reasons.

use std::time::Instant;

use tidegate_fleet::artifact::{Mode, ModelAssignment};
use tidegate_fleet::report::ModelOutcome;

use super::site::{MIB, active, start_site};
use crate::support::keys::key;
use crate::support::models::{Version, noise};

#[tokio::test(flavor = "multi_thread")]
async fn gateway_rejects_model_that_mismatches_signature_or_assignment() {
    let mut site = start_site("models-refused", "[models]\nmax_bytes = \"5MiB\"\n").await;
    let good = site.version("good", 1, noise(10, MIB), &[]);
    assert_eq!(site.publish_and_activate(&good).await, active());
    // A copy of the first assignment, valid except for its number when replayed later.
    let first = site.fake_cloud().models_message(&site.gateways[0].name, 1, vec![good.assigned(Mode::Active)]);
    let refused = |reason: &str| (ModelOutcome::Refused, reason.to_owned());

    // Two unavailable versions block no others. They are retried for 15 s, and with each assignment.
    let mut cut = site.version("cut", 6, noise(16, MIB), &[]);
    let last = cut.messages.pop().unwrap();
    site.publish(&cut).await;
    let missing = site.version("missing", 7, noise(17, MIB), &[]);
    let beside = site.version("beside", 8, noise(18, MIB), &[]);
    site.publish(&beside).await;
    let all = [&missing, &cut, &beside].map(|version| version.assigned(Mode::Active)).to_vec();
    let (tried, begun) = (site.assign(all).await, Instant::now());
    assert_eq!(site.model_outcome(tried, beside.version).await, active());
    println!("in use after {:?}, beside two that cannot be had", begun.elapsed());
    assert_eq!(
        [&cut, &missing].map(|of| site.model_reports(tried, of.version)),
        [vec![], vec![]],
        "they are still tried"
    );

    // Signed with an unknown key.
    let foreign = Version::new(&key(9), "good", 2, noise(11, MIB), &[]);
    assert_eq!(site.publish_and_activate(&foreign).await, refused("unknown-key"));

    // The pack's digest differs from the assigned one.
    let other = site.version("good", 3, noise(12, MIB), &[]);
    site.publish(&other).await;
    let number = site.assign(vec![ModelAssignment { digest: good.digest, ..other.assigned(Mode::Active) }]).await;
    assert_eq!(site.model_outcome(number, other.version).await, refused("digest-mismatch"));

    // Chunks that the manifest does not sign: the index and the pieces of another file of the same size.
    let mut mixed = site.version("good", 4, noise(13, MIB), &[]);
    mixed.messages = site.version("good", 4, noise(14, MIB), &[]).messages;
    assert_eq!(site.publish_and_activate(&mixed).await, refused("digest-mismatch"));

    // Larger than the remaining disk budget.
    let large = site.version("good", 5, noise(15, 4 * MIB), &[]);
    assert_eq!(site.publish_and_activate(&large).await, refused("no-room"));

    // A missing pack, and a truncated one that is completed later.
    assert_eq!(site.model_outcome(tried, missing.version).await, refused("pack-missing"));
    assert_eq!(site.model_outcome(tried, cut.version).await, refused("pack-damaged"));
    println!("given up after {:?}", begun.elapsed());
    cut.messages = vec![last];
    assert_eq!(site.publish_and_activate(&cut).await, active());
    assert!(site.current_model("cut").as_ref() == Some(&cut.file));

    // A replayed assignment does not restore an old version.
    site.fake_cloud().send(&site.gateways[0].name, first).await;
    site.wait_refused("older").await;
    assert!(
        site.current_model("good").as_ref() == Some(&good.file)
            && site.current_model("cut").as_ref() == Some(&cut.file)
    );
}
