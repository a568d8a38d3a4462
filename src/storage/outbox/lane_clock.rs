//! Watches the clock for a lane, and keeps its [`Periods`] on disk.
//!
//! The file has two slots of fixed size, which are overwritten in turn. So a full disk cannot prevent a write, and a
//! power cut leaves one slot intact. It is written at start and stop, before the first event is sent, and when the
//! clock is set or the true time arrives. Periods that no longer fit are in a second file, so that an event kept for
//! years keeps its time.
//!
//! Architecture invariant: a period is on disk before its first event is committed, and a correction before the first
//! event that it changes is sent. Only a disk that fails such a write breaks this, because delivery must go on.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use super::clock_periods::{Acceptance, Period, Periods, Start, TimeSample};
use super::lane::LaneState;
use super::restamp::restamp;
use super::{Seq, StoredEvent};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::{Clock, agree};
use tidegate_common::sys::state_file::{FormatError, ReadError, StateFormat};
use tidegate_common::sys::{files, machine, quarantine};

const FILE: &str = "clock";
pub const SLOT_BYTES: usize = 8192;
const FORMAT: StateFormat = StateFormat::new("clock", 1, SLOT_BYTES as u64);
const ARCHIVE_FILE: &str = "clock-archive";
const ARCHIVE_FORMAT: StateFormat = StateFormat::new("clock-archive", 1, 1 << 20);

/// Longest time for which events wait for the true time, once per process. A time service needs seconds once the link
/// is up.
const TRUE_TIME_WAIT_MAX: Duration = Duration::from_secs(30);
const TRUE_TIME_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Age from which a backlog waits for the true time although the clock looks right. A stale date looks right too.
const LONG_BACKLOG_MS: u64 = 300_000;
/// A younger backlog waits only for the server's first answer, and only for this fraction of its age.
const AGE_PER_WAIT: u64 = 10;

/// Running time without sending after which the lane saves that the newer events were never sent.
const PAUSE_MS: i64 = 600_000;

/// Running time between two questions to the kernel whether the clock is synchronized, unless the clock steps.
const ASK_INTERVAL_MS: i64 = 60_000;

/// A thread that is suspended for longer between reading two clocks reads them again, up to [`SAMPLES_MAX`] times.
const SAMPLE_MS_MAX: i64 = 100;
const SAMPLES_MAX: usize = 4;

#[derive(Debug)]
pub struct LaneClock {
    clock: Clock,
    path: PathBuf,
    is_joined: bool,
    state: Mutex<State>,
    /// Locked during a write, and before `state`.
    writer: Mutex<SlotWriter>,
    /// The newest [`Periods::version`] whose write has ended.
    written: AtomicU64,
}

#[derive(Debug)]
struct State {
    periods: Periods,
    /// The running time at which the kernel was last asked.
    asked_ms: i64,
    /// The running time at which events were last sent, or none were waiting.
    sent_ms: i64,
    /// The total time for which events have waited for the true time.
    waited: Duration,
}

#[derive(Debug)]
struct SlotWriter {
    next_slot: usize,
    /// The first event of the newest period in the archive's file.
    last_archived: Option<Seq>,
    is_failing: bool,
}

impl LaneClock {
    /// Continues the periods in `lane_dir`. Without a readable file, the stored events keep their times.
    pub fn open(lane_dir: &Path, clock: &Clock, lane: &LaneState, is_joined: bool) -> Self {
        let path = lane_dir.join(FILE);
        quarantine_files_of_other_releases(&path);
        let (slot, mut periods) = read(&path).unwrap_or_default();
        let last_archived = periods.archived().last().map(|period| period.first);
        clock.trusted_ms();
        let now = sample(clock);
        let newest = lane.segments.back().filter(|segment| segment.summary.last == lane.last);
        let start = Start {
            boot_id: machine::boot_id().unwrap_or_default(),
            last: lane.last,
            last_accepted_ms: newest.map(|segment| segment.summary.newest_ms),
            known_ms: clock.own_ms(),
            is_joined,
        };
        periods.prune(lane.oldest());
        periods.resume(start, now);
        let state = State { periods, asked_ms: now.running_ms, sent_ms: now.running_ms, waited: Duration::ZERO };
        let opened = Self {
            clock: clock.clone(),
            path,
            is_joined,
            state: Mutex::new(state),
            writer: Mutex::new(SlotWriter { next_slot: 1 - slot, last_archived, is_failing: false }),
            written: AtomicU64::new(0),
        };
        opened.save();
        opened
    }

