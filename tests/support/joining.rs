//! Lets gateways join a cloud without TLS on this machine, be it a real or a fake one.
//!
//! Such a cloud issues no broker tokens, so a gateway keeps the `[uplink]` of its local configuration.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Instant;

use serde_json::{Value, json};
use tidegate_config::edge::Uplink;
use tidegate_fleet::artifact::{BrokerAccess, PublicKey, SecretKey, TrustBundle};
use tidegate_fleet::join::{
    Credentials, Fingerprint, Greeting, JoinReply, JoinRequest, JoinToken, SharedSecret, TokenKind,
};

use super::binary;
use super::keys::Keys;
use super::ports::free_port;
use super::process::{Tidegate, pause_since, run};
use super::site::{PATIENCE, operator_request};

/// Returns the first trust bundle of a cloud at `address`.
pub fn first_bundle(address: SocketAddr, keys: &Keys) -> TrustBundle {
    let Uplink { tenant, cluster, .. } = Uplink::default();
    // Nothing listens there.
    let pulsar = vec!["pulsar://127.0.0.1:1".to_owned()];
    TrustBundle {
        version: 1,
        spare_version: 0,
        spare_addresses: vec![address.to_string()],
        epoch: 0,
        addresses: vec![address.to_string()],
        cas: Vec::new(),
        former_cas: Vec::new(),
        broker: BrokerAccess { pulsar, tenant, cluster, standby: Vec::new(), cas: Vec::new() },
        root_keys: vec![keys.root.public().clone()],
        artifact_keys: vec![keys.artifact.public().clone()],
        controller_keys: vec![keys.controller.public().clone()],
        release_keys: Vec::new(),
        kept_manifests: Vec::new(),
        revoked: Vec::new(),
    }
}

/// Returns that bundle, signed. It revokes the keys in `revoked`.
pub fn signed_bundle(address: SocketAddr, keys: &Keys, revoked: &[PublicKey]) -> String {
    let mut bundle = first_bundle(address, keys);
    bundle.revoked = revoked.to_vec();
    bundle.to_envelope().signed_by(&keys.root).encode()
}

/// Writes the files of `[join]` to `dir`, for a cloud that listens at `http`. Returns that section.
pub fn join_section(dir: &Path, http: SocketAddr) -> String {
    let [bundle, secret] = ["bundle.json", "join.secret"].map(|name| dir.join(name));
    fs::write(&bundle, signed_bundle(http, &Keys::usual(), &[])).unwrap();
    fs::write(&secret, [7; 32]).unwrap();
    format!("\n[join]\nbundle_file = {bundle:?}\nsecret_file = {secret:?}\n")
}

/// Like [`Tidegate::start`], for a cloud that gateways can join.
pub fn start_cloud(dir: &Path, config: &str) -> Tidegate {
    start_cloud_revoking(dir, config, &[])
}

/// Like [`start_cloud`], with a trust bundle that revokes these keys.
pub fn start_cloud_revoking(dir: &Path, config: &str, revoked: &[PublicKey]) -> Tidegate {
    let (file, http) = Tidegate::write_config("cloud", dir, config);
    fs::write(&file, fs::read_to_string(&file).unwrap() + &join_section(dir, http)).unwrap();
    fs::write(dir.join("bundle.json"), signed_bundle(http, &Keys::usual(), revoked)).unwrap();
    Tidegate::start_with_file(binary(), "cloud", file, http)
}

/// Runs `tidegate join` for the gateway with the local configuration `file`, and expects success.
pub fn join(file: &Path, token: &str) {
    let begun = Instant::now();
    loop {
        let (code, out, err) = run(binary(), &["join", token, "--config", file.to_str().unwrap()]);
        // A cloud that has just started, or has lost its broker, is unavailable for a moment.
        if code != 75 || begun.elapsed() > PATIENCE {
            return assert_eq!(code, 0, "{out}{err}");
        }
        std::thread::sleep(pause_since(begun));
    }
}

/// Like [`Tidegate::start`], for a gateway that first joins with `token`.
pub fn start_gateway(dir: &Path, config: &str, token: &str) -> Tidegate {
    let (file, http) = Tidegate::write_config("edge", dir, config);
    join(&file, token);
    Tidegate::start_with_file(binary(), "edge", file, http)
}

/// Admits gateways through the API of a running cloud.
#[derive(Clone)]
pub struct Admission {
    url: String,
    bearer: String,
}

impl Admission {
    /// Waits until `cloud` has read its topics.
    pub fn of(cloud: &Tidegate) -> Self {
        let begun = Instant::now();
        while cloud.get("/v1/status").is_none_or(|status| status["control"]["reading"] != false) {
            assert!(begun.elapsed() < PATIENCE, "the server does not read its topics\n{}", cloud.log_tail());
            std::thread::sleep(pause_since(begun));
        }
        Self { url: cloud.url(), bearer: cloud.bearer() }
    }

