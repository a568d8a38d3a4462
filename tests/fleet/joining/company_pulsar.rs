//! A fleet on a Pulsar that another team runs. Tidegate has only a tenant's admin, and tokens that last a minute.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use tempfile::TempDir;

use crate::support::binary;
use crate::support::gateway::{Gateway, post_event};
use crate::support::ports::free_port;
use crate::support::process::{Running, output_file, run};
use crate::support::python::python;
use crate::support::receiver::Receiver;
use crate::support::server::{SecuredPulsar, Server};
use crate::support::tokens;

/// Only a hang exceeds this.
const PATIENCE: Duration = Duration::from_secs(180);

const TENANT: &str = "plant";
const TENANT_ADMIN: &str = "iot-team";
const TOKEN_SECONDS: u32 = 60;

const TO_THE_GROUP: &str = "--group plant-7 --waves 100% --soak 0s --wait";
const BACKLOG: u64 = 200;

/// The clusters of the Pulsar team, and the files that it hands over.
struct Company {
    clusters: Vec<SecuredPulsar>,
    dir: TempDir,
}

impl Company {
    fn new(clusters: impl Into<Vec<SecuredPulsar>>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("tenant.token"), tokens::token(TENANT_ADMIN, 4 * 3600)).unwrap();
        tokens::write_command(&dir.path().join("pulsar-token"), TOKEN_SECONDS);
        Self { clusters: clusters.into(), dir }
    }

    /// Returns the options of `tidegate init` from docs/how-to/cloud.md.
    fn init_options(&self) -> String {
        let addresses = |SecuredPulsar { broker, .. }: &SecuredPulsar| {
            format!("--pulsar {} --admin {} --cluster {} ", broker.tls_url(), broker.admin_tls_url(), broker.cluster())
        };
        format!(
            "{}--ca-file {} --tenant {TENANT} --token-file {dir}/tenant.token --token-command {dir}/pulsar-token",
            self.clusters.iter().map(addresses).collect::<String>(),
            self.clusters[0].ca.display(),
            dir = self.dir.path().display(),
        )
    }

    /// Returns the error of a `tidegate init` that needs the Pulsar team.
    fn refused_init(&self) -> String {
        let dir = self.dir.path().join("refused");
        let line =
            format!("init --name localhost --dir {} --api-port {} {}", dir.display(), free_port(), self.init_options());
        let (code, out, err) = run(binary(), &words(&line));
        assert_eq!(code, 64, "{out}{err}");
        err
    }

    fn create_tenant(&self) {
        let names: Vec<&str> = self.clusters.iter().map(|pulsar| pulsar.broker.cluster()).collect();
        let tenant = json!({ "adminRoles": [TENANT_ADMIN], "allowedClusters": names });
        for pulsar in &self.clusters {
            pulsar.broker.admin("PUT", &format!("tenants/{TENANT}"), &tenant.to_string());
        }
    }

    fn register_clusters(&self) {
        for SecuredPulsar { broker, ca, .. } in &self.clusters {
            let entry = json!({
                "serviceUrlTls": broker.admin_tls_url(),
                "brokerServiceUrlTls": broker.tls_url(),
                "brokerClientTlsEnabled": true,
                "brokerClientTrustCertsFilePath": ca,
            });
            for other in self.clusters.iter().filter(|other| other.broker.cluster() != broker.cluster()) {
                other.broker.admin("PUT", &format!("clusters/{}", broker.cluster()), &entry.to_string());
            }
        }
    }

    fn grant(&self, role: &str, action: &str, topic: &str) {
        let path = format!("persistent/{TENANT}/{topic}/permissions/{role}");
        self.clusters[0].broker.admin("POST", &path, &json!([action]).to_string());
    }

    /// Returns the command that runs a script of `examples/` with a token for `role`.
    fn example(&self, script: &str, role: &str, arguments: &[&str]) -> Command {
        let pulsar = &self.clusters[0];
        let mut command = Command::new(python());
        command.arg(Path::new("examples").join(script)).args(arguments).args([&pulsar.broker.tls_url(), TENANT]);
        command.env("PULSAR_TOKEN", tokens::token(role, 3600)).env("PULSAR_CA_FILE", &pulsar.ca);
        command
    }
}

