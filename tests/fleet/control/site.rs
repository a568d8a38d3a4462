//! Helpers for sites whose cloud pushes documents.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tidegate_fleet::artifact::Sha256Digest;

use super::fake_gateways::key_of;
use crate::support::broker::Broker;
use crate::support::joining::Admission;
use crate::support::site::CloudOptions;
use crate::support::site::PATIENCE;
use crate::support::site::Site;

/// A leader that has written nothing for this long has nothing left to write.
const LEADER_PAUSE_MAX: Duration = Duration::from_secs(3);

/// Starts a tenant with its control process. `control` is added to its `[control]`.
pub fn start_site(tenant: &str, control: &str) -> Site {
    Site::with_cloud(Broker::shared(), tenant, CloudOptions { control, ..CloudOptions::default() })
}

impl Site {
    /// Waits until the control process drives the rollouts.
    pub fn wait_leader(&self) {
        self.wait(0, "/v1/status", |status| status["control"]["is_leader"] == true);
    }

    /// Waits until the leader has nothing left to write, and returns the length of the rollout log.
    pub fn wait_idle_leader(&self) -> u64 {
        let length = || self.get(0, "/v1/status")["control"]["log"].as_u64().unwrap();
        let begun = Instant::now();
        loop {
            let before = length();
            std::thread::sleep(LEADER_PAUSE_MAX);
            if length() == before {
                return before;
            }
            assert!(begun.elapsed() < PATIENCE, "the leader keeps writing\n{}", self.clouds[0].log_tail());
        }
    }

    /// Lets gateways join with the keys of [`key_of`].
    pub fn register(&self, gateways: &[&str]) {
        let admission = self.admission();
        let token = admission.token(&[]);
        gateways.iter().for_each(|gateway| admission.register(gateway, &key_of(gateway, false), &token));
    }

    /// Gives the name to the key that the gateway has after a disk replacement, through cloud process `n`.
    pub fn replace_key(&self, n: usize, gateway: &str) {
        let (code, token, err) = self.cli(n, &["gateways", "replace", gateway]);
        assert_eq!(code, 0, "{err}");
        Admission::of(&self.clouds[n]).register(gateway, &key_of(gateway, true), &token);
    }

    /// Creates and starts a rollout.
    pub fn push(&self, n: usize, id: &str, document: Option<&str>, to: &Value, plan: &Value) -> Value {
        let mut request = json!({ "id": id, "document": document, "plan": plan, "start": true, "reason": "a test" });
        for (name, value) in to.as_object().unwrap() {
            request[name] = value.clone();
        }
        let (status, answer) = self.request(n, "POST", "/v1/rollouts", &request.to_string());
        assert_eq!(status, 201, "{answer:#}");
        answer
    }
}

pub fn document(version: u64, what: &str) -> String {
    format!("[http]\n{what}\n[document]\nversion = {version}\n")
}

/// Returns a plan with waves of `shares` percent, each soaking for `soak_ms`.
pub fn plan(shares: &[u32], soak_ms: u64) -> Value {
    let wave = |share: &u32| json!({ "share_ppm": share * 10_000, "soak_ms": soak_ms, "approval": false });
    json!({
        "waves": shares.iter().map(wave).collect::<Vec<_>>(),
        "failures_max": 100,
        "failures_share_max_ppm": 50_000,
        "successes_share_min_ppm": 900_000,
        "on_failure": "abort",
    })
}

pub fn sha256(text: &str) -> String {
    Sha256Digest::of(text.as_bytes()).to_string()
}