    /// Returns the wall clock's time for a commit of `events` events from `first` on. Performs blocking I/O.
    pub fn accept(&self, first: Seq, events: u64) -> i64 {
        let mut state = self.state();
        state.periods.set_next(first);
        let now = self.observe(&mut state);
        state.periods.set_next(first + events);
        self.save_changes(state);
        now.wall_ms
    }

    /// Gives `events` the times and marks with which they are sent, now and in every resend. Cancel-safe.
    ///
    /// While the clock is in doubt, this first waits up to [`TRUE_TIME_WAIT_MAX`] for the true time.
    pub async fn stamp(self: &Arc<Self>, events: &mut [StoredEvent]) {
        let (Some(first), Some(last)) = (events.first(), events.last()) else { return };
        self.wait_for_true_time(first.seq, first.accepted_ms, last.seq).await;
        let (periods, version) = self.mark_sent(first.seq, last.seq);
        if version > self.written.load(Ordering::Acquire) {
            let this = self.clone();
            if let Err(error) = spawn_blocking(move || this.save()).await {
                tracing::debug!(%error, "the write of the clock's corrections was interrupted");
            }
        }
        for stored in events {
            if let Some(stamped) = restamp(stored, &periods) {
                *stored = stamped;
            }
        }
    }

    /// Waits as [`Self::stamp`] does for the events from `first`, which was accepted at `accepted_ms`, to `last`.
    pub async fn wait_for_true_time(&self, first: Seq, accepted_ms: i64, last: Seq) {
        while self.must_wait(first, accepted_ms, last) {
            sleep(TRUE_TIME_POLL_INTERVAL).await;
            self.state().waited += TRUE_TIME_POLL_INTERVAL;
            self.clock.trusted_ms();
        }
    }

    /// Returns a function that stamps the events from `first` to `last`, without any wait. Performs blocking I/O.
    pub fn stamper(&self, first: Seq, last: Seq) -> impl Fn(StoredEvent) -> StoredEvent {
        let (periods, version) = self.mark_sent(first, last);
        if version > self.written.load(Ordering::Acquire) {
            self.save();
        }
        move |stored| restamp(&stored, &periods).unwrap_or(stored)
    }

    /// Returns whether the true time could still change the event `seq`.
    pub fn is_correctable(&self, seq: Seq) -> bool {
        let mut state = self.state();
        self.observe(&mut state);
        state.periods.is_correctable(seq)
    }

    /// Returns the time with which an event that arrives now is sent, in Unix milliseconds.
    pub fn corrected_now_ms(&self) -> i64 {
        let mut state = self.state();
        let now = self.observe(&mut state);
        now.wall_ms.saturating_add(state.periods.periods_from(Seq::MAX).last().map_or(0, |period| period.shift_ms))
    }

    /// Looks at the clock while no events arrive, so that a correction survives a reboot. Performs blocking I/O.
    ///
    /// The events from `oldest` to `last` are on disk.
    pub fn maintain(&self, oldest: Seq, last: Seq) {
        let mut state = self.state();
        state.periods.prune(oldest);
        let now = self.observe(&mut state);
        if !state.periods.is_correctable(last) {
            state.sent_ms = now.running_ms;
        } else if now.running_ms - state.sent_ms >= PAUSE_MS {
            state.periods.mark_paused();
        }
        self.save_changes(state);
        if self.writer().is_failing {
            self.save();
        }
    }