#[test]
#[ignore = "needs Pulsar and Python"]
fn fleet_runs_with_a_tenant_admin_and_tokens_of_a_minute() {
    let company = Company::new([SecuredPulsar::start()]);
    let refusal = company.refused_init();
    assert!(refusal.contains("pulsar-admin tenants create plant --admin-roles iot-team"), "{refusal}");
    company.create_tenant();
    let mut server = Server::init_on(&company.init_options());
    let doctor = ok(&server, "doctor");
    assert!(doctor.contains("the broker's settings were not checked"), "{doctor}");

    let mut gateway = join(&mut server, "press-7");
    deliver_backlog(&company, &mut server, &mut gateway);
    raise_alert(&server, &gateway);
    push(&server);
    outlive_tokens(&mut server, &mut gateway);
    assert!(ok(&server, "gateways logs press-7").contains("renewed the credentials"));
    roll_out_model(&company, &server, &gateway);

    let second = join(&mut server, "press-8");
    consume(&company, &mut server, [&gateway, &second]);
    // The doctor comes first: a revocation unloads the shared topics in the background, and lookups fail meanwhile.
    let (code, out, err) = gateway.cli(&["doctor"]);
    assert_eq!(code, 0, "{out}{err}");
    ok(&server, "gateways revoke press-8");
    ok(&server, "gateways remove press-8");
    deliver_count(&mut server, &gateway, BACKLOG + 1);
    grow_fleet(&company, &server);
}

