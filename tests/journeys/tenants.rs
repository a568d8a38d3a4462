//! The server uses a cluster that another team runs. Another server's embedded broker stands in for that cluster, and
//! `tests/fleet/joining/company_pulsar.rs` has the real one.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;
use tidegate_common::sys::clock::Clock;
use tidegate_config::secret::Secret;
use tidegate_pulsar::credentials::expires_at_s;
use tidegate_support::binary;
use tidegate_support::ports::free_port;
use tidegate_support::process::{program, run};
use tidegate_support::server::{HOST, Server};

use crate::plant::{Plant, wait, words};

/// A broker with the tenant `plant`, whose admin is `iot-team`.
struct Company {
    cluster: Server,
}

impl Company {
    fn start() -> Self {
        let cluster = Server::init();
        let token = |role| cluster.succeed(&["broker", "access", "token", role]);
        let url = format!("https://{HOST}:{}/admin/v2/tenants/plant", cluster.port);
        let request = cluster.agent().put(url).header("authorization", format!("Bearer {}", token("admin").trim()));
        assert!(request.send_json(json!({ "adminRoles": ["iot-team"] })).unwrap().status().is_success());
        fs::write(cluster.path("tenant.token"), token("iot-team")).unwrap();

        let script = cluster.path("pulsar-token");
        fs::write(&script, "#!/bin/sh\n. \"$0.settings\"\n").unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
        let company = Self { cluster };
        company.issue_tokens("$1", "1h");
        company
    }

    /// Sets the subject and the lifetime of the next tokens. `$1` is the role that the server asks for.
    fn issue_tokens(&self, subject: &str, lifetime: &str) {
        let tidegate = program(binary());
        let config = self.cluster.config();
        let line =
            format!("{} broker access token {subject} --expires {lifetime} --config {config}", tidegate.display());
        let new = self.cluster.path("new.settings");
        fs::write(&new, line).unwrap();
        fs::rename(new, self.cluster.path("pulsar-token.settings")).unwrap();
    }

    fn init_options(&self) -> String {
        let dir = self.cluster.dir().display();
        let address = format!("{HOST}:{}", self.cluster.port);
        format!(
            "--pulsar pulsar+ssl://{address} --admin https://{address} --ca-file {dir}/cloud/ca.pem --tenant plant \
             --token-file {dir}/tenant.token --token-command {dir}/pulsar-token"
        )
    }
}

#[test]
fn tenant_admin_is_enough_and_short_tokens_are_renewed_before_they_expire() {
    let company = Company::start();
    let server = Server::init_on(&company.init_options());
    company.issue_tokens("$1", "45s");
    let plant = Plant::on(server, "");
    let token = || fs::read_to_string(plant.gateway.data_dir().join("broker.token")).unwrap();
    // The start of the gateway may still bring a second token.
    for _ in 0..2 {
        let old = token();
        wait(token, |new| *new != old);
        let expires_s = expires_at_s(&Secret::new(old.trim())).unwrap();
        assert!(Clock::system().unix_ms() / 1000 < expires_s, "the gateway has renewed an expired token");
    }
    plant.post_numbers(0..3);
    plant.assert_stored(0..3);
    plant.wait_output("doctor", "the broker's settings were not checked");
}

#[test]
fn token_for_another_subject_is_reported_by_init_and_doctor() {
    let company = Company::start();
    let plant = Plant::on(Server::init_on(&company.init_options()), "");
    let reason = "join.token_command printed a token for the subject \"client-7\"";
    company.issue_tokens("client-7", "1h");
    plant.gateway.signal("HUP");
    plant.wait_output("doctor", reason);

    let dir = company.cluster.path("second");
    let init =
        format!("init --name {HOST} --dir {} --api-port {} {}", dir.display(), free_port(), company.init_options());
    let (code, _, error) = run(binary(), &words(&init));
    assert!(code == 64 && error.contains(reason), "{error}");

    company.issue_tokens("$1", "1h");
    plant.gateway.signal("HUP");
    wait(|| plant.run("doctor").1, |findings| !findings.contains("token_command"));
}
