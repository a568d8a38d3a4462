//! Join tokens, approval, clones, and how operators revoke, replace and remove gateways.

use std::assert_matches;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::files::read_events;
use crate::support::gateway::{Gateway, GatewayBuilder};
use crate::support::process::{Tidegate, pause_since, run};
use crate::support::server::{HOST, Server};
use crate::support::site::PATIENCE;
use crate::support::{binary, web};
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::join::{Greeting, JoinRefusal, JoinReply, JoinRequest, JoinToken, SharedSecret, TokenKind};
use tidegate_pulsar::names;

const PRESS: &str = "/v1/gateways/press-7";
const DATA: &str = r#"{"posted":true}"#;

fn machine(hardware: &str) -> GatewayBuilder {
    let uplink = "[uplink]\nretry_max = \"200ms\"\nbusy_timeout = \"1s\"\n";
    Gateway::builder().hardware(hardware).sections(uplink)
}

fn start(builder: GatewayBuilder) -> Gateway {
    let mut gateway = builder.start();
    gateway.wait_joined();
    gateway
}

fn post(gateway: &Gateway, events: usize) {
    for _ in 0..events {
        let url = format!("{}/v1/devices/sensor-1/events", gateway.url());
        assert_eq!(web::post(url).content_type("application/json").send(DATA).unwrap().status(), 202);
    }
}

fn wait_state(gateway: &mut Gateway, state: &str) {
    gateway.wait_status(state, |status| status["membership"]["state"] == state);
}

fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

impl Server {
    /// Pushes a document to the group `plant`, and waits until its gateways run it.
    fn push_to_plant(&mut self) {
        self.wait_until(PRESS, |gateway| gateway["present"] == true);
        let file = self.path("press.toml");
        fs::write(&file, "[http]\nmax_batch = 5\n").unwrap();
        let file = file.to_str().unwrap();
        self.succeed(&["config", "push", file, "--group", "plant", "--waves", "100%", "--soak", "0s", "--wait"]);
    }

    /// Returns the broker role of the gateway `gateway`.
    fn role_of(&self, gateway: &str) -> String {
        names::gateway_role(gateway, self.get(&format!("/v1/gateways/{gateway}")).unwrap()["key"].as_str().unwrap())
    }

    fn has_permissions(&self, gateway: &str, role: &str) -> bool {
        self.succeed(&["broker", "access", "grant", gateway, "--role", role, "--dry-run"]).contains("already has")
    }

    /// Asks for credentials with the key number `key`, also in ways that no gateway would.
    fn ask(&self, key: u8, gateway: &str, token: Option<&str>, granted: Option<&JoinReply>) -> JoinReply {
        let (url, key) = (format!("{}/v1/join", self.url()), SecretKey::from_seed(&[key; 32]).unwrap());
        let Greeting { challenge, .. } = self.agent().get(&url).call().unwrap().body_mut().read_json().unwrap();
        let secret = token.map(|token| JoinToken::parse(token, TokenKind::Gateway).unwrap().secret);
        let receipt = granted.map(|reply| match reply {
            JoinReply::Granted(credentials) => credentials.receipt.clone(),
            other => panic!("{other:?}"),
        });
        let (gateway, hardware) = (gateway.to_owned(), "a".to_owned());
        let request = JoinRequest {
            challenge,
            key: key.public().clone(),
            gateway,
            hardware,
            secret,
            receipt,
            cas: Vec::new(),
            tag_generation: String::new(),
        };
        let begun = std::time::Instant::now();
        loop {
            let post = self.agent().post(&url).header("content-type", "application/json");
            let mut response = post.send(request.signed_by(&key)).unwrap();
            // A cloud that has just started may still be reading its topics.
            if response.status() != 503 || begun.elapsed() > PATIENCE {
                return response.body_mut().read_json().unwrap();
            }
            std::thread::sleep(pause_since(begun));
        }
    }

