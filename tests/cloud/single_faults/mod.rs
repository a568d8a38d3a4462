//! Damages one file of a server or of its backup at a time, and compares what an operator then gets with what was there
//! before. The full tier has one fault for each kind of file, and the long tier has 1,000.

mod faults;
mod original;
mod results;
mod trial;

use std::collections::BTreeMap;

use self::faults::Fault;
use self::original::Original;
use self::trial::Outcome;
use crate::support::{seeds, size};

const LONG_FAULTS: usize = 1000;
/// `.config/nextest.toml` reserves as many.
const THREADS: usize = 4;

struct Finished {
    kind: String,
    outcome: Result<Outcome, String>,
}

#[test]
fn single_fault_costs_nothing_or_is_named() {
    let seed = seeds(1).start;
    let finished: Vec<Finished> = std::thread::scope(|scope| {
        let shares: Vec<_> = (0..THREADS).map(|first| scope.spawn(move || run_share(seed, first))).collect();
        shares.into_iter().flat_map(|share| share.join().unwrap()).collect()
    });
    print_table(&finished);
    let failed = finished.iter().filter(|trial| trial.outcome.is_err()).count();
    assert_eq!(failed, 0, "of {} faults", finished.len());
}

fn run_share(seed: u64, first: usize) -> Vec<Finished> {
    // A server's ports are part of its files, so each thread needs an original of its own.
    let mut original = Original::build();
    let kinds = faults::files_by_kind(&original);
    let mut finished = Vec::new();
    for number in (first..size(kinds.len(), LONG_FAULTS)).step_by(THREADS) {
        original.reset();
        let fault = Fault::choose(&kinds, seed, number);
        let outcome = trial::run(&mut original, &fault);
        match &outcome {
            Ok(outcome) => println!("{number}: {fault}: {outcome:?}"),
            Err(reason) => println!("{number}: {fault}: FAILED: {reason}\n{}\n", original.server.log_tail()),
        }
        finished.push(Finished { kind: fault.file.kind, outcome });
    }
    finished
}

fn print_table(finished: &[Finished]) {
    let mut rows = BTreeMap::<&str, BTreeMap<String, usize>>::new();
    for Finished { kind, outcome } in finished {
        let column = outcome.as_ref().map_or("FAILED".to_owned(), |outcome| format!("{outcome:?}"));
        for row in [kind.as_str(), "total"] {
            *rows.entry(row).or_default().entry(column.clone()).or_default() += 1;
        }
    }
    for (kind, counts) in rows {
        println!("{kind:<60} {counts:?}");
    }
}
