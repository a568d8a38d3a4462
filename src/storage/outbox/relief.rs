//! Frees disk space when the budget is exhausted, by evicting what [`eviction_policy`](super::eviction_policy) chooses.
//!
//! Whenever the process stops, an acknowledged event is in either its segment or the loss log, never both:
//! - Before a whole segment is deleted, its events are recorded in the loss log. Recovery finds the entry and skips the
//!   events or removes the segment.
//! - A thinned segment is written next to the old one and synced. A loss log entry commits the change, and then the new
//!   segment replaces the old. If recovery finds both, it completes the swap if that entry is the last in the log, and
//!   otherwise undoes it.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};

use super::block::{self, Group, Packed};
use super::budget::Short;
use super::cursor::Gap;
use super::evict::{self, HALVINGS_MAX, Halver, Offer, Policy, Step};
use super::holders::{self, Held, Holders, Holdings, Sampler};
use super::lane::{Lane, Store};
use super::ledger::{Loss, Reason};
use super::notes::{Seal, last_loss};
use super::scan::{self, Index};
use super::{Seq, Stored, keeper, segment};
use tidegate_common::event::record;
use tidegate_common::sys::files;

/// Maximum number of eviction steps for one append. A 16 MiB append displaces about sixteen small segments, each of
/// which may be thinned before it is deleted.
const STEPS_MAX: usize = 256;

/// Number of consecutive futile evictions that are retried quickly, because another program may have used the freed
/// space. After that, a snapshot probably holds the data, and each pause doubles.
const BY_CHANCE_MAX: u32 = 2;
const MOMENT: Duration = Duration::from_secs(2);
const PAUSE_MIN: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// An eviction counts as effective if it frees at least 1/16 of the evicted bytes. The file system may have compressed
/// them.
const ROOM_PART: u64 = 16;

/// Bytes read from a segment per step while thinning or counting.
const READ_BYTES: usize = 256 * 1024;

/// Name prefix of a thinned segment that has not replaced the original yet.
const THINNED: &str = "thinned-";

/// Evicts old events across all lanes, on behalf of one commit at a time.
#[derive(Debug, Default)]
pub struct Relief {
    lanes: Weak<RwLock<Vec<Arc<Lane>>>>,
    /// Backoff state. Its lock also serializes evictions.
    in_vain: Mutex<InVain>,
}

/// The count and latest time of consecutive evictions that freed no space on the file system.
#[derive(Debug, Default)]
struct InVain {
    times: u32,
    last: Option<Instant>,
}

impl InVain {
    fn again(&mut self, lane: &str) {
        (self.times, self.last) = (self.times.saturating_add(1), Some(Instant::now()));
        if self.times > BY_CHANCE_MAX {
            tracing::error!(
                lane,
                pause = ?self.pause(),
                "evicted old events, but no disk space was freed; a file system snapshot may still hold them. \
                 Eviction is paused"
            );
        }
    }

    fn pause(&self) -> Duration {
        match self.times.checked_sub(BY_CHANCE_MAX + 1) {
            None => MOMENT,
            Some(doublings) => PAUSE_MIN.saturating_mul(1 << doublings.min(16)).min(PAUSE_MAX),
        }
    }

    fn is_pausing(&self) -> bool {
        self.last.is_some_and(|at| at.elapsed() < self.pause())
    }
}

impl Relief {
    pub fn among(lanes: &Arc<RwLock<Vec<Arc<Lane>>>>) -> Self {
        Self { lanes: Arc::downgrade(lanes), in_vain: Mutex::default() }
    }

    fn lanes(&self) -> Vec<Arc<Lane>> {
        let lanes = self.lanes.upgrade().map(|l| l.read().unwrap_or_else(PoisonError::into_inner).clone());
        lanes.unwrap_or_default()
    }

    /// Returns the bytes that `sender` uses in all lanes. Returns `None` if no fair share applies, because a lane with
    /// `policy` yields to every other lane.
    pub fn held_by(&self, sender: &str, policy: &Policy) -> Option<u64> {
        let lanes = self.lanes();
        let is_shared = lanes.iter().any(|lane| !policy.yields_to(&lane.policy()));
        is_shared.then(|| lanes.iter().map(|lane| lane.holders.held_by(sender)).sum())
    }

