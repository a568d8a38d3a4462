//! `tidegate outbox verify`: reads a stopped gateway's entire outbox to find corruption.

use clap::Args;
use serde_json::{Value, json};

use crate::installation::data_dir::DataDirArgs;
use crate::terminal::error::{CliError, EXIT_FAILED};
use crate::terminal::output::print;
use crate::terminal::table::table;
use tidegate_storage::outbox::dead_letters::DeadLetterDir;
use tidegate_storage::outbox::{Codec, VerifyReport};

/// Maximum number of damaged ranges listed per lane.
const RANGES_MAX: usize = 20;

pub(super) const AFTER: &str = "\
Reads every block, verifies its checksum, and decompresses or decrypts it. Nothing is changed. The gateway detects
damaged data at its next start or when delivery reaches it, records it in the loss log, and continues with the rest.

Exit codes: 0 no damage; 1 damage was found; 64 no outbox; 75 the gateway is running, or the disk is unreadable.";

#[derive(Args, Clone, Debug)]
pub struct VerifyArgs {
    #[command(flatten)]
    place: DataDirArgs,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &VerifyArgs) -> Result<(), CliError> {
    let (config, stopped, _service) = args.place.open_offline()?;
    let mut lanes = Vec::new();
    for lane in stopped.lanes() {
        lanes.push((lane.clone(), stopped.verify(&lane).map_err(CliError::temporary)?));
    }
    let codec = Codec::new(&config.outbox).map_err(CliError::usage)?;
    let letters = DeadLetterDir::of(&config.gateway.data_dir, codec);
    let all = letters.list().map_err(CliError::temporary)?;
    let bad: Vec<String> = all.iter().filter_map(|letter| letters.open(letter).err()).map(|e| e.to_string()).collect();
    print(&if args.json { json(&lanes, all.len(), &bad) } else { render(&lanes, all.len(), &bad) });
    let damaged: u64 = lanes.iter().flat_map(|(_, lane)| &lane.damaged).map(|damage| damage.events).sum();
    match damaged + bad.len() as u64 {
        0 => Ok(()),
        damaged => {
            Err(CliError { code: EXIT_FAILED, message: format!("{damaged} events are damaged and cannot be read") })
        }
    }
}

fn render(lanes: &[(String, VerifyReport)], letters: usize, bad: &[String]) -> String {
    let row = |(lane, found): &(String, VerifyReport)| {
        let damaged: u64 = found.damaged.iter().map(|damage| damage.events).sum();
        let numbers = [found.segments, found.events, found.bytes, damaged, found.lost];
        std::iter::once(lane.clone()).chain(numbers.iter().map(u64::to_string)).collect()
    };
    let head = ["LANE", "SEGMENTS", "INTACT EVENTS", "BYTES", "DAMAGED", "LOST BEFORE"];
    let mut out = table(&head, &lanes.iter().map(row).collect::<Vec<_>>());
    for (lane, found) in lanes {
        for damage in found.damaged.iter().take(RANGES_MAX) {
            let (first, last) = damage.gap;
            out += &format!("{lane}: {} events from {first} to {last}: {}\n", damage.events, damage.why);
        }
        if found.damaged.len() > RANGES_MAX {
            out += &format!(
                "{lane}: {} more damaged ranges; use --json to list them all\n",
                found.damaged.len() - RANGES_MAX
            );
        }
    }
    out += &format!("{letters} dead letters, {} of them damaged\n", bad.len());
    bad.iter().for_each(|why| out += &format!("{why}\n"));
    out
}

fn json(lanes: &[(String, VerifyReport)], letters: usize, bad: &[String]) -> String {
    let lane = |(name, found): &(String, VerifyReport)| {
        let damaged = found.damaged.iter().map(|damage| {
            json!({ "first": damage.gap.0, "last": damage.gap.1, "events": damage.events, "reason": damage.why })
        });
        json!({
            "name": name,
            "stores": found.segments,
            "events": found.events,
            "bytes": found.bytes,
            "lost_before": found.lost,
            "damaged": damaged.collect::<Value>(),
        })
    };
    let lanes: Value = lanes.iter().map(lane).collect();
    format!("{:#}\n", json!({ "lanes": lanes, "dead_letters": letters, "damaged_dead_letters": bad }))
}