#[test]
#[ignore = "needs Pulsar and Python"]
fn tenant_admin_sets_up_and_promotes_a_standby() {
    let company = Company::new(SecuredPulsar::pair(["east", "west"]));
    let refusal = company.refused_init();
    for command in ["east: pulsar-admin clusters create west", "west: pulsar-admin tenants create plant"] {
        assert!(refusal.contains(command), "{refusal}");
    }
    company.register_clusters();
    company.create_tenant();
    let mut server = Server::init_on(&company.init_options());
    let gateway = join(&mut server, "press-7");
    post(&gateway, "f0", r#"{"n":1}"#);
    server.wait_delivered(1);

    // As in a cluster that was built again, the lanes are missing. Provisioning then restarts all replicators.
    server.stop();
    company.clusters[1].destroy();
    company.clusters[1].broker.restart();
    company.register_clusters();
    company.create_tenant();
    let provisioned = ok(&server, "broker provision");
    assert!(provisioned.contains("east replicates to west"), "{provisioned}");
    server.restart();
    ok(&server, "broker promote west");
}

fn join(server: &mut Server, name: &str) -> Gateway {
    let gateway = Gateway::builder().name(name).join(&server.join_token(&["--group", "plant-7"])).start();
    server.wait_until(&format!("/v1/gateways/{name}"), |view| view["present"] == true);
    gateway
}

fn deliver_backlog(company: &Company, server: &mut Server, gateway: &mut Gateway) {
    let pulsar = &company.clusters[0].broker;
    pulsar.stop();
    for number in 0..BACKLOG {
        post(gateway, "counter", &json!({ "n": number }).to_string());
    }
    assert_eq!(gateway.backlog(), Some(BACKLOG));
    pulsar.restart();
    gateway.wait_drained(PATIENCE);
    server.wait_delivered(BACKLOG);
    server.wait_until("/v1/status", |status| status["control"]["problems"] == json!([]));
}

fn raise_alert(server: &Server, gateway: &Gateway) {
    let phone = Receiver::answering(|_| "200 OK");
    ok(server, &format!("alerts receivers set phone --url {} --format text", phone.url));
    ok(server, "alerts set too-warm --series temperature --above 30");
    post(gateway, "freezer", r#"{"temperature":35}"#);
    phone.wait_line("temperature is 35, above 30");
}

fn push(server: &Server) {
    let document = write(server, "press.toml", "[log]\nlevel = 'info'\n");
    ok(server, &format!("config push {} {TO_THE_GROUP}", document.display()));
}

/// Four renewals take longer than a token lasts. Pulsar checks the tokens of open connections every second.
fn outlive_tokens(server: &mut Server, gateway: &mut Gateway) {
    let start = gateway.log().len();
    gateway.wait_for("four renewals", PATIENCE, |gateway| gateway.log()[start..].matches("renewed the").count() >= 4);
    deliver_count(server, gateway, BACKLOG);
    let log = &gateway.log()[start..];
    assert!(!log.contains("WARN"), "{log}");
}

/// A training pipeline publishes the model through Pulsar, with only the documented permissions.
fn roll_out_model(company: &Company, server: &Server, gateway: &Gateway) {
    company.grant("pipeline", "produce", "models/updates");
    company.grant("pipeline", "consume", "models/results");
    let key = server.path("offline-keys/artifact.key");
    let model = write(server, "limits.json", "80");
    let arguments = [key.to_str().unwrap(), "press-limits", "1", model.to_str().unwrap()];
    let published = company.example("models/publish.py", "pipeline", &arguments).output().unwrap();
    assert!(published.status.success(), "{published:?}");
    ok(server, &format!("model rollout press-limits 1 {TO_THE_GROUP}"));
    assert_eq!(fs::read_to_string(gateway.data_dir().join("models/press-limits/current/model")).unwrap(), "80");
}

/// Another team tells two devices of the same name apart, and does not see the probe of the push.
fn consume(company: &Company, server: &mut Server, gateways: [&Gateway; 2]) {
    company.grant("analytics", "consume", "telemetry/telemetry");
    let printed = server.path("consumer.txt");
    let _consumer =
        Running(company.example("consumer.py", "analytics", &[]).stdout(output_file(&printed)).spawn().unwrap());
    let lines = || fs::read_to_string(&printed).unwrap();
    for gateway in gateways {
        post(gateway, "f0", r#"{"level":7}"#);
        let line = format!(" /gateways/{}/devices/f0 reading {{'level': 7}}\n", gateway.name);
        server.wait_for(&line, PATIENCE, |_| lines().contains(&line));
    }
    assert_eq!(lines().matches("/devices/counter ").count() as u64, BACKLOG + 1);
    assert!(!lines().contains("tidegate.probe"), "{}", lines());
}

/// Only the Pulsar team knows whether its brokers match wildcards.
fn grow_fleet(company: &Company, server: &Server) {
    let unconfirmed = ok(server, "broker provision --gateways 1100");
    assert!(unconfirmed.contains("grant-permission plant/models --role 'gw.*'"), "{unconfirmed}");
    company.clusters[0].broker.admin("POST", "namespaces/plant/models/permissions/gw.*", r#"["consume"]"#);
    let confirmed = ok(server, "broker provision");
    assert!(confirmed.contains("allow all joined gateways to produce telemetry/telemetry"), "{confirmed}");
}

/// Posts a reading of the counter, and waits until the server shows it.
fn deliver_count(server: &mut Server, gateway: &Gateway, count: u64) {
    post(gateway, "counter", &json!({ "n": count }).to_string());
    let last = count.to_string();
    server.wait_until("/v1/series?device=counter&name=n", |chart| chart["series"][0]["text"] == last);
}

fn ok(server: &Server, line: &str) -> String {
    server.succeed(&words(line))
}

fn post(gateway: &Gateway, device: &str, data: &str) {
    assert_eq!(post_event(&gateway.url(), device, None, data), Some(202));
}

fn write(server: &Server, name: &str, content: &str) -> PathBuf {
    let path = server.path(name);
    fs::write(&path, content).unwrap();
    path
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}
