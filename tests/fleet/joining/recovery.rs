//! What the recovery from a stolen server does by itself: it replaces the tag secrets, and brings the gateways back.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tidegate_config::joined::Joined;
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::join::{Fingerprint, JoinRequest, JoinToken, SharedSecret, TokenKind};

use super::forged::forged;
use super::post;
use crate::support::cloud::stored_in;
use crate::support::gateway::Gateway;
use crate::support::loot::Loot;
use crate::support::process::{Tidegate, pause_since};
use crate::support::proxy::Proxy;
use crate::support::running_time::RunningTime;
use crate::support::server::Server;
use crate::support::web;

const PATIENCE: Duration = Duration::from_secs(90);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

fn wait_delivered(server: &mut Server, gateway: &str, events: u64) -> Value {
    server.wait_until(&format!("/v1/audit?gateway={gateway}"), |audit| audit["totals"]["delivered"] == events)
}

/// Sends 100 events in the name of `gateway` with the `stolen` secret, and with the broker token of `accomplice`.
async fn forge(accomplice: &Gateway, gateway: &str, stolen: &SharedSecret) {
    Loot::of(accomplice).send(&format!("{gateway}.00000000000000ff.telemetry"), Some(stolen)).await;
}

fn renewals(gateway: &Tidegate) -> usize {
    gateway.log().matches("renewed the credentials").count()
}

fn wait_renewal(gateway: &mut Gateway, before: usize) {
    gateway.wait_for("to renew", PATIENCE, |process| renewals(process) > before);
}

/// Returns the status for a request that `gateway` has signed while it trusted `ca`.
fn pass_on_request(server: &Server, gateway: &Gateway, ca: Fingerprint) -> u16 {
    let key = SecretKey::from_pem(Joined::read(&gateway.data_dir()).unwrap().key.as_bytes()).unwrap();
    let request = JoinRequest {
        challenge: server.get("/v1/join").unwrap()["challenge"].as_str().unwrap().to_owned(),
        key: key.public().clone(),
        gateway: gateway.name.clone(),
        hardware: "board".to_owned(),
        secret: None,
        receipt: None,
        cas: vec![ca],
        tag_generation: String::new(),
    };
    let post = server.agent().post(format!("{}/v1/join", server.url())).header("content-type", "application/json");
    post.send(request.signed_by(&key)).unwrap().status().as_u16()
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_ends_all_stolen_tag_secrets_and_loses_no_event() {
    let mut server = Server::init();
    let token = server.join_token(&[]);
    let [back, mut away] =
        ["back", "away"].map(|name| Gateway::builder().name(name).hardware("board").join(&token).start());
    let stolen = [&back, &away].map(|gateway| Loot::of(gateway).secret);
    post(&back, 1);
    post(&away, 1);
    server.wait_delivered(2);
    server.stop();
    post(&back, 3);
    post(&away, 3);
    away.stop();
    copy(&server.path("data"), &server.path("backup"));
    server.succeed(&["keys", "recover", "--yes"]);
    server.restart();
    wait_delivered(&mut server, "back", 4);

    forge(&back, "back", &stolen[0]).await;
    forge(&back, "away", &stolen[1]).await;
    let refused = ["away revoked 100", "back revoked 100"];
    let audit = server.wait_until("/v1/audit", |audit| forged(audit).len() == 2 || audit["totals"]["delivered"] == 205);
    assert_eq!(forged(&audit), refused);
    let stolen_ca = JoinToken::parse(&token, TokenKind::Gateway).unwrap().ca;
    assert_eq!(pass_on_request(&server, &away, stolen_ca), 400, "the thief would read the new secret");
    away.start_again();
    assert_eq!(forged(&server.wait_delivered(8)), refused);
    let replayed = server.succeed(&["broker", "replay", "read", "--count", "--lane", "telemetry"]);
    assert!(replayed.starts_with("8 of"), "{replayed}");

    // A backup from before the recovery knows only the stolen secrets.
    server.stop();
    away.stop();
    post(&back, 1);
    fs::remove_dir_all(server.path("data")).unwrap();
    copy(&server.path("backup"), &server.path("data"));
    server.restart();
    server.wait_until("/v1/audit?gateway=back", |audit| audit["totals"]["delivered"].as_u64() > Some(1));
    forge(&back, "away", &stolen[1]).await;
    server.wait_until("/v1/audit", |audit| forged(audit) == refused[..1]);
}

/// The broker keeps accepting the gateway, as a Pulsar does for which the cloud signs no tokens.
#[tokio::test(flavor = "multi_thread")]
async fn connected_gateway_changes_its_tag_secret_without_losing_an_event() {
    let mut server = Server::init();
    let mut gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).start();
    wait_renewal(&mut gateway, 0);
    let stolen = Loot::of(&gateway).secret;
    server.stop();
    fs::write(server.path("cloud/join.secret"), [9; 32]).unwrap();
    server.restart();
    post(&gateway, 1);
    server.wait_delivered(1);

    // One renewal brings the secret, and the next one says that the lanes use it.
    let (begun, mut sent) = (Instant::now(), 1);
    gateway.signal("HUP");
    while !server.log().contains("ended a gateway's replaced tag secret") {
        assert!(begun.elapsed() < PATIENCE, "{} renewals\n{}", renewals(&gateway), gateway.log_tail());
        post(&gateway, 1);
        sent += 1;
        std::thread::sleep(pause_since(begun));
    }
    post(&gateway, 1);
    forge(&gateway, "press-7", &stolen).await;
    server.wait_until("/v1/audit", |audit| {
        forged(audit) == ["press-7 revoked 100"] && audit["totals"]["delivered"] == sent + 1
    });
}

