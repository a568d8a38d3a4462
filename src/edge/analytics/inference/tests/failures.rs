//! Tests models that fail, hang or return invalid scores: the event still passes on time, and a metric records the
//! reason.

use std::assert_matches;
use std::time::{Duration, Instant};

use super::*;
use crate::inference::UnhealthyError;
use crate::inference::engine::FILE_BYTES_MAX;

async fn has_failed_to_load(site: &Site, version: u64) -> bool {
    matches!(site.inference.check("anomaly", version, Duration::ZERO).await, Err(UnhealthyError::Load(_)))
}

async fn with(file: &[u8], config: Config) -> Site {
    let site = Site::new(vec![config]);
    site.switch("current", 1, file);
    site.set().await;
    site
}

#[tokio::test]
async fn model_returning_nan_leaves_event_unscored() {
    let site = with(b"nan", anomaly()).await;
    let sent = event("1", 1.0, 2.0);
    let scored = site.score(vec![sent.clone()]).await;
    assert_eq!(scored.events, [sent], "as it came");
    assert_eq!((site.unscored("active", "not-finite"), site.scored("active")), (1, 0));
}

#[tokio::test]
async fn forged_score_attributes_are_removed_from_events() {
    let site = with(b"nan", anomaly()).await;
    let mut forged = event("1", 1.0, 2.0);
    forged.extensions.push((SCORE.to_owned(), "0".to_owned()));
    assert_eq!(said(&site.score(vec![forged]).await.events[0]), [None; 4]);
}

#[tokio::test]
async fn unscorable_event_does_not_affect_others_in_its_batch() {
    let site = with(b"limit 5", anomaly()).await;
    let broken = Event { data: "{".into(), ..event("x", 0.0, 0.0) };
    let events = vec![event("1", 1.0, 2.0), event("2", 9.0, 0.0), broken, event("3", 0.5, 1.0)];
    let scored = site.score(events).await.events;
    let scores: Vec<_> = scored.iter().map(|event| attribute(event, SCORE)).collect();
    assert_eq!(scores, [Some("3"), None, None, Some("1.5")]);
    assert_eq!((site.unscored("active", "model"), site.unscored("active", "no-input")), (1, 1));
}

#[tokio::test]
async fn model_panic_and_missing_scores_count_as_model_failures() {
    for file in [&b"panic"[..], b"few"] {
        let site = with(file, anomaly()).await;
        for _ in 0..3 {
            assert_eq!(said(&site.score_one(1.0, 2.0).await), [None; 4]);
        }
        assert_eq!(site.unscored("active", "model"), 3);
    }
}

#[tokio::test]
async fn slow_model_times_out_and_trips_the_circuit_breaker() {
    let site = with(b"sleep 60000", Config { latency_max: Duration::from_millis(30), ..anomaly() }).await;
    let begun = Instant::now();
    for _ in 0..50 {
        assert_eq!(said(&site.score_one(1.0, 2.0).await), [None; 4]);
    }
    // Fifty timeouts would take 1.5 s. The only timing assumption is that the machine is faster than that.
    let late = site.unscored("active", "late");
    let resting = site.unscored("active", "resting");
    println!("{late} late, {resting} passed at once, {:?} in all", begun.elapsed());
    assert_eq!(late + resting, 50);
    assert!(late >= 3 && resting > 0);
}

#[tokio::test]
async fn slow_shadow_model_does_not_affect_active_score() {
    let site = Site::new(vec![Config { latency_max: Duration::from_secs(2), ..anomaly() }]);
    site.switch("current", 1, b"times 1");
    site.switch("shadow", 2, b"sleep 60000");
    site.set().await;
    // The first five wait for the same deadline, and open the shadow's circuit breaker for the others.
    for _ in 0..2 {
        for event in futures_util::future::join_all((0..5).map(|_| site.score_one(1.0, 2.0))).await {
            assert_eq!(said(&event), [Some("anomaly@1"), Some("3"), None, None]);
        }
    }
    assert_eq!(site.scored("active"), 10);
    assert_eq!(site.unscored("shadow", "late") + site.unscored("shadow", "resting"), 10);
}

#[tokio::test]
async fn failed_model_load_keeps_previous_version_running() {
    let site = with(b"times 1", anomaly()).await;
    let huge = vec![b'x'; FILE_BYTES_MAX as usize + 1];
    for (version, file) in [(2, &b"broken"[..]), (3, b"panics"), (4, b"\xff\xff"), (5, &huge)] {
        site.switch("current", version, file);
        site.set().await;
        assert_eq!(said(&site.score_one(1.0, 2.0).await)[0], Some("anomaly@1"));
        assert!(has_failed_to_load(&site, version).await);
    }
    fs::remove_file(site.path().join("models/anomaly/5/model")).unwrap();
    site.switch("current", 6, b"times 2");
    site.set().await;
    assert_eq!(said(&site.score_one(1.0, 2.0).await)[..2], [Some("anomaly@6"), Some("6")]);
}

