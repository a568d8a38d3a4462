//! Produces the live state as batches of records for journal compaction. `[pure]`

use std::sync::Arc;

use super::CommandQueue;
use crate::record::CommandRecord;
use tidegate_storage::journal::timeline::TimeSample;
use tidegate_storage::persisted::JournaledState;

/// Position at which journal compaction resumes: a device name and the sequence number of the last command copied for
/// that device.
///
/// Sequence number 0 stands for the device's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompactionCursor(Arc<str>, u64);

impl JournaledState for CommandQueue {
    type JournalRecord = CommandRecord;
    type Cursor = CompactionCursor;

    fn encode(record: &CommandRecord) -> Vec<u8> {
        record.encode()
    }

    fn time_record(reading: TimeSample) -> CommandRecord {
        CommandRecord::Time(reading)
    }

    fn live_bytes(&self) -> u64 {
        self.counts().bytes
    }

    /// Returns the next batch of records that journal compaction must keep, sorted by device.
    fn live_records(
        &self,
        from: Option<&CompactionCursor>,
        bytes_max: usize,
    ) -> (Vec<CommandRecord>, Option<CompactionCursor>) {
        let mut records = Vec::new();
        let mut bytes = 0;
        let start: Arc<str> = from.map_or_else(|| "".into(), |c| c.0.clone());
        for (name, device) in self.devices.range(start..) {
            // Sequence numbers start at 1, so 0 stands for the configuration.
            let from = from.filter(|c| c.0 == *name).map(|c| c.1 + 1).unwrap_or(0);
            let config =
                device.config.as_ref().filter(|_| from == 0).map(|c| (0, c.cost(), CommandRecord::Config(c.clone())));
            let waiting =
                device.waiting.range(from..).map(|(seq, c)| (*seq, c.cost(), CommandRecord::Added(c.clone())));
            let closed = device.closed.range(from..).map(|(seq, c)| (*seq, c.cost(), CommandRecord::Closed(c.clone())));
            let mut all: Vec<_> = config.into_iter().chain(waiting).chain(closed).collect();
            all.sort_unstable_by_key(|(seq, _, _)| *seq);
            for (seq, cost, record) in all {
                let sender = match &record {
                    CommandRecord::Added(c) => device.senders.get(&seq).map(|sender| CommandRecord::Sender {
                        device: c.device.clone(),
                        id: c.id.clone(),
                        sender: sender.clone(),
                    }),
                    _ => None,
                };
                let published = match &record {
                    CommandRecord::Added(c) if device.published.contains(&seq) => {
                        Some(CommandRecord::Published { device: c.device.clone(), id: c.id.clone() })
                    }
                    CommandRecord::Config(c) if device.config_published => {
                        Some(CommandRecord::ConfigPublished { device: c.device.clone(), version: c.version })
                    }
                    _ => None,
                };
                let fetched = match &record {
                    CommandRecord::Config(c) if device.config_fetched => {
                        Some(CommandRecord::ConfigFetched { device: c.device.clone(), version: c.version })
                    }
                    _ => None,
                };
                records.push(record);
                records.extend(fetched);
                records.extend(published);
                records.extend(sender);
                bytes += cost;
                if bytes >= bytes_max as u64 {
                    return (records, Some(CompactionCursor(name.clone(), seq)));
                }
            }
        }
        (records, None)
    }
}