    /// Reserves `bytes` for a commit of `lane` that has already `reserved` some, evicting old events if necessary.
    pub fn reserve(&self, lane: &Lane, bytes: u64, reserved: u64, sender: Option<&str>) -> Result<(), Short> {
        let wants = lane.policy();
        let mut in_vain = self.in_vain.lock().unwrap_or_else(PoisonError::into_inner);
        let mut short = match lane.reserve(bytes, reserved, sender) {
            Ok(()) => return Ok(()), // another thread has just freed space
            Err(short) => short,
        };
        let mut lanes = self.lanes();
        lanes.retain(|lane| lane.policy().yields_to(&wants));
        let free = || files::free_bytes(&lane.settings.dir).unwrap_or(0);
        for _ in 0..STEPS_MAX {
            if short.file_system && in_vain.is_pausing() {
                return Err(short);
            }
            let (free_before, used) = (free(), lane.budget.used());
            // If the lane's own limit is reached, evicting from other lanes does not help.
            let helps = |other: &&Arc<Lane>| !short.own || other.name == lane.name;
            let helping: Vec<&Arc<Lane>> = lanes.iter().filter(helps).collect();
            helping.iter().for_each(|lane| keeper::reclaim(lane));
            let offers: Vec<(Policy, Vec<Offer>)> = helping.iter().map(|l| (l.policy(), l.offers())).collect();
            let there: u64 = offers.iter().flat_map(|(_, offers)| offers).map(|offer| offer.disk).sum();
            let next = evict::lane(&offers).filter(|_| there >= short.missing);
            let step = next.and_then(|at| Some((*helping.get(at)?, offers.get(at)?)));
            if let Some((lane, (policy, offers))) = step
                && let Some(step) = evict::step(policy.on_full, offers)
                && let Err(e) = lane.yield_store(step)
            {
                tracing::error!(lane = lane.name, error = %e, "cannot evict old events");
                return Err(short);
            }
            short = match lane.reserve(bytes, reserved, sender) {
                Ok(()) => {
                    *in_vain = InVain::default();
                    return Ok(());
                }
                Err(short) if step.is_none() => return Err(short),
                Err(short) => short,
            };
            let given = used.saturating_sub(lane.budget.used());
            if short.file_system && given > 0 {
                let has_room = || free() >= free_before + given / ROOM_PART;
                let synced = || files::sync_file_system(&lane.settings.dir).is_ok();
                match has_room() || (synced() && has_room()) {
                    true => *in_vain = InVain::default(),
                    false => in_vain.again(&lane.name),
                }
                short = match lane.reserve(bytes, reserved, sender) {
                    Ok(()) => return Ok(()),
                    Err(short) => short,
                };
            }
        }
        Err(short)
    }
}

/// A thinned copy of a segment that has not replaced the original yet.
struct Halved {
    seal: Seal,
    disk: u64,
    /// Number of events that the thinning removed.
    lost: u64,
}

impl Lane {
    fn offers(&self) -> Vec<Offer> {
        let largest = self.holders.largest_devices();
        self.book().offers(&largest)
    }

    fn yield_store(&self, step: Step) -> io::Result<()> {
        let _alone = self.tidying.lock().unwrap_or_else(PoisonError::into_inner);
        let first = step.store();
        // The segment may have been drained or started to be read since it was chosen.
        let Some(store) = self.book().lead_out(first) else { return Ok(()) };
        self.close(first);
        let done = match step {
            Step::Drop(_) => self.drop_store(&store),
            Step::Thin(_) | Step::ThinLargest(_) | Step::DropLargest(_) => self.thin_store(&store, step),
        };
        self.book().leaving = None;
        self.grew.notify_waiters();
        done
    }

