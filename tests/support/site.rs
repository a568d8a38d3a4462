//! A broker with one tenant, its cloud processes or a fake cloud, and its gateways.
//!
//! Helpers that only one area needs are in `impl Site` blocks beside that area's tests.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;
use tidegate_fleet::report::{ModelOutcome, Outcome};
use tidegate_topics::Cluster;

use super::binary;
use super::broker::Broker;
use super::fake_cloud::FakeCloud;
use super::gateway::{Gateway, GatewayBuilder};
use super::joining::{Admission, fake_token, start_cloud_revoking};
use super::keys::{ARTIFACT, CONTROLLER, ROOT, key, signed_document, write_key};
use super::process::{Tidegate, pause_since, run};
use super::setup::provision_tenant;
use super::web;

/// Timeout for any step. Only a hang exceeds it.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Everything stops when the site is dropped. If the test has failed, the logs are printed and the directory stays.
pub struct Site {
    pub gateways: Vec<Gateway>,
    pub clouds: Vec<Tidegate>,
    fake_cloud: Option<FakeCloud>,
    pub broker: Arc<Broker>,
    pub tenant: String,
    /// Holds a directory for each process, and the keys `root.key`, `anna.key` (artifacts) and `controller.key`.
    pub dir: TempDir,
}

/// Further keys for the sections of a cloud's configuration.
#[derive(Clone, Copy, Default)]
pub struct CloudOptions<'a> {
    pub sink: &'a str,
    pub control: &'a str,
    pub models: &'a str,
    /// The seed of a second artifact key, which is revoked.
    pub revoked: Option<u8>,
}

impl Site {
    /// Creates the site's directory. The tenant is not provisioned, and no process is started.
    pub fn new(broker: impl Into<Arc<Broker>>, tenant: &str) -> Self {
        let dir = tempfile::Builder::new().prefix("site-").tempdir_in(super::scratch_dir()).unwrap();
        for (file, seed) in [("root.key", ROOT), ("anna.key", ARTIFACT), ("controller.key", CONTROLLER)] {
            write_key(&dir.path().join(file), seed);
        }
        let (broker, tenant) = (broker.into(), tenant.to_owned());
        Self { gateways: Vec::new(), clouds: Vec::new(), fake_cloud: None, broker, tenant, dir }
    }

    /// Provisions the tenant and starts one cloud process, without waiting for it.
    pub fn with_cloud(broker: impl Into<Arc<Broker>>, tenant: &str, options: CloudOptions<'_>) -> Self {
        let mut site = Self::new(broker, tenant);
        provision_tenant(&site.broker, tenant, &["telemetry"]);
        site.add_cloud(options);
        site
    }

    /// Provisions the tenant, and starts a fake cloud and one gateway that has the tenant's name. `downlink` has
    /// more keys of `[downlink]`, and may go on with other sections; `uplink` has more keys of `[uplink]`.
    pub async fn with_fake_cloud(
        broker: Arc<Broker>,
        tenant: &str,
        trial_timeout: &str,
        downlink: &str,
        uplink: &str,
    ) -> Self {
        let mut site = Self::new(broker, tenant);
        site.fake_cloud = Some(FakeCloud::start(&site.broker, tenant, &[tenant]).await);
        let gateway = site.new_gateway(tenant).mqtt("").sections(uplink);
        site.gateways.push(gateway.managed().trial_timeout(trial_timeout).sections(downlink).start());
        site
    }

    /// Starts a control process with a file sink and a directory of its own, without waiting for it.
    pub fn add_cloud(&mut self, CloudOptions { sink, control, models, revoked }: CloudOptions<'_>) {
        let dir = self.path(&format!("cloud-{}", self.clouds.len()));
        let revoked: Vec<_> = revoked.into_iter().map(|seed| key(seed).public().clone()).collect();
        let toml = format!(
            "[pulsar]\nservice = {:?}\nadmin = {:?}\ntenant = {:?}\n\n[[lane]]\nname = \"telemetry\"\n\n\
             [[sink]]\nkind = \"files\"\ndir = {:?}\n{sink}\n\n\
             [control]\ncontroller_key = {:?}\n\
             {control}\n\n[cloud]\ndata_dir = {:?}\n\n[models]\n{models}\n",
            self.broker.service_url(),
            self.broker.admin_url(),
            self.tenant,
            dir.join("events"),
            self.path("controller.key"),
            dir.join("cloud-data"),
        );
        self.clouds.push(start_cloud_revoking(&dir, &toml, &revoked));
    }

