//! Data types for device commands, their results and device configurations. `[pure]`

use std::sync::Arc;

use bytes::Bytes;

pub use tidegate_fleet::names::{
    CONTENT_TYPE_BYTES_MAX, DEVICE_BYTES_MAX, ID_BYTES_MAX, NAME_BYTES_MAX, check_content_type, check_device, check_id,
    check_name,
};

/// A timestamp in milliseconds, used for command expiry. It stays close to the wall clock but never goes back, even
/// across restarts (see `journal::running_timeline`).
pub type Millis = u64;

/// Fixed memory overhead charged to `commands.max_bytes` for each command, result or configuration, so that the limit
/// also bounds their number.
pub const OVERHEAD_BYTES: u64 = 256;

/// Maximum size of the JSON in a device's response that is stored with the finished command. The event sent to the
/// cloud always contains the full JSON.
pub const DETAIL_KEPT_BYTES_MAX: usize = 4 << 10;

/// A command that the device has not answered yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    pub device: Arc<str>,
    /// Command ID, unique per device.
    pub id: Arc<str>,
    /// Sequence number, increasing in the order in which commands were added.
    pub seq: u64,
    pub name: String,
    pub content_type: Option<String>,
    pub payload: Bytes,
    pub created: Millis,
    /// Time at which the command expires if the device has not answered.
    pub expires: Millis,
}

impl Command {
    /// Returns the bytes charged to `commands.max_bytes`.
    pub fn cost(&self) -> u64 {
        let text = self.content_type.as_ref().map_or(0, String::len);
        cost(&[self.device.len(), self.id.len(), self.name.len(), text, self.payload.len()])
    }

    /// Returns a hash of the content, which distinguishes two commands with the same ID.
    pub fn digest(&self) -> CommandHash {
        CommandHash::of(&[
            self.name.as_bytes(),
            self.content_type.as_deref().unwrap_or_default().as_bytes(),
            &self.payload,
        ])
    }
}

/// The order of the variants gives their numeric codes on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Status {
    /// The device executed the command.
    Done,
    /// The device tried to execute the command and failed.
    Failed,
    /// The device declined to execute the command.
    Rejected,
    /// The device did not answer before the command expired.
    Expired,
    /// An operator canceled the command.
    Cancelled,
}

impl Status {
    /// Returns the name used in JSON and in metric labels.
    pub fn text(self) -> &'static str {
        self.into()
    }

    /// Parses a status that a device may report: `done`, `failed` or `rejected`.
    pub fn from_device(text: &str) -> Option<Self> {
        [Self::Done, Self::Failed, Self::Rejected].into_iter().find(|s| s.text() == text)
    }

    /// Returns whether this status came from the device rather than from the gateway.
    pub const fn is_answer(self) -> bool {
        matches!(self, Self::Done | Self::Failed | Self::Rejected)
    }
}

/// The final status of a command, with the device's optional detail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub status: Status,
    /// JSON supplied by the device. May be empty.
    pub detail: Bytes,
}

impl Outcome {
    pub fn plain(status: Status) -> Self {
        Self { status, detail: Bytes::new() }
    }

    /// Returns a copy to store on disk. The JSON supplied by the device is omitted if it exceeds
    /// [`DETAIL_KEPT_BYTES_MAX`].
    #[must_use]
    pub fn for_storage(&self) -> Self {
        let small = self.detail.len() <= DETAIL_KEPT_BYTES_MAX;
        Self { status: self.status, detail: if small { self.detail.clone() } else { Bytes::new() } }
    }
}

/// A finished command, remembered for a while to detect duplicates and answer status queries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinishedCommand {
    pub device: Arc<str>,
    pub id: Arc<str>,
    pub seq: u64,
    pub name: String,
    pub digest: CommandHash,
    pub created: Millis,
    pub expires: Millis,
    /// The command's final status and the JSON supplied by the device. The JSON is omitted if it was too large to
    /// store.
    pub outcome: Outcome,
    pub closed: Millis,
    /// Whether the event that reports this command's result has been queued on disk for delivery to the cloud.
    pub reported: bool,
}

impl FinishedCommand {
    /// Returns the bytes charged to `commands.max_bytes`.
    pub fn cost(&self) -> u64 {
        cost(&[self.device.len(), self.id.len(), self.name.len(), self.outcome.detail.len()])
    }
}

/// The most recent configuration that was set for a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub device: Arc<str>,
    /// Version number, starting at 1. It restarts after the configuration is removed.
    pub version: u64,
    pub content_type: Option<String>,
    pub payload: Bytes,
    pub updated: Millis,
}

impl Config {
    /// Returns the bytes charged to `commands.max_bytes`.
    pub fn cost(&self) -> u64 {
        cost(&[self.device.len(), self.content_type.as_ref().map_or(0, String::len), self.payload.len()])
    }

    /// Returns the entity tag (RFC 9110 §8.8.3) without quotes. It changes whenever the content changes.
    pub fn tag(&self) -> String {
        let content_type = self.content_type.as_deref().unwrap_or_default().as_bytes();
        format!("{}-{:016x}", self.version, CommandHash::of(&[content_type, &self.payload]).0 as u64)
    }
}

fn cost(parts: &[usize]) -> u64 {
    OVERHEAD_BYTES + parts.iter().map(|p| *p as u64).sum::<u64>()
}

/// A 128-bit FNV-1a hash (draft-eastlake-fnv) of several byte strings and their lengths.
///
/// The hash is stored on disk, so the algorithm must not change. It only guards against accidents: anyone who may send
/// commands gains nothing from a collision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandHash(pub u128);

impl CommandHash {
    pub fn of(parts: &[&[u8]]) -> Self {
        const OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
        const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
        let mut hash = OFFSET;
        for part in parts {
            for byte in (part.len() as u64).to_le_bytes().iter().chain(*part) {
                hash = (hash ^ u128::from(*byte)).wrapping_mul(PRIME);
            }
        }
        Self(hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_hash_is_stable_across_versions() {
        // FNV-1a of an empty part's length (eight zero bytes), computed independently.
        let by_hand = (0..8)
            .fold(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d_u128, |h, _| h.wrapping_mul((1 << 88) + (1 << 8) + 0x3b));
        assert_eq!(CommandHash::of(&[b""]), CommandHash(by_hand));
        assert_ne!(CommandHash::of(&[b"ab", b"c"]), CommandHash::of(&[b"a", b"bc"]));
    }
}
