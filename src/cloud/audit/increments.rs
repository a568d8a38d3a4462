//! Writes an audit as a series of records, whose size does not grow with the runs of the past. `[pure]`
//!
//! After years of restarts, a stream's runs take kilobytes. An event changes only the last one.

use std::collections::HashMap;

use super::{LaneAudit, snapshot};

/// Writes records for [`LaneAudit::replace`]. A record can depend on earlier ones, so none may be lost.
#[derive(Default)]
pub struct IncrementWriter {
    /// The digest of each stream's past at its last whole record.
    pasts: HashMap<Box<str>, blake3::Hash>,
}

impl IncrementWriter {
    /// Begins a series with all streams.
    pub fn begin(audit: &LaneAudit, out: &mut Vec<u8>) -> Self {
        let mut writer = Self::default();
        writer.write(audit, 0..audit.streams.len(), out);
        writer
    }

    /// Appends the streams that have changed since the last [`LaneAudit::take_changed`].
    pub fn write_changed(&mut self, audit: &LaneAudit, out: &mut Vec<u8>) {
        self.write(audit, audit.changed.iter().copied(), out);
    }

    fn write(&mut self, audit: &LaneAudit, indices: impl Iterator<Item = usize>, out: &mut Vec<u8>) {
        for stream in indices.map(|index| &audit.streams[index]) {
            let past = snapshot::digest_of_past(stream);
            if self.pasts.get(&stream.name) == Some(&past) {
                snapshot::write_without_past(stream, out);
            } else {
                self.pasts.insert(stream.name.clone(), past);
                snapshot::write(stream, out);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{AuditAction, EventArrival};
    use tidegate_pulsar::names::RunStart;

    const ARRIVAL: EventArrival = EventArrival { partition: 0, at_ms: 5, is_redelivery: false };

    /// Returns an audit whose gateway has had this many runs, of one event each.
    fn audit_with_runs(runs: u64) -> LaneAudit {
        let mut audit = LaneAudit::default();
        for run in 1..=runs {
            let previous = format!("{:016x}", run - 1);
            audit.start(&name_of(run), RunStart { first: run, after: (run > 1).then_some(&previous) });
            audit.observe(&name_of(run), run, ARRIVAL);
        }
        audit
    }

    fn name_of(run: u64) -> String {
        format!("gateway.{run:016x}.lane")
    }

    #[test]
    fn event_costs_the_same_after_many_restarts() {
        let [young, old] = [2, 100].map(|runs| {
            let mut audit = audit_with_runs(runs);
            let mut writer = IncrementWriter::begin(&audit, &mut Vec::new());
            audit.observe(&name_of(runs), runs + 1, ARRIVAL);
            let mut record = Vec::new();
            writer.write_changed(&audit, &mut record);
            assert_eq!(LaneAudit::default().replace(&record), Err(crate::SnapshotError));
            record.len()
        });
        assert!(old <= young + 8, "{old} and {young} bytes");
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(32))]

        #[test]
        fn records_restore_the_audit_exactly(steps in prop::collection::vec((60..75_u64, 0..200_u64), 0..40)) {
            let mut audit = audit_with_runs(70);
            let mut records = Vec::new();
            let mut writer = IncrementWriter::begin(&audit, &mut records);
            for (run, seq) in steps {
                match seq {
                    0..4 => _ = audit.apply(AuditAction::Close, |_| true),
                    4..100 => _ = audit.observe(&name_of(run), seq, ARRIVAL),
                    _ => _ = audit.observe(&name_of(70), seq, ARRIVAL),
                }
                writer.write_changed(&audit, &mut records);
                let _ = audit.take_changed();
            }
            let mut read = LaneAudit::default();
            read.replace(&records).unwrap();
            let mut snapshot = Vec::new();
            audit.snapshot(&mut snapshot);
            prop_assert_eq!(read, LaneAudit::restore(&snapshot).unwrap());
        }
    }
}
