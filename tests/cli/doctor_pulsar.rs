//! Tests `tidegate doctor` against a real broker with TLS and tokens: it names each missing setting and shows the
//! deduplication state.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;

use super::{DoctorOutput, binary, examined};
use crate::support::broker::{Broker, Options};
use crate::support::certificates::certificates;
use crate::support::ports::free_port;
use crate::support::process::{Tidegate, run};
use crate::support::tokens::{authentication, token};
use crate::support::web;

const WITHIN: Duration = Duration::from_secs(30);

/// A broker with TLS and tokens, and the credentials to reach it.
struct SecuredBroker {
    dir: TempDir,
    broker: Broker,
    /// The broker's CA certificate.
    authority: PathBuf,
    /// A token that may do everything.
    admin: String,
    /// The CA certificate file in the gateway's configuration; `shown` is its token file.
    ca: PathBuf,
    shown: PathBuf,
}

impl SecuredBroker {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let tls = certificates(dir.path(), &["localhost", "127.0.0.1"]);
        let admin = token("admin", 3600);
        let options = Options {
            conf: authentication(&admin),
            tls: Some(tls.clone()),
            admin_token: Some(admin.clone()),
            ..Options::default()
        };
        let broker = Broker::start_with(options);
        let (ca, shown) = (dir.path().join("edge-ca.pem"), dir.path().join("edge.token"));
        Self { dir, broker, authority: tls[2].clone(), admin, ca, shown }
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Returns a gateway configuration without listeners.
    fn gateway(&self) -> String {
        let Self { ca, shown, .. } = self;
        format!(
            "[gateway]\nid = \"press-7\"\ndata_dir = {:?}\n[uplink]\npulsar = [\"{}\"]\nca_file = {ca:?}\ntoken_file = {shown:?}\n",
            self.data(),
            self.broker.tls_url()
        )
    }

    /// Runs the doctor for the stopped gateway.
    fn look(&self) -> DoctorOutput {
        let text =
            format!("{}[http]\nlisten = \"127.0.0.1:{}\"\n[mqtt]\nlisten = \"off\"\n", self.gateway(), free_port());
        examined(self.dir.path(), "stopped", &text)
    }
}

#[test]
#[ignore = "needs Python"]
fn doctor_names_each_broken_step_of_the_pulsar_connection() {
    let secured = SecuredBroker::start();
    nothing_is_provisioned_yet(&secured);
    authority_token_and_rights_are_wrong_in_turn(&secured);
    a_running_gateway_is_not_disturbed(&secured);
    a_stopped_one_is_known_to_the_broker(&secured);
}

fn nothing_is_provisioned_yet(secured: &SecuredBroker) {
    let SecuredBroker { dir, broker, admin, .. } = secured;
    let cloud = format!(
        "[pulsar]\nservice = \"{}\"\nadmin = \"{}\"\nclusters = [\"{}\"]\ntoken = \"{admin}\"\n[http]\nlisten = \"127.0.0.1:{}\"\n\
         [[sink]]\nkind = \"files\"\ndir = {:?}\n",
        broker.service_url(),
        broker.admin_url(),
        broker.cluster(),
        free_port(),
        dir.path().join("events")
    );
    let found = examined(dir.path(), "cloud", &cloud);
    found.has("provisioned", "error", "create tenant tidegate");
    found.has("clock", "ok", "agrees with");
    let file = dir.path().join("cloud.toml");
    let (code, out, err) = run(binary(), &["broker", "provision", "--config", file.to_str().unwrap()]);
    assert_eq!(code, 0, "{out}{err}");
    let found = examined(dir.path(), "cloud", &cloud);
    found.is_fine();
    found.has("provisioned", "ok", "subscriptions are set up");
    broker.set_dedup("tidegate/telemetry", false);
    examined(dir.path(), "cloud", &cloud).has("provisioned", "error", "deduplication");
    broker.set_dedup("tidegate/telemetry", true);
}

fn authority_token_and_rights_are_wrong_in_turn(secured: &SecuredBroker) {
    let other = tempfile::tempdir().unwrap();
    std::fs::copy(&certificates(other.path(), &["localhost"])[2], &secured.ca).unwrap();
    std::fs::write(&secured.shown, token("nobody", 3600).replace('.', "x.")).unwrap();
    secured.look().has("broker", "error", "add its certificate to uplink.ca_file");
    std::fs::copy(&secured.authority, &secured.ca).unwrap();
    secured.look().has("broker", "error", "check uplink.token, uplink.token_file or uplink.certificate_file");
    std::fs::write(&secured.shown, token("gateway", 3600)).unwrap();
    // The embedded broker would refuse even the connection of a role without any permission.
    secured.broker.admin("POST", "namespaces/tidegate/models/permissions/gateway", r#"["consume"]"#);
    secured.look().has(
        "topics",
        "error",
        "grant the missing permission to the token's role (docs/reference/security.md)",
    );
    secured.broker.admin("POST", "namespaces/tidegate/telemetry/permissions/gateway", r#"["produce"]"#);
    let found = secured.look();
    found.is_fine();
    found.has("topics", "ok", "telemetry exists");
}

/// The gateway's connection stays up while the doctor runs.
fn a_running_gateway_is_not_disturbed(secured: &SecuredBroker) {
    let dir = &secured.dir;
    let mut edge = Tidegate::start(binary(), "edge", dir.path(), &secured.gateway());
    edge.wait_ready(WITHIN);
    let url = edge.url();
    let post = || web::post(format!("{url}/v1/devices/a/events")).content_type("application/json").send("7").unwrap();
    post();
    edge.wait_drained(WITHIN);
    let running = std::fs::read_to_string(dir.path().join("edge.toml")).unwrap();
    let connects = || {
        let metrics = web::get(format!("{url}/metrics")).call().unwrap().body_mut().read_to_string().unwrap();
        metrics.lines().find(|line| line.starts_with("tidegate_uplink_connects_total")).unwrap().to_owned()
    };
    let before = connects();
    let found = examined(dir.path(), "running", &running);
    found.is_fine();
    found.has("lanes", "ok", "lane telemetry: up, 0 events wait");
    post();
    edge.wait_drained(WITHIN);
    assert_eq!(connects(), before);
    assert_eq!(edge.terminate(WITHIN), Some(0));
}

/// The doctor queries the broker's deduplication state for the gateway.
fn a_stopped_one_is_known_to_the_broker(secured: &SecuredBroker) {
    let SecuredBroker { dir, broker, .. } = secured;
    secured.look().has("topics", "ok", "deduplication is on");
    let copy = dir.path().join("copy");
    assert!(Command::new("cp").arg("-a").arg(secured.data()).arg(&copy).status().unwrap().success());
    let twin_gateway = secured.gateway().replace(secured.data().to_str().unwrap(), copy.to_str().unwrap());
    let mut twin = Tidegate::start(binary(), "edge", &dir.path().join("twin"), &twin_gateway);
    twin.wait_ready(WITHIN);
    twin.wait_for("to be connected", WITHIN, |twin| {
        twin.get("/v1/status").is_some_and(|s| s["lanes"][0]["link"]["state"] == "up")
    });
    secured.look().has("topics", "error", "another process uses this gateway's identity (a copied disk?)");
    assert_eq!(twin.terminate(WITHIN), Some(0));
    broker.set_dedup("tidegate/telemetry", false);
    broker.unload("tidegate/telemetry/telemetry");
    secured.look().has("topics", "error", "deduplication is off, or the broker has lost this gateway's producer state");
}
