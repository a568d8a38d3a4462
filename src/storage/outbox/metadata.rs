//! Reads and writes the outbox's metadata files: identity, reserved sequence numbers, runs, segment summaries and
//! loss log. All are checksummed. See [`super::checkpoint`] for the file that changes with every commit.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use super::disk_budget::PAGE_BYTES;
use super::keys::KeyId;
use super::loss_log::{Loss, LossLog};
use super::runs::Run;
use super::usage::UsageSummary;
use super::{OpenError, Seq};
use crate::bad_sectors;
use tidegate_common::sys::state_file::{FormatError, StateFormat};
use tidegate_common::sys::{files, quarantine, random};

const IDENTITY: [&str; 2] = ["identity", "identity.copy"];

/// The only outbox format that this release reads. It is the version of the identity files.
///
/// An outbox of another format is refused as a whole, because its blocks would be dropped as damaged.
const FORMAT: u32 = 5;

/// Read limit for a metadata file, far above any that the outbox writes.
const FILE_BYTES_MAX: u64 = u32::MAX as u64;

const IDENTITY_FORMAT: StateFormat = StateFormat::new("outbox", FORMAT, FILE_BYTES_MAX);
const RESERVE_FORMAT: StateFormat = StateFormat::new("reserve", 1, FILE_BYTES_MAX);
const RUNS_FORMAT: StateFormat = StateFormat::new("runs", 1, FILE_BYTES_MAX);
const SUMMARY_FORMAT: StateFormat = StateFormat::new("seal", 1, FILE_BYTES_MAX);

const RESERVE: &str = "reserve";
const RUNS: &str = "runs";
const ROUTES: &str = "routes";
const SUMMARY: [&str; 2] = ["seal", "seal.copy"];
const LOSS_LOG: &str = "ledger";

/// Disk space set aside for the outbox's own metadata, in bytes.
///
/// It allows one page each for the outbox directory, the dead letter directory, two identity files, the write
/// statistics file, and a temporary copy while a file is replaced.
pub const OUTBOX_BYTES: u64 = 6 * PAGE_BYTES;

/// Disk space budgeted for each lane's directory and bookkeeping files.
///
/// In pages: its directory (1), the checkpoint (2), `reserve` (1), `routes` (1), `runs` (2), `clock` (4), the loss log
/// (6, see [`super::lane`]), and a temporary copy while a file is replaced (2).
pub const LANE_BYTES: u64 = 19 * PAGE_BYTES;

/// Prefix of the checksum field that ends each JSON line in the log of lost events.
///
/// The checksum covers the text before it.
const CRC: &str = ",\"crc\":";

/// The random ID of an outbox.
///
/// It is stored only on the outbox's disk, so that a replacement disk does not inherit old sequence numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Random ID of this outbox, new for every replaced disk.
    pub incarnation: String,
    /// Random seed for the marker that identifies stored blocks when a file is scanned.
    ///
    /// It is kept secret, so that a device cannot forge a block.
    tag: String,
    /// IDs of the keys that stored events may be encrypted with.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<KeyId>,
}

impl Identity {
    /// Reads the identity of the outbox in `dir`. Returns `None` if there is no outbox yet.
    pub fn read(dir: &Path) -> Result<Option<Self>, OpenError> {
        let mut exists = false;
        let mut other_format = None;
        for name in IDENTITY {
            match fs::read(dir.join(name)) {
                Ok(bytes) => {
                    exists = true;
                    match IDENTITY_FORMAT.decode_json(&bytes) {
                        Ok(identity) => return Ok(Some(identity)),
                        Err(FormatError::OtherVersion { found, .. }) => other_format = Some(found),
                        Err(FormatError::Damaged | FormatError::UnknownContent) => {}
                    }
                }
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                // A bad block: the file will be restored from the other copy.
                Err(e) if is_damage(&e) => exists = true,
                Err(e) => return Err(OpenError(format!("cannot read {}: {e}", dir.join(name).display()))),
            }
        }
        if let Some(format) = other_format {
            return Err(other_format_error(dir, format));
        }
        if !exists && !has_segments(dir) {
            return Ok(None);
        }
        Err(OpenError(format!(
            "the outbox in {} cannot be read because its identity files {IDENTITY:?} are damaged or missing, or older \
             than Tidegate 0.3.0; restore one of them from a backup, or move the directory away to start with an \
             empty outbox",
            dir.display()
        )))
    }

