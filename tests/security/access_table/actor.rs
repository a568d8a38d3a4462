//! The columns of the table: where each actor is, which credentials it has, and how its requests look.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, LazyLock};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tidegate_common::security::tls::crypto_provider;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::installation::{Installation, Machine, Setup, Side};
use super::joining::Card;
use crate::security::identity::harness::with_password;
use crate::security::network;
use crate::support::mqtt::{Bytes, Client, Options, PATIENCE, Reply};
use crate::support::tokens;

/// The site of the page in the browser.
const FOREIGN: &str = "foreign.example";

/// The headers that a browser adds to each `fetch`.
const BROWSER: &str = "user-agent: Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0\r\n\
    accept: */*\r\naccept-language: en-US,en;q=0.5\r\naccept-encoding: gzip, deflate\r\n";

static WRITER_TOKEN: LazyLock<String> = LazyLock::new(|| tokens::token("writer", 3600));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    Program,
    /// A page that requests the listener's own address.
    CrossSite,
    /// A page whose host name now resolves to the listener.
    Rebound,
    /// A proxy that passes on the client's host name and address.
    Proxy,
}

/// Someone who tries every listener, with each of its tokens and without one.
pub struct Actor {
    /// The machines on which it can connect to 127.0.0.1.
    local: &'static [Side],
    styles: &'static [Style],
    pub tokens: Vec<String>,
    pub card: Option<Card>,
    pub join_token: Option<String>,
}

#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub body: String,
}

impl Answer {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }
}

impl Actor {
    pub fn named(name: &str, installation: &Installation) -> Self {
        const BOTH: &[Side] = &[Side::Gateway, Side::Cloud];
        let new = |local, styles, tokens| Self { local, styles, tokens, card: None, join_token: None };
        let program = |local: &'static [Side], tokens| new(local, &[Style::Program][..], tokens);
        let with_card = |gateway| {
            let card = Card::of(&installation.gateway.dir.with_file_name(gateway));
            Self { card: Some(card.clone()), ..program(&[], vec![card.broker_token]) }
        };
        let on_both = |file: &str| {
            [&installation.gateway, &installation.cloud].iter().filter_map(|m| m.token(file)).collect::<Vec<_>>()
        };
        match (name, installation.setup) {
            ("Stranger", _) => program(&[], Vec::new()),
            ("Device" | "Other device", Setup::Default) => program(&[Side::Gateway], Vec::new()),
            ("Device", Setup::Production) => program(&[], on_both("sensor-1.token")),
            ("Other device", Setup::Production) => program(&[], on_both("sensor-2.token")),
            ("Web page", _) => new(BOTH, &[Style::CrossSite, Style::Rebound], Vec::new()),
            // Before the checklist, a proxy may add no header, and then looks like any local program.
            ("Proxy", Setup::Default) => new(BOTH, &[Style::Proxy, Style::Program], Vec::new()),
            ("Proxy", Setup::Production) => new(BOTH, &[Style::Proxy], Vec::new()),
            ("Stolen gateway" | "Revoked gateway" | "Join token", Setup::Default) => program(&[], Vec::new()),
            ("Stolen gateway", _) => with_card("press-8"),
            ("Revoked gateway", _) => with_card("press-9"),
            ("Join token", _) => {
                Self { join_token: installation.cloud.token("join.token"), ..program(&[], on_both("join.token")) }
            }
            ("Topic writer", _) => program(&[], vec![WRITER_TOKEN.clone()]),
            ("Operator", Setup::Default) => program(BOTH, on_both("data/local.token")),
            ("Operator", Setup::Production) => program(&[], on_both("anna.token")),
            _ => panic!("the table has the unknown column {name:?}"),
        }
    }

    /// Returns each of its tokens, and then none.
    pub fn credentials(&self) -> impl Iterator<Item = Option<&str>> {
        self.tokens.iter().map(|token| Some(token.as_str())).chain([None])
    }

    fn address(&self, side: Side) -> IpAddr {
        if self.local.contains(&side) { Ipv4Addr::LOCALHOST.into() } else { network() }
    }

