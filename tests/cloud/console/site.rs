//! Test setup with a broker, a cloud process and one gateway.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use tidegate_fleet::artifact::{Envelope, PayloadKind, SecretKey};

use crate::support::broker::Broker;
use crate::support::fake_cloud::{Keys, key};
use crate::support::process::Tidegate;
use crate::support::provision::{config_for, provision};

const TENANT: &str = "console";

/// Startup timeout, generous enough for a shared machine.
const START_MAX: Duration = Duration::from_secs(60);

pub struct Site {
    pub edge: Tidegate,
    pub cloud: Tidegate,
    pub broker: Broker,
    _dir: TempDir,
}

impl Site {
    pub fn start() -> Self {
        let broker = Broker::start();
        provision(&config_for(&broker, TENANT), false).unwrap();
        let dir = tempfile::Builder::new().prefix("console-").tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let keys = Keys::usual();
        let controller = dir.path().join("controller.key");
        // The seed of the usual controller.
        std::fs::write(&controller, SecretKey::pem_of_seed(&[3; 32]).as_bytes()).unwrap();
        let (binary, service) = (Path::new(env!("CARGO_BIN_EXE_tidegate")), broker.service_url());
        let cloud = format!(
            "[pulsar]\nservice = \"{service}\"\ntenant = \"{TENANT}\"\n\n[[lane]]\nname = \"telemetry\"\n\n\
             [[sink]]\nkind = \"files\"\ndir = {:?}\ncommit_after = \"50ms\"\n\n\
             [control]\ncontroller_key = {controller:?}\nartifact_keys = [\"{}\"]\n",
            dir.path().join("events"),
            keys.artifact.public(),
        );
        let cloud = Tidegate::start(binary, "cloud", &dir.path().join("cloud"), &cloud);
        let edge = format!(
            "[node]\nid = \"press-7\"\ndata_dir = {:?}\ngroups = [\"plant-7\"]\n\n\
             [uplink]\npulsar = [\"{service}\"]\ntenant = \"{TENANT}\"\n\n{}",
            dir.path().join("edge/data"),
            keys.trusted("20s"),
        );
        let mut edge = Tidegate::start(binary, "edge", &dir.path().join("edge"), &edge);
        edge.wait_ready(START_MAX);
        Self { edge, cloud, broker, _dir: dir }
    }

    /// Posts `n` events for `device` and returns once they are on disk.
    pub fn post(&self, device: &str, n: usize) {
        for _ in 0..n {
            self.post_data(device, &json!({ "name": device }));
        }
    }

    pub fn post_data(&self, device: &str, data: &Value) {
        let event = json!({
            "specversion": "1.0", "id": "1", "source": format!("/test/{:?}", std::time::Instant::now()),
            "type": "reading", "subject": device, "data": data,
        });
        let answer = ureq::post(format!("{}/v1/events", self.edge.url()))
            .header("content-type", "application/cloudevents+json")
            .send(event.to_string());
        assert_eq!(answer.unwrap().status(), 202);
    }

    /// Creates a rollout to the gateway without starting it.
    pub fn draft(&self, id: &str) {
        let text = "[http]\nmax_batch = 5\n[document]\nversion = 1\n";
        let document = Envelope::new(PayloadKind::Config, text.as_bytes().to_vec()).signed_by(&key(2)).encode();
        let stored = self.order("/v1/documents", document);
        let wave = |share: u32| json!({ "share_ppm": share, "soak_ms": 3_600_000, "approval": false });
        let plan = json!({
            "waves": [wave(500_000), wave(1_000_000)], "failures_max": 1, "failures_share_max_ppm": 50_000,
            "successes_share_min_ppm": 900_000, "on_failure": "abort",
        });
        let order =
            json!({ "id": id, "document": stored["sha256"], "nodes": ["press-7"], "plan": plan, "reason": "a test" });
        self.order("/v1/rollouts", order.to_string());
    }

    fn order(&self, path: &str, body: String) -> Value {
        let request = ureq::post(format!("{}{path}", self.cloud.url())).header("content-type", "application/json");
        let answer = request.header("authorization", self.cloud.bearer()).send(body);
        answer.unwrap().body_mut().read_json().unwrap()
    }
}
