//! Test setup for model publishing: a tenant with a cloud, publishers, and an independent pack reader.

use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;
use tidegate_cloud::topics::{Cluster, Entry, read_all};
use tidegate_config::edge::Downlink;
use tidegate_fleet::artifact::{SecretKey, TrustStore};
use tidegate_fleet::hash::Hash;
use tidegate_fleet::index::ChunkIndex;
use tidegate_fleet::manifest::{Format, Manifest, ModelName, SignedManifest};
use tidegate_fleet::pack::{self, Body, PackHeaderReader};
use tidegate_models::plan::FetchPlan;
use tidegate_pulsar::names;

use crate::support::broker::Broker;
use crate::support::process::{Tidegate, run};
use crate::support::provision::{config_for, provision};
use crate::support::random::Random;

/// Timeout for any step, generous enough for a shared machine.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Seed of the key that gateways and cloud trust.
pub const TRUSTED: u8 = 1;
pub const REVOKED: u8 = 2;
pub const STRANGER: u8 = 3;
/// Seed of the controller key, which signs assignments.
pub const CONTROLLER: u8 = 4;

pub struct Site {
    pub broker: Arc<Broker>,
    pub tenant: String,
    pub dir: TempDir,
    pub cloud: Tidegate,
    cluster: Cluster,
    clouds: usize,
    extra: String,
}

pub fn key(n: u8) -> SecretKey {
    SecretKey::from_seed(&[n; 32]).unwrap()
}

pub fn trust() -> TrustStore {
    let artifact_keys = vec![key(TRUSTED).public().to_string()];
    TrustStore::new(&Downlink { artifact_keys, ..Downlink::default() }).unwrap()
}

impl Site {
    /// Creates a tenant on the shared broker. `extra` is added to `[models]`.
    pub fn start(tenant: &str, extra: &str) -> Self {
        let broker = Broker::shared();
        let config = config_for(&broker, tenant);
        provision(&config, false).unwrap();
        let cluster = Cluster::of(&config.pulsar).unwrap();
        let dir = tempfile::Builder::new().prefix("models-").tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        for (name, n) in [("anna.key", TRUSTED), ("controller.key", CONTROLLER)] {
            std::fs::write(dir.path().join(name), SecretKey::pem_of_seed(&[n; 32]).as_bytes()).unwrap();
        }
        let cloud = cloud_in(&dir.path().join("cloud-0"), &broker, tenant, extra);
        let (tenant, extra) = (tenant.to_owned(), extra.to_owned());
        let site = Self { broker, tenant, dir, cloud, cluster, clouds: 1, extra };
        site.wait_read();
        site
    }

    /// Kills the cloud, deletes its disk and starts a fresh one.
    pub fn lose_cloud(&mut self) {
        self.cloud.kill9();
        std::fs::remove_dir_all(self.dir.path().join(format!("cloud-{}", self.clouds - 1))).unwrap();
        let dir = self.dir.path().join(format!("cloud-{}", self.clouds));
        self.cloud = cloud_in(&dir, &self.broker, &self.tenant, &self.extra);
        self.clouds += 1;
        self.wait_read();
    }

    /// Waits until the cloud has read the catalog and its trusted keys.
    pub fn wait_read(&self) {
        let begun = Instant::now();
        let is_read = || {
            let status = self.cloud.get("/v1/status").unwrap_or_default();
            status["control"]["reading"] == false && self.cloud.get("/v1/models").is_some()
        };
        while !is_read() {
            assert!(begun.elapsed() < PATIENCE, "no catalog\n{}", self.cloud.log_tail());
            std::thread::sleep(Duration::from_millis(30));
        }
    }

