//! Kills the gateway at random moments while programs save state. Writes answered with 204 must survive, and
//! overwritten values must not return.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use serde_json::{Value, json};

use super::{SOON, binary};
use crate::support::process::Tidegate;
use crate::support::random::Random;
use crate::support::{size, wait_for_count, web};

/// Number of concurrent programs, each of which saves its keys in turn.
const PROGRAMS: u64 = 8;
const KEYS: u64 = 20;

/// The last acknowledged and the last attempted value of a key.
#[derive(Clone, Copy, Debug, Default)]
struct KeyProgress {
    answered: u64,
    tried: u64,
}

/// Saves increasing numbers until `stop`. Each call writes two keys, which must never differ.
fn program(url: String, id: u64, stop: Arc<AtomicBool>, saved: Arc<AtomicU64>) -> Vec<KeyProgress> {
    let agent: ureq::Agent = web::config().http_status_as_error(false).timeout_global(Some(SOON)).build().into();
    let mut known = vec![KeyProgress::default(); KEYS as usize];
    for n in 1.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = n % KEYS;
        known[key as usize].tried = n;
        let pair = json!([
            { "key": format!("{id}-{key}-a"), "value": { "n": n, "text": "x".repeat(n as usize % 500) } },
            { "key": format!("{id}-{key}-b"), "value": { "n": n } },
        ]);
        match agent.post(format!("{url}/v1.0/state/statestore")).content_type("application/json").send(pair.to_string())
        {
            Ok(answer) if answer.status() == 204 => {
                known[key as usize].answered = n;
                saved.fetch_add(1, Ordering::Relaxed);
            }
            // Killed, or not back yet.
            _ => std::thread::sleep(Duration::from_millis(5)),
        }
    }
    known
}

fn number(edge: &Tidegate, key: &str) -> u64 {
    edge.get(&format!("/v1.0/state/statestore/{key}")).map_or(0, |value: Value| value["n"].as_u64().unwrap())
}

#[test]
fn acknowledged_dapr_state_survives_kill() {
    let rounds = size(8, 100);
    let mut random = Random::from_environment();
    let dir = tempfile::tempdir().unwrap();
    // A small limit, so that kills also hit journal compaction.
    let config = format!("[gateway]\ndata_dir = {:?}\n\n[state]\nmax_bytes = \"256KiB\"\n", dir.path().join("data"));
    let mut edge = Tidegate::start(binary(), "edge", dir.path(), &config);
    edge.wait_ready(SOON);
    let (stop, saved) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let programs: Vec<_> = (0..PROGRAMS)
        .map(|id| {
            let (url, stop, saved) = (edge.url(), stop.clone(), saved.clone());
            std::thread::spawn(move || program(url, id, stop, saved))
        })
        .collect();
    for round in 1..=rounds {
        wait_for_count("saves", round * 20, || saved.load(Ordering::Relaxed));
        std::thread::sleep(Duration::from_millis(100 + random.below(400)));
        edge.kill9();
        edge.restart();
        if random.below(3) > 0 {
            edge.wait_ready(SOON);
        }
    }
    edge.wait_ready(SOON);
    stop.store(true, Ordering::Relaxed);
    let known: Vec<Vec<KeyProgress>> = programs.into_iter().map(|program| program.join().unwrap()).collect();
    edge.kill9();
    edge.restart();
    edge.wait_ready(SOON);
    let saved = saved.load(Ordering::Relaxed);
    println!("{rounds} kills, {saved} saves answered with 204");
    let context = || format!("seed {}\n{}", random.seed(), edge.log_tail());
    assert!(saved > rounds * 20, "too little load to mean anything: {saved}\n{}", context());
    for (id, keys) in known.iter().enumerate() {
        for (key, KeyProgress { answered, tried }) in keys.iter().enumerate() {
            let [a, b] = ["a", "b"].map(|half| number(&edge, &format!("{id}-{key}-{half}")));
            assert_eq!(a, b, "half of a call: program {id}, key {key}\n{}", context());
            assert!(
                (*answered..=*tried).contains(&a),
                "program {id}, key {key}: {a}, {answered} to {tried}\n{}",
                context()
            );
        }
    }
    assert!(!edge.log().contains("panicked"), "{}", context());
}
