//! Uploads completed files to an S3-compatible bucket and then deletes them locally.
//!
//! The files that compaction has marked as ready are the upload queue, so no other state is kept. After an
//! interruption, a file is uploaded again with the same name and content. Object names include part of the content hash.
//! This keeps a restored directory, which has the same file numbers, from overwriting objects.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ring::digest::{Context, SHA256};
use tokio_util::sync::CancellationToken;

use super::LaneLock;
use super::s3::S3Client;
use crate::lane_monitor::LaneMonitor;
use crate::stored::inventory::{self, Verdict};
use crate::stored::listing::{self, PARQUET, READY};
use crate::stored::{FileError, FileKind, StoredFile, manifest};
use tidegate_cloud_config::FilesSink;
use tidegate_common::security::tls::TlsError;
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::hex::to_hex;
use tidegate_common::sys::random;

/// Component name under which S3 upload errors appear in the status output.
///
/// These errors do not affect readiness, because events are still stored on the local disk.
pub const PART: &str = "bucket";

/// Interval between scans for completed files.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Error from using a bucket. A file that was not uploaded stays on the local disk.
#[derive(Debug, thiserror::Error)]
pub enum BucketError {
    #[error("cannot {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "the bucket has no credentials; set access_key and secret_key_file, or AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY, or AWS_SHARED_CREDENTIALS_FILE"
    )]
    NoKey,
    #[error("cannot read the bucket's secret_key_file {}: {reason}", path.display())]
    Secret { path: PathBuf, reason: String },
    #[error("cannot read the bucket's credentials from {}: {reason}; check AWS_SHARED_CREDENTIALS_FILE", path.display())]
    CredentialsFile { path: PathBuf, reason: String },
    #[error("{0}; check the bucket's ca_file")]
    Trust(#[from] TlsError),
    #[error("a request to {bucket} ({name}) failed: {reason}; check the bucket's URL, region and credentials")]
    Request { bucket: String, name: String, reason: String },
    /// A failure that can end by itself.
    #[error("a request to {bucket} ({name}) failed: {reason}; check the bucket's service, and the connection to it")]
    Unavailable { bucket: String, name: String, reason: String },
    #[error("{bucket} is full: {reason}; give it more space")]
    Full { bucket: String, reason: String },
}

/// Background task that uploads the completed files of one sink.
pub struct Uploader {
    pub config: FilesSink,
    /// The event streams (lanes) whose files are uploaded.
    ///
    /// This process uploads a lane's files only while it holds the lock on the lane's directory.
    pub lanes: Vec<(LaneMonitor, LaneLock)>,
}

impl Uploader {
    /// Uploads completed files until `stopping` is canceled. An interrupted upload is repeated after the next start.
    pub async fn run(self, stopping: CancellationToken) {
        let Some(url) = self.config.bucket.clone() else { return };
        let uploader = Arc::new(self);
        let mut backoff = Backoff::default();
        let mut wait = SCAN_INTERVAL;
        while stopping.run_until_cancelled(tokio::time::sleep(wait)).await.is_some() {
            let uploads = uploader.clone();
            let url = url.clone();
            let stop = stopping.clone();
            let all = spawn_blocking(move || uploads.upload_all(&url, &stop)).await;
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
        for (monitor, _) in self.lanes.iter().filter(|(_, claim)| claim.is_held()) {
            match self.upload_lane(url, monitor.lane(), stopping) {
                Ok(()) => monitor.clear_problem(PART),
                Err(error) => {
                    monitor.set_problem(PART, format!("{error} (nothing is lost, and the upload will be retried)"));
                    is_done = false;
                }
            }
        }
        is_done
    }

    fn upload_lane(&self, url: &str, lane: &str, stopping: &CancellationToken) -> Result<(), BucketError> {
        let dir = self.config.dir.join(lane);
        let mut completed = listing::all_parquet_files(&dir).map_err(|error| io("list", &error.path)(error.source))?;
        completed.retain(StoredFile::is_ready);
        if completed.is_empty() {
            return Ok(());
        }
        let client = S3Client::new(url, &self.config)?;
        for file in completed {
            let FileKind::Parquet(day) = file.kind else { continue };
            if stopping.is_cancelled() {
                break;
            }
            let path = file.path();
            let Some(hash) = digest(&file).map_err(|error| io("read", &error.path)(error.source))? else { continue };
            let body = || File::open(&path).map_err(io("open", &path));
            let name = file.name.strip_suffix(READY).unwrap_or(&file.name);
            client.put(&object_key(lane, &day.folder(), name, &hash), &hash, file.bytes, body)?;
            inventory::remove(&file).map_err(|error| io("remove", &path)(error.into()))?;
        }
        Ok(())
    }
}

/// Returns the key of the file `name` with this SHA-256 `hash`, relative to the bucket's prefix.
fn object_key(lane: &str, folder: &str, name: &str, hash: &[u8]) -> String {
    let stem = name.strip_suffix(PARQUET).unwrap_or(name);
    format!("{lane}/{folder}/{stem}-{}{PARQUET}", to_hex(&hash[..6]))
}

/// Returns the SHA-256 hash of a file, unless it is damaged. It then waits until it is healed or given up.
fn digest(file: &StoredFile) -> Result<Option<Vec<u8>>, FileError> {
    if manifest::entry(file)?.is_some_and(|entry| entry.damage.is_some()) {
        return Ok(None);
    }
    let mut hash = Context::new(&SHA256);
    let verdict = inventory::verify_file(file, &mut |bytes| {
        hash.update(bytes);
        Ok(())
    })?;
    Ok((verdict == Verdict::Intact).then(|| hash.finish().as_ref().to_vec()))
}

fn io<'a>(action: &'static str, path: &'a Path) -> impl Fn(io::Error) -> BucketError + 'a {
    move |source| BucketError::Io { action, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::sinks::http;
    use tidegate_common::formats::Sample;

    #[test]
    fn local_file_is_deleted_only_after_bucket_confirms_upload() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lane/date=2026-11-23/2026-11-23T06-00-00Z-000001-000001-00.parquet.ready");
        let secret = dir.path().join("secret");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&secret, "s3cret").unwrap();
        let config = FilesSink {
            dir: dir.path().to_owned(),
            access_key: Some("key".to_owned()),
            secret_key_file: Some(secret),
            ..FilesSink::default()
        };
        let uploads = Uploader { config, lanes: Vec::new() };
        // A client that follows the redirect gets an HTML page.
        let stays = |answer: &'static str| {
            fs::write(&path, Sample::named("stored-events.parquet").bytes()).unwrap();
            let page = ("200 OK\r\netag: \"page\"", "<html>");
            let address =
                http::testing::server(move |asked| if asked.starts_with("PUT") { (answer, "") } else { page });
            let sent = uploads.upload_lane(&format!("http://{address}/events"), "lane", &CancellationToken::new());
            assert_eq!(sent.is_err(), path.exists(), "{answer}: {sent:?}");
            path.exists()
        };
        assert!(!stays("200 OK\r\netag: \"1\""));
        assert!(stays("200 OK\r\ncontent-type: text/html"), "MinIO's console does so");
        assert!(stays("302 Found\r\nlocation: /login"));
        assert!(stays("403 Forbidden"));

        fs::write(&path, "damaged").unwrap();
        let address = http::testing::server(|_| ("200 OK\r\netag: \"1\"", ""));
        uploads.upload_lane(&format!("http://{address}/events"), "lane", &CancellationToken::new()).unwrap();
        assert!(path.exists(), "a damaged file is not uploaded");
    }
}