    /// Reads or creates the identity, and ensures that both copies exist.
    pub fn open(dir: &Path) -> Result<Self, OpenError> {
        let new = || Self { incarnation: random::hex16(), tag: random::hex16(), keys: Vec::new() };
        let identity = Self::read(dir)?.unwrap_or_else(new);
        identity.save(dir)?;
        Ok(identity)
    }

    /// Writes the identity to each of its two files that is not up to date.
    pub fn save(&self, dir: &Path) -> Result<(), OpenError> {
        let bytes = IDENTITY_FORMAT.encode_json(self);
        for path in IDENTITY.map(|name| dir.join(name)) {
            if fs::read(&path).ok().as_ref() != Some(&bytes) {
                files::replace(&path, &bytes)
                    .map_err(|e| OpenError(format!("cannot write {}: {e}", path.display())))?;
            }
        }
        Ok(())
    }

    /// Derives the secret value that is written into each block of `lane`, so that a file scan can recognize its
    /// blocks.
    pub fn tag(&self, lane: &str) -> u64 {
        let base = u64::from_str_radix(&self.tag, 16).unwrap_or_default();
        // Mix in the lane name (FNV-1a) to detect a lane directory that was copied over another.
        lane.bytes().fold(base ^ 0xcbf2_9ce4_8422_2325, |h, b| (h ^ u64::from(b)).wrapping_mul(0x0100_0000_01b3))
    }
}

fn other_format_error(dir: &Path, format: u32) -> OpenError {
    OpenError(format!(
        "{} was written by another version of Tidegate (format {format}, but this version reads only {FORMAT}); \
         reinstall that version, or move the events with its `tidegate outbox export`",
        dir.display()
    ))
}

fn has_segments(dir: &Path) -> bool {
    let lanes = fs::read_dir(dir).into_iter().flatten().flatten();
    lanes
        .filter_map(|lane| fs::read_dir(lane.path()).ok())
        .flatten()
        .flatten()
        .any(|segment| super::segment::parse_dir_name(&segment.file_name().to_string_lossy()).is_some())
}

/// Quarantines the lane's files that cannot be read. They count as empty, and would be overwritten.
pub fn quarantine_unreadable_files(lane_dir: &Path) {
    for name in [RESERVE, LOSS_LOG] {
        quarantine::keep_if_inaccessible(&lane_dir.join(name));
    }
    for (name, format) in [(RUNS, RUNS_FORMAT), (ROUTES, RoutesFile::FORMAT)] {
        quarantine::load(&lane_dir.join(name), FILE_BYTES_MAX, |file| format.decode_json::<IgnoredAny>(file));
    }
}

/// Reads the highest sequence number that may be in use. Numbers are reserved durably before they are assigned.
pub fn read_reserve(lane_dir: &Path) -> Option<Seq> {
    RESERVE_FORMAT.decode_json(&bad_sectors::read_file(&lane_dir.join(RESERVE)).ok()?).ok()
}

/// Durably reserves all sequence numbers up to `through`.
pub fn write_reserve(lane_dir: &Path, through: Seq) -> io::Result<()> {
    RESERVE_FORMAT.write(&lane_dir.join(RESERVE), &through)
}

/// Reads the saved runs of a lane. Returns none if the file is missing or damaged.
pub fn read_runs(lane_dir: &Path) -> Vec<Run> {
    read(RUNS_FORMAT, &lane_dir.join(RUNS)).unwrap_or_default()
}

pub fn write_runs(lane_dir: &Path, runs: &[Run]) -> io::Result<()> {
    RUNS_FORMAT.write(&lane_dir.join(RUNS), &runs)
}

/// The file in which the uplink saves where it delivers a lane. The outbox does not interpret it.
#[derive(Clone, Debug)]
pub struct RoutesFile(PathBuf);

impl RoutesFile {
    pub const FORMAT: StateFormat = StateFormat::new("routes", 1, FILE_BYTES_MAX);

    pub fn of(data_dir: &Path, lane: &str) -> Self {
        Self::in_lane(&data_dir.join(super::DIR).join(lane))
    }

    pub(super) fn in_lane(lane_dir: &Path) -> Self {
        Self(lane_dir.join(ROUTES))
    }

    /// Returns whether the lane was ever connected. The uplink saves its route before it sends.
    pub(super) fn exists(&self) -> bool {
        self.0.try_exists().unwrap_or(true)
    }

