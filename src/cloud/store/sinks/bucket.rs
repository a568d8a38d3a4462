//! Uploads completed files to an S3-compatible bucket and then deletes them locally.
//!
//! The files in a lane's directory are the upload queue, so no other state is kept. After an interruption, a file is
//! uploaded again with the same name and content. Object names include part of the content hash. This keeps processes
//! that have separate directories, and thus the same file numbers, from overwriting each other's objects.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{Context, SHA256};
use rusty_s3::{Bucket, Credentials, S3Action as _, UrlStyle};
use tokio_util::sync::CancellationToken;
use ureq::http::header::ETAG;
use ureq::http::{Response, StatusCode};
use ureq::{Agent, Body};

use super::LaneLock;
use super::files::{self, EXTENSION};
use super::http;
use crate::store::lane_monitor::LaneMonitor;
use crate::store::metrics::LaneMetrics;
use tidegate_common::security::tls::TlsError;
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::hex::to_hex;
use tidegate_common::sys::random;
use tidegate_config::cloud::FilesSink;

/// Component name under which S3 upload errors appear in the status output.
///
/// These errors do not affect readiness, because events are still stored on the local disk.
pub const PART: &str = "bucket";

/// Interval between scans for completed files.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Base timeout of an upload. The transfer time at [`SLOWEST_BYTES_PER_SECOND`] is added to it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const SLOWEST_BYTES_PER_SECOND: u64 = 64 << 10;

/// Validity of a presigned URL. It only has to last until the server has read the request headers.
const SIGNATURE_VALIDITY: Duration = Duration::from_secs(15 * 60);

/// Header that makes the server verify the uploaded content (S3 API, PutObject).
const CHECKSUM: &str = "x-amz-checksum-sha256";

/// Maximum number of bytes read from the body of an error response.
const ERROR_BODY_BYTES_MAX: u64 = 64 << 10;

/// Error from uploading a file. The file stays on the local disk.
#[derive(Debug, thiserror::Error)]
pub enum BucketError {
    #[error("cannot {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "the [[sink]] bucket has no credentials; set access_key and secret_key_file, or AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY"
    )]
    NoKey,
    #[error("cannot read [[sink]] secret_key_file {}: {reason}", path.display())]
    Secret { path: PathBuf, reason: String },
    #[error("{0}; check ca_file in the [[sink]] section")]
    Trust(#[from] TlsError),
    #[error("cannot upload to {bucket} ({name}): {why}; the file is kept and the upload will be retried")]
    Upload { bucket: String, name: String, why: String },
}

/// Background task that uploads the completed files of one sink.
pub struct Uploader {
    pub config: FilesSink,
    /// The event streams (lanes) whose files are uploaded.
    ///
    /// This process uploads a lane's files only while it holds the lock on the lane's directory.
    pub lanes: Vec<(LaneMonitor, LaneMetrics, LaneLock)>,
}

impl Uploader {
    /// Uploads completed files until `stopping` is canceled. An interrupted upload is repeated after the next start.
    pub async fn run(self, stopping: CancellationToken) {
        let Some(url) = self.config.bucket.clone() else { return };
        let (this, mut backoff, mut wait) = (Arc::new(self), Backoff::default(), SCAN_INTERVAL);
        while stopping.run_until_cancelled(tokio::time::sleep(wait)).await.is_some() {
            let (uploads, url, stop) = (this.clone(), url.clone(), stopping.clone());
            let all = tokio::task::spawn_blocking(move || uploads.upload_all(&url, &stop)).await;
            wait = SCAN_INTERVAL;
            match all {
                Ok(true) => backoff.reset(),
                _ => wait += backoff.after_failure(random::bits()),
            }
        }
    }

    /// Uploads the completed files of all lanes that this process owns. Returns `false` if any upload failed.
    fn upload_all(&self, url: &str, stopping: &CancellationToken) -> bool {
        let mut is_done = true;
        for (monitor, metrics, _) in self.lanes.iter().filter(|(_, _, claim)| claim.is_held()) {
            match self.upload_lane(url, monitor.lane(), metrics, stopping) {
                Ok(()) => monitor.clear_problem(PART),
                Err(error) => {
                    monitor.set_problem(PART, error.to_string());
                    is_done = false;
                }
            }
        }
        is_done
    }