/// A gateway whose time the test controls.
struct TimedGateway {
    gateway: Gateway,
    time: RunningTime,
}

impl TimedGateway {
    /// Returns a gateway that has joined, and is stopped.
    fn join(name: &str, token: &str, sections: &str) -> Self {
        let mut gateway = Gateway::builder().name(name).sections(sections).join(token).start();
        let time = RunningTime::build();
        gateway.stop();
        gateway.env.extend(time.env());
        Self { gateway, time }
    }

    /// Lets time pass until the gateway has another trust bundle.
    ///
    /// Time is skipped only while neither an event nor a renewal is in flight, so their timeouts do not depend on the
    /// speed of the machine.
    fn run_until_new_bundle(&mut self) {
        let data_dir = self.gateway.data_dir();
        let bundle = || Joined::read(&data_dir).unwrap().bundle_version;
        let is_renewing = || File::open(&data_dir).unwrap().try_lock().is_err();
        let (started, old_bundle) = (self.time.now(), bundle());
        while bundle() == old_bundle {
            let passed = self.time.now() - started;
            assert!(passed < 25 * HOUR, "the gateway stays with the thief\n{}", self.gateway.log_tail());
            self.time.skip(if passed < 20 * HOUR { HOUR } else { 5 * MINUTE });
            post(&self.gateway, 1);
            self.gateway.wait_status("to be idle", |status| {
                let lane = &status["lanes"][0];
                (lane["backlog_events"] == 0 || lane["link"]["state"] != "up") && !is_renewing()
            });
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_has_the_gateways_back_within_a_day_of_running_time() {
    let mut owner = Server::init();
    let token = owner.join_token(&[]);
    let mut fleet = ["first", "second"].map(|name| TimedGateway::join(name, &token, ""));
    owner.stop();
    let stolen = fleet.each_ref().map(|timed| Loot::of(&timed.gateway).secret);

    // The longest lifetime of tokens makes the thief's server ask for a renewal in four months.
    let mut thief = owner.stolen_copy(&[("join.token_lifetime", "\"365d\"")]);
    let old_address = Proxy::start(owner.port, thief.port);
    for timed in &mut fleet {
        let before = renewals(&timed.gateway);
        timed.gateway.start_again();
        wait_renewal(&mut timed.gateway, before);
        post(&timed.gateway, 1);
        thief.wait_until(&format!("/v1/gateways/{}", timed.gateway.name), |gateway| gateway["present"] == true);
    }
    thief.wait_delivered(2);
    drop(old_address);

    owner.succeed(&["keys", "recover", "--yes"]);
    let recovered_at = fleet.each_ref().map(|timed| timed.time.now());
    owner.restart();
    for (timed, recovered_at) in fleet.iter_mut().zip(recovered_at) {
        timed.run_until_new_bundle();
        timed
            .gateway
            .wait_for("to leave the thief", PATIENCE, |process| process.log().contains("configuration reloaded"));
        let request = web::post(format!("{}/v1/devices/after-return/events", timed.gateway.url()));
        request.header("content-type", "application/json").send("{}").unwrap();
        let last = timed.gateway.stored();
        owner.wait_until(&format!("/v1/audit?gateway={}", timed.gateway.name), |audit| {
            audit["streams"][0]["last"] == last && audit["totals"]["waiting"] == 0
        });
        let running_time = timed.time.now() - recovered_at;
        println!("{} is back after {:.2} h of running time", timed.gateway.name, running_time.div_duration_f64(HOUR));
        assert!(running_time < 24 * HOUR, "{running_time:?}");
        owner.wait_until(&format!("/v1/gateways/{}", timed.gateway.name), |gateway| gateway["present"] == true);
    }

    for (timed, secret) in fleet.iter().zip(&stolen) {
        forge(&timed.gateway, &timed.gateway.name, secret).await;
    }
    owner.wait_until("/v1/audit", |audit| forged(audit) == ["first revoked 100", "second revoked 100"]);
    let late_events = |server: &Server| {
        let stored = stored_in(&server.events("telemetry"));
        stored.iter().filter(|(_, event)| event.to_string().contains("after-return")).count()
    };
    owner.stop();
    thief.stop();
    assert_eq!((late_events(&owner), late_events(&thief)), (2, 0));
}

#[test]
fn used_up_data_limit_does_not_put_off_the_daily_contact() {
    let server = Server::init();
    let limit = "[uplink]\nmax_per_month = \"1MiB\"\n";
    let TimedGateway { mut gateway, mut time } = TimedGateway::join("press-7", &server.join_token(&[]), limit);
    // A server can use up the reserve too. The dates lie ahead, so that no new month resets the usage.
    let used = json!({
        "day": i32::MAX, "day_bytes": 0, "month": i32::MAX, "month_bytes": 9 << 20, "from_reserve": [0, 8 << 20],
        "undated": [{ "secs": 0, "nanos": 0 }, { "secs": 0, "nanos": 0 }], "unconfirmed_bytes": 0,
    });
    let format = tidegate_common::sys::state_file::StateFormat::new("link-usage", 1, 1 << 20);
    format.write(&gateway.data_dir().join("link-usage.json"), &json!({ "link": used, "lanes": {} })).unwrap();
    let before = renewals(&gateway);
    gateway.start_again();
    gateway.wait_status("to be held back", |status| status["membership"]["problem"].to_string().contains("used up"));
    assert_eq!(renewals(&gateway), before);
    time.skip(HOUR);
    wait_renewal(&mut gateway, before);
}

#[test]
fn preload_library_speeds_up_sleeps_and_stamps_written_files() {
    let (mut time, dir) = (RunningTime::build(), tempfile::tempdir().unwrap());
    let made = fs::metadata(dir.path()).unwrap().modified().unwrap();
    time.set_speed(100_000);
    let mut shell = Command::new("sh");
    shell.args(["-c", "sleep 7200; echo > late"]).current_dir(dir.path()).envs(time.env());
    assert!(shell.status().unwrap().success());
    assert!(fs::metadata(dir.path().join("late")).unwrap().modified().unwrap() >= made + 2 * HOUR);
}
