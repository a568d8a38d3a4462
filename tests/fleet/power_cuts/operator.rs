//! The server, and an operator who sends commands, assigns models and fetches raw events.

use std::fs;
use std::ops::Range;

use serde_json::{Value, json};

use super::GATEWAY;
use super::oracle::{Fault, Promise};
use crate::support::models::noise;
use crate::support::server::Server;
use tidegate_common::sys::clock::Clock;

/// A shell command that prints the version and the checksum of the active model in one line.
pub const SHOW_MODEL: &str = "model=/data/tidegate/models/press/current
    echo model $(readlink $model) $([ ! -e $model/model ] || crc32 <$model/model)";
/// A model has one such part that all versions share, and one of its own.
const MODEL_PART_BYTES: usize = 200_000;

pub struct Operator {
    pub server: Server,
    /// The IDs of the commands that the server has accepted.
    pub commands: Vec<String>,
    /// The checksums of the model's versions, from 1 on. The last one is assigned.
    checksums: Vec<u32>,
    seed: u64,
}

impl Operator {
    pub fn start(seed: u64) -> Self {
        Self { server: Server::init(), commands: Vec::new(), checksums: Vec::new(), seed }
    }

    pub fn sees_gateway(&self) -> bool {
        self.gateway()["present"] == true
    }

    pub fn stored_count(&self) -> u64 {
        self.server.get("/v1/audit").unwrap()["totals"]["delivered"].as_u64().unwrap()
    }

    /// Returns the command's ID, which is also its data.
    pub fn send_command(&mut self) -> String {
        let id = format!("open-{}", self.commands.len());
        self.post("devices/valve/commands", &json!({ "id": id, "name": "open", "data": id }));
        self.commands.push(id.clone());
        id
    }

    pub fn fetch_recent(&self) {
        let now_ms = Clock::system().unix_ms();
        self.fetch(now_ms - 30_000..now_ms);
    }

    pub fn fetch_all(&self) {
        self.fetch(0..Clock::system().unix_ms() + 3_600_000);
    }

    /// Publishes the next version, and assigns it.
    pub fn assign_model(&mut self) {
        let version = self.checksums.len() as u64 + 1;
        let model = [noise(self.seed, MODEL_PART_BYTES), noise(self.seed + version, MODEL_PART_BYTES)].concat();
        self.checksums.push(crc32fast::hash(&model));
        let file = self.server.path("press.bin");
        fs::write(&file, model).unwrap();
        self.server.succeed(&["model", "publish", "press", file.to_str().unwrap(), "--format", "opaque"]);
        self.server.succeed(&["model", "rollout", "--force", "press", &version.to_string(), "--gateway", GATEWAY]);
    }

    /// Returns the highest version that the gateway has reported as active, or 0.
    pub fn active_model(&self) -> u64 {
        let gateway = self.gateway();
        let results = gateway["models"]["reported"].as_array().into_iter().flatten();
        let active = results.filter(|result| result["outcome"] == "active");
        active.filter_map(|result| result["version"].as_u64()).max().unwrap_or(0)
    }

    pub fn is_model_active(&self) -> bool {
        self.active_model() == self.checksums.len() as u64
    }

    /// Checks that the output of [`SHOW_MODEL`] shows a whole version, and none older than the `reported` one.
    ///
    /// A history starts with an active model, so there must always be one.
    pub fn check_model(&self, on_disk: &str, reported: u64) -> Option<Fault> {
        let mut allowed = (1..).zip(&self.checksums).filter(|(version, _)| *version >= reported);
        if allowed.any(|(version, checksum)| on_disk == format!("model {version} {checksum:08x}")) {
            return None;
        }
        let text = format!("the disk has {on_disk:?}, but version {reported} of {:08x?} was active", self.checksums);
        Some(Fault::new(Promise::Models, text))
    }

    fn gateway(&self) -> Value {
        self.server.get(&format!("/v1/gateways/{GATEWAY}")).unwrap()
    }

    fn fetch(&self, range_ms: Range<i64>) {
        let action = json!({ "fetch-raw": { "from_ms": range_ms.start, "to_ms": range_ms.end } });
        self.post("requests", &json!({ "action": action }));
    }

    fn post(&self, path: &str, body: &Value) {
        let request = self.server.agent().post(format!("{}/v1/gateways/{GATEWAY}/{path}", self.server.url()));
        let mut response = request.header("authorization", self.server.bearer()).send_json(body).unwrap();
        assert!(response.status().is_success(), "{path}: {:?}", response.body_mut().read_to_string());
    }
}