    fn drop_store(&self, store: &Store) -> io::Result<()> {
        if self.book().cursor.unsynced().is_some() {
            // Otherwise recovery would report the confirmed events before the gap as lost.
            self.sync_mark(false)?;
        }
        let (gap, events) = self.left_in(store);
        tracing::warn!(
            lane = self.name,
            first = gap.0,
            last = gap.1,
            events,
            "the disk budget is exhausted; evicting old events"
        );
        let loss = Loss { events, ..Loss::all(gap, Reason::Full, self.clock.unix_ms()) };
        if events > 0 {
            self.enter(loss, || Ok(()))?;
        }
        let gone = {
            let mut book = self.book();
            book.cursor.lose(gap);
            book.remove(store.first)
        };
        let dir = self.store_dir(store.first);
        if segment::remove(&dir) {
            self.budget.release(gone.map_or(0, |gone| gone.disk));
        } else {
            // The next startup finds the loss log entry and removes the segment.
            tracing::warn!(dir = %dir.display(), "cannot remove an evicted segment");
        }
        Ok(())
    }

    /// Returns the segment that starts at `first`, if it was thinned.
    fn thinned(&self, first: Seq) -> Option<Store> {
        self.book().stores.iter().find(|s| s.first == first && s.seal.absent > 0).cloned()
    }

    /// Returns how many times the segment that starts at `first` was thinned.
    pub fn halvings(&self, first: Seq) -> u8 {
        self.book().stores.iter().find(|s| s.first == first).map_or(0, |s| s.seal.halvings)
    }

    /// Records as lost the events in `range` that segment `first` should contain but its `index` lacks.
    pub fn report_damage(&self, first: Seq, index: &Index, range: RangeInclusive<Seq>) -> io::Result<()> {
        if let Some(thinned) = self.thinned(first) {
            return self.look_for_more(&thinned, index);
        }
        for gap in index.missing(range) {
            self.lose(gap, "the blocks that held the events are damaged");
        }
        Ok(())
    }

    /// Records damage to a thinned segment. Only the number of lost events is known, not their sequence numbers.
    fn look_for_more(&self, store: &Store, index: &Index) -> io::Result<()> {
        let gap = (store.first, store.seal.last);
        let there: u64 = index.heads().filter(|head| head.part.0 == 0).map(|head| head.events).sum();
        let damaged = (gap.1 - gap.0 + 1).saturating_sub(store.seal.absent + there);
        if damaged == 0 {
            return Ok(());
        }
        tracing::error!(
            lane = self.name,
            first = gap.0,
            last = gap.1,
            events = damaged,
            "events in a thinned segment are damaged and will not be delivered"
        );
        self.enter(Loss { events: damaged, ..Loss::all(gap, Reason::Thinned, self.clock.unix_ms()) }, || Ok(()))?;
        if let Some(store) = self.book().stores.iter_mut().find(|s| s.first == store.first) {
            (store.seal.absent, store.sealed) = (store.seal.absent + damaged, false);
        }
        Ok(())
    }

    /// Returns the unconfirmed range of a segment and the number of events in it.
    fn left_in(&self, store: &Store) -> (Gap, u64) {
        let (gap, unknown) = {
            let book = self.book();
            let gap = (store.first.max(book.cursor.confirmed() + 1), store.seal.last);
            (gap, book.cursor.unknown(gap))
        };
        let all = unknown.iter().map(|gap| gap.1 - gap.0 + 1).sum();
        if store.seal.absent == 0 {
            return (gap, all);
        }
        let counted = self.count_in(store, &unknown);
        (gap, counted.unwrap_or_else(|_| all.saturating_sub(store.seal.absent_after(store.first, gap.0 - 1))))
    }

    /// Counts the events of a segment that lie within `gaps`.
    fn count_in(&self, store: &Store, gaps: &[Gap]) -> io::Result<u64> {
        let mut index = Index::build(&self.store_dir(store.first), self.settings.tag)?;
        index.restrict(store.first..=store.seal.last);
        self.report_damage(store.first, &index, store.first..=store.seal.last)?;
        let (mut next, mut count) = (store.first, 0);
        loop {
            let events = index.read(next, READ_BYTES, &self.settings.codec)?;
            let Some(last) = events.last() else { return Ok(count) };
            next = last.seq + 1;
            let within = |event: &&Stored| gaps.iter().any(|gap| (gap.0..=gap.1).contains(&event.seq));
            count += events.iter().filter(within).count() as u64;
        }
    }

