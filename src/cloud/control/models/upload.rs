//! Receives a model upload: the signed manifest on the first line, followed by the file, which is streamed to disk.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;
use std::pin::Pin;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use futures_util::{Stream, StreamExt as _};

use super::PublishError;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::random;
use tidegate_fleet::manifest::ENVELOPE_BYTES_MAX;

/// Time without data after which an upload is abandoned.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Time limit for a whole upload, enough for 1 GiB at 300 KB/s.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3600);

/// Maximum number of bytes to read and discard from a rejected upload. A client that reads the response only after
/// sending then sees the reason instead of a broken connection.
const DRAIN_BYTES_MAX: u64 = 64 << 20;
const DRAIN_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    #[error("the model upload was interrupted: {0}; upload it again")]
    Broken(String),
    #[error(
        "the model upload stalled for {} s or took more than {} s in total; upload it again",
        IDLE_MAX.as_secs(),
        UPLOAD_TIMEOUT.as_secs()
    )]
    Slow,
    #[error(
        "the request body must start with the signed manifest on one line of at most {ENVELOPE_BYTES_MAX} bytes, \
         followed by the file; use \"tidegate model publish\""
    )]
    NoManifest,
    #[error(transparent)]
    Publish(#[from] PublishError),
}

pub struct UploadReader<S> {
    body: Pin<Box<S>>,
    unread: Bytes,
    started: Instant,
}

impl<S, B, E> UploadReader<S>
where
    S: Stream<Item = Result<B, E>>,
    B: Buf,
    E: std::fmt::Display,
{
    pub fn new(body: S) -> Self {
        Self { body: Box::pin(body), unread: Bytes::new(), started: Instant::now() }
    }

    /// Returns the next bytes of the body, or `None` at its end.
    async fn next(&mut self) -> Result<Option<Bytes>, UploadError> {
        if self.unread.has_remaining() {
            return Ok(Some(std::mem::take(&mut self.unread)));
        }
        let left = UPLOAD_TIMEOUT.saturating_sub(self.started.elapsed()).min(IDLE_MAX);
        match tokio::time::timeout(left, self.body.next()).await {
            Err(_) => Err(UploadError::Slow),
            Ok(None) => Ok(None),
            Ok(Some(Ok(mut chunk))) => Ok(Some(chunk.copy_to_bytes(chunk.remaining()))),
            Ok(Some(Err(e))) => Err(UploadError::Broken(e.to_string())),
        }
    }

    /// Reads the first line, which holds the manifest, and returns it without the newline.
    pub async fn manifest(&mut self) -> Result<Vec<u8>, UploadError> {
        let mut line = Vec::new();
        while let Some(mut chunk) = self.next().await? {
            let end = chunk.iter().position(|byte| *byte == b'\n');
            let part = chunk.split_to(end.unwrap_or(chunk.len()));
            if line.len() + part.len() > ENVELOPE_BYTES_MAX {
                return Err(UploadError::NoManifest);
            }
            line.extend_from_slice(&part);
            if end.is_some() {
                chunk.advance(1);
                self.unread = chunk;
                return Ok(line);
            }
        }
        Err(UploadError::NoManifest)
    }

    /// Streams the rest of the body, which must have `size` bytes, into an anonymous file in `dir`.
    pub async fn file(&mut self, size: u64, dir: &Path) -> Result<File, UploadError> {
        let mut file = anonymous_file(dir).map_err(PublishError::from)?;
        let mut found = 0;
        while let Some(chunk) = self.next().await? {
            found += chunk.len() as u64;
            if found > size {
                return Err(PublishError::Size { found, size }.into());
            }
            // Write on the blocking pool, so that a slow disk does not stall other tasks.
            let written = spawn_blocking(move || file.write_all(&chunk).map(|()| file)).await;
            file = written.unwrap_or_else(|e| Err(io::Error::other(e))).map_err(PublishError::from)?;
        }
        if found < size {
            return Err(PublishError::Size { found, size }.into());
        }
        Ok(file)
    }

    /// Discards the rest of the body, up to a size and time limit.
    pub async fn drain(&mut self) {
        let mut left = DRAIN_BYTES_MAX;
        let drained = async {
            while let Ok(Some(chunk)) = self.next().await {
                match left.checked_sub(chunk.len() as u64) {
                    Some(less) => left = less,
                    None => return,
                }
            }
        };
        let _ = tokio::time::timeout(DRAIN_MAX, drained).await;
    }
}

/// Creates an unlinked temporary file in `dir`, creating `dir` if needed. The file disappears when it is closed, even
/// after a crash.
pub(super) fn anonymous_file(dir: &Path) -> io::Result<File> {
    std::fs::create_dir_all(dir)?;
    let path = dir.join(format!("taking-in-{}", random::hex16()));
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
    std::fs::remove_file(&path)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io::{Read as _, Seek as _};

    use futures_util::stream;

    use super::*;

    fn incoming(parts: &[&'static str]) -> UploadReader<impl Stream<Item = io::Result<Bytes>> + use<>> {
        let parts: Vec<_> = parts.iter().map(|part| Ok(Bytes::from_static(part.as_bytes()))).collect();
        UploadReader::new(stream::iter(parts))
    }

    #[tokio::test]
    async fn model_upload_splits_manifest_from_file_at_any_chunk_boundary() {
        let dir = tempfile::tempdir().unwrap();
        for parts in [&["{}\nab\nc"][..], &["{", "}", "\n", "ab\n", "c"], &["{}\n", "", "ab\nc"]] {
            let mut incoming = incoming(parts);
            assert_eq!(incoming.manifest().await.unwrap(), b"{}");
            let mut file = incoming.file(4, dir.path()).await.unwrap();
            let mut text = String::new();
            file.rewind().unwrap();
            file.read_to_string(&mut text).unwrap();
            assert_eq!(text, "ab\nc");
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "its files have no names");
    }

    #[tokio::test]
    async fn model_upload_rejects_wrong_size_and_missing_manifest() {
        let dir = tempfile::tempdir().unwrap();
        for (size, found) in [(2, 4), (5, 4)] {
            let mut incoming = incoming(&["{}\nab", "cd"]);
            incoming.manifest().await.unwrap();
            let error = incoming.file(size, dir.path()).await.unwrap_err();
            assert_matches!(error, UploadError::Publish(PublishError::Size { found: f, .. }) if f == found,
                "{error}");
        }
        assert_matches!(incoming(&["{}"]).manifest().await, Err(UploadError::NoManifest));
        let long: &'static str = Box::leak("x".repeat(ENVELOPE_BYTES_MAX + 1).into_boxed_str());
        assert_matches!(incoming(&[long, "\n"]).manifest().await, Err(UploadError::NoManifest));
    }
}