    /// Returns a new token for any number of gateways in `groups`.
    pub fn token(&self, groups: &[&str]) -> String {
        let created = self.request("POST", "/v1/join-tokens", &json!({ "groups": groups }).to_string());
        created["token"].as_str().unwrap().to_owned()
    }

    /// Registers `key` as a gateway would, and approves it if its name already has groups or a document.
    pub fn register(&self, gateway: &str, key: &SecretKey, token: &str) {
        let challenge = self.request("GET", "/v1/join", "")["challenge"].as_str().unwrap().to_owned();
        let secret = Some(JoinToken::parse(token, TokenKind::Gateway).unwrap().secret);
        let (name, hardware) = (gateway.to_owned(), String::new());
        let request = JoinRequest {
            challenge,
            key: key.public().clone(),
            gateway: name,
            hardware,
            secret,
            receipt: None,
            cas: Vec::new(),
            tag_generation: String::new(),
        };
        if self.request("POST", "/v1/join", &request.signed_by(key))["result"] == "pending" {
            self.approve(gateway);
        }
    }

    pub fn approve(&self, gateway: &str) {
        self.request("POST", &format!("/v1/gateways/{gateway}/approve"), "{}");
    }

    /// Waits until the cloud has applied all records of the keys topic.
    pub fn catch_up(&self) {
        self.request("GET", "/v1/join-tokens", "");
    }

    /// Repeats the request while the cloud is busy or unavailable, and expects success.
    fn request(&self, method: &str, path: &str, body: &str) -> Value {
        let (begun, url) = (Instant::now(), format!("{}{path}", self.url));
        loop {
            let (status, answer) = operator_request(method, &url, &self.bearer, "application/json", body.as_bytes());
            if (200..300).contains(&status) {
                return answer;
            }
            assert!([429, 503].contains(&status) && begun.elapsed() < PATIENCE, "{path}: {status} {answer:#}");
            std::thread::sleep(pause_since(begun));
        }
    }
}

/// Returns a token for a fake cloud that admits everybody, with a real bundle of the usual keys.
pub fn fake_token() -> String {
    fake_token_with(&Keys::usual(), &[])
}

/// Like [`fake_token`], with other keys. The fake serves until the test program ends.
#[allow(clippy::disallowed_methods)] // a server of the test's own
pub fn fake_token_with(keys: &Keys, revoked: &[PublicKey]) -> String {
    let listener = TcpListener::bind(("127.0.0.1", free_port())).unwrap();
    let address = listener.local_addr().unwrap();
    let bundle = signed_bundle(address, keys, revoked);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let bundle = bundle.clone();
            // A gateway may be killed at any time.
            std::thread::spawn(move || serve(&stream, &bundle).ok());
        }
    });
    let token = JoinToken {
        kind: TokenKind::Gateway,
        address: address.to_string(),
        ca: Fingerprint::NO_CA,
        root: Fingerprint::of_key(keys.root.public()),
        secret: SharedSecret::new([1; 32]),
        gateway: None,
    };
    token.reveal()
}

/// Answers the two requests of one contact.
fn serve(stream: &TcpStream, bundle: &str) -> io::Result<()> {
    let mut input = BufReader::new(stream);
    read_body(&mut input)?;
    respond(stream, &json!(Greeting { challenge: String::new(), bundle: Some(bundle.to_owned()), time: None }))?;
    let request = JoinRequest::verify(&read_body(&mut input)?).map_err(io::Error::other)?;
    let credentials = Credentials {
        gateway: request.gateway,
        token: None,
        tag_secret: SharedSecret::new([2; 32]),
        tag_generation: String::new(),
        receipt: String::new(),
        renew_in_s: 86_400,
        is_clone: false,
        shard: 0,
        retry_min_ms: 0,
        is_metered: false,
    };
    respond(stream, &json!(JoinReply::Granted(credentials)))
}

fn read_body(input: &mut BufReader<&TcpStream>) -> io::Result<Vec<u8>> {
    let mut length = 0;
    for line in input.by_ref().lines() {
        let line = line?;
        if line.is_empty() {
            break;
        }
        length = line.strip_prefix("content-length: ").map_or(length, |value| value.parse().unwrap());
    }
    let mut body = vec![0; length];
    input.read_exact(&mut body)?;
    Ok(body)
}

fn respond(mut stream: &TcpStream, body: &Value) -> io::Result<()> {
    let body = body.to_string();
    stream.write_all(format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes())
}
