//! Opens a tunnel through an HTTP proxy (`CONNECT`, RFC 9110 §9.3.6). The proxy resolves the server's name.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use ureq::http::StatusCode;

use super::dial::dial;
use super::proxy::{Password, Proxy, ProxyRule, bracketed, is_host};
use super::{ByteCounter, CountingStream, DialError};
use crate::sys::blocking::spawn_blocking;

/// Limits for the head of the proxy's response. Its body is never read.
const HEAD_BYTES_MAX: usize = 16 << 10;
const HEADERS_MAX: usize = 100;

/// Why no tunnel was opened. It never contains the password.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{problem}; {remedy}")]
pub struct ProxyError {
    pub problem: String,
    pub remedy: String,
    /// Whether the proxy works, but may not or cannot connect to this server.
    pub is_about_server: bool,
}

impl ProxyRule {
    /// Connects to `host`, through the proxy if the rule says so, and counts the connection's bytes in `traffic`.
    ///
    /// Each step may take `limit`: the lookup, the connection, and the proxy's answer.
    pub async fn dial(
        &self,
        host: &str,
        port: u16,
        traffic: &ByteCounter,
        limit: Duration,
    ) -> Result<CountingStream, DialError> {
        match self.proxy_for(host) {
            None => dial(host, port, traffic, limit).await,
            Some(proxy) => Box::pin(proxy.tunnel(host, port, traffic, limit)).await.map_err(DialError::Proxy),
        }
    }
}

struct Response {
    status: u16,
    /// The first login scheme that the proxy offers, if it does not offer Basic.
    other_scheme: Option<String>,
}

/// The reason why no HTTP response arrived from the proxy.
#[derive(Debug, thiserror::Error)]
enum ResponseError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("it closed the connection without an answer")]
    Closed,
    #[error("the head of its answer has more than {HEAD_BYTES_MAX} bytes")]
    TooLarge,
    #[error("its answer is not HTTP ({0})")]
    NotHttp(httparse::Error),
}

impl Proxy {
    async fn tunnel(
        &self,
        host: &str,
        port: u16,
        traffic: &ByteCounter,
        limit: Duration,
    ) -> Result<CountingStream, ProxyError> {
        let source = self.source;
        // A broker chooses the hosts in its lookup responses, and must not be able to add lines to the request.
        if !is_host(host) {
            return Err(of_server(format!("{host:?} is not a host name"), "check the server's address"));
        }
        let server = format!("{}:{port}", bracketed(host));
        let request = format!("CONNECT {server} HTTP/1.1\r\nHost: {server}\r\n{}\r\n", self.authorization().await?);
        let unreachable = |reason: String| {
            let remedy = format!("check {source}, and that no firewall blocks the way to the proxy");
            of_proxy(format!("cannot connect to the proxy {self}: {reason}"), remedy)
        };
        let mut stream = match dial(&self.host, self.port, traffic, limit).await {
            Ok(stream) => stream,
            Err(DialError::Dns(e)) => {
                let remedy = format!("check {source} and this machine's DNS, or write the proxy's IP address");
                return Err(of_proxy(format!("cannot find the address of the proxy {}: {e}", self.host), remedy));
            }
            Err(e) => return Err(unreachable(e.to_string())),
        };
        match stream.progress().timeout(limit, exchange(&mut stream, &request)).await {
            Ok(Ok(Response { status: 200..=299, .. })) => Ok(stream),
            Ok(Ok(response)) => Err(self.refusal(&server, port, response)),
            Ok(Err(reason)) => Err(self.not_a_proxy(&reason.to_string())),
            Err(_) => Err(of_server(
                format!("the proxy {self} opened no tunnel to {server} within {} ms", limit.as_millis()),
                format!("check that the proxy can reach that server, and that {source} names an HTTP proxy"),
            )),
        }
    }

    /// Returns the header line with the login, or nothing if there is no user.
    async fn authorization(&self) -> Result<String, ProxyError> {
        let proxy = self.clone();
        let read = move || proxy.login().map(|login| login.map(|(user, password)| format!("{user}:{password}")));
        let unreadable = |problem: String| of_proxy(problem, "check uplink.proxy_password_file");
        let login = spawn_blocking(read).await.map_err(|e| unreadable(e.to_string()))?;
        let login = login.map_err(|e| unreadable(e.to_string()))?;
        Ok(login.map(|login| format!("Proxy-Authorization: Basic {}\r\n", STANDARD.encode(login))).unwrap_or_default())
    }

