//! HTTP client setup shared by the ClickHouse sink and the bucket uploader.

use std::path::Path;
use std::time::Duration;

use ureq::Agent;

use tidegate_common::security::tls::{self, TlsError};
pub use tidegate_common::sys::files::secret;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Builds an HTTP client without connecting.
///
/// The client trusts only the CA certificates in `ca_file`, or the system's if there is no file. `timeout` is
/// the default timeout for a whole request.
pub fn agent(ca_file: Option<&Path>, timeout: Duration) -> Result<Agent, TlsError> {
    let agent = Agent::config_builder()
        .tls_config(tls::web(ca_file)?)
        .http_status_as_error(false)
        // A redirected request becomes a GET without the body, so its response would not prove that anything was
        // stored.
        .max_redirects(0)
        .proxy(None)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_global(Some(timeout))
        .build();
    Ok(agent.into())
}

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::disallowed_methods)] // only tests run this
pub mod testing {
    //! A server for the tests of sinks.

    use std::io::{Read as _, Write as _};
    use std::net::{SocketAddr, TcpListener};

    use tidegate_common::sys::tasks;

    /// Starts a mock HTTP server for tests.
    ///
    /// `answer` receives the whole request. It returns the status (optionally followed by header lines) and the
    /// response body.
    pub fn server(answer: impl Fn(&str) -> (&'static str, &'static str) + Send + 'static) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let serve = move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let mut request = Vec::new();
                let mut some = [0; 4096];
                while !is_whole(&request) {
                    let read = stream.read(&mut some).unwrap();
                    assert!(read > 0, "the request broke off");
                    request.extend_from_slice(&some[..read]);
                }
                let (head, text) = answer(&String::from_utf8_lossy(&request));
                let length = text.len();
                write!(stream, "HTTP/1.1 {head}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{text}")
                    .unwrap();
            }
        };
        tasks::thread("server", serve).unwrap();
        address
    }

    fn is_whole(request: &[u8]) -> bool {
        let text = String::from_utf8_lossy(request).to_ascii_lowercase();
        let Some((head, body)) = text.split_once("\r\n\r\n") else { return false };
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
        body.len() >= length.unwrap_or(0)
    }
}
