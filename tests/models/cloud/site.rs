//! Helpers for sites whose cloud publishes models, and an independent pack reader.

use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;

use serde_json::Value;
use tidegate_fleet::hash::Hash;
use tidegate_fleet::index::ChunkIndex;
use tidegate_fleet::manifest::{Format, Manifest, ModelName, SignedManifest};
use tidegate_fleet::pack::{self, Body, PackHeaderReader};
use tidegate_models::plan::FetchPlan;
use tidegate_pulsar::names;
use tidegate_topics::{Entry, read_all};

use crate::support::broker::Broker;
use crate::support::keys::ARTIFACT;
use crate::support::keys::Keys;
use crate::support::keys::key;
use crate::support::random::Random;
use crate::support::site::CloudOptions;
use crate::support::site::Site;
use crate::support::site::operator_request;

/// Seeds of a revoked artifact key, and of an unknown one.
pub const REVOKED: u8 = 4;
pub const STRANGER: u8 = 5;

/// Starts a tenant with one cloud process. `models` is added to its `[models]`.
pub fn start_site(tenant: &str, models: &str) -> Site {
    let options = CloudOptions { models, revoked: Some(REVOKED), ..CloudOptions::default() };
    let site = Site::with_cloud(Broker::shared(), tenant, options);
    site.wait_catalog();
    site
}

impl Site {
    /// Kills the cloud, deletes all its files but the configuration, and starts it again.
    pub fn lose_cloud(&mut self) {
        self.clouds[0].kill9();
        let files = ["cloud.toml", "bundle.json", "join.secret"].map(|name| self.path("cloud-0").join(name));
        let kept = files.map(|file| (std::fs::read(&file).unwrap(), file));
        std::fs::remove_dir_all(self.path("cloud-0")).unwrap();
        std::fs::create_dir(self.path("cloud-0")).unwrap();
        for (content, file) in kept {
            std::fs::write(file, content).unwrap();
        }
        self.clouds[0].restart();
        self.wait_catalog();
    }

    /// Waits until the cloud has read the catalog and its trusted keys.
    pub fn wait_catalog(&self) {
        self.wait_ready(0);
        self.wait(0, "/v1/models", |_| self.clouds[0].get("/v1/models").is_some());
    }

    /// Waits until the cloud's view of gateway `name` satisfies `done`.
    pub fn wait_gateway(&self, name: &str, what: &str, done: impl Fn(&Value) -> bool) {
        println!("waiting for {name}: {what}");
        self.wait(0, &format!("/v1/gateways/{name}"), done);
    }

    /// Sends a POST and returns the status and JSON body. Status 0 means no response.
    pub fn post(&self, path: &str, kind: &str, body: &[u8]) -> (u16, Value) {
        operator_request("POST", &(self.clouds[0].url() + path), &self.clouds[0].bearer(), kind, body)
    }

    /// Sends a manifest and a file as a publisher does.
    pub fn upload(&self, name: &str, manifest: &str, file: &[u8]) -> (u16, Value) {
        let body = [manifest.as_bytes(), b"\n", file].concat();
        self.post(&format!("/v1/models/{name}/versions"), "application/octet-stream", &body)
    }

    /// Returns the versions in the catalog, newest first.
    pub fn versions(&self, name: &str) -> Vec<u64> {
        let model = self.clouds[0].get(&format!("/v1/models/{name}")).unwrap_or_default();
        model["versions"].as_array().into_iter().flatten().filter_map(|v| v["version"].as_u64()).collect()
    }

    /// Runs `tidegate model …`: exit code, standard output, standard error.
    pub fn model_cli(&self, args: &[&str]) -> (i32, String, String) {
        self.cli(0, &[&["model"], args].concat())
    }

    /// Returns the entries of a pack's topic.
    pub fn entries(&self, name: &str, version: u64) -> Vec<Entry> {
        self.read(&names::pack_topic(&self.tenant, name, version))
    }

    /// Returns the entries of a gateway's inbox.
    pub fn inbox(&self, gateway: &str) -> Vec<Entry> {
        self.read(&names::Shard::FIRST.inbox_topic(&self.tenant, gateway))
    }

