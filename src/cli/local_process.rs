//! Fetches status pages from the gateway or cloud process that runs on this machine.

use std::net::SocketAddr;
use std::time::Duration;

use super::http_agent;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a response. The metrics of thousands of devices take several MiB.
const PAGE_BYTES_MAX: u64 = 16 << 20;

/// Returns the body of `path` at `listen`, regardless of the status code, or a message that says why the request
/// failed.
pub fn get(listen: SocketAddr, path: &str) -> Result<String, String> {
    let url = format!("http://{listen}{path}");
    // A cloud process that has a certificate accepts only HTTPS.
    let read = read(&url).or_else(|e| read(&format!("https://{listen}{path}")).map_err(|_| e));
    read.map_err(|e| format!("{url} does not respond ({e})"))
}

fn read(url: &str) -> Result<String, ureq::Error> {
    // Skip verification: the certificate is issued for the public name, while this is a local address and no secret is
    // sent.
    let agent = http_agent::unverified(RESPONSE_TIMEOUT).build().new_agent();
    let body = agent.get(url).call()?.into_body();
    body.into_with_config().limit(PAGE_BYTES_MAX).lossy_utf8(true).read_to_string()
}