    /// Returns the saved value, or the default if the file is missing or damaged. Performs blocking I/O.
    pub fn read<T: Default + DeserializeOwned>(&self) -> T {
        read(Self::FORMAT, &self.0).unwrap_or_default()
    }

    /// Durably replaces the saved value. Performs blocking I/O.
    pub fn write<T: Serialize>(&self, routes: &T) -> io::Result<()> {
        Self::FORMAT.write(&self.0, routes)
    }
}

/// A summary of a full segment, saved so that startup does not have to scan the segment.
///
/// The summary is synced to disk only if events were removed from the segment to free space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentSummary {
    /// Sequence number of the segment's last event.
    pub last: Seq,
    /// Total size of the segment's events, in bytes.
    pub payload: u64,
    /// When the segment's first event was accepted, in Unix milliseconds.
    pub oldest_ms: i64,
    /// When the segment's last event was accepted, in Unix milliseconds.
    pub newest_ms: i64,
    /// Whether the segment has events with sender-assigned IDs, which deduplication needs.
    pub named: bool,
    /// Number of events that were removed from the segment to free disk space.
    pub absent: u64,
    pub halvings: u8,
    /// Number of commits in the segment, or 0 once it was packed, thinned or found unfit for packing.
    #[serde(default)]
    pub unpacked_commits: u64,
    /// Disk usage per sender and device. After loading, it is moved to `SegmentInfo::usage`, which leaves this field
    /// empty.
    #[serde(default, skip_serializing_if = "UsageSummary::is_empty")]
    pub holdings: UsageSummary,
}

impl SegmentSummary {
    /// Reads the summary of the segment at `dir`. Returns `None` if it is missing or damaged.
    pub fn read(dir: &Path) -> Option<Self> {
        SUMMARY.into_iter().find_map(|name| read(SUMMARY_FORMAT, &dir.join(name)))
    }

    /// Estimates the bytes of the events after `confirmed`. `first` is the segment's first sequence number.
    pub fn payload_after(&self, first: Seq, confirmed: Seq) -> u64 {
        self.share_after(first, confirmed, self.payload)
    }

    /// Estimates how many of the segment's events after sequence number `confirmed` were dropped to free disk space.
    pub fn absent_after(&self, first: Seq, confirmed: Seq) -> u64 {
        self.share_after(first, confirmed, self.absent)
    }

    /// Estimates when event `seq` was accepted, by linear interpolation. `first` is the segment's first sequence
    /// number.
    pub fn accepted_ms(&self, first: Seq, seq: Seq) -> i64 {
        let events = (self.last + 1).saturating_sub(first).max(1);
        let before = seq.saturating_sub(first);
        let took = self.newest_ms.saturating_sub(self.oldest_ms).max(0);
        let until = i128::from(took) * i128::from(before.min(events)) / i128::from(events);
        self.oldest_ms.saturating_add(i64::try_from(until).unwrap_or(took))
    }

    fn share_after(&self, first: Seq, confirmed: Seq, whole: u64) -> u64 {
        let events = (self.last + 1).saturating_sub(first).max(1);
        let waiting = self.last.saturating_sub(confirmed).min(events);
        let share = u128::from(whole) * u128::from(waiting) / u128::from(events);
        u64::try_from(share).unwrap_or(u64::MAX)
    }

    /// Writes the summary into the segment at `dir`. Omits sender and device names if events are encrypted.
    pub fn write(&self, dir: &Path, is_encrypted: bool) -> io::Result<()> {
        if is_encrypted && !self.holdings.is_empty() {
            return Self { holdings: UsageSummary::default(), ..self.clone() }.write(dir, is_encrypted);
        }
        // A summary without gaps can be rebuilt. A thinned segment's summary is the only proof that its gaps are not
        // damage.
        if self.absent == 0 {
            return fs::write(dir.join(SUMMARY[0]), SUMMARY_FORMAT.encode_json(self));
        }
        SUMMARY.into_iter().try_for_each(|name| SUMMARY_FORMAT.write(&dir.join(name), self))
    }
}

/// Reads a lane's loss log, and returns it together with its damaged lines.
pub fn read_loss_log(lane_dir: &Path) -> (LossLog, Vec<String>) {
    let text = bad_sectors::read_file(&lane_dir.join(LOSS_LOG)).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let mut loss_log = LossLog::default();
    let mut damaged = Vec::new();
    for line in text.lines().filter(|line| !line.is_empty()) {
        match read_line(line) {
            Some(loss) => loss_log.add(loss),
            None => damaged.push(line.to_owned()),
        }
    }
    (loss_log, damaged)
}

