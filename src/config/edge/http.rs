//! The `[http]` section of `edge.toml`.

use std::net::SocketAddr;
use std::time::Duration;

use crate::syntax::names::HOST_NAME;
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::{key, section};
use crate::syntax::units::{GIB, KIB, MIB, format_size};
use crate::syntax::value_types::{Address, Count, List, OrOff, Size, Text, Time};

section! {
    /// `[http]`: the HTTP server that accepts events and serves the status page.
    "http" => Http {
        /// Address and port for plain HTTP.
        listen: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 8800)), key(Address);
        /// Address and port for HTTPS. Requires a certificate in `[tls]`.
        tls_listen: Option<SocketAddr> = None, key(OrOff(Address)).default_note("\"off\"").example("\"0.0.0.0:8843\"");
        /// DNS names under which browsers may use this server over plain HTTP without a credential. IP addresses, names
        /// without a dot and names in .local or .internal need no entry. Once a name is listed, programs without a
        /// credential must also use a listed name to read anything but health and metrics. See
        /// docs/reference/security.md.
        allowed_hosts: Vec<String> = Vec::new(), key(List(HOST_NAME, 64)).example("[\"*.plant.example\"]");
        /// Maximum number of concurrent HTTP connections. Further connections wait in the kernel's listen queue.
        max_connections: usize = 10_240, key(Count(1, 1_000_000));
        /// Timeout for receiving the headers of a request. It is also the idle timeout: a client keeps its connection
        /// if it sends a request at least this often.
        header_timeout: Duration = Duration::from_secs(10),
            key(Time(Duration::from_millis(100), Duration::from_secs(3600)));
        /// Timeout for receiving the body of a request.
        body_timeout: Duration = Duration::from_secs(30),
            key(Time(Duration::from_millis(100), Duration::from_secs(3600)));
        /// Maximum size of a request body as sent. After decompression, it may be four times as large.
        max_body: u64 = 16 * MIB, key(Size(KIB, GIB));
        /// Maximum number of events in one request.
        max_batch: usize = 10_000, key(Count(1, 1_000_000));
        /// Maximum memory for all request bodies being processed. Further requests are rejected with status 503. One
        /// sender's concurrent requests cannot use more than seven eighths of it.
        max_memory: u64 = 64 * MIB, key(Size(MIB, 64 * GIB));
        /// Names of the Dapr pub/sub components that programs may publish to. An empty list allows any name. See
        /// docs/reference/dapr.md.
        dapr_pubsubs: Vec<String> = Vec::new(), key(List(Text(256), 64)).example("[\"pubsub\"]");
    }
}

impl Http {
    /// Returns the maximum size of a request body after decompression.
    pub fn max_inflated(&self) -> u64 {
        /// Lets a sender gain from compression, and bounds what a small hostile body can cost.
        const FACTOR: u64 = 4;
        (FACTOR * self.max_body).min(GIB)
    }
}

/// Checks that the largest body fits into memory, and reports the key that the operator has set.
pub(super) fn check(http: &Http, reader: &mut ConfigReader<'_>) {
    let body_key = KeyPath::of::<Http>("max_body");
    let memory_key = KeyPath::of::<Http>("max_memory");
    if http.max_body <= http.max_memory || reader.has_error(body_key) || reader.has_error(memory_key) {
        return;
    }
    let body = format_size(http.max_body);
    let memory = format_size(http.max_memory);
    let consequence = "such a body would never fit into memory";
    if reader.is_set(memory_key) {
        let fault = format!("{memory} is less than {body_key} ({body}): {consequence}");
        reader.error(memory_key, format!("{fault}; increase this value or change the other key"));
    } else {
        let fault = format!("{body} is more than {memory_key} ({memory}): {consequence}");
        reader.error(body_key, format!("{fault}; decrease this value or change the other key"));
    }
}