    /// Starts a worker that stores into `sink`, without waiting for it.
    pub fn add_worker(&mut self, sink: &str) {
        let dir = self.path(&format!("cloud-{}", self.clouds.len()));
        let toml = format!(
            "[pulsar]\nservice = {:?}\ntenant = {:?}\n\n{sink}\n[cloud]\nrole = \"worker\"\ndata_dir = {:?}\n",
            self.broker.service_url(),
            self.tenant,
            dir.join("cloud-data"),
        );
        self.clouds.push(start_cloud_revoking(&dir, &toml, &[]));
    }

    /// Prepares a gateway in the directory `name`. Its configuration ends within the `[uplink]` to this site.
    pub fn new_gateway(&self, name: &str) -> GatewayBuilder {
        Gateway::builder_in(&self.path(name)).name(name).uplink(&self.broker.service_url(), &self.tenant)
    }

    /// Starts a gateway that joins the group `plant-7`, or else a fake cloud. `downlink` is as in
    /// [`Site::with_fake_cloud`].
    pub fn add_gateway(&mut self, name: &str, trial_timeout: &str, downlink: &str) {
        let token = if self.clouds.is_empty() { fake_token() } else { self.admission().token(&["plant-7"]) };
        self.gateways.push(self.new_gateway(name).join(&token).trial_timeout(trial_timeout).sections(downlink).start());
    }

    /// Runs `tidegate keys bundle` for the first cloud process, and expects success. Returns what it printed.
    pub fn sign_bundle(&self, more: &[&str]) -> String {
        self.keys(&[&["bundle"], more].concat())
    }

    /// Makes the key `new` an artifact key, and only revokes the usual one.
    pub fn revoke_artifact_key(&self, new: u8) {
        self.sign_bundle(&["--artifact-key", &key(new).public().to_string()]);
        self.keys(&["rotate", &key(ARTIFACT).public().id().to_string(), "--revoke-only"]);
    }

    /// Like [`Self::sign_bundle`], for any command of `tidegate keys` that needs the root key.
    pub fn keys(&self, words: &[&str]) -> String {
        let root = self.path("root.key").display().to_string();
        let options = ["--yes", "--key", &root, "--config", self.clouds[0].config()];
        let (code, out, err) = run(binary(), &[&["keys"], words, &options].concat());
        assert_eq!(code, 0, "{out}{err}");
        out
    }

    /// Returns the way in through the first cloud process, once that is ready.
    pub fn admission(&self) -> Admission {
        Admission::of(&self.clouds[0])
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a file in the site's directory.
    pub fn file(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        std::fs::write(self.path(name), content).unwrap();
        self.path(name)
    }

    /// Returns the broker's address for the cloud's own readers and writers.
    pub fn cluster(&self) -> Cluster {
        let pulsar = tidegate_cloud_config::Pulsar {
            service: self.broker.service_url(),
            admin: self.broker.admin_url(),
            clusters: vec![self.broker.cluster().to_owned()],
            tenant: self.tenant.clone(),
            ..Default::default()
        };
        Cluster::of(&pulsar).unwrap()
    }
}

/// The API and the CLI of cloud process `n`.
impl Site {
    /// Sends a request as the operator anna. Returns the status and the JSON body; status 0 means no response.
    pub fn request(&self, n: usize, method: &str, path: &str, body: &str) -> (u16, Value) {
        let url = self.clouds[n].url() + path;
        operator_request(method, &url, &self.clouds[n].bearer(), "application/json", body.as_bytes())
    }

    /// Returns the JSON at `path` whatever its status is, or null without a response.
    pub fn get(&self, n: usize, path: &str) -> Value {
        let response = agent().get(self.clouds[n].url() + path).call();
        response.and_then(|mut response| response.body_mut().read_json()).unwrap_or_default()
    }

