//! Tests recovery of model files that were damaged while the gateway was stopped.

use std::fs;

use tidegate_fleet::artifact::Mode;
use tidegate_fleet::report::ModelOutcome;

use super::site::{MIB, SOON, active, start_site};
use crate::support::eventually;
use crate::support::models::{messages_out, noise};
use crate::support::site::Site;

#[tokio::test(flavor = "multi_thread")]
async fn gateway_repairs_damaged_model_file_by_downloading_only_damaged_parts() {
    let mut site = start_site("models-damaged", "").await;
    let one = site.version("anomaly", 1, noise(400, MIB), &[]);
    let two = site.version("anomaly", 2, noise(401, 2 * MIB), &[&one]);
    assert_eq!(site.publish_and_activate(&one).await, active());
    site.publish(&two).await;
    let number = site.assign(vec![two.assigned(Mode::Active)]).await;
    assert_eq!(site.model_outcome(number, two.version).await, active());
    let all = two.messages.len() as u64;
    let out = |site: &Site| messages_out(&site.broker, &two.topic(&site.gateways[0].name));
    assert!(out(&site) <= all);

    // Flip one byte, then truncate the file. The reports repeat: fetched, active, reverted, fetched, active, …
    let path = site.gateways[0].models_dir().join("anomaly/2/model");
    let flipped = || {
        let mut bytes = fs::read(&path).unwrap();
        bytes[MIB] ^= 1;
        bytes
    };
    let shortened = || fs::read(&path).unwrap()[..MIB].to_vec();
    for (round, damaged) in [(1, &flipped as &dyn Fn() -> Vec<u8>), (2, &shortened)] {
        assert_eq!(site.gateways[0].process.terminate(SOON), Some(0));
        let (bytes, before) = (damaged(), out(&site));
        fs::write(&path, bytes).unwrap();
        site.gateways[0].start_again();
        let told = || site.model_reports(number, 2);
        eventually("it is fetched again", SOON, told, |told| {
            let outcomes: Vec<_> = told.iter().map(|(outcome, _, _)| *outcome).collect();
            outcomes.ends_with(&[ModelOutcome::Reverted, ModelOutcome::Fetched, ModelOutcome::Active])
                && outcomes.len() == 2 + 3 * round
        })
        .await;
        let reverted = told().into_iter().rev().nth(2).unwrap();
        assert!(reverted.1 == "damaged" && reverted.2.contains("check the disk"), "{reverted:?}");
        assert!(site.current_model("anomaly").as_ref() == Some(&two.file));
        // The pack header is still on disk, and only damaged pieces are fetched again.
        let again = out(&site).saturating_sub(before);
        println!("{again} of {all} messages came again");
        assert!(again < all, "{again} messages came again, of {all}");
    }
}