    /// Sends `request` (method and path) in every way that the actor can. Returns the responses that it gets to see, or
    /// that show an effect.
    pub async fn request(&self, installation: &Installation, side: Side, request: &str, body: &str) -> Vec<Answer> {
        let (machine, ip) = (installation.machine(side), self.address(side));
        let mut answers = Vec::new();
        for &(port, is_tls) in &machine.http {
            for (&style, token) in self.styles.iter().flat_map(|style| self.credentials().map(move |t| (style, t))) {
                let name = if style == Style::Rebound { FOREIGN } else { machine.name };
                let Some(stream) = connect(machine, ip, (port, is_tls), name).await else { continue };
                let host = if is_tls { format!("{name}:{port}") } else { format!("{ip}:{port}") };
                let mut headers = headers(style, request, &host, port);
                headers.extend(token.map(|token| format!("authorization: Bearer {token}\r\n")));
                let text = format!("{request} HTTP/1.1\r\n{headers}content-length: {}\r\n\r\n{body}", body.len());
                let (head, answer) = timeout(PATIENCE, exchange(stream, &text)).await.expect(request);
                // Without this header, a browser sends only simple requests to another site, and hides the response.
                let is_shared = head.contains("access-control-allow-origin");
                if style != Style::CrossSite || request.starts_with("POST") || is_shared {
                    answers.push(answer);
                }
            }
        }
        answers
    }

    /// Returns every MQTT connection that the gateway grants the actor. A page cannot open a TCP connection.
    pub async fn mqtt_clients(&self, installation: &Installation) -> Vec<Client> {
        let mut clients = Vec::new();
        for &listener in installation.gateway.mqtt.iter().filter(|_| !self.styles.contains(&Style::CrossSite)) {
            for token in self.credentials() {
                let stream =
                    connect(&installation.gateway, self.address(Side::Gateway), listener, installation.gateway.name)
                        .await;
                let Some(mut client) = stream.map(|stream| Client::raw(stream, true)) else { continue };
                // The device's name as the client ID is a claim that anyone can make.
                let options = Options::new(if clients.is_empty() { "sensor-1" } else { "" });
                client.write(&token.map_or(options.clone(), |t| with_password(options, "u", t)).bytes()).await;
                if matches!(client.next().await, Reply::Connack { reason: 0, .. }) {
                    clients.push(client);
                }
            }
        }
        clients
    }
}

fn headers(style: Style, request: &str, host: &str, port: u16) -> String {
    const JSON: &str = "content-type: application/json\r\n";
    match style {
        Style::Program => format!("host: {host}\r\n{JSON}"),
        Style::CrossSite => format!(
            "host: {host}\r\n{BROWSER}origin: http://{FOREIGN}\r\nsec-fetch-site: cross-site\r\ncontent-type: text/plain\r\n"
        ),
        // Over plain HTTP, a browser sends no `Sec-Fetch-Site`, and no `Origin` when it reads from the page's own site.
        Style::Rebound if request.starts_with("GET") => format!("host: {FOREIGN}:{port}\r\n{BROWSER}"),
        Style::Rebound => format!("host: {FOREIGN}:{port}\r\n{BROWSER}origin: http://{FOREIGN}:{port}\r\n{JSON}"),
        Style::Proxy => format!("host: public.example\r\nx-forwarded-for: 203.0.113.9\r\n{JSON}"),
    }
}

/// Returns `None` if nothing listens there, or if the certificate is not valid for `name`.
async fn connect(machine: &Machine, ip: IpAddr, (port, is_tls): (u16, bool), name: &str) -> Option<Box<dyn Bytes>> {
    let stream = match TcpStream::connect((ip, port)).await {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => return None,
        stream => stream.unwrap(),
    };
    stream.set_nodelay(true).unwrap();
    if !is_tls {
        return Some(Box::new(stream));
    }
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(machine.ca_file()).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(crypto_provider().into());
    let config =
        config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots).with_no_client_auth();
    match TlsConnector::from(Arc::new(config)).connect(ServerName::try_from(name.to_owned()).unwrap(), stream).await {
        Err(_) if name != machine.name => None,
        stream => Some(Box::new(stream.unwrap())),
    }
}

/// Returns the head of the response in lower case, and the answer. A streamed body is not read.
async fn exchange(stream: Box<dyn Bytes>, request: &str) -> (String, Answer) {
    let mut stream = BufReader::new(stream);
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(stream.read_line(&mut head).await.unwrap(), 0, "no response to {request}");
    }
    let head = head.to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = String::new();
    stream.take(length.unwrap_or(0)).read_to_string(&mut body).await.unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (head, Answer { status, body })
}
