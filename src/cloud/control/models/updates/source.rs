//! Fetches a model file that an update refers to by URL, from a location that `models.sources` allows.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use percent_encoding::percent_decode_str;
use ureq::Agent;

use super::super::PublishError;
use super::super::upload::anonymous_file;
use tidegate_common::net::ProxyRule;
use tidegate_common::security::tls;

/// Time limit for a whole download.
const FETCH_MAX: Duration = Duration::from_secs(3600);

/// Time limit for the server to start its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error(
        "the URL {0} is not allowed by models.sources; move the model to an allowed location, or send the file \
         itself to the topic"
    )]
    NotAllowed(String),
    /// A permanent failure, such as a missing file.
    #[error("cannot read {url}: {reason}; check that the file exists and that this process has permission to read it")]
    Unreadable { url: String, reason: String },
    /// A transient failure that is worth retrying.
    #[error("cannot reach {url}: {reason}")]
    Unreachable { url: String, reason: String },
    #[error(transparent)]
    Publish(#[from] PublishError),
}

/// Downloads `url`, which must have `size` bytes, into an anonymous file in `dir`. Does blocking I/O.
pub fn fetch(url: &str, config: &tidegate_cloud_config::Models, dir: &Path, size: u64) -> Result<File, SourceError> {
    let sources = &config.sources;
    if !sources.iter().filter_map(|source| url.strip_prefix(source.as_str())).any(stays_below) {
        return Err(SourceError::NotAllowed(url.chars().take(200).collect()));
    }
    let from: Box<dyn Read> = match url.strip_prefix("file://") {
        Some(path) => Box::new(file(url, path, sources)?),
        None => https(url, config.ca_file.as_deref())?,
    };
    let mut to = anonymous_file(dir).map_err(PublishError::from)?;
    let failed = |e: io::Error| SourceError::Unreachable { url: url.to_owned(), reason: e.to_string() };
    // One extra byte shows that the file is too long, without reading all of it.
    let found = io::copy(&mut from.take(size.saturating_add(1)), &mut to).map_err(failed)?;
    if found == size { Ok(to) } else { Err(PublishError::Size { found, size }.into()) }
}

/// Returns whether a relative URL path stays below its prefix, however the server normalizes it.
///
/// Servers decode escapes before they remove dot segments (RFC 3986 §6.2.2), and a proxy may decode them a second time.
/// Some also take `\` for `/`, or ignore a segment's `;parameters` and trailing spaces.
fn stays_below(path: &str) -> bool {
    let Ok(decoded) = percent_decode_str(path).decode_utf8() else { return false };
    let is_decoded = percent_decode_str(&decoded).eq(decoded.bytes());
    let is_dots = |segment: &str| {
        let name = segment.split(';').next().unwrap_or_default();
        name.starts_with('.') && name.trim_matches(['.', ' ']).is_empty()
    };
    let has_delimiter = decoded.contains(['\\', '?', '#']) || decoded.contains(char::is_control);
    is_decoded && !has_delimiter && !decoded.split('/').any(is_dots)
}

/// Opens a local file, provided that it is inside an allowed directory after resolving symlinks.
fn file(url: &str, path: &str, sources: &[String]) -> Result<File, SourceError> {
    let failed = |e: io::Error| SourceError::Unreadable { url: url.to_owned(), reason: e.to_string() };
    let real = PathBuf::from(path).canonicalize().map_err(failed)?;
    let places = sources.iter().filter_map(|source| source.strip_prefix("file://"));
    if !places.filter_map(|place| Path::new(place).canonicalize().ok()).any(|place| real.starts_with(place)) {
        return Err(SourceError::NotAllowed(url.to_owned()));
    }
    // This comes first, because opening a FIFO blocks until it has a writer.
    if !real.metadata().map_err(failed)?.is_file() {
        return Err(failed(io::Error::other("not a regular file")));
    }
    File::open(real).map_err(failed)
}

