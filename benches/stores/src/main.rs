//! Compares the commit time of embedded databases with one `write` and `fdatasync` of the same bytes.
//! Usage: `stores DIRECTORY`.
//!
//! Events have the same size as in `cargo bench --bench outbox`. Each commit is durable before the next starts.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Instant;

use redb::{Database, TableDefinition};
use rusqlite::Connection;

const EVENT_BYTES: usize = 319;
const ROUNDS: usize = 5;

type Failed = Box<dyn std::error::Error>;

/// Durably commits a range of events, given as first number and count.
type Commit = Box<dyn FnMut(u64, u64) -> Result<(), Failed>>;

fn bare(dir: &Path) -> Result<Commit, Failed> {
    let mut file = File::create(dir.join("bare"))?;
    Ok(Box::new(move |_, events| {
        file.write_all(&vec![7; EVENT_BYTES * events as usize])?;
        Ok(file.sync_data()?)
    }))
}

/// Syncs after every event, like a broker without group commit.
fn each(dir: &Path) -> Result<Commit, Failed> {
    let mut file = File::create(dir.join("each"))?;
    Ok(Box::new(move |_, events| {
        for _ in 0..events {
            file.write_all(&[7; EVENT_BYTES])?;
            file.sync_data()?;
        }
        Ok(())
    }))
}

fn redb(dir: &Path) -> Result<Commit, Failed> {
    const TABLE: TableDefinition<u64, &[u8]> = TableDefinition::new("events");
    let database = Database::create(dir.join("redb"))?;
    Ok(Box::new(move |first, events| {
        let transaction = database.begin_write()?; // durable when committed, which is its default
        {
            let mut table = transaction.open_table(TABLE)?;
            for number in first..first + events {
                table.insert(number, &[7; EVENT_BYTES][..])?;
            }
        }
        Ok(transaction.commit()?)
    }))
}

fn sqlite(dir: &Path) -> Result<Commit, Failed> {
    let connection = Connection::open(dir.join("sqlite"))?;
    connection.pragma_update(None, "journal_mode", "wal")?;
    connection.pragma_update(None, "synchronous", "full")?;
    connection.execute("create table events (number integer primary key, event blob not null)", ())?;
    Ok(Box::new(move |first, events| {
        let transaction = connection.unchecked_transaction()?;
        {
            let mut insert = transaction.prepare_cached("insert into events values (?1, ?2)")?;
            for number in first..first + events {
                insert.execute((number as i64, &[7_u8; EVENT_BYTES][..]))?;
            }
        }
        Ok(transaction.commit()?)
    }))
}

/// Returns the median time in seconds to commit `events` events.
fn median(commit: &mut Commit, next: &mut u64, events: u64, commits: usize) -> Result<f64, Failed> {
    let mut times = Vec::with_capacity(commits);
    for _ in 0..commits {
        let start = Instant::now();
        commit(*next, events)?;
        times.push(start.elapsed().as_secs_f64());
        *next += events;
    }
    times.sort_by(f64::total_cmp);
    Ok(times[commits / 2])
}

fn main() -> Result<(), Failed> {
    let place = PathBuf::from(std::env::args().nth(1).ok_or("usage: stores DIRECTORY")?);
    let dir = place.join(format!("stores-{}", std::process::id()));
    fs::create_dir_all(&dir)?;
    for (events, commits) in [(1, 300), (256, 60)] {
        let mut bare = bare(&dir)?;
        for (name, open) in [("redb", redb as fn(&Path) -> _), ("SQLite, WAL, FULL", sqlite), ("a sync for each event", each)] {
            let commits = if events > 1 && name.starts_with("a sync") { 3 } else { commits };
            let (mut store, mut next, mut ratios, mut rates) = (open(&dir)?, 0, Vec::new(), Vec::new());
            for _ in 0..ROUNDS {
                let lone = median(&mut bare, &mut 0, events, commits)?;
                let seconds = median(&mut store, &mut next, events, commits)?;
                ratios.push(lone / seconds);
                rates.push(events as f64 / seconds);
            }
            ratios.sort_by(f64::total_cmp);
            rates.sort_by(f64::total_cmp);
            println!(
                "{events} in a commit, {name}: {:.0} events/s, {:.2} of a bare write + fdatasync ({:.2} to {:.2})",
                rates[ROUNDS / 2], ratios[ROUNDS / 2], ratios[0], ratios[ROUNDS - 1]
            );
            drop(store);
            for file in fs::read_dir(&dir)? {
                let path = file?.path();
                if !path.ends_with("bare") {
                    fs::remove_file(path)?;
                }
            }
        }
    }
    Ok(fs::remove_dir_all(&dir)?)
}
