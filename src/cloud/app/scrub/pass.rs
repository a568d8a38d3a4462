//! Reads every file of the server and of its backup once. Every function blocks.
//!
//! The parts mark the damage that this finds, and the healer's next look collects it.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use super::healer::Effort;
use super::saved::Position;
use super::{ACCEPT, ScrubError, Scrubber, state_files};
use tidegate_api::damage::{self, REPAIR};
use tidegate_backup::repository::Object;
use tidegate_backup::{RepositoryGuard, ensure_own_snapshots, own_repository};
use tidegate_common::event::Timestamp;
use tidegate_store::stored::inventory;

/// The monthly pass reads at most this much. That is 20 TiB a month.
const BYTES_PER_SECOND: u64 = 8 << 20;
/// Each step counts as this much besides its bytes, which limits the seeks and the requests to a bucket.
const STEP_BYTES: u64 = 128 << 10;
/// Time limit for a running sink to recover its state.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Speed {
    /// Also gives way to a repair.
    Limited,
    Full,
}

struct Pass<'s> {
    scrubber: &'s Scrubber,
    speed: Speed,
    effort: Effort,
    errors: Vec<ScrubError>,
}

/// Goes on at the saved position. Returns why files could not be read, or `None` if the pass was interrupted.
pub fn run(scrubber: &Scrubber, speed: Speed, effort: Effort) -> Option<Vec<ScrubError>> {
    let mut pass = Pass { scrubber, speed, effort, errors: Vec::new() };
    scrubber.progress.lock().read_bytes = 0;
    if let Some(parts) = scrubber.parts.get() {
        state_files::check_running(&scrubber.config);
        if let Some(check) = scrubber.broker.get() {
            pass.step(Position::Broker, |pass| Ok(check(&mut |bytes| pass.pace(bytes))?));
        }
        if let Some(history) = &parts.history {
            pass.step(Position::History, |pass| Ok(history.safekeeper().check(&mut |bytes| pass.pace(bytes))?));
        }
    }
    for lane in scrubber.lanes(&mut pass.errors) {
        let result = pass.read_lane(&lane);
        pass.errors.extend(result.err());
    }
    if let Some(place) = scrubber.config.backup.place() {
        let result = pass.read_backup(&place);
        pass.errors.extend(result.err());
    }
    if pass.is_interrupted() { None } else { Some(pass.errors) }
}

