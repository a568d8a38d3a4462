//! Downloads an assigned release, checks that its program runs on this machine, and makes it the candidate.

use std::io;
use std::path::Path;
use std::time::Duration;

use super::steps::{Download, StepContext};
use super::upgrade::{Refusal, Upgrades};
use crate::upgrade::programs::{Programs, hash_of};
use crate::upgrade::running_build;
use crate::upgrade::state::{Candidate, Program};
use tidegate_common::sys::command::{self, CommandError};
use tidegate_common::sys::files;
use tidegate_common::sys::run::installed_program;
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::{Mode, ModelAssignment};
use tidegate_fleet::hash::Hash;
use tidegate_fleet::manifest::{ManifestError, SignedManifest};
use tidegate_fleet::release::{self, Build, Release, Version};
use tidegate_fleet::syntax_error::SyntaxError;
use tidegate_models::fetch::run::FetchError;
use tidegate_models::store::model_dir::MANIFEST;

/// Time limit for `--version`, on a slow card.
const VERSION_WAIT_MAX: Duration = Duration::from_secs(30);
/// Disk space that must be left for events after a program was written.
const FREE_BYTES_MIN: u64 = 32 << 20;

pub(super) struct ReleaseDownload<'c> {
    context: &'c StepContext,
    upgrades: &'c Upgrades,
    download: Download,
}

/// A version from the model store.
struct DownloadedFiles {
    manifest: Vec<u8>,
    content: Vec<u8>,
}

/// The reason why this gateway rejects a release.
#[derive(Debug, thiserror::Error)]
enum ReleaseError {
    #[error(transparent)]
    NotAllowed(Refusal),
    #[error(transparent)]
    Unreadable(release::ReleaseError),
    #[error(transparent)]
    Unsigned(ManifestError),
    #[error(transparent)]
    Older(release::ReleaseError),
    #[error("version {build} has no program for {}; publish one", release::processor())]
    NoProgram { build: Build },
    #[error(
        "the new program cannot run this gateway's models; remove its [[inference]] tables first, or roll out the \
         archive tidegate-edge-inference"
    )]
    StopsModels,
    #[error("version {version} has no file to download")]
    NoFile { version: Version },
    #[error("the disk has no room for {bytes} bytes")]
    NoRoom { bytes: u64 },
    #[error("cannot unpack version {version}: {source}")]
    Unpack { version: Version, source: io::Error },
    #[error("version {version} does not run on this {} gateway: it calls itself {found}", release::processor())]
    OtherVersion { version: Version, found: Build },
    #[error("version {version} does not run on this {} gateway: {error}", release::processor())]
    DoesNotRun { version: Version, error: VersionQueryError },
}

/// The failure of `PROGRAM --version`.
#[derive(Debug, thiserror::Error)]
enum VersionQueryError {
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Output(SyntaxError),
}

impl<'c> ReleaseDownload<'c> {
    pub fn new(context: &'c StepContext, download: Download) -> Self {
        Self { context, upgrades: &context.upgrades, download }
    }

    /// Makes the `assigned` release the candidate. A release whose build already runs is committed without a trial.
    pub async fn prepare(&self, assigned: &ModelAssignment) -> Result<(), FetchError> {
        if let Some(refusal) = self.upgrades.refusal() {
            return Err(ReleaseError::NotAllowed(refusal).into());
        }
        let files = self.fetch(assigned).await?;
        let manifest = String::from_utf8_lossy(&files.manifest).into_owned();
        let release_json = String::from_utf8_lossy(&files.content).into_owned();
        let release = Release::parse(release_json.as_bytes()).map_err(ReleaseError::Unreadable)?;
        let state = self.upgrades.state().await;
        let trust = self.context.trust();
        let signer = SignedManifest::verify(manifest.as_bytes(), &trust).map_err(ReleaseError::Unsigned)?.signer();

        // The version of a thief must not keep the owner's releases out.
        let trusted = state.committed.filter(|committed| committed.is_trusted(&trust));
        let current = trusted.map_or_else(running_build, |committed| committed.build);
        release.check_follows(current.version, assigned.version, state.number_max).map_err(ReleaseError::Older)?;

        let installed = match query_build(&installed_program()).await {
            Ok(build) => build,
            Err(error) => return Err(FetchError::Transient { detail: error.to_string() }),
        };
        let needs_inference = self.context.inference.has_models();
        let build = release.choose_build(current.has_inference || needs_inference, installed);
        if needs_inference && !build.has_inference {
            return Err(ReleaseError::StopsModels.into());
        }
        let is_running = build == running_build();
        let blake3 = if build == installed {
            None
        } else if is_running
            && current == build
            && let Some(committed) = trusted
        {
            committed.blake3
        } else {
            Some(self.obtain_program(&release, build, state.committed).await?)
        };
        let program =
            Program { number: assigned.version, build, blake3, signer: Some(signer), digest: Some(assigned.digest) };
        let saved = self.upgrades.update(move |state| {
            state.installed = Some(installed);
            if is_running {
                state.commit(program);
            } else {
                state.candidate = Some(Candidate::new(program, manifest, release_json));
            }
        });
        saved.await
    }