    /// Waits until the JSON at `path` satisfies `done`, and returns it.
    pub fn wait(&self, n: usize, path: &str, done: impl Fn(&Value) -> bool) -> Value {
        let started = Instant::now();
        loop {
            let answer = self.get(n, path);
            if done(&answer) {
                return answer;
            }
            assert!(started.elapsed() < PATIENCE, "{path} still answers {answer:#}");
            std::thread::sleep(pause_since(started));
        }
    }

    /// Waits until the cloud has read its control topics, and returns its control status.
    pub fn wait_ready(&self, n: usize) -> Value {
        self.wait(n, "/v1/status", |status| status["control"]["reading"] == false)["control"].take()
    }

    /// Reserves the ID of a gateway that never joins, so that requests may name it.
    pub fn reserve(&self, gateway: &str) {
        self.wait_ready(0);
        let (status, answer) = self.request(0, "POST", &format!("/v1/gateways/{gateway}/set?reserve=true"), "{}");
        assert_eq!(status, 200, "{answer:#}");
    }

    /// Signs and stores a document, and returns its digest.
    pub fn store(&self, n: usize, text: &str) -> String {
        let (status, answer) = self.request(n, "POST", "/v1/documents", &signed_document(text, ARTIFACT));
        assert_eq!(status, 201, "{answer:#}");
        answer["sha256"].as_str().unwrap().to_owned()
    }

    /// Runs `tidegate` with the cloud's configuration: exit code, standard output, standard error.
    pub fn cli(&self, n: usize, args: &[&str]) -> (i32, String, String) {
        let done = run(binary(), &[args, &["--config", self.clouds[n].config()]].concat());
        println!("$ tidegate {}\n{}{}[{}]", args.join(" "), done.1, done.2, done.0);
        done
    }
}

/// The fake cloud and the gateway of [`Site::with_fake_cloud`].
impl Site {
    pub fn fake_cloud(&self) -> &FakeCloud {
        self.fake_cloud.as_ref().expect("a site with a fake cloud")
    }

    pub fn fake_cloud_and_gateway(&mut self) -> (&FakeCloud, &mut Gateway) {
        (self.fake_cloud.as_ref().expect("a site with a fake cloud"), &mut self.gateways[0])
    }

    /// Assigns `document` and returns the assignment number.
    pub async fn push_document(&self, document: &str) -> u64 {
        self.fake_cloud().push(&self.tenant, document).await
    }

    /// Waits for the outcome of assignment `number`, and returns it with its reason and detail.
    pub async fn outcome(&mut self, number: u64) -> (Outcome, String, String) {
        let (cloud, gateway) = self.fake_cloud_and_gateway();
        let decided = cloud.wait_report(&gateway.name.clone(), number, || gateway.assert_running()).await;
        (decided.outcome, decided.reason, decided.detail)
    }

    /// Waits for the final outcome of a model version under assignment `number`, and returns it with its reason.
    pub async fn model_outcome(&mut self, number: u64, version: u64) -> (ModelOutcome, String) {
        let (cloud, gateway) = self.fake_cloud_and_gateway();
        cloud.wait_model(&gateway.name.clone(), (number, version), || gateway.assert_running()).await
    }

    /// Waits until the gateway has rejected a message for `reason`.
    pub async fn wait_refused(&mut self, reason: &str) {
        let (cloud, gateway) = self.fake_cloud_and_gateway();
        cloud.wait_refused(&gateway.name.clone(), reason, || gateway.assert_running()).await;
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for process in self.gateways.iter().map(|gateway| &**gateway).chain(&self.clouds) {
                println!("the end of the log of {}:\n{}", process.config(), process.log_tail());
            }
            self.dir.disable_cleanup(true);
        }
    }
}

/// Like [`Site::request`], for any body and without a borrow of the site.
pub fn operator_request(method: &str, url: &str, bearer: &str, content_type: &str, body: &[u8]) -> (u16, Value) {
    let request = ureq::http::Request::builder().method(method).uri(url).header("content-type", content_type);
    let request = request.header("x-tidegate-author", "anna").header("authorization", bearer);
    match agent().run(request.body(body).unwrap()) {
        Ok(mut answer) => (answer.status().as_u16(), answer.body_mut().read_json().unwrap_or_default()),
        Err(_) => (0, Value::Null),
    }
}

fn agent() -> ureq::Agent {
    web::config().http_status_as_error(false).build().into()
}
