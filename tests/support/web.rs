//! HTTP clients that are cheap enough to create for each request.

use std::net::SocketAddr;
use std::time::Duration;

use ureq::config::ConfigBuilder;
use ureq::http::{Request, Response};
use ureq::typestate::{AgentScope, WithBody, WithoutBody};
use ureq::{Agent, Body, RequestBuilder};

/// In a debug build, ureq clears the buffers of each connection byte by byte. They have 128 KiB by default.
const BUFFER_BYTES: usize = 12 << 10;

const TIMEOUT: Duration = Duration::from_secs(60);

pub fn config() -> ConfigBuilder<AgentScope> {
    Agent::config_builder().input_buffer_size(BUFFER_BYTES).output_buffer_size(BUFFER_BYTES)
}

pub fn get(url: impl AsRef<str>) -> RequestBuilder<WithoutBody> {
    config().build().new_agent().get(url.as_ref())
}

pub fn post(url: impl AsRef<str>) -> RequestBuilder<WithBody> {
    config().build().new_agent().post(url.as_ref())
}

/// Sends a request on a new connection, and returns the response whatever its status. Each line of `headers` is
/// `name: value`, and may replace the `host`.
pub fn send(address: SocketAddr, method: &str, path: &str, headers: &str, body: &str) -> Response<Body> {
    let config = config().http_status_as_error(false).max_redirects(0).proxy(None).timeout_global(Some(TIMEOUT));
    let agent = config.build().new_agent();
    let mut request = Request::builder().method(method).uri(format!("http://{address}{path}"));
    for line in headers.lines() {
        let (name, value) = line.split_once(": ").unwrap();
        request = request.header(name, value);
    }
    let response = match method {
        "POST" | "PUT" => agent.run(request.body(body).unwrap()),
        _ => agent.run(request.body(()).unwrap()),
    };
    response.unwrap_or_else(|error| panic!("{method} {path}: {error}"))
}
