//! Test harness: a gateway with device authentication on all its listeners, and clients with configurable credentials.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tidegate_common::security::tls::crypto_provider;
use tidegate_common::sys::hex::to_hex;
use tidegate_identity::secrets;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub use crate::support::binary;
use crate::support::gateway::Gateway;
use crate::support::mqtt::{self, Bytes, Client, Options, PATIENCE, Reply};
use crate::support::process::run;

/// Timeout for every wait.
pub const SOON: Duration = Duration::from_secs(60);

/// Starts a gateway with these `[identity]` keys, this devices file and additional sections.
pub fn start_gateway(identity: &str, devices: &str, more: &str) -> Gateway {
    let _ = crypto_provider().install_default();
    let builder = Gateway::builder().name("gate").https().mqtt("").mqtts().wss();
    let at = |name: &str| builder.dir().join(name);
    tidegate(&["keys", "server", "--name", "localhost", "--name", "127.0.0.1", "--dir", text(&at("tls"))]);
    fs::write(at("devices.toml"), devices).unwrap();
    let sections = format!(
        "[tls]\ncertificate_file = {:?}\nkey_file = {:?}\nclient_ca_file = {:?}\nclient_certificates = \"optional\"\n\n\
         [identity]\ndevices_file = {:?}\n{identity}\n\n{more}",
        at("tls/server.pem"),
        at("tls/server.key"),
        at("tls/ca.pem"),
        at("devices.toml"),
    );
    builder.sections(&sections).start()
}

/// Starts a gateway that requires authentication.
pub fn closed_gateway(devices: &str) -> Gateway {
    start_gateway("mode = \"required\"", devices, "")
}

impl Gateway {
    /// Runs `tidegate devices` on the gateway's devices file.
    pub fn devices(&self, args: &[&str]) -> String {
        let file = self.path("devices.toml");
        tidegate(&[&["devices"], args, &["--file", text(&file)]].concat())
    }

    /// Replaces the devices file and waits until it is in effect.
    pub fn write_devices(&mut self, devices: &str) {
        let place = self.path("devices.new");
        fs::write(&place, devices).unwrap();
        fs::rename(place, self.path("devices.toml")).unwrap();
        self.reload_credentials("reloaded the devices file");
    }

    /// Sends SIGHUP and waits until a reload that started after this call has logged `line`.
    pub fn reload_credentials(&mut self, line: &str) {
        // Twice, because the first log line may come from a periodic reload that started earlier.
        self.reload(line);
        self.reload(line);
    }

    /// Waits until the audit log has a line that satisfies `wanted`, and returns all lines.
    pub fn refusals(&mut self, what: &str, wanted: impl Fn(&Value) -> bool) -> Vec<Value> {
        let file = self.path("data/audit/refusals.ndjson");
        let read = || -> Vec<Value> {
            let text = fs::read_to_string(&file).unwrap_or_default();
            // Each start writes a newline, because a crash may have truncated the last line.
            let (complete, _being_written) = text.rsplit_once('\n').unwrap_or_default();
            complete.lines().filter(|line| !line.is_empty()).map(|line| serde_json::from_str(line).unwrap()).collect()
        };
        self.process.wait_for(&format!("to write down {what}; {:?}", read()), SOON, |_| read().iter().any(&wanted));
        read()
    }

    /// Asserts that the audit log has a matching line.
    pub fn was_refused(&mut self, reason: &str, device: &str, what: &str) {
        let all = self.refusals(&format!("{reason} of {device:?}: {what}"), |line| {
            line["reason"] == reason && line["device"].as_str().unwrap_or_default() == device
        });
        let found = all.iter().find(|l| l["reason"] == reason && l["device"].as_str().unwrap_or_default() == device);
        assert_eq!(found.unwrap()["what"].as_str().unwrap_or_default(), what, "{all:?}");
        assert_eq!(found.unwrap()["source"], "127.0.0.1");
    }

