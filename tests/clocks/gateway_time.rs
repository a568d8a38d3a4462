//! Tests how a gateway with a wrong clock learns the time, what still works meanwhile, and what it shows.

use std::time::Duration;

use serde_json::{Value, json};
use tidegate_common::security::jwt::issuer::sign_es256;

use crate::support::gateway::{Gateway, GatewayBuilder};
use crate::support::running_time::RunningTime;
use crate::support::server::Server;
use crate::support::site::PATIENCE;
use crate::support::web;

const DAY_MS: i64 = 86_400_000;
const VIEW: &str = "/v1/gateways/press-7";

/// A server and a gateway that has joined it, each on a machine of its own.
struct Plant {
    gateway: Gateway,
    server: Server,
    gateway_time: RunningTime,
    server_time: RunningTime,
}

impl Plant {
    /// Starts the server with a clock that is right but not synchronized. The gateway is stopped.
    fn new(gateway: GatewayBuilder) -> Self {
        let gateway_time = RunningTime::build();
        let server_time = RunningTime::build();
        let mut server = Server::init();
        let mut gateway = gateway.name("press-7").join(&server.join_token(&[])).start();
        gateway.stop();
        gateway.env.extend(gateway_time.env());
        server.stop();
        server.env.extend(server_time.env());
        server.restart();
        Self { gateway, server, gateway_time, server_time }
    }

    /// Boots the stopped gateway with its clock at `unix_ms`.
    fn boot(&mut self, unix_ms: i64) {
        self.gateway_time.reboot();
        self.gateway_time.set_clock(unix_ms);
        self.gateway.start_again();
    }

    fn in_days(&self, days: i64) -> i64 {
        self.gateway_time.true_ms() + days * DAY_MS
    }

    /// Waits until the server shows a problem of the clock that contains `text`.
    fn wait_clock_problem(&mut self, text: &str) {
        self.server.wait_until(VIEW, |view| clock_problem(view).contains(text));
    }

    /// Runs a command line on the server that must succeed, and returns its output.
    fn run(&self, line: &str) -> String {
        self.server.succeed(&line.split_whitespace().collect::<Vec<_>>())
    }
}

/// The key that signs the JWTs of devices.
struct TokenIssuer(rcgen::KeyPair);

impl TokenIssuer {
    /// Returns an issuer, and a gateway that admits only its devices.
    fn with_gateway() -> (Self, GatewayBuilder) {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let gateway = Gateway::builder();
        let file = gateway.dir().join("jwt.pem");
        std::fs::write(&file, key.public_key_pem()).unwrap();
        let identity = format!("[identity]\nmode = \"required\"\njwt_key_file = {file:?}\n");
        (Self(key), gateway.sections(&identity))
    }

    /// Posts an event with a JWT that expires at `expires_ms`, and returns the status.
    fn post(&self, url: &str, expires_ms: i64) -> u16 {
        let claims = json!({ "sub": "pump", "exp": expires_ms / 1000 });
        let key = self.0.serialize_der();
        let token = sign_es256(&key, &claims);
        let agent = ureq::Agent::from(web::config().proxy(None).http_status_as_error(false).build());
        let request = agent.post(format!("{url}/v1/devices/pump/events"));
        let request = request.header("authorization", format!("Bearer {token}"));
        request.header("content-type", "application/json").send("{}").unwrap().status().as_u16()
    }
}

/// Returns the text of the clock's problems on a status page or in a view of a gateway, or an empty string.
fn clock_problem(page: &Value) -> String {
    let problems = page["problems"].as_array().into_iter().flatten();
    problems.filter(|problem| problem["code"] == "clock-wrong").map(Value::to_string).collect()
}

#[test]
fn gateway_in_1970_is_not_ok_until_its_clock_is_set() {
    let mut plant = Plant::new(Gateway::builder());
    plant.boot(DAY_MS);
    assert!(clock_problem(&plant.gateway.status()).contains("set-ntp"), "{}", plant.gateway.status());
    plant.wait_clock_problem("The clock is not set");
    assert!(plant.run("gateways list").contains("The clock is not set"));
    assert!(plant.run("gateways show press-7").contains("days behind"));

    // A right clock needs no time service to be healthy.
    plant.gateway_time.set_clock(plant.in_days(0));
    assert_eq!(clock_problem(&plant.gateway.status()), "");
    plant.gateway_time.skip(Duration::from_secs(60));
    plant.server.wait_until(VIEW, |view| view["present"] == true && clock_problem(view).is_empty());
}

#[test]
fn gateway_that_is_days_ahead_takes_requests_device_lists_and_commands() {
    let mut plant = Plant::new(Gateway::builder());
    plant.boot(plant.in_days(3));
    // Nobody knows yet which clock is right.
    plant.wait_clock_problem("3 days ahead of the server's, and either may be the wrong one");
    plant.gateway.wait_status("to doubt its clock", |status| clock_problem(status).contains("either may be the wrong"));
    assert!(plant.run("gateways logs press-7").contains("edge started"));
    plant.run("devices add pump --gateway press-7 --wait");

    // The command seems to have expired, so the gateway asks for the time again.
    plant.server_time.synchronize();
    plant.run("devices command send pump stop --gateway press-7 --id first --expires 1h");
    assert!(plant.run("devices command list pump --gateway press-7").starts_with("first "));
    assert!(clock_problem(&plant.gateway.status()).contains("3 days ahead of the time of a synchronized clock"));
}

#[test]
fn time_of_a_synchronized_server_ends_a_lockout_and_a_remembered_future() {
    let (issuer, gateway) = TokenIssuer::with_gateway();
    let mut plant = Plant::new(gateway);
    let url = plant.gateway.url();
    let tomorrow_ms = plant.in_days(1);
    plant.server.stop();
    plant.boot(plant.in_days(400));
    assert_eq!(issuer.post(&url, tomorrow_ms), 401);
    plant.gateway.stop();
    plant.boot(0);
    assert_eq!(issuer.post(&url, tomorrow_ms), 401, "the gateway has saved the wrong time");

    plant.server_time.synchronize();
    plant.server.restart();
    plant.gateway.wait_for("to admit the device", PATIENCE, |_| issuer.post(&url, tomorrow_ms) == 202);
    assert_eq!(issuer.post(&url, plant.in_days(-1)), 401);
    plant.gateway.stop();
    plant.server.stop();
    plant.boot(0);
    assert_eq!(issuer.post(&url, tomorrow_ms), 202, "the gateway has saved the right time");
}

#[test]
fn boot_with_the_date_of_the_image_makes_no_expired_token_valid() {
    let (issuer, gateway) = TokenIssuer::with_gateway();
    let mut gateway = gateway.start();
    let mut time = RunningTime::build();
    let image_ms = time.true_ms();
    gateway.stop();
    gateway.env.extend(time.env());
    time.skip(Duration::from_secs(30 * 86_400));
    gateway.start_again();
    gateway.stop();

    time.reboot();
    time.set_clock(image_ms);
    gateway.start_again();
    assert_eq!(issuer.post(&gateway.url(), image_ms + 29 * DAY_MS), 401);
    assert_eq!(issuer.post(&gateway.url(), image_ms + 31 * DAY_MS), 202);
    assert!(clock_problem(&gateway.status()).contains("30 days behind"), "{}", gateway.status());
}