/// Returns the last loss in the loss log file, or `None` if there is none or its line is damaged.
pub fn last_loss(lane_dir: &Path) -> Option<Loss> {
    let text = bad_sectors::read_file(&lane_dir.join(LOSS_LOG)).ok()?;
    let last = text.split(|byte| *byte == b'\n').rfind(|line| !line.is_empty())?;
    read_line(std::str::from_utf8(last).ok()?)
}

/// Parses a loss log line. Returns `None` if the line is damaged.
fn read_line(line: &str) -> Option<Loss> {
    let (content, crc) = line.rsplit_once(CRC)?;
    if crc.strip_suffix('}')?.parse::<u32>().ok()? != crc32fast::hash(content.as_bytes()) {
        return None;
    }
    serde_json::from_str(line).ok()
}

/// Appends a loss to the loss log file and syncs it.
pub fn add_loss(lane_dir: &Path, loss: &Loss) -> io::Result<()> {
    let path = lane_dir.join(LOSS_LOG);
    let is_new = !path.exists();
    let mut file = OpenOptions::new().create(true).append(true).open(path)?;
    let before = file.metadata()?.len();
    let added = file.write_all(&line(loss)).and_then(|()| file.sync_data());
    let added = added.and_then(|()| if is_new { files::sync_dir(lane_dir) } else { Ok(()) });
    if added.is_err() {
        // Undo the append: the events stay in the lane, so the next start must not treat them as discarded.
        let _ = file.set_len(before);
    }
    added
}

/// Rewrites the loss log file with one line per entry, unless it already has that content.
pub fn write_loss_log(lane_dir: &Path, loss_log: &LossLog) -> io::Result<()> {
    let path = lane_dir.join(LOSS_LOG);
    let bytes = loss_log.losses().iter().flat_map(line).collect::<Vec<u8>>();
    let is_current = match fs::read(&path) {
        Ok(stored) => stored == bytes,
        Err(e) => e.kind() == io::ErrorKind::NotFound && bytes.is_empty(),
    };
    if is_current { Ok(()) } else { files::replace(&path, &bytes) }
}

fn line(loss: &Loss) -> Vec<u8> {
    let json = serde_json::to_string(loss).unwrap_or_default(); // cannot fail for numbers and a string
    let content = json.trim_end_matches('}');
    // The leading newline terminates a previous line that a power cut may have torn.
    format!("\n{content}{CRC}{}}}\n", crc32fast::hash(content.as_bytes())).into_bytes()
}

/// Reads a file that the outbox can do without. Returns `None` if it is missing or cannot be used.
pub fn read<T: DeserializeOwned>(format: StateFormat, path: &Path) -> Option<T> {
    format.decode_json(&fs::read(path).ok()?).ok()
}

/// Returns whether `error` means that the file itself is missing or corrupt. Other errors (permissions, too many open
/// files) are transient or fixable, and must not make an intact segment count as lost.
pub fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory | io::ErrorKind::IsADirectory)
        || bad_sectors::is_unreadable(error)
}

#[cfg(test)]
mod tests {
    use strum::VariantArray as _;