    fn names(&self) -> Vec<String> {
        let name = |line: &str| serde_json::from_str::<Value>(line).unwrap()["gateway"].as_str().unwrap().to_owned();
        self.succeed(&["gateways", "list", "--json"]).lines().map(name).collect()
    }

    /// Waits until exactly `posted` events are stored besides those of trials, and none is missing or set aside.
    fn wait_exact(&mut self, posted: usize) {
        let (dir, crc) = (self.events("telemetry"), crc32fast::hash(DATA.as_bytes()));
        let audit = self.wait_until("/v1/audit", |audit| {
            let (totals, stored) = (&audit["totals"], read_events(&dir).unwrap_or_default());
            stored.iter().filter(|event| event.crc == crc).count() == posted
                && totals["delivered"] == stored.len()
                && totals["acknowledged"] == stored.len()
        });
        assert_eq!(audit["forged"], json!([]));
    }
}

#[test]
fn bad_tokens_and_taken_names_are_explained_and_change_nothing() {
    let mut server = Server::init();
    let [expired, once, revoked, valid] =
        [&["--expires", "1ms"][..], &["--uses", "1"], &[], &[]].map(|options| server.join_token(options));
    let parsed = JoinToken::parse(&revoked, TokenKind::Gateway).unwrap();
    server.succeed(&["gateways", "token", "revoke", &parsed.secret.digest().to_string()[..12]]);
    let unknown = JoinToken { secret: SharedSecret::new([7; 32]), ..parsed.clone() }.reveal();
    let _first = start(machine("a").name("press-7").join(&once));
    let tokens = server.succeed(&["gateways", "token", "list"]);

    let (dir, config) = (server.path("second"), server.path("edge.toml"));
    fs::write(&config, format!("[gateway]\ndata_dir = {dir:?}\n")).unwrap();
    for (token, name, problem) in [
        (&expired, "press-8", "has expired"),
        (&once, "press-8", "is used up"),
        (&revoked, "press-8", "was revoked"),
        (&unknown, "press-8", "is unknown"),
        (&valid, "press-7", "press-7 is taken"),
    ] {
        let (code, _, err) = run(binary(), &["join", token, "--id", name, "--config", config.to_str().unwrap()]);
        assert!(code == 64 && err.contains(problem), "{problem}: {code} {err}");
    }
    assert_eq!((server.names(), server.succeed(&["gateways", "token", "list"])), (vec!["press-7".to_owned()], tokens));
    let log = server.wait_until("/v1/operator-log", |log| log["items"].as_array().is_some_and(|all| all.len() == 5));
    let texts = log.to_string() + &server.log();
    assert!(!texts.contains(TokenKind::Gateway.prefix()) && !texts.contains(&parsed.secret.reveal()), "{texts}");
}

#[test]
fn gateway_buffers_until_it_is_approved() {
    let mut server = Server::init();
    let token = server.join_token(&["--require-approval", "--group", "plant", "--label", "line=2"]);
    let mut gateway = machine("a").name("press-7").with_join_token(&token).start();
    post(&gateway, 3);
    wait_state(&mut gateway, "pending");
    let listed = server.succeed(&["gateways", "list"]);
    assert!(
        ["plant", "line=2", "tidegate gateways approve press-7"].iter().all(|part| listed.contains(part)),
        "{listed}"
    );
    assert!(!server.has_permissions("press-7", &server.role_of("press-7")));
    server.succeed(&["gateways", "approve", "press-7"]);
    server.wait_exact(3);
}

