//! Keeps the catalog in two journals, and heals one from the other or from memory.
//!
//! A journal notices damage, but takes a cut end or a missing last file for a crash. So each change also raises a
//! serial number. A start takes the undamaged journal with the higher number, and appends the difference to the other.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::RwLock;

use super::{BYTES_MAX, Catalog, CatalogError, Change, Kind, Table, VERSION, encode};
use crate::refusal::Refusal;
use tidegate_api::damage;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_storage::journal::{Journal, JournalMetricsFamily};
use tidegate_storage::persisted::{self, CompactionError};

const DIRS: [&str; 2] = ["catalog", "catalog-copy"];

/// Bytes that a compaction writes while it holds the table's lock.
const COMPACTION_STEP_BYTES: usize = 256 << 10;

/// Pause before a journal is opened again whose check has failed.
const REOPEN_PAUSE: Duration = Duration::from_secs(1);

/// A journal that was just opened, with its content.
struct Replay {
    dir: PathBuf,
    journal: Journal,
    table: Table,
    is_damaged: bool,
}

impl Catalog {
    /// Reads the journals in `broker_dir`, and locks them against other processes. Blocks.
    pub fn open(broker_dir: &Path) -> Result<Self, CatalogError> {
        let [first, second] = DIRS.map(|name| broker_dir.join(name));
        let mut best = Replay::of(first)?;
        let mut other = Replay::of(second)?;
        let rank = |replay: &Replay| (!replay.is_damaged && replay.table.serial() > 0, replay.table.serial());
        if rank(&other) > rank(&best) {
            std::mem::swap(&mut best, &mut other);
        }
        if best.is_damaged {
            let text = "both copies of the broker's catalog are damaged, so topics, subscriptions or permissions may \
                        be lost";
            damage::report(&best.dir, text, crate::ACCEPT_LOSS);
        }
        other.catch_up(&best.table);
        Ok(Self {
            table: Mutex::new(best.table),
            dirs: [best.dir, other.dir],
            journals: Mutex::new([best.journal, other.journal]),
            is_open: RwLock::new(true),
            added_by_role: Mutex::default(),
        })
    }

    /// Waits until all changes so far are on disk, in both journals.
    pub async fn settle(&self) -> Result<(), Refusal> {
        let _no_check = self.is_open.read().await;
        let journals = {
            // A change that others can see has then reached the journals.
            let _table = self.table.lock();
            self.journals.lock().clone()
        };
        let (first, second) = tokio::join!(sync(&journals[0]), sync(&journals[1]));
        first.and(second)
    }

    /// Reads both journals from disk, and appends what they have lost.
    pub async fn check(&self) -> io::Result<()> {
        self.reopen(0).await?;
        self.reopen(1).await
    }

    /// Compacts the journals whenever that is due, which also repairs them after damage or a disk error.
    pub async fn maintain(&self) {
        tokio::join!(self.maintain_journal(0), self.maintain_journal(1));
    }

    pub async fn close(&self) {
        *self.is_open.write().await = false;
        let [first, second] = self.journals.lock().clone();
        tokio::join!(first.close(), second.close());
    }

    fn journal(&self, index: usize) -> Journal {
        self.journals.lock()[index].clone()
    }

    async fn reopen(&self, index: usize) -> io::Result<()> {
        let is_open = self.is_open.write().await;
        if !*is_open {
            return Ok(());
        }
        let serial = self.table.lock().serial();
        let journal = self.journal(index);
        let was_complete = sync(&journal).await.is_ok();
        journal.close().await;
        let dir = self.dirs[index].clone();
        let mut replay = spawn_blocking(move || Replay::of(dir)).await?.map_err(io::Error::other)?;
        replay.is_damaged |= was_complete && replay.table.serial() < serial;
        let table = self.table.lock();
        replay.catch_up(&table);
        self.journals.lock()[index] = replay.journal;
        Ok(())
    }

    async fn maintain_journal(&self, index: usize) {
        while *self.is_open.read().await {
            let journal = self.journal(index);
            let is_closed = journal.progress().borrow().finished;
            if is_closed && let Err(error) = self.reopen(index).await {
                tracing::error!(%error, "cannot open the broker's catalog after its check; retrying");
                tokio::time::sleep(REOPEN_PAUSE).await;
            }
            while journal.compaction_due().await {
                if let Err(reason) = self.compact(&journal).await {
                    tracing::debug!(%reason, "cannot compact the broker's catalog");
                }
                // A journal that is closing may stay due for a moment.
                tokio::task::yield_now().await;
            }
        }
    }

    async fn compact(&self, journal: &Journal) -> Result<(), CompactionError> {
        let bytes = self.table.lock().bytes;
        let Some(compaction) = journal.compact(bytes) else { return Ok(()) };
        let mut last_key = None;
        loop {
            {
                // Without the lock, these rows could follow a newer change and undo it.
                let table = self.table.lock();
                let (records, next) = table.live_records(last_key.as_ref(), COMPACTION_STEP_BYTES);
                compaction.append(&records)?;
                last_key = next;
            }
            if last_key.is_none() {
                return Ok(journal.durable(compaction.finish()?).await?);
            }
            compaction.wait_for_capacity().await;
            tokio::task::yield_now().await;
        }
    }
}

impl Replay {
    fn of(dir: PathBuf) -> Result<Self, CatalogError> {
        let mut table = Table::default();
        let mut unknown = None;
        let metrics = JournalMetricsFamily::new(&Metrics::default()).of("broker");
        // Twice the limit, because changes to existing rows are never refused.
        let settings = persisted::settings(true, 2 * BYTES_MAX);
        let replay = |record: &[u8]| match serde_json::from_slice::<Vec<Change>>(record) {
            Ok(changes) => table.apply(&changes),
            Err(reason) => unknown = Some(reason),
        };
        let journal = Journal::open(&dir, settings, metrics.clone(), replay)?;
        let version = table.rows.get(&Kind::Version.of("")).and_then(|version| version.get().parse().ok());
        if let Some(found) = version.filter(|found| *found != VERSION) {
            return Err(CatalogError::OtherVersion { dir, found });
        }
        let unknown = unknown.or_else(|| table.rows.iter().find_map(|(key, value)| key.kind().check(value).err()));
        // The next compaction would drop a record that was skipped.
        if let Some(reason) = unknown {
            return Err(CatalogError::UnknownRecord { dir, reason });
        }
        Ok(Self { dir, journal, table, is_damaged: metrics.damaged.get() > 0 })
    }

    /// Appends what the journal lacks of `table`.
    fn catch_up(&self, table: &Table) {
        let records: Vec<_> = table.changes_since(&self.table).chunks(1).map(encode).collect();
        // After a failure, the journal is rewritten from memory.
        let _ = self.journal.append(&records);
        if self.is_damaged && !damage::is_damaged(&self.dir) {
            damage::healed(&self.dir, "this copy of the broker's catalog was damaged, and is written again");
        }
    }
}

async fn sync(journal: &Journal) -> Result<(), Refusal> {
    let end = journal.append::<Vec<u8>>(&[]).map_err(Refusal::disk)?;
    journal.durable(end).await.map_err(Refusal::disk)
}