    fn read(&self, topic: &str) -> Vec<Entry> {
        let mut entries = Vec::new();
        let take = |entry| {
            entries.push(entry);
            ControlFlow::Continue(())
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(read_all(&self.cluster(), topic, 100, take)).unwrap();
        entries
    }

    /// Reads a pack, which must be complete.
    pub fn pack(&self, name: &str, version: u64) -> Pack {
        Pack::read(&self.entries(name, version))
    }

    /// Rebuilds a version from packs alone. Returns the file and the number of packs used.
    pub fn assemble(&self, name: &str, version: u64) -> (Vec<u8>, usize) {
        let newest = self.pack(name, version);
        let plan = FetchPlan::of(&newest.index, |_| false);
        let mut chunks: HashMap<Hash, Vec<u8>> = HashMap::new();
        for (of, wanted) in &plan.packs {
            let pack = if *of == version { newest.clone() } else { self.pack(name, *of) };
            assert_eq!(pack.messages.len(), wanted.message_count as usize, "the pack of version {of} is whole");
            for place in &wanted.positions {
                let Body::Piece(piece) = pack::decode(&pack.messages[*place as usize]).unwrap().body else {
                    panic!("place {place} of {of} is a piece")
                };
                chunks.extend(piece.chunks().map(|(hash, bytes)| (hash, bytes.to_vec())));
            }
        }
        let whole: Vec<u8> = newest.index.entries().iter().flat_map(|entry| chunks[&entry.hash].clone()).collect();
        assert_eq!(Hash::of(&whole), newest.signed.manifest().blake3);
        (whole, plan.packs.len())
    }
}

#[derive(Clone)]
pub struct Pack {
    pub signed: SignedManifest,
    pub index: ChunkIndex,
    pub messages: Vec<Vec<u8>>,
}

impl Pack {
    /// Parses a pack, asserting that each position appears once, in order and with the right publish time.
    fn read(entries: &[Entry]) -> Self {
        let (mut reader, mut head) = (PackHeaderReader::default(), None);
        let base_ms = entries[0].published_ms;
        for (n, entry) in entries.iter().enumerate() {
            let message = pack::decode(entry.payload.as_deref().unwrap()).unwrap();
            assert_eq!((message.position as usize, message.message_count as usize), (n, entries.len()));
            assert_eq!(entry.published_ms, base_ms + n as u64, "a reader finds place {n} by its time");
            if let Body::Head(part) = message.body {
                head = reader.push(message.position, part).unwrap();
            }
        }
        let head = head.expect("a whole head");
        let signed = SignedManifest::verify(&head.manifest, &Keys::usual().trust_store()).unwrap();
        assert_eq!(head.index.check_manifest(signed.manifest()), Ok(()));
        let messages = entries.iter().map(|entry| entry.payload.clone().unwrap()).collect();
        Self { signed, index: head.index, messages }
    }

    pub fn bytes(&self) -> usize {
        self.messages.iter().map(Vec::len).sum()
    }
}

/// Returns a valid manifest for a test to corrupt.
pub fn manifest(name: &str, version: u64, file: &[u8]) -> Manifest {
    Manifest {
        name: ModelName::parse(name).unwrap(),
        version,
        format: Format::Opaque,
        size: file.len() as u64,
        blake3: Hash::of(file),
        parent: None,
        metadata: BTreeMap::new(),
        inputs: None,
        self_test: None,
    }
}

/// Returns a manifest signed with the trusted key.
pub fn signed(name: &str, version: u64, file: &[u8]) -> String {
    manifest(name, version, file).sign(&key(ARTIFACT)).unwrap().encode()
}

/// Generates weights around zero with full mantissas, like those of a trained model.
pub fn weights(bytes: usize, seed: u64) -> Vec<u8> {
    let mut random = Random::seeded(seed);
    let mut weight = || {
        let unit = |n: u64| n as f64 / (1_u64 << 32) as f64;
        ((unit(random.below(1 << 32)) + unit(random.below(1 << 32)) - 1.0) as f32 * 0.1).to_le_bytes()
    };
    std::iter::repeat_with(&mut weight).take(bytes / 4).flatten().collect()
}