#[test]
fn revoked_gateway_stays_out_after_its_replacement_got_its_document() {
    let mut server = Server::init();
    let mut stolen = start(machine("a").name("press-7").join(&server.join_token(&["--group", "plant"])));
    server.push_to_plant();
    post(&stolen, 2);
    server.wait_exact(2);
    let old_role = server.role_of("press-7");
    server.succeed(&["gateways", "revoke", "press-7"]);
    // The broker has closed its connection, and the cloud refuses its renewal.
    wait_state(&mut stolen, "revoked");
    post(&stolen, 5);
    stolen.stop();

    let replacement = start(machine("b").join(&server.succeed(&["gateways", "replace", "press-7"])));
    let key = replacement.status()["membership"]["key"].clone();
    let gateway = server.wait_until(PRESS, |gateway| gateway["committed"]["version"] == 1);
    // A trial waits for devices that have sent events shortly before it.
    post(&replacement, 3);
    assert_eq!((&gateway["groups"], &gateway["key"]), (&json!(["plant"]), &key));

    // As if a process had granted the role during the revocation, and had crashed.
    server.kill9();
    let address = ([127, 0, 0, 1], server.local_port).into();
    let mut broker = Tidegate::start_with_file(binary(), "broker", server.config().into(), address);
    broker.wait_for("to grant", PATIENCE, |_| {
        server.cli(&["broker", "access", "grant", "press-7", "--role", &old_role]).0 == 0
    });
    broker.kill9();
    // A check of all roles that ran during the revocation has logged the same line.
    let withdrawals = |cloud: &Tidegate| cloud.log().matches("withdrew").count();
    let before = withdrawals(&server.process);
    server.restart();
    server.process.wait_for("to withdraw the role", PATIENCE, |cloud| withdrawals(cloud) > before);
    assert!(!server.has_permissions("press-7", &old_role));
    stolen.start_again();
    server
        .process
        .wait_for("to refuse the key", PATIENCE, |cloud| cloud.log().matches("refused a gateway").count() > 1);
    post(&replacement, 1);
    server.wait_exact(6);
    assert_eq!((&server.get(PRESS).unwrap()["key"], stolen.backlog()), (&key, Some(5)));
}

#[test]
fn spare_takes_the_name_and_document_of_the_gateway_that_it_replaces() {
    let mut server = Server::init();
    let mut broken = start(machine("a").name("press-7").join(&server.join_token(&["--group", "plant"])));
    server.push_to_plant();
    broken.kill9();
    let mut spare = start(machine("b").name("spare").join(&server.join_token(&[])));
    post(&spare, 2);
    server.succeed(&["gateways", "replace", "press-7", "--with", "spare"]);
    spare.wait_status("its new name", |status| status["gateway"] == "press-7");
    let gateway = server.wait_until(PRESS, |gateway| gateway["committed"]["version"] == 1);
    post(&spare, 3);
    assert_eq!((&gateway["groups"], &gateway["machines"][0]["hardware"]), (&json!(["plant"]), &json!("b")));
    server.wait_exact(5);
    assert_eq!(server.names(), ["press-7"]);
}

#[test]
fn clone_delivers_beside_the_original_until_it_gets_its_own_name() {
    let mut server = Server::init();
    let mut original = start(machine("a").name("press-7").join(&server.join_token(&["--group", "plant"])));
    post(&original, 2);
    original.stop();
    let builder = machine("b");
    copy(&original.data_dir(), &builder.dir().join("data"));
    original.start_again();
    let mut clone = start(builder.name("press-7"));
    post(&original, 3);
    post(&clone, 4);
    server.wait_delivered(9);
    server.wait_until(PRESS, |gateway| gateway["machines"][1]["hardware"] == "b");
    let listed = server.succeed(&["gateways", "list"]);
    assert!(listed.contains("tidegate gateways approve press-7 --machine b --as NEW"), "{listed}");

    server.succeed(&["gateways", "approve", "press-7", "--machine", "b", "--as", "press-8"]);
    clone.wait_status("its new name", |status| status["gateway"] == "press-8");
    post(&original, 5);
    post(&clone, 6);
    server.wait_exact(20);
    assert_eq!(server.get("/v1/audit?gateway=press-8").unwrap()["totals"]["delivered"], 6);
    let [first, second] =
        [PRESS, "/v1/gateways/press-8"].map(|path| server.wait_until(path, |gateway| gateway["present"] == true));
    assert!(first["key"] != second["key"] && first["machines"][1].is_null(), "{first:#}{second:#}");
    assert_eq!(second["groups"], json!(["plant"]));
}