    fn thin_store(&self, store: &Store, step: Step) -> io::Result<()> {
        // A larger copy is not worthwhile or exceeds the headroom (see `Outbox::set_policies`). A full segment may be
        // slightly larger than the headroom assumes.
        let full = store.disk.min(self.settings.store_bytes_max);
        let disk_max = if step.thins() { full / 4 * 3 } else { full / 2 };
        if self.budget.reserve_rest(disk_max).is_err() {
            if !step.thins() {
                return self.drop_store(store);
            }
            self.keep_whole(store.first);
            return Ok(());
        }
        let made = self.settings.dir.join(THINNED);
        let halved = self.halve(store, &made, disk_max, step);
        if let Ok(Some(Halved { seal: Seal { payload: 0, .. }, .. })) = &halved {
            self.budget.release(disk_max);
            let _ = fs::remove_dir_all(&made);
            return self.drop_store(store);
        }
        let settled = halved.and_then(|halved| halved.map(|halved| self.replace(store, &made, halved)).transpose());
        match settled {
            Ok(Some(halved)) => {
                self.budget.release((disk_max + store.disk).saturating_sub(halved.disk));
                let mut seal = halved.seal;
                let held = Arc::new(Held::restore(&self.holders, std::mem::take(&mut seal.holdings)));
                if let Some(known) = self.book().stores.iter_mut().find(|s| s.first == store.first) {
                    (known.seal, known.disk, known.sealed, known.held) = (seal, halved.disk, true, held);
                }
                Ok(())
            }
            other => {
                self.budget.release(disk_max);
                let _ = fs::remove_dir_all(&made);
                self.keep_whole(store.first);
                other.map(drop)
            }
        }
    }

    /// Excludes a segment from further thinning, so that it is eventually deleted as a whole.
    fn keep_whole(&self, first: Seq) {
        if let Some(store) = self.book().stores.iter_mut().find(|s| s.first == first) {
            store.seal.halvings = HALVINGS_MAX;
            store.held.forget_devices();
        }
    }

    /// Writes the events that survive `step` to a new segment at `made`. Returns `None` if that exceeds `disk_max` or
    /// removes no event.
    fn halve(&self, store: &Store, made: &Path, disk_max: u64, step: Step) -> io::Result<Option<Halved>> {
        let mut index = Index::build(&self.store_dir(store.first), self.settings.tag)?;
        index.restrict(store.first..=store.seal.last);
        let first_left = self.book().cursor.confirmed() + 1;
        self.report_damage(store.first, &index, store.first.max(first_left)..=store.seal.last)?;
        let _ = fs::remove_dir_all(made);
        fs::create_dir(made)?;
        let mut out = BufWriter::new(File::create(made.join(scan::FILE))?);
        let (mut halver, mut next) = (Halver::default(), first_left);
        let (mut bytes, mut payload, mut kept, mut lost) = (segment::OVERHEAD_BYTES, 0, 0, 0);
        let largest = self.holders.largest_devices();
        let is_spared = |device: &str| step.is_of_largest() && !largest.contains(holders::short(device));
        let mut keeps = |device: &str| is_spared(device) || (step.thins() && halver.keeps(device));
        let (holders, held, mut sampler) = (Holders::default(), Held::default(), Sampler::of_rest(disk_max));
        loop {
            let mut events = index.read(next, READ_BYTES, &self.settings.codec)?;
            let Some(last) = events.last() else { break };
            next = last.seq + 1;
            {
                let book = self.book();
                events.retain(|stored| !book.cursor.is_gone(stored.seq));
            }
            let before = events.len() as u64;
            events.retain(|s| {
                let Ok((event, _)) = record::decode(&s.record) else { return true };
                let keeps = keeps(event.key());
                let sample = if keeps { sampler.pass(s.record.len() as u64) } else { 0 };
                if sample > 0 {
                    held.charge(&holders, None, event.key(), sample);
                }
                keeps
            });
            kept += events.len() as u64;
            lost += before - events.len() as u64;
            for block in self.blocks(&events) {
                bytes += block.bytes.len() as u64;
                payload += block.payload.len() as u64;
                out.write_all(&block.bytes)?;
            }
            if bytes > disk_max {
                return Ok(None);
            }
        }
        let file = out.into_inner().map_err(io::IntoInnerError::into_error)?;
        let span = store.seal.last + 1 - store.first;
        let halvings = store.seal.halvings + u8::from(step.thins());
        let mut senders = store.held.holdings().senders;
        // A device that sends its own events is also their sender, so remove that usage too.
        senders.retain(|(sender, _)| step.thins() || is_spared(sender));
        let holdings = Holdings { senders, ..held.holdings() }.scaled_to(bytes);
        let seal = Seal { payload, absent: span - kept, halvings, holdings, ..store.seal.clone() };
        seal.write(made, self.settings.codec.encrypts())?;
        if self.settings.durable {
            file.sync_all()?;
            files::sync_dir(made)?;
        }
        Ok((lost > 0).then_some(Halved { seal, disk: bytes, lost }))
    }

