//! Test setup with a broker, a cloud process and one gateway.

use serde_json::{Value, json};

use crate::support::broker::Broker;
use crate::support::site::CloudOptions;
use crate::support::site::Site;
use crate::support::web;

pub fn start_site() -> Site {
    let options = CloudOptions { sink: "commit_after = \"50ms\"", ..CloudOptions::default() };
    let mut site = Site::with_cloud(Broker::start(), "console", options);
    // The gateway rejects the cross-site requests during a trial, which fails if it ends before an event gets through.
    site.add_gateway("press-7", "10min", "");
    site
}

impl Site {
    /// Posts `n` events for `device` and returns once they are on disk.
    pub fn post_events(&self, device: &str, n: usize) {
        for _ in 0..n {
            self.post_data(device, &json!({ "name": device }));
        }
    }

    pub fn post_data(&self, device: &str, data: &Value) {
        let event = json!({
            "specversion": "1.0", "id": "1", "source": format!("/test/{:?}", std::time::Instant::now()),
            "type": "reading", "subject": device, "data": data,
        });
        let answer = web::post(format!("{}/v1/events", self.gateways[0].url()))
            .header("content-type", "application/cloudevents+json")
            .send(event.to_string());
        assert_eq!(answer.unwrap().status(), 202);
    }

    /// Creates a rollout to the gateway without starting it.
    pub fn draft(&self, id: &str) {
        let text = "[http]\nmax_batch = 5\n[document]\nversion = 1\n";
        let digest = self.store(0, text);
        let wave = |share: u32, approval| json!({ "share_ppm": share, "soak_ms": 3_600_000, "approval": approval });
        let plan = json!({
            "waves": [wave(100_000, false), wave(500_000, true), wave(1_000_000, true)],
            "failures_max": 1, "failures_share_max_ppm": 50_000,
            "successes_share_min_ppm": 900_000, "on_failure": "abort",
        });
        let request =
            json!({ "id": id, "document": digest, "gateways": ["press-7"], "plan": plan, "reason": "a test" });
        let (status, answer) = self.request(0, "POST", "/v1/rollouts", &request.to_string());
        assert_eq!(status, 201, "{answer:#}");
    }
}