#[test]
fn named_clone_keeps_the_layers_of_fleet_and_group() {
    let mut server = Server::init();
    let mut original = start(machine("a").name("press-7").join(&server.join_token(&["--group", "plant"])));
    server.wait_until(PRESS, |gateway| gateway["present"] == true);
    let file = server.path("fleet.toml");
    fs::write(&file, "[log]\nlevel = \"warn\"\n").unwrap();
    server.succeed(&["config", "push", file.to_str().unwrap(), "--all", "--yes", "--soak", "0s", "--wait"]);
    server.push_to_plant();
    let stack = server.get(PRESS).unwrap()["assignment"]["sha256"].clone();
    original.stop();
    let builder = machine("b");
    copy(&original.data_dir(), &builder.dir().join("data"));
    original.start_again();
    let _clone = start(builder.name("press-7"));
    server.wait_until(PRESS, |gateway| gateway["machines"][1]["hardware"] == "b");

    server.succeed(&["gateways", "approve", "press-7", "--machine", "b", "--as", "press-8"]);
    let clone = server.wait_until("/v1/gateways/press-8", |gateway| gateway["assignment"]["outstanding"] == false);
    assert!(stack.is_string());
    assert_eq!([&clone["assignment"]["sha256"], &clone["committed"]["sha256"]], [&stack; 2], "{clone:#}");
}

#[test]
fn cloud_that_issues_broker_tokens_refuses_a_document_with_one() {
    let mut server = Server::init();
    let _gateway = start(machine("a").name("press-7").join(&server.join_token(&[])));
    server.wait_until(PRESS, |gateway| gateway["present"] == true);
    let file = server.path("press.toml");
    fs::write(&file, "[uplink]\ntoken = \"other\"\n").unwrap();
    let (code, _, error) = server.cli(&["config", "push", file.to_str().unwrap(), "--gateway", "press-7", "--yes"]);
    assert!(code != 0 && error.contains("uplink.token would have no effect"), "{code}: {error}");
}

#[test]
fn card_restored_on_the_same_hardware_needs_no_operator() {
    let mut server = Server::init();
    let mut gateway = start(machine("a").name("press-7").join(&server.join_token(&["--uses", "1"])));
    gateway.stop();
    copy(&gateway.data_dir(), &gateway.path("backup"));
    gateway.start_again();
    post(&gateway, 2);
    server.wait_exact(2);
    gateway.stop();
    copy(&gateway.path("backup"), &gateway.data_dir());
    gateway.start_again();
    post(&gateway, 3);
    server.wait_exact(5);
    server.wait_until(PRESS, |name| {
        name["present"] == true && name["health"]["restarts"] == 1 && name["problems"][0].is_null()
    });
    let listed = server.succeed(&["gateways", "list"]);
    assert!(listed.lines().count() == 2 && listed.ends_with("ok\n"), "{listed}");
}

#[test]
fn restored_cloud_takes_back_later_gateways_unless_they_are_revoked_again() {
    let mut server = Server::init();
    server.stop();
    copy(&server.path("data"), &server.path("backup"));
    server.restart();
    let token = server.join_token(&["--group", "plant"]);
    let [honest, mut stolen] = ["press-7", "press-8"].map(|name| start(machine(name).name(name).join(&token)));
    let key = honest.status()["membership"]["key"].clone();
    stolen.stop();
    server.stop();
    copy(&server.path("backup"), &server.path("data"));
    server.restart();
    server.succeed(&["gateways", "revoke", "press-8", "--reserve"]);
    stolen.start_again();
    wait_state(&mut stolen, "revoked");
    post(&stolen, 5);
    post(&honest, 3);
    server.wait_exact(3);
    let gateway = server.get(PRESS).unwrap();
    assert_eq!((&gateway["key"], &gateway["groups"]), (&key, &json!(["plant"])));
}