    /// Waits until the cloud's view of gateway `name` satisfies `is_so`. `edge` is that gateway's process.
    pub fn wait_node(&self, name: &str, edge: &Tidegate, what: &str, is_so: impl Fn(&Value) -> bool) {
        let begun = Instant::now();
        loop {
            let node = self.cloud.get(&format!("/v1/nodes/{name}")).unwrap_or_default();
            if is_so(&node) {
                return;
            }
            let logs = || format!("{}\n---\n{}", self.cloud.log_tail(), edge.log_tail());
            assert!(begun.elapsed() < PATIENCE, "{name} is not {what}: {node:#}\n{}", logs());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Sends a POST and returns the status and JSON body. Status 0 means no response.
    pub fn post(&self, path: &str, kind: &str, body: &[u8]) -> (u16, Value) {
        post(&self.cloud.url(), &self.cloud.bearer(), path, kind, body)
    }

    /// Sends a manifest and a file as a publisher does.
    pub fn upload(&self, name: &str, manifest: &str, file: &[u8]) -> (u16, Value) {
        let body = [manifest.as_bytes(), b"\n", file].concat();
        self.post(&format!("/v1/models/{name}/versions"), "application/octet-stream", &body)
    }

    /// Returns the versions in the catalog, newest first.
    pub fn versions(&self, name: &str) -> Vec<u64> {
        let model = self.cloud.get(&format!("/v1/models/{name}")).unwrap_or_default();
        model["versions"].as_array().into_iter().flatten().filter_map(|v| v["version"].as_u64()).collect()
    }

    /// Runs `tidegate model …` as anna: exit code, standard output, standard error.
    pub fn cli(&self, args: &[&str]) -> (i32, String, String) {
        let done = run(binary(), &[&["model"], args, &["--config", self.cloud.config()]].concat());
        println!("$ tidegate model {}\n{}{}[{}]", args.join(" "), done.1, done.2, done.0);
        done
    }

    /// Writes a file in the site's directory.
    pub fn file(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = self.dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        path
    }

    /// Returns the entries of a pack's topic.
    pub fn entries(&self, name: &str, version: u64) -> Vec<Entry> {
        self.read(&names::pack_topic(&self.tenant, name, version))
    }

    /// Returns the entries of a gateway's inbox.
    pub fn inbox(&self, node: &str) -> Vec<Entry> {
        self.read(&names::inbox_topic(&self.tenant, node))
    }

    fn read(&self, topic: &str) -> Vec<Entry> {
        let mut entries = Vec::new();
        let take = |entry| {
            entries.push(entry);
            ControlFlow::Continue(())
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(read_all(&self.cluster, topic, 100, take)).unwrap();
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
        let signed = SignedManifest::verify(&head.manifest, &trust()).unwrap();
        assert_eq!(head.index.check_manifest(signed.manifest()), Ok(()));
        let messages = entries.iter().map(|entry| entry.payload.clone().unwrap()).collect();
        Self { signed, index: head.index, messages }
    }

    pub fn bytes(&self) -> usize {
        self.messages.iter().map(Vec::len).sum()
    }
}

fn cloud_in(dir: &Path, broker: &Broker, tenant: &str, extra: &str) -> Tidegate {
    let [trusted, revoked] = [TRUSTED, REVOKED].map(|n| key(n).public().to_string());
    let toml = format!(
        "[pulsar]\nservice = \"{}\"\ntenant = \"{tenant}\"\n\n[[lane]]\nname = \"telemetry\"\n\n\
         [[sink]]\nkind = \"files\"\ndir = {:?}\n\n\
         [control]\ncontroller_key = {:?}\nartifact_keys = [\"{trusted}\", \"{revoked}\"]\nrevoked = [\"{}\"]\n\n\
         [models]\ndir = {:?}\n{extra}\n",
        broker.service_url(),
        dir.join("events"),
        dir.with_file_name("controller.key"),
        key(REVOKED).public().id(),
        dir.join("models"),
    );
    Tidegate::start(binary(), "cloud", dir, &toml)
}

/// Sends a POST and returns the status and JSON body. Status 0 means no response.
pub fn post(url: &str, token: &str, path: &str, kind: &str, body: &[u8]) -> (u16, Value) {
    let agent: ureq::Agent = ureq::Agent::config_builder().http_status_as_error(false).build().into();
    let request = agent.post(format!("{url}{path}")).header("content-type", kind);
    let request = request.header("x-tidegate-author", "anna").header("authorization", token);
    match request.send(body) {
        Ok(mut answer) => (answer.status().as_u16(), answer.body_mut().read_json().unwrap_or_default()),
        Err(_) => (0, Value::Null),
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
        self_test: None,
    }
}

/// Returns a manifest signed with the trusted key.
pub fn signed(name: &str, version: u64, file: &[u8]) -> String {
    manifest(name, version, file).sign(&key(TRUSTED)).unwrap().encode()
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

fn binary() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_tidegate"))
}