    /// Encodes events with gaps in their sequence numbers as blocks.
    fn blocks(&self, events: &[Stored]) -> Vec<Packed> {
        let codec = &self.settings.codec;
        if !codec.is_plain() {
            return block::scatter(self.settings.tag, codec.sealer(), events);
        }
        let follows = |a: &Stored, b: &Stored| b.seq == a.seq + 1 && a.accepted_ms == b.accepted_ms;
        let runs = events.chunk_by(follows).filter_map(|run| Some((run.first()?, run)));
        let blocks = runs.flat_map(|(first, run)| {
            let len = u32::try_from(run.len()).unwrap_or(u32::MAX); // one read returns at most a few thousand events
            let group = Group { tag: self.settings.tag, first: first.seq, len, accepted_ms: first.accepted_ms };
            block::pack(&group, codec.sealer(), run.iter().map(|stored| &stored.record[..]))
        });
        blocks.collect()
    }

    /// Records the loss, then replaces the old segment with the one at `made`.
    fn replace(&self, store: &Store, made: &Path, halved: Halved) -> io::Result<Halved> {
        let gap = (store.first, store.seal.last);
        let loss = Loss { events: halved.lost, ..Loss::all(gap, Reason::Thinned, self.clock.unix_ms()) };
        tracing::warn!(
            lane = self.name,
            first = gap.0,
            last = gap.1,
            events = halved.lost,
            "the disk budget is exhausted; thinning old events"
        );
        let named = self.settings.dir.join(name(&loss));
        fs::rename(made, &named)?;
        if self.settings.durable {
            files::sync_dir(&self.settings.dir)?;
        }
        let mut is_entered = false;
        let settled = self.enter(loss, || {
            is_entered = true;
            settle(&self.settings.dir, &named, &loss)
        });
        if settled.is_err() && !is_entered {
            let _ = fs::remove_dir_all(&named);
        }
        settled.map(|()| halved)
    }
}

/// Returns the temporary name of a thinned segment, which identifies its loss log entry.
fn name(loss: &Loss) -> String {
    format!("{THINNED}{}-{}-{}", segment::dir_name(loss.first), loss.events, loss.at_ms)
}

/// Replaces the original segment with the thinned one at `named`.
fn settle(lane_dir: &Path, named: &Path, loss: &Loss) -> io::Result<()> {
    let place = lane_dir.join(segment::dir_name(loss.first));
    if !segment::remove(&place) {
        return Err(io::Error::other(format!("cannot remove {}", place.display())));
    }
    fs::rename(named, &place)?;
    files::sync_dir(lane_dir)
}

/// Completes or undoes a thinning that a crash interrupted.
pub fn finish(lane_dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(lane_dir)? {
        let entry = entry?;
        let is = entry.file_name().to_string_lossy().into_owned();
        if !is.starts_with(THINNED) {
            continue;
        }
        match last_loss(lane_dir).filter(|loss| name(loss) == is) {
            Some(loss) => settle(lane_dir, &entry.path(), &loss)?,
            None => {
                segment::clear(&entry.path());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn where_it_never_makes_room_a_store_an_hour_is_given_up() {
        let mut in_vain = InVain::default();
        let pauses = [(); 10].map(|()| {
            in_vain.again("a");
            in_vain.pause().as_secs()
        });
        assert_eq!(pauses, [2, 2, 60, 120, 240, 480, 960, 1920, 3600, 3600]);
    }
}