    fn upload_lane(
        &self,
        url: &str,
        lane: &str,
        metrics: &LaneMetrics,
        stopping: &CancellationToken,
    ) -> Result<(), BucketError> {
        let dir = self.config.dir.join(lane);
        let completed = files::completed(&dir).map_err(io("list", &dir))?;
        if completed.is_empty() {
            return Ok(());
        }
        let client = BucketClient::new(url, &self.config)?;
        for name in completed {
            if stopping.is_cancelled() {
                break;
            }
            let path = dir.join(&name);
            client.put(lane, &name, &path)?;
            fs::remove_file(&path).map_err(io("remove", &path))?;
            metrics.uploaded.inc();
        }
        Ok(())
    }
}

/// S3 client for one bucket. It is rebuilt for each round of uploads, so that rotated key files take effect.
struct BucketClient {
    agent: Agent,
    bucket: Bucket,
    /// Prefix of all object names: empty, or ending in `/`.
    prefix: String,
    key: Credentials,
    url: String,
}

impl BucketClient {
    fn new(url: &str, config: &FilesSink) -> Result<Self, BucketError> {
        let refused = |why: String| BucketError::Upload { bucket: url.to_owned(), name: "any file".to_owned(), why };
        // The URL was validated by `config::urls`.
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let (host, path) = rest.split_once('/').unwrap_or_default();
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let server = format!("{scheme}://{host}").parse().map_err(|e| refused(format!("{e}")))?;
        let bucket = Bucket::new(server, UrlStyle::Path, bucket.to_owned(), config.region.clone());
        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        let agent = http::agent(config.ca_file.as_deref(), RESPONSE_TIMEOUT)?;
        let bucket = bucket.map_err(|e| refused(e.to_string()))?;
        Ok(Self { agent, bucket, prefix, key: load_credentials(config)?, url: url.to_owned() })
    }

    /// Uploads a file and blocks until the bucket has stored it.
    fn put(&self, lane: &str, name: &str, path: &Path) -> Result<(), BucketError> {
        let (hash, bytes) = digest(path).map_err(io("read", path))?;
        let name = name.strip_suffix(EXTENSION).unwrap_or(name);
        let day = name.split('T').next().unwrap_or_default();
        let part = to_hex(&hash[..6]);
        let name = format!("{}{lane}/{day}/{name}-{part}{EXTENSION}", self.prefix);
        let sum = STANDARD.encode(&hash);
        let mut answer = self.send(&name, path, bytes, Some(&sum))?;
        if answer.status() == StatusCode::NOT_IMPLEMENTED {
            // Some servers reject headers that they do not support, so retry without the checksum.
            answer = self.send(&name, path, bytes, None)?;
        }
        if answer.status().is_success() {
            // S3 returns an ETag for every stored object (S3 API, PutObject). A web console returns 200 for any request
            // and stores nothing.
            let other = || {
                self.upload_error(
                    &name,
                    "the response is not from S3 (is this the URL of the server's web console?)".to_owned(),
                )
            };
            return answer.headers().get(ETAG).map(|_| ()).ok_or_else(other);
        }
        let mut text = String::new();
        let _ = answer.body_mut().as_reader().take(ERROR_BODY_BYTES_MAX).read_to_string(&mut text);
        Err(self.upload_error(&name, format!("{} ({})", parse_s3_error(&text), answer.status())))
    }

    fn send(&self, name: &str, path: &Path, bytes: u64, sum: Option<&str>) -> Result<Response<Body>, BucketError> {
        let file = File::open(path).map_err(io("open", path))?;
        let mut action = self.bucket.put_object(Some(&self.key), name);
        if let Some(sum) = sum {
            action.headers_mut().insert(CHECKSUM, sum);
        }
        let mut request = self.agent.put(action.sign(SIGNATURE_VALIDITY).as_str());
        if let Some(sum) = sum {
            request = request.header(CHECKSUM, sum);
        }
        let time = RESPONSE_TIMEOUT + Duration::from_secs(bytes / SLOWEST_BYTES_PER_SECOND);
        let request = request.config().timeout_global(Some(time)).build();
        request.send(&file).map_err(|e| self.upload_error(name, e.to_string()))
    }

