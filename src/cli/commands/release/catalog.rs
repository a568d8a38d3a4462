//! The releases in the server's catalog of models.
//!
//! The metadata of each file says which program it gives. This machine cannot verify what the server says about that,
//! but a gateway takes only files that a release key has signed, and checks the version that the program prints.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;

use crate::client::cloud::CloudClient;
use crate::client::upload;
use crate::terminal::error::CliError;
use tidegate_api::models::VersionView;
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::hash::Hash;
use tidegate_fleet::manifest::{Format, Manifest};
use tidegate_fleet::release::{FILES, NAME, Program, ProgramFile, Release, VERSION_KEY, Version};

/// The keys in the metadata of a file.
const PROCESSOR_KEY: &str = "processor";
const PROGRAM_KEY: &str = "program";
const PROGRAM_BYTES_KEY: &str = "program_bytes";
const BASE_KEY: &str = "base";
/// The key that marks a file whose program has inference, and a release that names the kind of program.
const INFERENCE_KEY: &str = "inference";

pub struct Catalog {
    pub cloud: CloudClient,
    /// The versions of the two reserved models, newest first.
    releases: Vec<VersionView>,
    files: Vec<VersionView>,
    /// For each of the two, the number that the next version follows.
    highest: BTreeMap<&'static str, u64>,
}

impl Catalog {
    pub fn fetch(cloud: CloudClient) -> Result<Self, CliError> {
        let mut highest = BTreeMap::new();
        let mut versions = |name| {
            let entry = upload::catalog_entry(&cloud, name)?;
            highest.insert(name, entry.as_ref().map_or(0, |model| model.highest));
            Ok::<_, CliError>(entry.map(|model| model.versions).unwrap_or_default())
        };
        Ok(Self { releases: versions(NAME)?, files: versions(FILES)?, highest, cloud })
    }

    pub fn versions(&self) -> BTreeSet<Version> {
        self.releases.iter().filter_map(version_of).collect()
    }

    /// Returns the number of the newest release with this version in which each gateway keeps its kind of program.
    pub fn number(&self, version: Version) -> Option<u64> {
        let mut plain = self.releases.iter().filter(|entry| !entry.metadata.contains_key(INFERENCE_KEY));
        plain.find(|entry| version_of(entry) == Some(version)).map(|entry| entry.version)
    }

    /// Returns the programs of `version` whose files are published, and not signed by a revoked key.
    pub fn programs(&self, version: Version) -> Vec<Program> {
        let usable = self.files.iter().filter(|entry| version_of(entry) == Some(version) && !entry.revoked);
        let mut programs: Vec<Program> = Vec::new();
        for found in usable.filter_map(program_of) {
            match programs.iter_mut().find(|known| known.is_same_kind(&found)) {
                Some(known) if known.blake3 == found.blake3 => known.files.extend(found.files),
                Some(_) => {}
                None => programs.push(found),
            }
        }
        programs
    }

    /// Publishes `frame`, which gives `program` with the dictionary `base`.
    pub fn add_file(
        &mut self,
        version: Version,
        program: &Program,
        base: Option<Hash>,
        frame: &[u8],
        key: &SecretKey,
    ) -> Result<(), CliError> {
        let about = [
            (VERSION_KEY, Some(version.to_string())),
            (PROCESSOR_KEY, Some(program.processor.clone())),
            (INFERENCE_KEY, program.has_inference.then(|| true.to_string())),
            (PROGRAM_KEY, Some(program.blake3.to_string())),
            (PROGRAM_BYTES_KEY, Some(program.size.to_string())),
            (BASE_KEY, base.map(|base| base.to_string())),
        ];
        let metadata = about.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
        let stored = self.publish(FILES, metadata, frame, key)?;
        self.files.insert(0, stored);
        Ok(())
    }

    /// Publishes a release with all programs of `version`, unless it is the newest one. Returns its number.
    pub fn add_release(
        &mut self,
        version: Version,
        rollback_from: Option<Version>,
        inference: Option<bool>,
        key: &SecretKey,
    ) -> Result<u64, CliError> {
        let json = serde_json::to_vec(&Release { version, rollback_from, inference, programs: self.programs(version) });
        let json = json.map_err(CliError::internal)?;
        let is_same = |newest: &VersionView| newest.blake3 == Hash::of(&json) && !newest.revoked;
        if !self.releases.first().is_some_and(is_same) {
            let mut metadata = BTreeMap::from([(VERSION_KEY.to_owned(), version.to_string())]);
            metadata.extend(inference.map(|is_on| (INFERENCE_KEY.to_owned(), is_on.to_string())));
            let stored = self.publish(NAME, metadata, &json, key)?;
            self.releases.insert(0, stored);
        }
        Ok(self.releases.first().map_or(0, |newest| newest.version))
    }

    fn publish(
        &mut self,
        name: &'static str,
        metadata: BTreeMap<String, String>,
        content: &[u8],
        key: &SecretKey,
    ) -> Result<VersionView, CliError> {
        let highest = self.highest.entry(name).or_default();
        *highest += 1;
        let manifest = Manifest {
            name: ModelName::parse(name).ok_or_else(|| CliError::internal("a reserved name is invalid"))?,
            version: *highest,
            format: Format::Opaque,
            size: content.len() as u64,
            blake3: Hash::of(content),
            parent: None,
            metadata,
            inputs: None,
            self_test: None,
        };
        let envelope = manifest.sign(key).map_err(CliError::internal)?.encode();
        upload::version(&self.cloud, &manifest, &envelope, || Ok(Cursor::new(content.to_vec())))
    }
}

fn version_of(entry: &VersionView) -> Option<Version> {
    Version::parse(entry.metadata.get(VERSION_KEY)?).ok()
}

/// Returns the program that the file `entry` gives, according to its metadata.
fn program_of(entry: &VersionView) -> Option<Program> {
    let hash = |key: &str| Hash::try_from(entry.metadata.get(key)?.clone()).ok();
    Some(Program {
        processor: entry.metadata.get(PROCESSOR_KEY)?.clone(),
        has_inference: entry.metadata.contains_key(INFERENCE_KEY),
        size: entry.metadata.get(PROGRAM_BYTES_KEY)?.parse().ok()?,
        blake3: hash(PROGRAM_KEY)?,
        files: vec![ProgramFile {
            base: hash(BASE_KEY),
            size: entry.size,
            version: entry.version,
            digest: entry.sha256,
        }],
    })
}
