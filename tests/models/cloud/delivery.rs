//! Tests a model's whole path with real processes: publish, assign, fetch and report.

use std::time::Instant;

use super::site::{signed, start_site, weights};

#[test]
fn gateway_runs_assigned_model_and_reports_it_to_cloud() {
    let mut site = start_site("models-whole", "");
    site.add_gateway("press-7", "20s", "");
    site.wait_gateway("press-7", "there", |gateway| gateway["present"] == true);

    let mut files = vec![weights(2_000_000, 1)];
    let mut second = files[0].clone();
    second[900_000..1_000_000].copy_from_slice(&weights(100_000, 2));
    files.push(second);
    for (version, file) in (1..).zip(&files) {
        assert_eq!(site.upload("press", &signed("press", version, file), file).0, 201);
    }
    let current = site.gateways[0].models_dir().join("press/current/model");
    let steps = [
        (&["1"][..], "active", Some(0)),
        (&["2", "--shadow"], "shadowing", Some(0)),
        (&["2"], "active", Some(1)),
        (&["1"], "active", Some(0)),
        (&["off"], "off", None),
    ];
    for (how, outcome, uses) in steps {
        let before = site.get(0, "/v1/gateways/press-7")["assignment"]["number"].as_u64();
        let (code, out, err) = site.model_cli(&[&["rollout", "--force", "press", "--group", "plant-7"], how].concat());
        assert_eq!(code, 0, "{out}{err}");
        let begun = Instant::now();

        site.wait_gateway("press-7", outcome, |gateway| {
            let told = gateway["models"]["reported"].as_array().cloned().unwrap_or_default();
            let number = gateway["assignment"]["number"].as_u64();
            number > before && told.iter().any(|told| told["outcome"] == outcome && told["number"].as_u64() == number)
        });
        println!("{how:?}: {outcome} after {:.1} s", begun.elapsed().as_secs_f64());
        let used = std::fs::read(&current).ok();
        assert!(used.as_ref() == uses.map(|n| &files[n]), "{how:?}");
    }
}
