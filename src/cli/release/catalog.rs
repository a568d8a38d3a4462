//! The releases in the cloud's catalog of models.
//!
//! The metadata of each file says which program it gives. This machine cannot verify what the cloud says about that,
//! but a gateway takes only files that a release key has signed, and checks the version that the program prints.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;

use serde_json::Value;

use crate::shared::cloud_client::CloudClient;
use crate::shared::error::CliError;
use crate::shared::upload;
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::{SecretKey, Sha256Digest};
use tidegate_fleet::hash::Hash;
use tidegate_fleet::manifest::{Format, Manifest};
use tidegate_fleet::release::{FILES, NAME, Program, ProgramFile, Release, VERSION_KEY, Version};

pub struct Catalog {
    pub cloud: CloudClient,
    /// The versions of the two reserved models, newest first.
    releases: Vec<Value>,
    files: Vec<Value>,
    /// For each of the two, the number that the next version follows.
    highest: BTreeMap<&'static str, u64>,
}

impl Catalog {
    pub fn fetch(cloud: CloudClient) -> Result<Self, CliError> {
        let mut highest = BTreeMap::new();
        let mut versions = |name| {
            let entry = upload::catalog_entry(&cloud, name)?;
            highest.insert(name, entry["highest"].as_u64().unwrap_or(0));
            Ok::<_, CliError>(entry["versions"].as_array().cloned().unwrap_or_default())
        };
        Ok(Self { releases: versions(NAME)?, files: versions(FILES)?, highest, cloud })
    }

    pub fn versions(&self) -> BTreeSet<Version> {
        self.releases.iter().filter_map(version_of).collect()
    }

    /// Returns the number of the newest release with this version.
    pub fn number(&self, version: Version) -> Option<u64> {
        self.releases.iter().find(|entry| version_of(entry) == Some(version))?["version"].as_u64()
    }

    /// Returns the programs of `version` whose files are published, and not signed by a revoked key.
    pub fn programs(&self, version: Version) -> Vec<Program> {
        let own = self.files.iter().filter(|entry| version_of(entry) == Some(version) && entry["revoked"] != true);
        let mut programs: Vec<Program> = Vec::new();
        for found in own.filter_map(program_of) {
            match programs.iter_mut().find(|known| known.processor == found.processor) {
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
            ("processor", Some(program.processor.clone())),
            ("program", Some(program.blake3.to_string())),
            ("program_bytes", Some(program.size.to_string())),
            ("base", base.map(|base| base.to_string())),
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
        key: &SecretKey,
    ) -> Result<u64, CliError> {
        let json = serde_json::to_vec(&Release { version, rollback_from, programs: self.programs(version) });
        let json = json.map_err(CliError::internal)?;
        let is_same = |newest: &Value| newest["blake3"] == Hash::of(&json).to_string() && newest["revoked"] != true;
        if !self.releases.first().is_some_and(is_same) {
            let metadata = [(VERSION_KEY.to_owned(), version.to_string())].into();
            let stored = self.publish(NAME, metadata, &json, key)?;
            self.releases.insert(0, stored);
        }
        Ok(self.releases.first().and_then(|newest| newest["version"].as_u64()).unwrap_or(0))
    }

    fn publish(
        &mut self,
        name: &'static str,
        metadata: BTreeMap<String, String>,
        content: &[u8],
        key: &SecretKey,
    ) -> Result<Value, CliError> {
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
            self_test: None,
        };
        let envelope = manifest.sign(key).map_err(CliError::internal)?.encode();
        upload::version(&self.cloud, &manifest, &envelope, || Ok(Cursor::new(content.to_vec())))
    }
}

fn version_of(entry: &Value) -> Option<Version> {
    Version::parse(entry["metadata"][VERSION_KEY].as_str()?).ok()
}

fn program_of(entry: &Value) -> Option<Program> {
    let (about, hash) = (&entry["metadata"], |value: &Value| serde_json::from_value::<Hash>(value.clone()).ok());
    let file = ProgramFile {
        base: hash(&about["base"]),
        size: entry["size"].as_u64()?,
        version: entry["version"].as_u64()?,
        digest: Sha256Digest::parse(entry["sha256"].as_str()?)?,
    };
    let (processor, size) = (about["processor"].as_str()?.to_owned(), about["program_bytes"].as_str()?.parse().ok()?);
    Some(Program { processor, size, blake3: hash(&about["program"])?, files: vec![file] })
}