#[test]
fn receipt_neither_approves_another_name_nor_displaces_a_key_by_itself() {
    let mut server = Server::init();
    let [token, doubted] = [&[][..], &["--require-approval"]].map(|options| server.join_token(options));
    let first = server.ask(1, "press-7", Some(&token), None);
    server.stop();
    copy(&server.path("data"), &server.path("backup"));
    server.restart();
    let second = server.ask(2, "press-7", Some(&server.succeed(&["gateways", "replace", "press-7"])), None);
    let stolen = server.ask(3, "press-8", Some(&token), None);
    server.stop();
    copy(&server.path("backup"), &server.path("data"));
    server.restart();

    server.succeed(&["gateways", "revoke", "press-8", "--reserve"]);
    let is_revoked = |reply| matches!(reply, JoinReply::Refused { reason: JoinRefusal::Revoked, .. });
    assert!(is_revoked(server.ask(3, "fresh", Some(&doubted), Some(&stolen))));
    for receipt in [None, Some(&stolen)] {
        assert_matches!(server.ask(3, "fresh", Some(&doubted), receipt), JoinReply::Pending { .. });
    }

    for _ in 0..2 {
        assert_matches!(server.ask(2, "press-7", None, Some(&second)), JoinReply::Pending { .. });
        assert_matches!(server.ask(1, "press-7", None, Some(&first)), JoinReply::Granted(_));
    }
    assert!(server.succeed(&["gateways", "list"]).contains("claims this ID"));
    server.succeed(&["gateways", "approve", "press-7"]);
    assert_matches!(server.ask(2, "press-7", None, Some(&second)), JoinReply::Granted(_));
    assert!(is_revoked(server.ask(1, "press-7", None, Some(&first))));
}

#[test]
fn name_with_a_pushed_document_needs_approval() {
    let server = Server::init();
    let file = server.path("press.toml");
    fs::write(&file, "[http]\nmax_batch = 5\n").unwrap();
    server.succeed(&["gateways", "set", "future", "--reserve"]);
    server.succeed(&["config", "push", file.to_str().unwrap(), "--gateway", "future"]);
    assert_matches!(server.ask(1, "future", Some(&server.join_token(&[])), None), JoinReply::Pending { .. });
    assert!(server.succeed(&["gateways", "list"]).contains("tidegate gateways approve future"));
}

#[test]
fn unreachable_cluster_delays_neither_joining_nor_revocation_at_the_other() {
    let (cluster, dead) =
        (Server::init(), "name = 'dead', service = 'pulsar://127.0.0.1:1', admin = 'http://127.0.0.1:1'");
    let standalone =
        format!("name = 'standalone', service = 'pulsar+ssl://{HOST}:{0}', admin = 'https://{HOST}:{0}'", cluster.port);
    let keys = [
        ("cluster", &format!("[{{ {dead} }}, {{ {standalone} }}]")[..]),
        ("pulsar.clusters", "['dead', 'standalone']"),
    ];
    let mut server = Server::on_broker_of(&cluster, &keys);
    let reply = server.ask(1, "press-7", Some(&server.join_token(&[])), None);
    assert_matches!(reply, JoinReply::Granted(granted) if granted.renew_in_s == 6 * 3600);
    cluster.set("pulsar.tenant", "'second'");
    let role = server.role_of("press-7");
    assert!(cluster.has_permissions("press-7", &role));
    assert!(server.cli(&["gateways", "revoke", "press-7"]).2.contains("keeps trying"));
    assert!(!cluster.has_permissions("press-7", &role));
    server.wait_until("/v1/status", |status| status.to_string().contains("cannot access cluster dead"));
    assert_eq!(server.cli(&["broker", "access", "grant", "press-8"]).0, 75);
    assert!(cluster.has_permissions("press-8", "press-8"));
}