#[tokio::test]
async fn inference_runs_only_verified_model_bytes() {
    let site = with(b"times 1", anomaly()).await;
    site.inference.wait_until_loaded().await;
    site.switch("current", UNPROVEN, b"times 2");
    site.switch("shadow", UNPROVEN + 1, b"times 3");
    site.set().await;
    assert_eq!(said(&site.score_one(1.0, 2.0).await), [Some("anomaly@1"), Some("3"), None, None]);
    assert!(!has_failed_to_load(&site, UNPROVEN).await, "it may be proven yet");
    let unproven = site.inference.check("anomaly", UNPROVEN, Duration::ZERO).await.unwrap_err().to_string();
    assert!(unproven.contains("not verified"), "{unproven}");
    // The file was replaced after verification.
    site.switch("current", 2, FORGED);
    site.set().await;
    assert_eq!(said(&site.score_one(1.0, 2.0).await)[0], Some("anomaly@1"));
    let forged = site.inference.check("anomaly", 2, Duration::ZERO).await.unwrap_err();
    assert_eq!(forged.to_string(), VerifyError::Changed.to_string());
    // No version counts as verified until a verifier is set.
    let silent = Inference::with(words, &site.config, &Metrics::default());
    silent.configure(&site.config).await;
    assert_eq!(said(&silent.submit(vec![event("1", 1.0, 2.0)]).finish().await.events[0]), [None; 4]);
}

#[tokio::test]
async fn hanging_models_use_a_bounded_number_of_threads() {
    // A worker skips an event that is already late, and then the model never hangs. Give it time to start.
    let site = with(b"times 1", Config { latency_max: Duration::from_millis(500), ..anomaly() }).await;
    let mut refused = 0;
    for version in 2..12 {
        site.switch("current", version, b"sleep 60000");
        site.set().await;
        site.score_one(1.0, 2.0).await;
        refused += u32::from(has_failed_to_load(&site, version).await);
    }
    assert!((3..=6).contains(&refused), "{refused} of 10 versions were not loaded");
    assert_eq!(said(&site.score_one(1.0, 2.0).await), [None; 4], "and the event goes on");
}

#[tokio::test]
async fn oversized_event_passes_through_inference_unscored() {
    let site = with(b"times 1", anomaly()).await;
    let pad = "x".repeat(site.config.outbox.max_event as usize);
    let full: Vec<_> = (0..31).map(|i| (format!("e{i}"), String::new())).collect();
    let sent = vec![
        Event { extensions: full, ..event("1", 1.0, 2.0) },
        Event { data: format!("{{\"a\":1,\"b\":2,\"pad\":\"{pad}\"}}").into(), ..event("2", 0.0, 0.0) },
    ];
    assert_eq!(site.score(sent.clone()).await.events, sent);
    assert_eq!(site.unscored("active", "no-room"), 2);
}

/// Returns the health check result for `file` under live events, which are the gateway's only evidence.
async fn checked(file: &[u8]) -> Result<(), UnhealthyError> {
    let site = with(b"times 1", anomaly()).await;
    site.inference.check("anomaly", 1, Duration::ZERO).await.expect("without events nothing speaks against it");
    site.switch("current", 2, file);
    let events = async {
        loop {
            site.score_one(1.0, 2.0).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    // The check ends as soon as it has seen enough events.
    tokio::select! {
        result = site.inference.check("anomaly", 2, Duration::from_secs(60)) => result,
        never = events => never,
    }
}

#[tokio::test]
async fn model_health_check_reports_why_a_version_is_unhealthy() {
    checked(b"times 2").await.unwrap();
    assert_eq!(checked(b"broken").await.unwrap_err().to_string(), "it is broken");
    let nan = checked(b"nan").await.unwrap_err().to_string();
    assert!(nan.contains("no finite score"), "{nan}");
    let site = with(b"sleep 60000", Config { latency_max: Duration::from_millis(50), ..anomaly() }).await;
    for _ in 0..3 {
        site.score_one(1.0, 2.0).await;
    }
    let slow = site.inference.check("anomaly", 1, Duration::from_millis(50)).await.unwrap_err().to_string();
    assert!(slow.contains("within 50 ms"), "{slow}");
    let site = with(b"times 1", anomaly()).await;
    site.inference.check("other", 5, Duration::ZERO).await.expect("nobody uses it here");
    assert!(site.inference.check("anomaly", 5, Duration::ZERO).await.is_err());
}

#[tokio::test]
async fn one_stall_does_not_make_a_version_unhealthy() {
    for count in [1, 10] {
        let site = with(b"sleep 60000", Config { latency_max: Duration::from_millis(50), ..anomaly() }).await;
        site.score((0..count).map(|id: u64| event(&id.to_string(), 1.0, 2.0)).collect()).await;
        assert_eq!(site.unscored("active", "late"), count);
        site.inference.check("anomaly", 1, Duration::from_millis(1)).await.unwrap();
    }
}

#[tokio::test]
async fn check_waits_for_a_score_that_outlasts_it() {
    let site = with(b"sleep 600000", Config { latency_max: Duration::from_secs(1), ..anomaly() }).await;
    let events = async {
        for _ in 0..3 {
            site.score_one(1.0, 2.0).await;
        }
    };
    let ((), result) = tokio::join!(events, site.inference.check("anomaly", 1, Duration::from_millis(800)));
    assert_matches!(result, Err(UnhealthyError::Slow { late: 3, .. }));
}

#[tokio::test]
async fn slow_version_is_found_although_its_events_are_rare() {
    let observe_for = Duration::from_secs(2);
    let site = with(b"sleep 600000", Config { latency_max: Duration::from_millis(50), ..anomaly() }).await;
    site.score_one(1.0, 2.0).await;
    let later_events = async {
        tokio::time::sleep(observe_for + Duration::from_millis(200)).await;
        site.score_one(1.0, 2.0).await;
        site.score_one(1.0, 2.0).await;
    };
    let (result, ()) = tokio::join!(site.inference.check("anomaly", 1, observe_for), later_events);
    assert_matches!(result, Err(UnhealthyError::Slow { late: 3, .. }));
}
