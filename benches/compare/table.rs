//! Runs a measurement on all servers in turns, and prints medians and ratios as rows of a Markdown table.

use super::servers::Kind;

pub fn header() {
    let kinds = Kind::all();
    let names: Vec<_> = kinds.iter().map(|kind| kind.name()).collect();
    println!("| HTTP | {} | ratios to the others |", names.join(" | "));
    println!("|---|{}---|", "---|".repeat(kinds.len()));
}

/// The results of one measurement, for each server and round.
pub struct Rounds<T>(Vec<(Kind, Vec<T>)>);

impl<T> Rounds<T> {
    /// Measures each of `kinds` once per round. The order rotates, so that no server always follows the same one.
    pub fn measure(what: &str, kinds: &[Kind], rounds: usize, mut measure: impl FnMut(Kind) -> T) -> Self {
        let mut results: Vec<_> = kinds.iter().map(|kind| (*kind, Vec::new())).collect();
        for round in 0..rounds {
            eprintln!("-- {what}, round {} of {rounds}", round + 1);
            for turn in 0..kinds.len() {
                let (kind, results) = &mut results[(round + turn) % kinds.len()];
                results.push(measure(*kind));
            }
        }
        Self(results)
    }

    /// Prints each server's median of `value`. Each ratio is the median over the rounds of the first server's value
    /// divided by another's.
    pub fn row(&self, what: &str, decimals: usize, value: impl Fn(&T) -> f64) {
        let cell = |kind| match self.0.iter().find(|(measured, _)| *measured == kind) {
            Some((_, results)) => format!("{:.decimals$}", median(results.iter().map(&value))),
            None => String::new(),
        };
        let ratio = |(_, theirs): &(Kind, Vec<T>)| {
            format!("{:.2}", median(self.0[0].1.iter().zip(theirs).map(|(ours, theirs)| value(ours) / value(theirs))))
        };
        let cells: Vec<_> = Kind::all().into_iter().map(cell).collect();
        let ratios: Vec<_> = self.0[1..].iter().map(ratio).collect();
        println!("| {what} | {} | {} |", cells.join(" | "), ratios.join(", "));
    }
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