    fn refusal(&self, server: &str, port: u16, Response { status, other_scheme }: Response) -> ProxyError {
        const IF_LOCAL: &str = "If the server is in the local network, add it to uplink.no_proxy";
        let answer = StatusCode::from_u16(status).ok().and_then(|code| code.canonical_reason());
        let answer = format!("HTTP {status} {}", answer.unwrap_or("(unknown status)"));
        let denied = format!("the proxy {self} does not allow a tunnel to {server} ({answer})");
        match (status, other_scheme, &self.user) {
            (407, Some(scheme), _) => of_proxy(
                format!("the proxy {self} requires a login with {scheme}, and Tidegate supports only Basic"),
                "ask the proxy's administrator to allow Basic, or to admit this machine without a login",
            ),
            (401 | 407, _, None) => of_proxy(
                format!("the proxy {self} requires a login ({answer})"),
                "write http://USER@host:port as the proxy, and set uplink.proxy_password_file",
            ),
            // tinyproxy 1.11.1 answers a wrong password with 401, and a server that it cannot reach with 500.
            (401 | 407, _, Some(user)) => of_proxy(
                format!("the proxy {self} rejected the login of {user:?} ({answer})"),
                match &self.password {
                    Password::Text(text) if !text.is_empty() => format!("check user and password in {}", self.source),
                    _ => "check the user in the proxy's address, and uplink.proxy_password_file".to_owned(),
                },
            ),
            (403, ..) if port != 443 => of_server(
                denied,
                format!(
                    "most proxies allow only port 443, so let the server listen there, or ask the proxy's \
                     administrator to allow CONNECT to {server}. {IF_LOCAL}"
                ),
            ),
            (403, ..) => {
                of_server(denied, format!("ask the proxy's administrator to allow CONNECT to {server}. {IF_LOCAL}"))
            }
            (500 | 502..=599, ..) => of_server(
                format!("the proxy {self} cannot reach {server} ({answer})"),
                format!("check that the server is running, and that the proxy can resolve its name. {IF_LOCAL}"),
            ),
            _ => self.not_a_proxy(&format!("it answered with {answer}")),
        }
    }

    fn not_a_proxy(&self, reason: &str) -> ProxyError {
        let remedy =
            format!("check that {} names an HTTP proxy and its port, and that it admits this machine", self.source);
        of_proxy(format!("{self} does not act as an HTTP proxy: {reason}"), remedy)
    }
}

fn of_proxy(problem: String, remedy: impl Into<String>) -> ProxyError {
    ProxyError { problem, remedy: remedy.into(), is_about_server: false }
}

fn of_server(problem: String, remedy: impl Into<String>) -> ProxyError {
    ProxyError { is_about_server: true, ..of_proxy(problem, remedy) }
}

/// Sends `request` and reads the head of the response. No byte of the tunnel is lost, because in TLS, Pulsar's protocol
/// and MQTT the client speaks first.
async fn exchange(stream: &mut CountingStream, request: &str) -> Result<Response, ResponseError> {
    stream.write_all(request.as_bytes()).await?;
    let mut head = vec![0; HEAD_BYTES_MAX];
    let mut filled = 0;
    while filled < HEAD_BYTES_MAX {
        match stream.read(&mut head[filled..]).await? {
            0 => return Err(ResponseError::Closed),
            bytes => filled += bytes,
        }
        if let Some(response) = parse(&head[..filled])? {
            return Ok(response);
        }
    }
    Err(ResponseError::TooLarge)
}