    fn http(&self) -> SocketAddr {
        self.process.url().strip_prefix("http://").unwrap().parse().unwrap()
    }

    pub async fn connect(&self) -> Http {
        Http::over(TcpStream::connect(self.http()).await.unwrap())
    }

    /// Sends one request on a new connection.
    pub async fn call(&self, head: &str, credential: &str, body: &str) -> Answer {
        self.connect().await.call(head, credential, body).await
    }

    /// Posts an event on the device's path.
    pub async fn post(&self, device: &str, credential: &str) -> Answer {
        self.call(&format!("POST /v1/devices/{device}/events"), credential, "{}").await
    }

    /// Connects and returns the CONNACK reason code.
    pub async fn connack(&self, options: Options) -> u8 {
        let stream = TcpStream::connect(self.mqtt).await.unwrap();
        connack(stream, options).await
    }

    /// Issues a device certificate and returns the paths of the certificate and key.
    pub fn certificate(&self, device: &str) -> [PathBuf; 2] {
        tidegate(&["keys", "device", device, "--dir", text(&self.path("tls"))]);
        [self.path(&format!("tls/{device}.pem")), self.path(&format!("tls/{device}.key"))]
    }

    /// Connects with TLS, optionally with a client certificate.
    pub async fn tls(&self, address: SocketAddr, certificate: Option<&[PathBuf; 2]>) -> TlsStream<TcpStream> {
        self.try_tls(address, certificate).await.unwrap()
    }

    pub async fn try_tls(
        &self,
        address: SocketAddr,
        certificate: Option<&[PathBuf; 2]>,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let mut roots = RootCertStore::empty();
        // A test that replaces the CA of the devices keeps that of the server in trusted.pem.
        let trusted =
            ["trusted.pem", "tls/ca.pem"].map(|name| self.path(name)).into_iter().find(|file| file.exists()).unwrap();
        roots.add(CertificateDer::from_pem_file(trusted).unwrap()).unwrap();
        let config = ClientConfig::builder_with_provider(crypto_provider().into());
        let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let config = match certificate {
            None => config.with_no_client_auth(),
            Some([certificate, key]) => {
                let chain = vec![CertificateDer::from_pem_file(certificate).unwrap()];
                config.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(key).unwrap()).unwrap()
            }
        };
        let stream = TcpStream::connect(address).await?;
        let name = ServerName::try_from("localhost").unwrap();
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    }
}

/// Runs a command that must succeed, and returns what it printed.
pub fn tidegate(args: &[&str]) -> String {
    let (code, out, err) = run(binary(), args);
    assert_eq!(code, 0, "tidegate {args:?}: {err}");
    out.trim_end().to_owned()
}

pub fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Returns a devices file entry whose token is the reversed name.
pub fn device(name: &str, more: &str) -> String {
    let hash = to_hex(&secrets::token_hash(token(name).as_bytes()));
    format!("[[device]]\nname = \"{name}\"\ntoken_sha256 = [\"{hash}\"]\n{more}\n\n")
}

/// The token of [`device`].
pub fn token(name: &str) -> String {
    format!("tgd_{}", name.chars().rev().collect::<String>())
}

/// Returns the authorization header with the device's token.
pub fn bearer(name: &str) -> String {
    format!("authorization: Bearer {}\r\n", token(name))
}

/// CONNECT with the device's token.
pub fn with_token(options: Options, device: &str) -> Options {
    with_password(options, device, &token(device))
}

pub fn with_password(options: Options, user: &str, password: &str) -> Options {
    Options { user: Some(user.to_owned()), password: Some(password.as_bytes().to_vec()), ..options }
}

/// Sends CONNECT on `stream` and returns the CONNACK reason code.
pub async fn connack(stream: impl Bytes + 'static, options: Options) -> u8 {
    let mut client = Client::raw(stream, options.v5);
    client.write(&options.bytes()).await;
    match client.next().await {
        Reply::Connack { reason, .. } => reason,
        other => panic!("{other:?}"),
    }
}

