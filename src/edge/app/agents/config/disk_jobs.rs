//! Writes the trial's files on a background task, so that reverting a bad configuration never waits for a slow disk.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::storage::WriteError;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::tasks::Tasks;
use tidegate_downlink::agent::ConfigStore;
use tidegate_downlink::trial::{AssignmentNumber, DocumentDigest, Input, Slot, TrialRecord};

/// Capacity of the disk job queue. At most one write of the state file and one write of a configuration are in flight.
const JOBS_MAX: usize = 4;

pub enum DiskJob {
    Persist { write: u64, record: Box<TrialRecord> },
    WriteSlot { slot: Slot, number: AssignmentNumber, digest: DocumentDigest, document: Option<Bytes> },
}

impl DiskJob {
    pub fn failed(&self, detail: &str) -> Input {
        match self {
            Self::Persist { write, .. } => Input::NotPersisted { write: *write },
            Self::WriteSlot { number, .. } => Input::SlotNotWritten { number: *number, detail: detail.to_owned() },
        }
    }

    fn done(&self) -> Input {
        match self {
            Self::Persist { write, .. } => Input::Persisted { write: *write },
            Self::WriteSlot { number, .. } => Input::SlotWritten { number: *number },
        }
    }

    /// Writes to `store`, and returns the result for the state machine. Blocks.
    fn run(&self, store: &ConfigStore) -> Input {
        let Err(reason) = self.write(store) else { return self.done() };
        tracing::error!(%reason, dir = %store.dir().display(), "cannot write the pushed configuration to disk");
        self.failed(&reason.to_string())
    }

    fn write(&self, store: &ConfigStore) -> io::Result<()> {
        match self {
            Self::Persist { record, .. } => store.persist(record),
            Self::WriteSlot { slot, number, digest, document } => {
                let document = document
                    .as_ref()
                    .ok_or_else(|| io::Error::other("the document for this slot is no longer in memory"))?;
                store.write_slot(*slot, *number, *digest, document)
            }
        }
    }
}

/// Spawns a task that performs disk writes in order until the returned sender is dropped. A write in progress at
/// shutdown is completed.
pub fn start(tasks: &Tasks, store: Option<Arc<ConfigStore>>, results: mpsc::Sender<Input>) -> mpsc::Sender<DiskJob> {
    let (jobs, mut queue) = mpsc::channel::<DiskJob>(JOBS_MAX);
    tasks.spawn("pushed configuration writer", async move {
        while let Some(job) = queue.recv().await {
            let result = match store.clone() {
                Some(store) => spawn_blocking(move || job.run(&store)).await?,
                None => job.failed(&WriteError::NotOpen.to_string()),
            };
            // The receiver is gone only if the process is stopping.
            let _ = results.send(result).await;
        }
        Ok::<(), tokio::task::JoinError>(())
    });
    jobs
}
