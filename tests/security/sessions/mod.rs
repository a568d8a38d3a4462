//! Sign-in links and sessions on a server from `tidegate init`, and everything that ends them.

mod caddy;

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::Duration;

use rustls::{ClientConnection, StreamOwned};
use serde_json::{Value, json};
use tidegate_common::security::tls;
use tidegate_common::sys::clock::Clock;
use ureq::Body;
use ureq::http::{Request, Response};

use crate::support::binary;
use crate::support::process::run_with_env;
use crate::support::running_time::RunningTime;
use crate::support::server::{HOST, Server, agent};

const PATIENCE: Duration = Duration::from_secs(90);

/// A client that keeps its cookie, even if the server tells it not to.
#[derive(Clone)]
struct Visitor {
    port: u16,
    ca_file: PathBuf,
    cookie: String,
}

impl Visitor {
    fn of(server: &Server) -> Self {
        Self { port: server.api_port, ca_file: server.ca_file(), cookie: "other=1".to_owned() }
    }

    fn origin(&self) -> String {
        format!("https://{HOST}:{}", self.port)
    }

    /// Sends a request such as `GET /v1/status`.
    fn send(&self, line: &str, headers: &[(&str, &str)], body: &str) -> Response<Body> {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request = Request::builder().method(method).uri(self.origin() + path).header("cookie", &self.cookie);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let agent = agent(&self.ca_file);
        if method == "POST" {
            agent.run(request.header("content-type", "application/json").body(body.to_owned()).unwrap()).unwrap()
        } else {
            agent.run(request.body(()).unwrap()).unwrap()
        }
    }

    fn status(&self, line: &str) -> u16 {
        self.send(line, &[("origin", &self.origin())], "").status().as_u16()
    }

    fn is_signed_in(&self) -> bool {
        let status = self.status("GET /v1/status");
        assert!([200, 401].contains(&status), "{status}");
        status == 200
    }

    fn redeem(&self, link: &str, origin: &str) -> Response<Body> {
        self.send("POST /v1/session", &[("origin", origin)], &json!({ "secret": secret_of(link) }).to_string())
    }

    fn assert_refused(&self, link: &str) {
        let response = self.redeem(link, &self.origin());
        assert!(response.status() == 401 && !response.headers().contains_key("set-cookie"), "{response:?}");
    }

    fn sign_in(&self, link: &str) -> Self {
        let response = self.redeem(link, &self.origin());
        assert_eq!(response.status(), 201);
        let (cookie, attributes) = response.headers()["set-cookie"].to_str().unwrap().split_once("; ").unwrap();
        assert_eq!(attributes, "Max-Age=2592000; Path=/; HttpOnly; SameSite=Lax; Secure");
        let visitor = Self { cookie: format!("other=1; {cookie}"), ..self.clone() };
        assert!(visitor.is_signed_in());
        visitor
    }

    fn phone_link(&self) -> String {
        let link: Value = self.send("POST /v1/sign-in-links", &[], "").body_mut().read_json().unwrap();
        link["url"].as_str().unwrap().to_owned()
    }

    /// Opens the live stream as a page of `origin`. Returns the status.
    fn websocket(&self, origin: &str) -> u16 {
        let socket = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        let config = tls::client_as(Some(&self.ca_file), None).unwrap();
        let mut stream = StreamOwned::new(ClientConnection::new(config, HOST.try_into().unwrap()).unwrap(), socket);
        let request = format!(
            "GET /v1/stream HTTP/1.1\r\nhost: {HOST}:{}\r\norigin: {origin}\r\ncookie: {}\r\nconnection: upgrade\r\n\
             upgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n",
            self.port, self.cookie
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut stream = BufReader::new(stream);
        let mut line = String::new();
        stream.read_line(&mut line).unwrap();
        line.split(' ').nth(1).unwrap().parse().unwrap()
    }

    fn assert_other_sites_are_refused(&self) {
        // A browser sends the cookie for a page on another port of the same host.
        let neighbor = format!("https://{HOST}:1");
        let link = [("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate"), ("sec-fetch-dest", "document")];
        let pages: [&[(&str, &str)]; 6] = [
            &[("origin", "https://evil.example")],
            &[("origin", "null")],
            &[("origin", &neighbor)],
            &[("origin", &neighbor), ("authorization", "Other x")],
            &[("sec-fetch-site", "same-site")],
            &link,
        ];
        for headers in pages {
            for line in ["GET /v1/status", "POST /v1/alerts/test", "POST /v1/sign-in-links", "DELETE /v1/session"] {
                assert_eq!(self.send(line, headers, "").status(), 403, "{line} {headers:?}");
            }
        }
        assert_eq!((self.websocket(&neighbor), self.websocket(&self.origin())), (403, 101));
        assert_eq!(self.send("GET /", &link, "").status(), 200, "a notification's link opens the page");
        assert!(self.is_signed_in());
    }
}

fn link_in(output: &str) -> String {
    output.split_whitespace().find(|word| word.contains("/#/sign-in/")).expect("a sign-in link").to_owned()
}

fn secret_of(link: &str) -> &str {
    link.rsplit('/').next().unwrap()
}

fn new_link(server: &Server) -> String {
    link_in(&server.succeed(&["operators", "link"]))
}

#[test]
fn link_from_init_works_once_and_its_session_outlasts_a_crash() {
    let mut server = Server::init();
    let link = link_in(&server.said);
    let stranger = Visitor::of(&server);
    assert!(link.starts_with(&server.url()));
    for preview in ["GET /", "HEAD /", &format!("GET /%23/sign-in/{}", secret_of(&link))] {
        assert!(!stranger.send(preview, &[], "").headers().contains_key("set-cookie"));
    }
    assert_eq!(stranger.redeem(&link, "https://evil.example").status(), 403);
    let admin = stranger.sign_in(&link);
    stranger.assert_refused(&link);
    admin.assert_other_sites_are_refused();
    assert_eq!(admin.send("GET /v1/status", &[], "").headers()["cache-control"], "no-store");

    let unused = admin.phone_link();
    let file = server.path("data/sessions");
    let kept = fs::read_to_string(&file).unwrap() + &server.log();
    for secret in [secret_of(&link), secret_of(&unused), admin.cookie.rsplit('=').next().unwrap(), &server.token()] {
        assert!(!kept.contains(secret));
    }
    server.kill9();
    server.restart();
    stranger.assert_refused(&link);
    assert!(admin.is_signed_in());

    server.kill9();
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("600000", "700000")).unwrap();
    server.restart();
    server.wait_until("/v1/status", |status| status["damage"].to_string().contains("sign in"));
    stranger.assert_refused(&unused);
    assert!(!admin.is_signed_in());
    stranger.sign_in(&new_link(&server));
}

