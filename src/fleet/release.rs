//! Releases of Tidegate itself: which programs they have, and which gateways may take them. `[pure]`
//!
//! A release travels like a model. It is one version of the reserved model [`NAME`], whose file is the JSON of a
//! [`Release`]. Each program, and each patch from an earlier program, is a version of the reserved model [`FILES`]. A
//! release key signs the manifests of both. A gateway downloads only the smallest file that gives its program.

use std::io::{self, Read as _, Write as _};

use serde::{Deserialize, Serialize};

use crate::artifact::{Sha256Digest, json};
use crate::hash::Hash;
use crate::syntax_error::SyntaxError;

/// The model whose versions describe releases. Its version numbers give the order of publication.
pub const NAME: &str = "tidegate";

/// The model whose versions are compressed programs and patches.
pub const FILES: &str = "tidegate-files";

/// The key in a manifest's metadata with the [`Release::version`], for lists.
pub const VERSION_KEY: &str = "release";

/// The reason code with which a gateway refuses a release because it runs a newer one.
pub const OLDER: &str = "older";

/// Maximum size of a release's JSON, in bytes.
pub const RELEASE_BYTES_MAX: usize = 64 * 1024;

/// Maximum size of a program, in bytes. One with inference has about 40 MB.
pub const PROGRAM_BYTES_MAX: u64 = 256 << 20;

/// The base-2 logarithm of the largest Zstandard window, which holds an earlier program and the new one.
const WINDOW_LOG_MAX: u32 = 29;

/// Returns whether a model name belongs to releases.
pub fn is_reserved(name: &str) -> bool {
    [NAME, FILES].contains(&name)
}

/// Returns the name of this machine's processor, as releases use it.
pub fn processor() -> &'static str {
    match std::env::consts::ARCH {
        "arm" => "armv7",
        other => other,
    }
}

/// A version number `MAJOR.MINOR.PATCH`, in the order of Semantic Versioning 2.0.0 §11.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Version([u32; 3]);

impl Version {
    /// Returns the version of this program.
    pub fn own() -> Self {
        Self::parse(env!("CARGO_PKG_VERSION")).unwrap_or(Self([0; 3]))
    }

    pub fn parse(text: &str) -> Result<Self, SyntaxError> {
        let numbers: Option<Vec<u32>> = text.split('.').map(|number| number.parse().ok()).collect();
        let numbers = numbers.and_then(|numbers| numbers.try_into().ok());
        numbers.map(Self).ok_or(SyntaxError::Version)
    }
}

impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "{major}.{minor}.{patch}")
    }
}

impl TryFrom<String> for Version {
    type Error = SyntaxError;

    fn try_from(text: String) -> Result<Self, SyntaxError> {
        Self::parse(&text)
    }
}

impl From<Version> for String {
    fn from(version: Version) -> Self {
        version.to_string()
    }
}

/// One of the two programs of a version. Its text is what `tidegate --version` prints after the name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Build {
    pub version: Version,
    pub has_inference: bool,
}

impl Build {
    const WITH_INFERENCE: &str = "with inference";

    /// Ignores other words after the version, which a later release may add.
    pub fn parse(text: &str) -> Result<Self, SyntaxError> {
        let version = Version::parse(text.split_whitespace().next().unwrap_or_default())?;
        Ok(Self { version, has_inference: text.contains(Self::WITH_INFERENCE) })
    }
}

impl std::fmt::Display for Build {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.version)?;
        if self.has_inference {
            write!(f, " {}", Self::WITH_INFERENCE)?;
        }
        Ok(())
    }
}

impl TryFrom<String> for Build {
    type Error = SyntaxError;

    fn try_from(text: String) -> Result<Self, SyntaxError> {
        Self::parse(&text)
    }
}

impl From<Build> for String {
    fn from(build: Build) -> Self {
        build.to_string()
    }
}

/// The description of a release. Unknown fields are ignored, because every earlier release must be able to upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    pub version: Version,
    /// The newest version from which a gateway may go back to this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback_from: Option<Version>,
    /// Whether gateways must change to the program with inference, or to the other. By default, each keeps its kind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inference: Option<bool>,
    /// Per processor, at most one with inference and one without. A rollback to the installed program needs none.
    pub programs: Vec<Program>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// See [`processor`].
    pub processor: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_inference: bool,
    /// Size of the executable file, in bytes.
    pub size: u64,
    pub blake3: Hash,
    pub files: Vec<ProgramFile>,
}

/// A Zstandard frame (RFC 8878) whose content is the program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramFile {
    /// The earlier program that is the frame's dictionary, if it is a patch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<Hash>,
    /// Size of the frame, in bytes.
    pub size: u64,
    /// The version of [`FILES`] that holds it, and the digest of its manifest.
    pub version: u64,
    pub digest: Sha256Digest,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReleaseError {
    #[error("the release cannot be read: {0}; publish it again")]
    Unreadable(#[from] json::JsonError),
    #[error(
        "version {version} is older than the running {running}; to go back, run \"tidegate release rollout {version} \
         --rollback\" with the release key"
    )]
    Older { version: Version, running: Version },
}

impl Release {
    pub fn parse(bytes: &[u8]) -> Result<Self, ReleaseError> {
        Ok(json::read(bytes, RELEASE_BYTES_MAX)?)
    }

