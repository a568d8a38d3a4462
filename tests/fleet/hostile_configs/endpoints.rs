//! Endpoints and files that hostile configurations refer to: our broker, another cluster, a host that drops packets and
//! one that never responds.

use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use tidegate_common::security::jwt::issuer::sign_hs256;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::broker::provision;
use crate::support::broker::{Broker, Options};
use crate::support::certificates::certificates;
use crate::support::fake_cloud::in_seconds;
use crate::support::ports::free_ports;
use crate::support::proxy::Proxy;

/// This key and the next are for tests only.
const SIGNING_KEY: &str = "bm90IGEgc2VjcmV0LCBidXQgbG9uZyBlbm91Z2ggZm9yIEhTMjU2IHRvIHRha2U=";
const OTHER_SIGNING_KEY: &str = "YW5vdGhlciBvbmUsIHdoaWNoIHRoZSBicm9rZXIgaGFzIG5ldmVyIHNlZW4gYXQgYWxs";

pub struct Endpoints {
    pub broker: Broker,
    /// A cluster with the same tenant and topics, but empty inboxes.
    pub other_cluster: Broker,
    /// An address that drops SYNs.
    pub black_hole: String,
    /// An address that accepts connections and never responds.
    pub mute: String,
    /// A port that is taken.
    pub taken: String,
    portal: Proxy,
    dir: tempfile::TempDir,
    _held: Vec<TcpStream>,
    _listeners: Vec<TcpListener>,
}

impl Endpoints {
    /// Starts two brokers with `tenant`. Ours allows anonymous clients, but rejects invalid tokens.
    pub async fn start(tenant: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let tls = certificates(dir.path(), &["localhost"]);
        let other = dir.path().join("other");
        std::fs::create_dir(&other).unwrap();
        certificates(&other, &["localhost"]);
        std::fs::write(dir.path().join("no.pem"), "not a certificate\n").unwrap();
        std::fs::write(dir.path().join("empty.token"), "").unwrap();
        std::fs::write(dir.path().join("nobody.toml"), "").unwrap();
        let conf = [
            "authenticationEnabled=true".to_owned(),
            "authenticationProviders=org.apache.pulsar.broker.authentication.AuthenticationProviderToken".to_owned(),
            format!("tokenSecretKey=data:;base64,{SIGNING_KEY}"),
            "anonymousUserRole=anonymous".to_owned(),
        ];
        let (ours, theirs) = tokio::join!(
            tokio::task::spawn_blocking(move || Broker::start_with(Options {
                name: Some("ours"),
                conf: conf.to_vec(),
                tls: Some(tls),
                ..Options::default()
            })),
            tokio::task::spawn_blocking(Broker::start),
        );
        let (broker, other_cluster) = (ours.unwrap(), theirs.unwrap());
        let config = provision::config_for(&other_cluster, tenant);
        tokio::task::spawn_blocking(move || provision::provision(&config, false).unwrap()).await.unwrap();
        let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (full, held) = black_hole().await;
        let [port, nowhere] = free_ports();
        let portal = Proxy::start(port, nowhere);
        portal.portal(true);
        Self {
            broker,
            other_cluster,
            black_hole: format!("pulsar://{}", full.local_addr().unwrap()),
            mute: format!("pulsar://{}", mute.local_addr().unwrap()),
            taken: mute.local_addr().unwrap().to_string(),
            portal,
            dir,
            _held: held,
            _listeners: vec![mute, full],
        }
    }

    /// Returns the path of our broker's CA certificate.
    pub fn ca(&self) -> PathBuf {
        self.file("ca.pem")
    }

    /// Returns a path in the directory; the file need not exist.
    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the line of `[downlink]` that lets documents name these files.
    pub fn allowed_files(&self) -> String {
        let present = ["ca.pem", "other/ca.pem", "no.pem", "empty.token", "nobody.toml"];
        let missing = ["nowhere.pem", "nowhere.token", "nowhere.toml"];
        let paths: Vec<PathBuf> = present.iter().chain(&missing).map(|name| self.file(name)).collect();
        format!("allowed_files = {paths:?}\n")
    }

    /// Returns a `pulsar://` URL for a port that speaks only HTTP.
    pub fn web_server(&self) -> String {
        format!("pulsar://127.0.0.1:{}", self.portal.port())
    }

    /// Returns a `pulsar+ssl://` URL for our broker's plain port.
    pub fn tls_at_plain_port(&self) -> String {
        self.broker.service_url().replace("pulsar://127.0.0.1", "pulsar+ssl://localhost")
    }

    /// Returns a `pulsar://` URL for our broker's TLS port.
    pub fn plain_at_tls_port(&self) -> String {
        self.broker.tls_url().replace("pulsar+ssl://localhost", "pulsar://127.0.0.1")
    }

    /// Returns a token for our broker that expires in `seconds`, which may be negative.
    pub fn token(&self, seconds: i64) -> String {
        token(SIGNING_KEY, seconds)
    }

    /// Returns a token signed with a key that our broker does not know.
    pub fn foreign_token(&self) -> String {
        token(OTHER_SIGNING_KEY, 3600)
    }

    /// Returns the directory to inspect after a failure.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }
}

fn token(key: &str, seconds: i64) -> String {
    let claims = serde_json::json!({ "sub": "gateway", "exp": in_seconds(seconds).unix_ms() / 1000 });
    sign_hs256(&BASE64_STANDARD.decode(key).unwrap(), &claims)
}

/// Returns a listener with a full accept queue. Linux then drops further SYNs, like a silent firewall.
async fn black_hole() -> (TcpListener, Vec<TcpStream>) {
    let [port] = free_ports();
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], port).into()).unwrap();
    let full = socket.listen(1).unwrap();
    let mut held = Vec::new();
    while let Ok(Ok(stream)) =
        tokio::time::timeout(std::time::Duration::from_millis(300), TcpStream::connect(("127.0.0.1", port))).await
    {
        held.push(stream);
        assert!(held.len() < 64, "this system does not drop SYNs of a full queue");
    }
    (full, held)
}