    /// Saves the time, and which events were sent. Performs blocking I/O.
    pub fn close(&self) {
        self.clock.trusted_ms();
        let mut state = self.state();
        self.observe(&mut state);
        state.periods.mark_paused();
        drop(state);
        self.save();
    }

    /// Returns the time from which to compute the age of the event `seq`. Steps of the clock in this boot do not count.
    pub fn now_ms_for(&self, seq: Seq) -> i64 {
        self.state().periods.now_ms_for(seq, sample(&self.clock))
    }

    pub fn acceptance(&self, seq: Seq, accepted_ms: i64) -> Acceptance {
        self.state().periods.acceptance(seq, accepted_ms)
    }

    fn must_wait(&self, first: Seq, accepted_ms: i64, last: Seq) -> bool {
        let mut state = self.state();
        let now = self.observe(&mut state);
        let age_ms = state.periods.now_ms_for(first, now).abs_diff(accepted_ms);
        let server_ms = self.clock.server_ms();
        let is_like_server = server_ms.is_some_and(|server_ms| agree(server_ms, now.wall_ms));
        let wait_max = if !state.periods.is_correctable(last) {
            Duration::ZERO
        } else if state.periods.is_in_doubt() || (age_ms >= LONG_BACKLOG_MS && !is_like_server) {
            TRUE_TIME_WAIT_MAX
        } else if self.is_joined && server_ms.is_none() {
            Duration::from_millis(age_ms / AGE_PER_WAIT)
        } else {
            Duration::ZERO
        };
        state.waited + TRUE_TIME_POLL_INTERVAL <= wait_max
    }

    /// Returns the periods of the events, and the version that must be on disk before they are sent.
    fn mark_sent(&self, first: Seq, last: Seq) -> (Vec<Period>, u64) {
        let mut state = self.state();
        state.sent_ms = self.clock.running_ms();
        state.periods.mark_sent(last);
        (state.periods.all_from(first), state.periods.version())
    }

    fn observe(&self, state: &mut State) -> TimeSample {
        let mut now = sample(&self.clock);
        if state.periods.has_stepped(now) || now.running_ms - state.asked_ms >= ASK_INTERVAL_MS {
            state.asked_ms = now.running_ms;
            self.clock.trusted_ms();
            now = sample(&self.clock);
        }
        state.periods.observe(now);
        now
    }

    fn save_changes(&self, state: MutexGuard<'_, State>) {
        let is_changed = state.periods.version() > self.written.load(Ordering::Acquire);
        drop(state);
        if is_changed {
            self.save();
        }
    }

    fn save(&self) {
        let mut writer = self.writer();
        let periods = self.state().periods.to_save(self.clock.running_ms());
        let last_archived = periods.archived().last().map(|period| period.first);
        if last_archived > writer.last_archived {
            match ARCHIVE_FORMAT.write(&self.path.with_file_name(ARCHIVE_FILE), &periods.archived()) {
                Ok(()) => writer.last_archived = last_archived,
                Err(error) => tracing::warn!(%error, "cannot save the clock's old corrections; retrying with the next"),
            }
        }
        let result = write(&self.path, writer.next_slot, &periods);
        match &result {
            Ok(()) => writer.next_slot = 1 - writer.next_slot,
            Err(error) if !writer.is_failing => tracing::warn!(
                file = %self.path.display(),
                %error,
                "cannot save the clock's corrections; an event that is resent after a restart may get another time"
            ),
            Err(_) => {}
        }
        writer.is_failing = result.is_err();
        self.written.store(periods.version(), Ordering::Release);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn writer(&self) -> MutexGuard<'_, SlotWriter> {
        self.writer.lock()
    }
}

/// Returns the saved periods of the lane in `lane_dir`, oldest first.
pub fn read_periods(lane_dir: &Path) -> Vec<Period> {
    read(&lane_dir.join(FILE)).map(|(_, saved)| saved.all_from(0)).unwrap_or_default()
}

