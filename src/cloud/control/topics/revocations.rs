//! Keeps the revocations of the keys topic in a file too, so that they hold even if the broker loses their records.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use parking_lot::Mutex;

use crate::state::membership::record::Revocation;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_fleet::artifact::Sha256Digest;

const FILE_FORMAT: StateFormat = StateFormat::new("revocations", 1, 256 << 20);

/// Number of the newest revocations that the file has. Each new one writes the whole file.
const SAVED_MAX: usize = 10_000;

pub struct RevocationsFile {
    path: PathBuf,
    /// By the digest of their record. Locked after the replica.
    known: Mutex<BTreeMap<Sha256Digest, Revocation>>,
    /// The number of known revocations when the file was last written.
    saved: tokio::sync::Mutex<usize>,
}

impl RevocationsFile {
    /// Blocks on disk I/O.
    pub fn open(config: &CloudConfig) -> Self {
        let path = config.cloud.data_dir.join(format!("revocations-{}", config.pulsar.tenant));
        let saved: Vec<Revocation> = FILE_FORMAT.load(&path).unwrap_or_default();
        let known: BTreeMap<_, _> = saved.into_iter().map(|revocation| (revocation.record, revocation)).collect();
        Self { path, saved: tokio::sync::Mutex::new(known.len()), known: Mutex::new(known) }
    }

    pub fn add(&self, revocation: Revocation) {
        self.known.lock().entry(revocation.record).or_insert(revocation);
    }

    pub fn missing_in(&self, records: &BTreeSet<Sha256Digest>) -> Vec<Revocation> {
        self.known.lock().values().filter(|revocation| !records.contains(&revocation.record)).cloned().collect()
    }

    /// Writes the file if there is a new revocation.
    pub async fn save(&self) {
        let mut saved = self.saved.lock().await;
        if self.known.lock().len() == *saved {
            return;
        }
        let mut newest: Vec<Revocation> = self.known.lock().values().cloned().collect();
        let count = newest.len();
        newest.sort_by_key(|revocation| Reverse(revocation.at_ms));
        newest.truncate(SAVED_MAX);
        let path = self.path.clone();
        match spawn_blocking(move || FILE_FORMAT.write_private(&path, &newest)).await {
            Ok(Ok(())) => *saved = count,
            Ok(Err(error)) => {
                tracing::warn!(file = %self.path.display(), %error, "cannot save the revocations; retrying");
            }
            // The panic hook has logged it.
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn revocations_match_their_sample() {
        Sample::named("revocations.json").check_state_file::<Vec<Revocation>>(FILE_FORMAT, Unknown::FieldsIgnored);
    }
}