    use super::*;
    use crate::outbox::loss_log::LossReason;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn outbox_identity_survives_one_damaged_copy_but_not_two() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Identity::read(dir.path()).unwrap(), None);
        let made = Identity::open(dir.path()).unwrap();
        assert_eq!(made.incarnation.len(), 16);
        assert_ne!(made.tag("a"), made.tag("b"));
        fs::write(dir.path().join("identity"), "").unwrap();
        assert_eq!(Identity::open(dir.path()).unwrap(), made);
        fs::write(dir.path().join("identity.copy"), "x").unwrap();
        assert_eq!(Identity::open(dir.path()).unwrap(), made);
        for name in IDENTITY {
            fs::write(dir.path().join(name), "{}\n00000000\n").unwrap();
        }
        assert!(Identity::open(dir.path()).unwrap_err().0.contains("backup"));
    }

    #[test]
    fn unreadable_outbox_identity_copy_is_repaired_from_the_other() {
        let dir = tempfile::tempdir().unwrap();
        let made = Identity::open(dir.path()).unwrap();
        for name in IDENTITY {
            let path = dir.path().join(name);
            fs::remove_file(&path).unwrap();
            // Address 0 is unmapped, so reading the start of `/proc/self/mem` fails with EIO.
            std::os::unix::fs::symlink("/proc/self/mem", &path).unwrap();
            assert_eq!(fs::read(&path).unwrap_err().raw_os_error(), Some(libc::EIO));
            assert_eq!(Identity::open(dir.path()).unwrap(), made, "{name}");
            assert!(fs::read(&path).is_ok(), "{name}");
        }
    }

    #[test]
    fn outbox_of_another_format_is_refused_and_stays_untouched() {
        let dir = tempfile::tempdir().unwrap();
        let identity = Identity { keys: vec![KeyId(7)], ..Identity::open(dir.path()).unwrap() };
        identity.save(dir.path()).unwrap();
        assert_eq!(Identity::open(dir.path()).unwrap(), identity);

        let in_format = |version| StateFormat::new("outbox", version, FILE_BYTES_MAX).encode_json(&identity);
        let paths = IDENTITY.map(|name| dir.path().join(name));
        for (file, reason) in [
            (in_format(FORMAT + 1), "format 6, but this version reads only 5"),
            (in_format(FORMAT - 1), "format 4, but this version reads only 5"),
            (b"tidegate outbox, format 3\n".to_vec(), "older than Tidegate 0.3.0"),
        ] {
            for path in &paths {
                fs::write(path, &file).unwrap();
            }
            let refused = Identity::open(dir.path()).unwrap_err();
            assert!(refused.0.contains(reason), "{refused}");
            assert!(paths.iter().all(|path| fs::read(path).unwrap() == file), "{reason}");
        }
    }

    #[test]
    fn outbox_metadata_files_round_trip_or_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_reserve(dir.path()), None);
        write_reserve(dir.path(), 7).unwrap();
        assert_eq!(read_reserve(dir.path()), Some(7));
        fs::write(dir.path().join(RESERVE), "9\n00000000\n").unwrap();
        assert_eq!(read_reserve(dir.path()), None);
        let loss = |first| Loss::all((first, first + 1), LossReason::Damaged, 0);
        add_loss(dir.path(), &loss(1)).unwrap();
        OpenOptions::new().append(true).open(dir.path().join(LOSS_LOG)).unwrap().write_all(b"\xff{torn\n").unwrap();
        add_loss(dir.path(), &loss(5)).unwrap();
        let (ledger, damaged) = read_loss_log(dir.path());
        assert_eq!((ledger.losses(), damaged.len()), (&[loss(1), loss(5)][..], 1));
        write_loss_log(dir.path(), &ledger).unwrap();
        assert_eq!(read_loss_log(dir.path()), (ledger, Vec::new()));
    }

    #[test]
    fn outbox_metadata_keeps_its_formats() {
        let identities = Sample::named("outbox.json").check_state_file::<Identity>(IDENTITY_FORMAT, Unknown::Ignored);
        assert_eq!(identities[0].tag("alarms"), 0x160b_009f_27e6_22cc);
        Sample::named("reserve.json").check_state_file::<Seq>(RESERVE_FORMAT, Unknown::Ignored);
        Sample::named("runs.json").check_state_file::<Vec<Run>>(RUNS_FORMAT, Unknown::Ignored);
        Sample::named("seal.json").check_state_file::<SegmentSummary>(SUMMARY_FORMAT, Unknown::Ignored);
    }

    #[test]
    fn loss_log_keeps_its_format_and_ignores_unknown_fields() {
        let losses: Vec<_> = LossReason::VARIANTS
            .iter()
            .map(|&reason| Loss { first: 3, last: 9, events: 4, reason, at_ms: 1_800_000_000_000 })
            .collect();
        let sample = Sample::named("ledger.txt");
        sample.check_bytes(losses.iter().flat_map(line).collect::<Vec<u8>>());
        let read: Vec<_> = sample.text().lines().filter_map(read_line).collect();
        assert_eq!(read, losses);

        let later = r#"{"first":3,"last":9,"events":4,"reason":"later","at_ms":1800000000000,"later":1"#;
        let later = format!("{later}{CRC}{}}}", crc32fast::hash(later.as_bytes()));
        assert_eq!(read_line(&later), Some(losses[0]));
    }
}