/// Reads the clocks without a system call.
fn sample(clock: &Clock) -> TimeSample {
    let mut now = TimeSample {
        wall_ms: 0,
        running_ms: 0,
        true_boot_ms: clock.trusted_boot_ms(),
        ahead_of_server_ms: clock.ahead_of_server_ms(),
    };
    for _ in 0..SAMPLES_MAX {
        now.running_ms = clock.running_ms();
        now.wall_ms = clock.unix_ms();
        if clock.running_ms() - now.running_ms <= SAMPLE_MS_MAX {
            break;
        }
    }
    now
}

/// Quarantines the clock's files if they are intact but cannot be read, because the next write replaces them.
fn quarantine_files_of_other_releases(path: &Path) {
    let slot_error = |slot: &[u8]| match FORMAT.decode_start(slot) {
        Ok((body, _)) => serde_json::from_slice::<Periods>(body).err().map(|_| FormatError::UnknownContent),
        Err(FormatError::Damaged) => None,
        Err(error) => Some(error),
    };
    let file = files::read_regular(path, 2 * SLOT_BYTES as u64).unwrap_or_default();
    if let Some(error) = file.chunks(SLOT_BYTES).find_map(slot_error) {
        quarantine::keep(path, error);
    }
    let archive = path.with_file_name(ARCHIVE_FILE);
    if let Err(ReadError::Format(error)) = ARCHIVE_FORMAT.read::<Vec<Period>>(&archive)
        && error != FormatError::Damaged
    {
        quarantine::keep(&archive, error);
    }
}

/// Returns the newest intact slot, and its content.
fn read(path: &Path) -> Option<(usize, Periods)> {
    let file = File::open(path).ok()?;
    let read_slot = |slot: usize| {
        let mut bytes = vec![0; SLOT_BYTES];
        file.read_exact_at(&mut bytes, (slot * SLOT_BYTES) as u64).ok()?;
        let (body, _) = FORMAT.decode_start(&bytes).ok()?;
        Some((slot, serde_json::from_slice::<Periods>(body).ok()?))
    };
    let (slot, mut periods) = (0..2).filter_map(read_slot).max_by_key(|(_, periods)| periods.order())?;
    periods.set_archived(ARCHIVE_FORMAT.read(&path.with_file_name(ARCHIVE_FILE)).ok().flatten().unwrap_or_default());
    Some((slot, periods))
}

fn write(path: &Path, slot: usize, periods: &Periods) -> io::Result<()> {
    let bytes = FORMAT.encode_json(periods);
    let overwrite = || {
        let file = OpenOptions::new().write(true).open(path)?;
        if file.metadata()?.len() < 2 * SLOT_BYTES as u64 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        file.write_all_at(&bytes, (slot * SLOT_BYTES) as u64)?;
        file.sync_data()
    };
    // The file is missing, cut off or on a bad sector.
    overwrite().or_else(|_| {
        let mut whole = vec![b'\n'; slot * SLOT_BYTES];
        whole.extend_from_slice(&bytes);
        whole.resize(2 * SLOT_BYTES, b'\n');
        files::replace(path, &whole)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn clock_files_keep_their_formats() {
        Sample::named("clock.json").check_state_file::<Periods>(FORMAT, Unknown::FieldsIgnored);
        Sample::named("clock-archive.json").check_state_file::<Vec<Period>>(ARCHIVE_FORMAT, Unknown::FieldsIgnored);
    }

    #[test]
    fn clock_files_of_a_later_release_are_quarantined() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        write(&path, 1, &Periods::default()).unwrap();
        quarantine_files_of_other_releases(&path);
        assert!(quarantine::list(dir.path()).is_empty());

        StateFormat::new("clock", 2, 0).write(&path, &Periods::default()).unwrap();
        ARCHIVE_FORMAT.write(&dir.path().join(ARCHIVE_FILE), &"later").unwrap();
        quarantine_files_of_other_releases(&path);
        assert_eq!(quarantine::list(dir.path()).len(), 2);
    }
}