impl Pass<'_> {
    /// Runs `read`, unless the pass is already beyond `position`.
    fn step(&mut self, position: Position, read: impl FnOnce(&Self) -> Result<(), ScrubError>) {
        let is_done = self.scrubber.saved.lock().position.as_ref() >= Some(&position);
        if is_done || !self.wait_for(STEP_BYTES) {
            return;
        }
        let result = read(self);
        self.errors.extend(result.err());
        if self.errors.is_empty() && !self.is_interrupted() {
            self.scrubber.saved.lock().position = Some(position);
        }
    }

    /// Counts bytes that were read. Returns whether the pass goes on.
    fn pace(&self, bytes: u64) -> bool {
        self.scrubber.progress.lock().read_bytes += bytes;
        self.wait_for(bytes)
    }

    fn wait_for(&self, bytes: u64) -> bool {
        if self.speed == Speed::Limited {
            self.scrubber.wait_for_repair(Duration::from_micros(bytes.saturating_mul(1_000_000) / BYTES_PER_SECOND));
        }
        !self.is_interrupted()
    }

    fn is_interrupted(&self) -> bool {
        self.scrubber.is_stopping() || (self.speed == Speed::Limited && self.scrubber.progress.lock().wanted.is_some())
    }

    fn read_lane(&mut self, lane: &Path) -> Result<(), ScrubError> {
        self.step(Position::Events(lane.to_owned()), |pass| pass.read_lane_state(lane));
        let mut files = inventory::list(lane)?.files;
        files.sort_by_cached_key(|expected| expected.file.path());
        for expected in &files {
            self.step(Position::Events(expected.file.path()), |pass| {
                let mut pace = |bytes: &[u8]| {
                    if pass.pace(bytes.len() as u64) {
                        Ok(())
                    } else {
                        Err(io::Error::from(io::ErrorKind::ResourceBusy))
                    }
                };
                inventory::verify(expected, &mut pace)?;
                Ok(())
            });
        }
        Ok(())
    }

    /// A stopped sink recovers at its next start.
    fn read_lane_state(&self, lane: &Path) -> Result<(), ScrubError> {
        let Some(reason) = inventory::check_state(lane)? else { return Ok(()) };
        let started = Instant::now();
        while self.scrubber.parts.get().is_some() && inventory::check_state(lane)?.is_some() {
            if started.elapsed() > RECOVERY_TIMEOUT || self.scrubber.is_stopping() {
                return Err(ScrubError::NotRecovered { lane: lane.to_owned(), reason });
            }
            std::thread::sleep(RECOVERY_POLL_INTERVAL);
        }
        damage::healed(lane, format!("{reason}; the sink takes its events from the broker and the gateways again"));
        Ok(())
    }

    fn read_backup(&mut self, place: &str) -> Result<(), ScrubError> {
        let repository = own_repository(&self.scrubber.config)?;
        let earlier_errors = self.errors.len();
        for object in repository.objects()? {
            self.step(Position::Backup(object.name.clone()), |pass| {
                if repository.check(&object)?.is_some() {
                    pass.repair_backup(place, Some(&object))?;
                }
                pass.pace(object.bytes);
                Ok(())
            });
            // A place that fails would take its time for every object.
            if self.errors.len() > earlier_errors || self.is_interrupted() {
                return Ok(());
            }
        }
        self.repair_backup(place, None)?;
        self.check_snapshots(place)
    }

    /// Repairs `suspect`, and all objects that are missing.
    fn repair_backup(&self, place: &str, suspect: Option<&Object>) -> Result<(), ScrubError> {
        let mut guard = self.scrubber.lock_repository();
        // An earlier handle does not know what the rounds have written since.
        let repository = own_repository(&self.scrubber.config)?;
        guard.as_ref().map_or(Ok(()), RepositoryGuard::ensure_not_behind)?;
        ensure_own_snapshots(&self.scrubber.config, &repository)?;
        if let Some(object) = suspect {
            repository.check(object)?;
        }
        for repaired in repository.repair()? {
            let source = if repaired.has_good_copy { "its second copy" } else { "what the server still has" };
            let text = format!("this part of the backup was damaged or missing; it is written again from {source}");
            damage::healed(format!("{place}/{}/{}", repository.name(), repaired.object), text);
            if let Some(guard) = &mut guard {
                guard.copy_soon();
            }
        }
        Ok(())
    }

    /// Lists the snapshots that lack data which the server no longer has either, or deletes them if that is accepted.
    fn check_snapshots(&self, place: &str) -> Result<(), ScrubError> {
        let mut guard = self.scrubber.lock_repository();
        let repository = own_repository(&self.scrubber.config)?;
        let mut damaged = repository.damaged_snapshots()?;
        if !damaged.is_empty()
            && let Some(guard) = &mut guard
        {
            guard.copy_now()?;
            damaged = repository.damaged_snapshots()?;
        }
        let remedy = if guard.is_some() {
            ACCEPT.to_owned()
        } else {
            format!("start the server, which copies again what it still has, and then {REPAIR}")
        };
        let snapshots = repository.snapshots()?.intact;
        for snapshot in &snapshots {
            let path = repository.path_of(place, snapshot);
            let may_delete = self.effort == Effort::AcceptLoss && guard.is_some() && Some(snapshot) != snapshots.last();
            if !damaged.contains(snapshot) {
                damage::clear(path);
            } else if may_delete {
                tracing::warn!(file = path, "an operator has accepted a loss; deleting the damaged snapshot");
                repository.forget(std::slice::from_ref(snapshot))?;
                damage::clear(path);
            } else {
                let time = Timestamp::from_unix_ms(snapshot.at_ms);
                damage::report(path, format!("the snapshot from {time} cannot be restored whole"), &remedy);
            }
        }
        Ok(())
    }
}