/// Starts an HTTPS download. Redirects are not followed, because they could lead outside `models.sources`.
fn https(url: &str, ca_file: Option<&Path>) -> Result<Box<dyn Read>, SourceError> {
    let unreachable = |reason: String| SourceError::Unreachable { url: url.to_owned(), reason };
    let tls = tls::web(ca_file).map_err(|e| unreachable(format!("{e}; check models.ca_file")))?;
    let agent: Agent = Agent::config_builder()
        .tls_config(tls)
        .proxy(ProxyRule::of_process().for_ureq(url).map_err(|e| unreachable(e.to_string()))?)
        .https_only(true)
        .max_redirects(0)
        .http_status_as_error(false)
        .timeout_global(Some(FETCH_MAX))
        .timeout_recv_response(Some(RESPONSE_TIMEOUT))
        .build()
        .into();
    let answer = agent.get(url).call().map_err(|e| unreachable(e.to_string()))?;
    match answer.status().as_u16() {
        200 => Ok(Box::new(answer.into_body().into_reader())),
        status @ (408 | 429 | 500..) => Err(unreachable(format!("the source responded with status {status}"))),
        status => Err(SourceError::Unreadable {
            url: url.to_owned(),
            reason: format!("the source responded with status {status}"),
        }),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io::Write as _;
    use std::net::TcpListener;
    use std::sync::Arc;

    use super::*;
    use tidegate_common::sys::tasks;

    fn config(sources: &[String]) -> tidegate_cloud_config::Models {
        tidegate_cloud_config::Models {
            sources: sources.to_vec(),
            ..tidegate_cloud_config::CloudConfig::default().models
        }
    }

    #[test]
    fn model_source_is_read_only_from_allowed_locations() {
        let dir = tempfile::tempdir().unwrap();
        let inside = dir.path().join("in");
        let outside = dir.path().join("out");
        for place in [&inside, &outside] {
            std::fs::create_dir(place).unwrap();
            std::fs::write(place.join("m"), b"model").unwrap();
        }
        std::os::unix::fs::symlink(outside.join("m"), inside.join("link")).unwrap();
        let url = |path: &Path| format!("file://{}", path.display());
        let config = config(&[format!("{}/", url(&inside)), "https://models.example/a/".to_owned()]);
        let fetched = |url: &str, size| fetch(url, &config, dir.path(), size);
        assert!(fetched(&url(&inside.join("m")), 5).is_ok());
        for refused in [
            url(&outside.join("m")),
            format!("{}/../out/m", url(&inside)),
            url(&inside.join("link")),
            "https://models.example/b".to_owned(),
            "https://models.example/a/../b".to_owned(),
            "https://models.example/a/%2e%2E/b".to_owned(),
            "https://models.example/a/..%2fb".to_owned(),
            "https://models.example/a/..%5cb".to_owned(),
            "https://models.example/a/%252e%252e/b".to_owned(),
            "https://models.example/a/..;/b".to_owned(),
            // The answer must not tell whether a file outside exists.
            format!("{}/../out/none", url(&inside)),
            "https://models.example.evil/a/m".to_owned(),
            "http://models.example/a/m".to_owned(),
        ] {
            assert_matches!(fetched(&refused, 5), Err(SourceError::NotAllowed(_)), "{refused}");
        }
        assert_matches!(fetched(&url(&inside.join("none")), 5), Err(SourceError::Unreadable { .. }));
        assert!(["v1.2/m.onnx", "my%20model", "refs%2Fmain/.m", "100%"].into_iter().all(stays_below));
        for size in [4, 6] {
            let error = fetched(&url(&inside.join("m")), size).unwrap_err();
            assert_matches!(error, SourceError::Publish(PublishError::Size { .. }), "{error}");
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "nothing is left behind");
    }

    #[test]
    fn model_source_that_is_no_regular_file_is_not_opened() {
        let dir = tempfile::tempdir().unwrap();
        // Opening a socket would fail with another message.
        let _socket = std::os::unix::net::UnixListener::bind(dir.path().join("m")).unwrap();
        let place = format!("file://{}/", dir.path().display());
        let url = format!("{place}m");
        let error = fetch(&url, &config(&[place]), dir.path(), 5).unwrap_err();
        assert!(error.to_string().contains("not a regular file"), "{error}");
    }

    #[test]
    fn model_download_uses_configured_ca_and_follows_no_redirects() {
        let dir = tempfile::tempdir().unwrap();
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let private = rustls_pki_types::PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        let server = rustls::ServerConfig::builder_with_provider(Arc::new(tls::crypto_provider()));
        let server = server.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let server = Arc::new(server.with_single_cert(vec![made.cert.der().clone()], private).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let answers = [
            "HTTP/1.1 200 OK\r\ncontent-length: 5\r\nconnection: close\r\n\r\nmodel",
            "HTTP/1.1 302 Found\r\nlocation: /m\r\ncontent-length: 0\r\nconnection: close\r\n\r\n",
            "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\nconnection: close\r\n\r\n",
            "HTTP/1.1 503 Later\r\ncontent-length: 0\r\nconnection: close\r\n\r\n",
        ];
        let serving = tasks::thread("server", move || {
            for answer in answers {
                let connection = rustls::ServerConnection::new(server.clone()).unwrap();
                let mut stream = rustls::StreamOwned::new(connection, listener.accept().unwrap().0);
                let mut head = Vec::new();
                let mut part = [0; 1024];
                while !head.ends_with(b"\r\n\r\n") {
                    let read = stream.read(&mut part).unwrap();
                    head.extend_from_slice(&part[..read]);
                }
                stream.write_all(answer.as_bytes()).unwrap();
                stream.conn.send_close_notify();
                stream.flush().unwrap();
            }
            // A client that trusts only public CAs aborts the TLS handshake.
            let connection = rustls::ServerConnection::new(server).unwrap();
            let mut stream = rustls::StreamOwned::new(connection, listener.accept().unwrap().0);
            assert!(stream.read(&mut [0; 1024]).is_err());
        })
        .unwrap();
        let place = format!("https://localhost:{port}/");
        let ca_file = dir.path().join("ca.pem");
        std::fs::write(&ca_file, made.cert.pem()).unwrap();
        let mut config = config(std::slice::from_ref(&place));
        config.ca_file = Some(ca_file);
        let fetched = |config: &tidegate_cloud_config::Models| fetch(&format!("{place}m"), config, dir.path(), 5);
        let mut text = String::new();
        let mut file = fetched(&config).unwrap();
        io::Seek::rewind(&mut file).unwrap();
        file.read_to_string(&mut text).unwrap();
        assert_eq!(text, "model");
        for _ in ["302", "404"] {
            assert_matches!(fetched(&config), Err(SourceError::Unreadable { .. }));
        }
        assert_matches!(fetched(&config), Err(SourceError::Unreachable { .. }));
        config.ca_file = None;
        assert_matches!(fetched(&config), Err(SourceError::Unreachable { .. }));
        serving.join().unwrap();
    }
}