#[test]
fn removed_gateway_loses_topics_and_permissions_and_frees_its_name() {
    let mut server = Server::init();
    let mut gateway = start(machine("a").name("press-7").join(&server.join_token(&["--group", "plant"])));
    server.push_to_plant();
    let (role, superuser) = (server.role_of("press-7"), server.succeed(&["broker", "access", "token", "admin"]));
    let topics = |server: &Server| {
        let url = format!("http://127.0.0.1:{}/admin/v2/persistent/tidegate/control", server.local_port);
        let request = web::get(url).header("authorization", format!("Bearer {}", superuser.trim()));
        request.call().unwrap().body_mut().read_json::<Vec<String>>().unwrap().len()
    };
    assert_eq!((topics(&server), server.has_permissions("press-7", &role)), (2, true));
    server.succeed(&["gateways", "remove", "press-7"]);
    wait_state(&mut gateway, "revoked");
    assert_eq!((topics(&server), server.has_permissions("press-7", &role), server.names()), (0, false, vec![]));

    let _next = start(machine("b").name("press-7").join(&server.join_token(&[])));
    let name = server.wait_until(PRESS, |name| name["present"] == true);
    assert_eq!((&name["groups"], &name["assignment"]), (&json!([]), &Value::Null));
}

#[test]
fn card_restored_from_before_a_move_takes_the_new_id_again() {
    let mut server = Server::init();
    let mut gateway = start(machine("a").name("spare").join(&server.join_token(&[])));
    gateway.stop();
    copy(&gateway.data_dir(), &gateway.path("backup"));
    server.succeed(&["gateways", "replace", "press-7", "--reserve", "--with", "spare"]);
    for round in 1..=2 {
        copy(&gateway.path("backup"), &gateway.data_dir());
        gateway.start_again();
        gateway.wait_status("its new name", |status| status["gateway"] == "press-7");
        post(&gateway, 1);
        server.wait_delivered(round);
        gateway.stop();
    }
}

#[test]
fn backlog_of_a_revoked_name_arrives_under_the_new_one() {
    let mut server = Server::init();
    let mut gateway = start(machine("a").name("press-7").join(&server.join_token(&[])));
    post(&gateway, 1);
    gateway.wait_drained(PATIENCE);
    server.succeed(&["gateways", "revoke", "press-7"]);
    wait_state(&mut gateway, "revoked");
    post(&gateway, 2);
    gateway.stop();
    gateway.edit_config("press-7", "press-8");
    let file = gateway.data_dir().join("join-token");
    fs::write(&file, server.join_token(&[])).unwrap();
    gateway.start_again();
    let audit = server.wait_delivered(3);
    assert_eq!((&audit["totals"]["missing"], &audit["forged"]), (&0.into(), &serde_json::json!([])), "{audit}");
    assert_eq!(server.get("/v1/audit?gateway=press-8").unwrap()["totals"]["delivered"], 2);
}

#[test]
fn gateway_renews_when_it_finds_a_restored_broker() {
    let mut server = Server::init();
    let mut gateway = start(machine("a").name("press-7").join(&server.join_token(&[])));
    server.stop();
    copy(&server.path("data"), &server.path("backup"));
    server.restart();
    post(&gateway, 2);
    server.wait_delivered(2);
    gateway.wait_drained(PATIENCE);
    server.stop();
    copy(&server.path("backup"), &server.path("data"));
    gateway.signal("STOP");
    server.restart();
    server.wait_until("/readyz", |page| page["status"] == "ready");
    gateway.signal("CONT");
    gateway.wait_for("to renew after the rewind", PATIENCE, |process| {
        process.log().split_once("no longer knows events").is_some_and(|(_, later)| later.contains("renewed the"))
    });
    server.wait_delivered(2);
}