    /// Puts this processor's program of `release` on disk, checks that it runs here, and returns its hash.
    async fn obtain_program(
        &self,
        release: &Release,
        build: Build,
        committed: Option<Program>,
    ) -> Result<Hash, FetchError> {
        let version = release.version;
        let program = release.program(build.has_inference).ok_or(ReleaseError::NoProgram { build })?;
        let hash = program.blake3;
        if !self.upgrades.on_disk(move |programs| Ok(programs.is_intact(hash))).await? {
            self.download_program(program.clone(), version, committed).await?;
        }
        let file = self.upgrades.programs().path(hash);
        let error = match query_build(&file).await {
            Ok(found) if found == build => return Ok(hash),
            Ok(found) => ReleaseError::OtherVersion { version, found },
            Err(error) => ReleaseError::DoesNotRun { version, error: error.without_path() },
        };
        self.upgrades.prune().await;
        Err(error.into())
    }

    /// Downloads and unpacks `program`. It comes as a patch if the release has one for the `committed` program.
    async fn download_program(
        &self,
        program: release::Program,
        version: Version,
        committed: Option<Program>,
    ) -> Result<(), FetchError> {
        let current_file = match committed.and_then(|committed| committed.blake3) {
            Some(hash) => self.upgrades.programs().path(hash),
            None => installed_program(),
        };
        let hashed_file = current_file.clone();
        let current_hash = self.upgrades.on_disk(move |_| Ok(hash_of(&hashed_file).ok())).await?;
        let (Some(file), Some(name)) = (program.smallest_file(current_hash), ModelName::parse(release::FILES)) else {
            return Err(ReleaseError::NoFile { version }.into());
        };
        let base_file = file.base.is_some().then_some(current_file);
        let wanted =
            ModelAssignment { name: name.clone(), version: file.version, digest: file.digest, mode: Mode::Active };
        let frame = self.fetch(&wanted).await?.content;
        let unpack = move |programs: &Programs| unpack(programs, &program, version, &frame, base_file.as_deref());
        let unpacked = self.upgrades.on_disk(unpack).await?;
        self.context.store.with(move |store| store.discard(&name)).await?;
        Ok(unpacked?)
    }

    /// Fetches a version like a model, and reads it.
    async fn fetch(&self, wanted: &ModelAssignment) -> Result<DownloadedFiles, FetchError> {
        let mut download = self.download.clone();
        download.keep.insert((wanted.name.clone(), wanted.version));
        let verified = self.context.fetch_version(wanted, download).await?;
        let file = self.context.store.with(move |store| Ok(store.version_path(verified.name(), verified.version())));
        let file = file.await?;
        let read = move |_: &Programs| {
            let manifest = std::fs::read(file.with_file_name(MANIFEST))?;
            Ok(DownloadedFiles { manifest, content: std::fs::read(file)? })
        };
        self.upgrades.on_disk(read).await
    }
}

impl From<ReleaseError> for FetchError {
    fn from(error: ReleaseError) -> Self {
        let reason = match error {
            ReleaseError::NotAllowed(_) => "not-allowed",
            ReleaseError::Older(_) => release::OLDER,
            _ => "bad-program",
        };
        Self::Rejected { reason, detail: error.to_string() }
    }
}

impl VersionQueryError {
    /// Calls the program "it", because the name of its file is only a hash.
    fn without_path(self) -> Self {
        match self {
            Self::Command(error) => Self::Command(error.with_program_name("it")),
            Self::Output(_) => self,
        }
    }
}

/// Unpacks `frame` into the file of `program`. A patch needs its `base_file`.
///
/// The outer error is a failure of the disk, which is retried. The inner one rejects the release.
fn unpack(
    programs: &Programs,
    program: &release::Program,
    version: Version,
    frame: &[u8],
    base_file: Option<&Path>,
) -> io::Result<Result<(), ReleaseError>> {
    programs.prune();
    if files::free_bytes(programs.data_dir())? < program.size + FREE_BYTES_MIN {
        return Ok(Err(ReleaseError::NoRoom { bytes: program.size }));
    }
    let base = match base_file {
        Some(file) => std::fs::read(file)?,
        None => Vec::new(),
    };
    let bytes = match program.unpack(frame, &base) {
        Ok(bytes) => bytes,
        Err(source) => return Ok(Err(ReleaseError::Unpack { version, source })),
    };
    programs.add(program.blake3, &bytes)?;
    Ok(Ok(()))
}

/// Runs `program --version`.
async fn query_build(program: &Path) -> Result<Build, VersionQueryError> {
    let line = [program.display().to_string(), "--version".to_owned()];
    let output = command::secret_output(&line, VERSION_WAIT_MAX, "--version").await?;
    let output = String::from_utf8_lossy(&output);
    // The output is "tidegate BUILD".
    Build::parse(output.split_once(' ').unwrap_or_default().1).map_err(VersionQueryError::Output)
}