/// Publishes with QoS 1 and returns the PUBACK reason code.
pub async fn publish(client: &mut Client, topic: &str, payload: &str) -> u8 {
    let sent = client.publish(topic, payload, 1).await;
    match client.next().await {
        Reply::Puback { id, reason, .. } if id == sent => reason,
        other => panic!("{other:?}"),
    }
}

/// Subscribes with MQTT 5.0 and returns the SUBACK reason code.
pub async fn subscribe(client: &mut Client, filter: &str) -> u8 {
    let body = [&[0, 77, 0][..], &mqtt::text(filter), &[1]].concat();
    client.write(&mqtt::packet(0x82, &body)).await;
    match client.next().await {
        Reply::Suback { reasons, .. } => reasons[0],
        other => panic!("{other:?}"),
    }
}

/// A persistent HTTP connection.
pub struct Http {
    stream: Box<dyn Bytes>,
    read: Vec<u8>,
}

#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub head: String,
    pub body: String,
}

impl Answer {
    /// Seconds of Retry-After.
    pub fn retry_after(&self) -> u64 {
        let line = self.head.lines().find_map(|line| line.strip_prefix("retry-after: "));
        line.unwrap_or_else(|| panic!("no Retry-After: {self:?}")).parse().unwrap()
    }

    /// Returns the status and the slug of the problem document.
    pub fn problem(&self) -> (u16, String) {
        let document: Value = serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{e}: {self:?}"));
        (self.status, document["type"].as_str().unwrap().strip_prefix("urn:tidegate:problem:").unwrap().to_owned())
    }
}

impl Http {
    pub fn over(stream: impl Bytes + 'static) -> Self {
        Self { stream: Box::new(stream), read: Vec::new() }
    }

    /// Sends a request, with these header lines, and does not wait.
    pub async fn send(&mut self, head: &str, headers: &str, body: &str) {
        let length = body.len();
        let json = if headers.contains("content-type:") { "" } else { "content-type: application/json\r\n" };
        let request = format!("{head} HTTP/1.1\r\nhost: x\r\n{json}content-length: {length}\r\n{headers}\r\n{body}");
        self.stream.write_all(request.as_bytes()).await.unwrap();
        self.stream.flush().await.unwrap();
    }

    pub async fn call(&mut self, head: &str, headers: &str, body: &str) -> Answer {
        self.send(head, headers, body).await;
        self.answer().await
    }

    /// Reads the next response, which must have a Content-Length unless its status is 204.
    pub async fn answer(&mut self) -> Answer {
        let head = self.until("\r\n\r\n").await.to_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let length = length.or(head.starts_with("http/1.1 204").then_some("0"));
        let length: usize = length.unwrap_or_else(|| panic!("no length: {head}")).parse().unwrap();
        while self.read.len() < length {
            assert!(self.more().await, "the end in the middle of an answer");
        }
        let body = String::from_utf8(self.read.drain(..length).collect()).unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        Answer { status, head, body }
    }

    /// Reads up to and including `end`.
    pub async fn until(&mut self, end: &str) -> String {
        loop {
            if let Some(at) = self.read.windows(end.len()).position(|window| window == end.as_bytes()) {
                return String::from_utf8(self.read.drain(..at + end.len()).collect()).unwrap();
            }
            let more = self.more().await;
            assert!(more, "the end, and no {end:?} in {:?}", String::from_utf8_lossy(&self.read));
        }
    }

    /// Reads more bytes; returns `false` if the peer has closed.
    async fn more(&mut self) -> bool {
        let read = timeout(PATIENCE, self.stream.read_buf(&mut self.read)).await.expect("something in time");
        read.is_ok_and(|n| n > 0)
    }
}

pub async fn eventually(what: &str, mut done: impl AsyncFnMut() -> bool) {
    let begun = Instant::now();
    while !done().await {
        assert!(begun.elapsed() < SOON, "not within {SOON:?}: {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