    fn upload_error(&self, name: &str, why: String) -> BucketError {
        BucketError::Upload { bucket: self.url.clone(), name: name.to_owned(), why }
    }
}

/// Extracts the code and the message from an S3 XML error response.
fn parse_s3_error(text: &str) -> String {
    let of = |tag: &str| Some(text.split_once(&format!("<{tag}>"))?.1.split_once('<')?.0.to_owned());
    let parts: Vec<String> = [of("Code"), of("Message")].into_iter().flatten().collect();
    if parts.is_empty() { "request rejected".to_owned() } else { parts.join(": ") }
}

fn load_credentials(config: &FilesSink) -> Result<Credentials, BucketError> {
    let of = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let id = config.access_key.clone().or_else(|| of("AWS_ACCESS_KEY_ID")).ok_or(BucketError::NoKey)?;
    let secret = match &config.secret_key_file {
        Some(path) => http::secret(path).map_err(|reason| BucketError::Secret { path: path.clone(), reason })?,
        None => of("AWS_SECRET_ACCESS_KEY").ok_or(BucketError::NoKey)?,
    };
    // The session token is only valid with the access key from the environment.
    let token = of("AWS_SESSION_TOKEN").filter(|_| config.access_key.is_none());
    Ok(match token {
        Some(token) => Credentials::new_with_token(id, secret, token),
        None => Credentials::new(id, secret),
    })
}

/// Returns the SHA-256 hash of a file and its length in bytes.
fn digest(path: &Path) -> io::Result<(Vec<u8>, u64)> {
    let (mut file, mut hash, mut buffer, mut bytes) = (File::open(path)?, Context::new(&SHA256), vec![0; 64 << 10], 0);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok((hash.finish().as_ref().to_vec(), bytes)),
            n => {
                hash.update(&buffer[..n]);
                bytes += n as u64;
            }
        }
    }
}

fn io<'a>(action: &'static str, path: &'a Path) -> impl Fn(io::Error) -> BucketError + 'a {
    move |source| BucketError::Io { action, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::metrics::CloudMetrics;
    use tidegate_common::observe::metrics::Metrics;

    #[test]
    fn local_file_is_deleted_only_after_bucket_confirms_upload() {
        let dir = tempfile::tempdir().unwrap();
        let (path, secret) =
            (dir.path().join("lane/2026-11-23T06-00-00Z-000001.ndjson.zst"), dir.path().join("secret"));
        fs::create_dir(dir.path().join("lane")).unwrap();
        fs::write(&secret, "s3cret").unwrap();
        let config = FilesSink {
            dir: dir.path().to_owned(),
            access_key: Some("key".to_owned()),
            secret_key_file: Some(secret),
            ..FilesSink::default()
        };
        let uploads = Uploader { config, lanes: Vec::new() };
        let meters = CloudMetrics::new(&Metrics::default()).of(("lane", "files"));
        // A client that follows the redirect gets an HTML page.
        let stays = |answer: &'static str| {
            fs::write(&path, "one event").unwrap();
            let page = ("200 OK\r\netag: \"page\"", "<html>");
            let address =
                http::testing::server(move |asked| if asked.starts_with("PUT") { (answer, "") } else { page });
            let sent =
                uploads.upload_lane(&format!("http://{address}/events"), "lane", &meters, &CancellationToken::new());
            assert_eq!(sent.is_err(), path.exists(), "{answer}: {sent:?}");
            path.exists()
        };
        assert!(!stays("200 OK\r\netag: \"1\""));
        assert!(stays("200 OK\r\ncontent-type: text/html"), "MinIO's console does so");
        assert!(stays("302 Found\r\nlocation: /login"));
        assert!(stays("403 Forbidden"));
    }

    #[test]
    fn s3_error_response_is_parsed_into_code_and_message() {
        let xml = "<?xml version=\"1.0\"?><Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>";
        assert_eq!(parse_s3_error(xml), "AccessDenied: Access Denied");
        assert_eq!(parse_s3_error("<html>"), "request rejected");
    }
}