/// Returns `None` while the head is incomplete.
fn parse(bytes: &[u8]) -> Result<Option<Response>, ResponseError> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    if response.parse(bytes).map_err(ResponseError::NotHttp)?.is_partial() {
        return Ok(None);
    }
    let offers = response.headers.iter().filter(|header| header.name.eq_ignore_ascii_case("proxy-authenticate"));
    let offers: Vec<_> = offers.map(|header| String::from_utf8_lossy(header.value)).collect();
    let has_basic = offers.iter().any(|offer| offer.to_ascii_lowercase().contains("basic"));
    let other = offers.first().filter(|_| !has_basic);
    let other_scheme = other.map(|offer| offer.chars().take_while(char::is_ascii_alphanumeric).take(20).collect());
    Ok(Some(Response { status: response.code.unwrap_or_default(), other_scheme }))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// The header with the login `plant\gw` and the password `s3/cr@t`.
    const LOGIN: &str = "Proxy-Authorization: Basic cGxhbnRcZ3c6czMvY3JAdA==\r\n";

    async fn listen() -> (TcpListener, ProxyRule) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://plant%5Cgw:s3%2Fcr%40t@{}", listener.local_addr().unwrap());
        (listener, ProxyRule::new(Proxy::parse(&url, "HTTPS_PROXY").ok()))
    }

    /// Returns the request, and the connection so that it stays open.
    async fn answer(listener: &TcpListener, response: &str) -> (String, tokio::net::TcpStream) {
        let (mut stream, mut request) = (listener.accept().await.unwrap().0, String::new());
        while !request.ends_with("\r\n\r\n") {
            request.push(stream.read_u8().await.unwrap().into());
        }
        let _ = stream.write_all(response.as_bytes()).await;
        (request, stream)
    }

    #[tokio::test]
    async fn proxy_error_names_the_hop_for_every_kind_of_answer() {
        let (listener, rule) = listen().await;
        let (traffic, limit) = (ByteCounter::default(), Duration::from_secs(60));
        let endless = format!("HTTP/1.1 200 OK\r\nx: {}", "y".repeat(HEAD_BYTES_MAX));
        for (response, words) in [
            ("HTTP/1.1 407 x\r\nProxy-Authenticate: NTLM\r\n\r\n", "a login with NTLM, and"),
            ("HTTP/1.1 407 x\r\nProxy-Authenticate: NTLM, Basic\r\n\r\n", "check user and password in HTTPS_PROXY"),
            ("HTTP/1.1 403 x\r\n\r\n", "most proxies allow only port 443"),
            ("HTTP/1.1 503 x\r\n\r\n", "cannot reach [fd00::1]:6651 (HTTP 503 Service Unavailable)"),
            ("HTTP/1.1 405 x\r\n\r\n", "does not act as an HTTP proxy: it answered with HTTP 405"),
            ("SSH-2.0-OpenSSH_9.2\r\n", "its answer is not HTTP"),
            (endless.as_str(), "more than 16384 bytes"),
        ] {
            let (dialed, (request, _open)) =
                tokio::join!(rule.dial("fd00::1", 6651, &traffic, limit), answer(&listener, response));
            assert_eq!(request, format!("CONNECT [fd00::1]:6651 HTTP/1.1\r\nHost: [fd00::1]:6651\r\n{LOGIN}\r\n"));
            let error = dialed.unwrap_err().to_string();
            assert!(error.contains(words) && !error.contains("s3"), "{error}");
        }
        let injected = rule.dial("a\r\nb", 1, &traffic, limit).await.unwrap_err().to_string();
        assert!(injected.contains("is not a host name"), "{injected}");
        let silent = rule.dial("a", 1, &traffic, Duration::from_millis(100)).await.unwrap_err().to_string();
        assert!(silent.contains("the proxy") && silent.contains("within 100 ms"), "{silent}");
    }

    #[tokio::test]
    async fn http_client_asks_the_same_proxy_with_the_same_login() {
        let (listener, rule) = listen().await;
        let url = "http://collector.invalid:4318/";
        let agent = ureq::Agent::config_builder().proxy(rule.for_ureq(url).unwrap()).build().new_agent();
        let call = spawn_blocking(move || agent.get(url).call().is_err());
        let (request, _open) = answer(&listener, "HTTP/1.1 403 x\r\n\r\n").await;
        assert!(request.starts_with("CONNECT collector.invalid:4318 ") && request.contains(LOGIN), "{request}");
        assert!(call.await.unwrap());
        assert!(rule.for_ureq("http://[::1]:4318/").unwrap().is_none());
    }
}
