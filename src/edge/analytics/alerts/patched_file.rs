//! A sealed state file that is saved often. Most saves write only a patch, into space that the file already has.
//!
//! ```text
//! the whole state │ empty lines up to the next page │ patch │ patch │ … │ empty lines
//! ```
//! Replacing a file costs two commits of the file system's journal, which is about 80 KB on ext4. Overwriting a part of
//! it costs only the pages that change.
//!
//! A *patch* is the whole state too, but zstd has compressed it with the previous state as its prefix. Each part has
//! the header of a state file, and is encrypted if the outbox is. A power cut can tear only the last patch. Its save
//! has not returned then, so the state before it applies.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use crate::sealed_file::{LoadError, ZSTD_LEVEL};
use tidegate_common::sys::state_file::StateFormat;
use tidegate_common::sys::{files, quarantine};
use tidegate_migrations::Migration;
use tidegate_storage::outbox::Codec;

const PAGE_BYTES: usize = 4096;
/// Space for patches. The file is replaced when it is used up, which also limits the work of a start.
const SPACE_BYTES: usize = 128 << 10;
/// Size of a patch from which the space is not worth writing.
const PATCH_BYTES_MAX: usize = SPACE_BYTES / 4;
/// Lower levels look back less far, and find less of the previous state.
const PATCH_ZSTD_LEVEL: i32 = 3;
const PADDING: u8 = b'\n';

/// The methods block on disk I/O.
pub struct PatchedFile {
    path: PathBuf,
    format: StateFormat,
    codec: Codec,
    /// `None` at the start and after an error, when the file may end in a torn patch.
    last_save: Mutex<Option<Save>>,
}

struct Save {
    /// The whole state, compressed.
    state: Vec<u8>,
    json_bytes: usize,
    /// The offset of the next patch.
    offset: usize,
    file_bytes: usize,
}

impl PatchedFile {
    pub fn new(path: PathBuf, format: StateFormat, codec: Codec) -> Self {
        Self { path, format, codec, last_save: Mutex::default() }
    }

    /// Returns the newest state that is intact, if there is one. A damaged file is quarantined.
    pub fn load<T: DeserializeOwned>(&self, migration: Migration) -> Option<T> {
        let (state, json, rest) = quarantine::load(&self.path, self.format.file_bytes_max(), |file| {
            let (json, rest) = self.decode(file)?;
            Ok::<_, LoadError>((tidegate_migrations::read::<T>(&json, migration)?, json, rest.to_vec()))
        })?;
        files::sync_inherited(&self.path);
        let is_patch_at = |at: usize| rest[at] == b'{' && self.format.decode_start(&rest[at..]).is_ok();
        if (0..rest.len()).any(is_patch_at) {
            quarantine::keep(&self.path, "a patch is damaged, so the state before it applies");
            if let Err(error) = self.write(&json) {
                tracing::warn!(%error, file = %self.path.display(), "cannot save the intact part of a damaged file");
            }
        } else if rest.iter().any(|byte| *byte != PADDING) {
            tracing::warn!(file = %self.path.display(), "the last save is torn or damaged; using the one before it");
        }
        Some(state)
    }

    /// Saves `json` atomically and durably. Returns its compressed size.
    pub fn write(&self, json: &[u8]) -> io::Result<usize> {
        let mut last_save = self.last_save.lock();
        let mut state = zstd::bulk::compress(json, ZSTD_LEVEL)?;
        state.shrink_to_fit();
        let save = match last_save.take() {
            Some(previous) => self.write_after(&previous, json, state)?,
            None => self.replace(state, json.len(), 0)?,
        };
        Ok(last_save.insert(save).state.len())
    }

    /// Makes the next save leave a file without patches, in which no damage can pass for a power cut.
    pub fn end_patches(&self) {
        *self.last_save.lock() = None;
    }

    /// Returns the JSON of the newest intact state, and the bytes after its patch.
    fn decode<'a>(&self, file: &'a [u8]) -> Result<(Vec<u8>, &'a [u8]), LoadError> {
        let (body, after) = self.format.decode_start(file)?;
        let mut json = zstd::decode_all(self.codec.open_file(body)?.as_slice())?;
        let first_patch = (file.len() - after.len()).next_multiple_of(PAGE_BYTES);
        let mut rest = file.get(first_patch..).unwrap_or_default();
        while let Ok((body, after)) = self.format.decode_start(rest) {
            json = apply_patch(&json, &self.codec.open_file(body)?)?;
            rest = after;
        }
        Ok((json, rest))
    }

    fn write_after(&self, previous: &Save, json: &[u8], state: Vec<u8>) -> io::Result<Save> {
        let patch = self.seal(&make_patch(&zstd::bulk::decompress(&previous.state, previous.json_bytes)?, json)?);
        let end = previous.offset + patch.len();
        if end <= previous.file_bytes && self.overwrite(previous.offset, &patch).is_ok() {
            return Ok(Save { state, json_bytes: json.len(), offset: end, file_bytes: previous.file_bytes });
        }
        self.replace(state, json.len(), if patch.len() <= PATCH_BYTES_MAX { SPACE_BYTES } else { 0 })
    }

    fn overwrite(&self, offset: usize, patch: &[u8]) -> io::Result<()> {
        let file = File::options().write(true).open(&self.path)?;
        file.write_all_at(patch, offset as u64)?;
        file.sync_data()
    }

    fn replace(&self, state: Vec<u8>, json_bytes: usize, space_bytes: usize) -> io::Result<Save> {
        let mut content = self.seal(&state);
        let offset = content.len().next_multiple_of(PAGE_BYTES);
        if space_bytes > 0 {
            content.resize(offset + space_bytes, PADDING);
        }
        let staged = files::staged(&self.path);
        files::remove_if_exists(&staged)?;
        let mut file = File::create_new(&staged)?;
        // After one large write, Linux may cache many pages as a unit, and count them all as changed by each patch.
        if let Err(error) = content.chunks(PAGE_BYTES).try_for_each(|page| file.write_all(page)) {
            let _ = fs::remove_file(&staged);
            return Err(error);
        }
        file.sync_all()?;
        files::install(&self.path)?;
        Ok(Save { state, json_bytes, offset, file_bytes: content.len() })
    }

    fn seal(&self, compressed: &[u8]) -> Vec<u8> {
        self.format.encode(&self.codec.seal_file(compressed))
    }
}