#[test]
fn signing_out_or_removing_the_operator_ends_sessions_links_and_streams() {
    let server = Server::init();
    let stranger = Visitor::of(&server);
    let add = || link_in(&server.cli(&["operators", "add", "anna", "--role", "viewer"]).2);
    let anna = stranger.sign_in(&add());
    assert_eq!(anna.status("POST /v1/alerts/test"), 403);
    let desk = stranger.sign_in(&new_link(&server));
    let laptop = stranger.sign_in(&new_link(&server));
    let phones = [&anna, &desk].map(|visitor| stranger.sign_in(&visitor.phone_link()));
    let unused = [&anna, &desk].map(Visitor::phone_link);
    let streams = phones.each_ref().map(|phone| {
        let request = server.agent().get(server.url() + "/v1/stream").header("cookie", &phone.cookie);
        let response = request.config().timeout_global(Some(PATIENCE)).build().call().unwrap();
        assert_eq!(response.status(), 200);
        response.into_body()
    });

    assert_eq!(desk.status("DELETE /v1/session"), 200);
    server.succeed(&["operators", "remove", "anna"]);
    // Another person gets the name.
    add();
    for visitor in [&anna, &desk, &phones[0], &phones[1]] {
        assert!(!visitor.is_signed_in());
        assert_eq!((visitor.status("POST /v1/sign-in-links"), visitor.websocket(&visitor.origin())), (401, 401));
    }
    for link in unused {
        stranger.assert_refused(&link);
    }
    for mut stream in streams {
        stream.read_to_string().expect("the server ends the stream");
    }
    assert!(laptop.is_signed_in());
}

#[test]
fn links_and_sessions_expire_even_if_the_clock_is_set_back() {
    const DAY: Duration = Duration::from_secs(86_400);
    let mut time = RunningTime::build();
    let mut server = Server::init();
    server.stop();
    server.env.extend(time.env());
    server.restart();
    let stranger = Visitor::of(&server);
    let desk = stranger.sign_in(&new_link(&server));
    let link = desk.phone_link();
    let made_ms = time.true_ms();
    time.skip(Duration::from_secs(601));
    stranger.assert_refused(&link);
    time.set_clock(made_ms);
    stranger.assert_refused(&link);

    server.kill9();
    time.synchronize();
    time.skip(29 * DAY);
    server.restart();
    stranger.assert_refused(&link_in(&server.said));
    let phone = stranger.sign_in(&desk.phone_link());
    time.skip(DAY);
    assert!(!desk.is_signed_in() && !phone.is_signed_in());
}

#[test]
fn restore_and_recovery_end_all_sessions_and_links() {
    let backup = tempfile::tempdir().unwrap();
    let dir = backup.path().to_str().unwrap();
    let mut server = Server::init_with(&[("backup.dir", &format!("{dir:?}")), ("backup.interval", "'1s'")]);
    let stranger = Visitor::of(&server);
    let admin = stranger.sign_in(&new_link(&server));
    let now_ms = Clock::system().unix_ms();
    server.wait_until("/v1/status", |status| status["backup"]["complete_ms"].as_i64() > Some(now_ms));
    server.kill9();
    // Not even a file that has survived counts.
    let sessions = fs::read(server.path("data/sessions")).unwrap();
    fs::remove_dir_all(server.dir()).unwrap();
    fs::create_dir_all(server.path("data")).unwrap();
    fs::write(server.path("data/sessions"), sessions).unwrap();
    let line = ["restore", dir, "--dir", server.dir().to_str().unwrap()];
    let (code, out, err) = run_with_env(binary(), &[("TIDEGATE_PASSPHRASE", server.passphrase())], &line);
    assert_eq!(code, 0, "{out}{err}");
    server.restart();
    assert!(!admin.is_signed_in());
    stranger.assert_refused(&link_in(&server.said));

    let admin = stranger.sign_in(&new_link(&server));
    let unused = new_link(&server);
    server.stop();
    fs::write(server.path("spare.key"), server.spare_root_key()).unwrap();
    server.succeed(&["keys", "recover", "--yes", "--key", server.path("spare.key").to_str().unwrap()]);
    server.restart();
    assert!(!admin.is_signed_in());
    stranger.assert_refused(&unused);
    stranger.sign_in(&new_link(&server));
}