    /// Returns this machine's program of that kind.
    pub fn program(&self, has_inference: bool) -> Option<&Program> {
        self.programs.iter().find(|program| program.processor == processor() && program.has_inference == has_inference)
    }

    /// Returns the build for this gateway. It keeps its kind, unless the release names one or has only the other.
    pub fn choose_build(&self, has_inference: bool, installed: Build) -> Build {
        let wanted = Build { version: self.version, has_inference: self.inference.unwrap_or(has_inference) };
        let other = Build { has_inference: !wanted.has_inference, ..wanted };
        let exists = |build: Build| build == installed || self.program(build.has_inference).is_some();
        if self.inference.is_none() && !exists(wanted) && exists(other) { other } else { wanted }
    }

    /// Checks that a gateway with the version `running` may switch to this release.
    ///
    /// `number` is its place in the order of publication, and `number_max` the highest that the gateway has committed.
    /// A permission to go back therefore works only once.
    pub fn check_follows(&self, running: Version, number: u64, number_max: u64) -> Result<(), ReleaseError> {
        let may_go_back = number > number_max && self.rollback_from.is_some_and(|from| running <= from);
        if self.version >= running || may_go_back {
            Ok(())
        } else {
            Err(ReleaseError::Older { version: self.version, running })
        }
    }
}

impl Program {
    /// Returns whether both are for the same gateways.
    pub fn is_same_kind(&self, other: &Self) -> bool {
        self.processor == other.processor && self.has_inference == other.has_inference
    }

    /// Returns the smallest file for a gateway that has the program `base`.
    pub fn smallest_file(&self, base: Option<Hash>) -> Option<&ProgramFile> {
        self.files.iter().filter(|file| file.base.is_none() || file.base == base).min_by_key(|file| file.size)
    }

    /// Returns the program in `frame`. Fails unless it has the signed size and hash.
    pub fn unpack(&self, frame: &[u8], base: &[u8]) -> io::Result<Vec<u8>> {
        let mut decoder = zstd::Decoder::with_ref_prefix(frame, base)?;
        decoder.window_log_max(WINDOW_LOG_MAX)?;
        let mut program = Vec::new();
        decoder.take(self.size.min(PROGRAM_BYTES_MAX) + 1).read_to_end(&mut program)?;
        if Hash::of(&program) == self.blake3 {
            Ok(program)
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidData, "the program differs from the signed one"))
        }
    }
}

/// Compresses `program`, with the earlier program `base` as the dictionary unless that is empty.
///
/// `on_progress` gets the number of bytes that are done, after each tenth.
pub fn pack(program: &[u8], base: &[u8], mut on_progress: impl FnMut(usize)) -> io::Result<Vec<u8>> {
    /// Above this size, which only unoptimized programs reach, the best level would take minutes.
    const LARGE_BYTES: usize = 64 << 20;
    let mut encoder =
        zstd::Encoder::with_ref_prefix(Vec::new(), if program.len() > LARGE_BYTES { 1 } else { 19 }, base)?;
    encoder.set_pledged_src_size(Some(program.len() as u64))?;
    encoder.window_log(((program.len() + base.len()).max(1 << 10).ilog2() + 1).min(WINDOW_LOG_MAX))?;
    encoder.long_distance_matching(true)?;
    let mut done = 0;
    for part in program.chunks(program.len().div_ceil(10).max(1)) {
        encoder.write_all(part)?;
        done += part.len();
        on_progress(done);
    }
    encoder.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(text: &str) -> Version {
        Version::parse(text).unwrap()
    }

    #[test]
    fn older_release_needs_a_new_permission_to_go_back() {
        let plain = Release { version: version("0.3.9"), rollback_from: None, inference: None, programs: Vec::new() };
        assert!(plain.check_follows(version("0.3.2"), 1, 5).is_ok());
        assert!(plain.check_follows(version("0.3.10"), 9, 5).unwrap_err().to_string().contains("--rollback"));
        let back = Release { rollback_from: Some(version("0.4.0")), ..plain };
        assert!(back.check_follows(version("0.4.0"), 6, 5).is_ok());
        assert!(back.check_follows(version("0.4.0"), 6, 6).is_err(), "used before");
        assert!(back.check_follows(version("0.4.1"), 6, 5).is_err(), "signed before that version existed");
    }

    #[test]
    fn patch_is_small_and_gives_the_program_only_with_its_base() {
        let old: Vec<u8> = (0..2000_u32).flat_map(|n| Hash::of(&n.to_le_bytes()).bytes().to_vec()).collect();
        let new = [&old[..30_000], b"one changed line", &old[30_000..]].concat();
        let program = Program {
            processor: "x".into(),
            has_inference: false,
            size: new.len() as u64,
            blake3: Hash::of(&new),
            files: vec![],
        };
        let (whole, patch) = (pack(&new, &[], drop).unwrap(), pack(&new, &old, drop).unwrap());
        assert!(patch.len() * 100 < whole.len(), "{} of {}", patch.len(), whole.len());
        assert!(program.unpack(&whole, &[]).unwrap() == new && program.unpack(&patch, &old).unwrap() == new);
        assert!(program.unpack(&patch, &new).is_err() && program.unpack(&whole[..100], &[]).is_err());
    }
}