/// Compresses in one call, because a stream would copy `new` into a buffer of its own.
fn make_patch(old: &[u8], new: &[u8]) -> io::Result<Vec<u8>> {
    let mut compressor = zstd::bulk::Compressor::new(PATCH_ZSTD_LEVEL)?;
    compressor.include_checksum(true)?;
    compressor.context_mut().ref_prefix(old).map_err(|code| io::Error::other(zstd::zstd_safe::get_error_name(code)))?;
    compressor.compress(new)
}

fn apply_patch(old: &[u8], patch: &[u8]) -> io::Result<Vec<u8>> {
    let mut new = Vec::new();
    zstd::Decoder::with_ref_prefix(patch, old)?.read_to_end(&mut new)?;
    Ok(new)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;
    use std::path::Path;

    use super::*;
    use crate::alerts::store::FORMAT;
    use tidegate_common::formats::Sample;
    use tidegate_common::sys::hex::HEXLOWER;

    fn open(dir: &Path) -> PatchedFile {
        PatchedFile::new(dir.join("state"), FORMAT, Codec::default())
    }

    /// Returns 2,000 numbers that do not compress well. A tenth of them differ from those of the previous `step`.
    fn state(step: u32) -> Vec<u32> {
        (step * 200..).take(2000).map(|n| crc32fast::hash(&n.to_le_bytes())).collect()
    }

    /// Saves the state of `step`, and returns the file's content.
    fn save(file: &PatchedFile, step: u32) -> Vec<u8> {
        file.write(&serde_json::to_vec(&state(step)).unwrap()).unwrap();
        fs::read(&file.path).unwrap()
    }

    #[test]
    fn most_saves_of_alerts_only_patch_their_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = open(dir.path());
        let mut inodes = Vec::new();
        for step in 0..150 {
            save(&file, step);
            inodes.push(fs::metadata(&file.path).unwrap().ino());
            assert_eq!(open(dir.path()).load(|_| ()), Some(state(step)));
        }
        inodes.dedup();
        assert_eq!(inodes.len(), 3, "one file without space, and two with");

        file.end_patches();
        assert!(FORMAT.decode(&save(&file, 0)).is_ok());
    }

    #[test]
    fn torn_patch_leaves_the_previous_state() {
        let dir = tempfile::tempdir().unwrap();
        let file = open(dir.path());
        let [.., old, new] = [0, 1, 2, 3].map(|step| save(&file, step));
        let sectors = (0..new.len()).step_by(512).map(|at| at..at + 512);
        let changed: Vec<_> = sectors.filter(|sector| old[sector.clone()] != new[sector.clone()]).collect();
        assert!(changed.len() > 1);
        for lost in changed {
            let mut torn = new.clone();
            torn[lost.clone()].copy_from_slice(&old[lost]);
            fs::write(&file.path, torn).unwrap();
            let restarted = open(dir.path());
            assert_eq!(restarted.load(|_| ()), Some(state(2)));
            save(&restarted, 4);
            assert_eq!(restarted.load(|_| ()), Some(state(4)));
        }
        assert!(quarantine::list(dir.path()).is_empty());
    }

    #[test]
    fn damaged_patch_is_reported_and_keeps_the_earlier_state() {
        let dir = tempfile::tempdir().unwrap();
        let file = open(dir.path());
        let [_, _, intact, _, mut content] = [0, 1, 2, 3, 4].map(|step| save(&file, step));
        content[intact.trim_ascii_end().len() + 100] ^= 1;
        fs::write(&file.path, content).unwrap();
        for _ in 0..2 {
            assert_eq!(open(dir.path()).load(|_| ()), Some(state(2)));
            assert_eq!(quarantine::list(dir.path()).len(), 1);
        }
    }

    #[test]
    fn file_is_replaced_if_a_patch_cannot_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let file = open(dir.path());
        save(&file, 0);
        save(&file, 1);
        fs::remove_file(&file.path).unwrap();
        save(&file, 2);
        assert_eq!(file.load(|_| ()), Some(state(2)));
    }

    /// The sample has one part per line. It is only read, because another version of zstd may write other bytes.
    #[test]
    fn patches_keep_their_format() {
        let mut content = Vec::new();
        for part in Sample::named("alerts-patches.hex").text().lines() {
            content.extend(HEXLOWER.decode(part.as_bytes()).unwrap());
            content.resize(content.len().max(4096), b'\n');
        }
        let (json, _) = open(Path::new("unused")).decode(&content).unwrap();
        assert_eq!(json, br#"{"known_devices":["cellar","door","freezer"]}"#);
    }
}
