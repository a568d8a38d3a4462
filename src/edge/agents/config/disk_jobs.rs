//! Writes the trial's files on a background task, so that reverting a bad configuration never waits for a slow disk.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;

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
    pub fn failed(&self, why: &str) -> Input {
        match self {
            Self::Persist { write, .. } => Input::NotPersisted { write: *write },
            Self::WriteSlot { number, .. } => Input::SlotNotWritten { number: *number, detail: why.to_owned() },
        }
    }

    fn done(&self) -> Input {
        match self {
            Self::Persist { write, .. } => Input::Persisted { write: *write },
            Self::WriteSlot { number, .. } => Input::SlotWritten { number: *number },
        }
    }

    fn run(&self, store: &ConfigStore) -> io::Result<()> {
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
            let Some(store) = store.clone() else {
                let _ = results.send(job.failed("the store for pushed configuration is not open")).await;
                continue;
            };
            let written = tokio::task::spawn_blocking(move || {
                let written = job.run(&store);
                if let Err(reason) = &written {
                    tracing::error!(%reason, dir = %store.dir().display(), "cannot write the pushed configuration to disk");
                }
                written.map_or_else(|reason| job.failed(&reason.to_string()), |()| job.done())
            });
            match written.await {
                Ok(answer) => {
                    // The receiver is gone only if the process is stopping.
                    let _ = results.send(answer).await;
                }
                Err(panic) => return Err(panic),
            }
        }
        Ok::<(), tokio::task::JoinError>(())
    });
    jobs
}
