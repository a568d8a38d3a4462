//! The directory or bucket that holds the repositories. Keys are paths within it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, fs, io};

use parking_lot::Mutex;

use super::password::number_of;
use super::{Password, Repository, RepositoryError, Result};
use tidegate_cloud_config::Backup;
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::{files, random};
use tidegate_store::sinks::bucket::BucketError;
use tidegate_store::sinks::s3::{ObjectVersion, S3Client};
use tidegate_store::stored::FileError;

/// The file that only a backup in Tidegate's former format has.
const OLD_FORMAT_FILE: &str = "latest";

const OBJECT_BYTES_MAX: u64 = 1 << 30;

/// How long a request is repeated while a bucket is unavailable.
const PATIENCE: Duration = Duration::from_mins(2);
/// Time for which a request is repeated if the bucket has never answered. It is short, because the URL may be wrong.
const FIRST_PATIENCE: Duration = Duration::from_secs(10);

/// Cheap to clone.
#[derive(Clone)]
pub struct Place(Medium);

#[derive(Clone)]
enum Medium {
    Dir(PathBuf),
    Bucket(Arc<Bucket>),
}

struct Bucket {
    url: String,
    config: Backup,
    client: Mutex<Arc<S3Client>>,
    has_answered: AtomicBool,
}

impl Place {
    /// Reads a bucket's credentials. It creates no directory, because a missing one is a disk that is not mounted.
    pub fn open(config: &Backup) -> Result<Self> {
        if let Some(url) = &config.bucket {
            let client = Mutex::new(Arc::new(S3Client::new(url, &config.bucket_access())?));
            let bucket = Bucket { url: url.clone(), config: config.clone(), client, has_answered: false.into() };
            return Ok(Self(Medium::Bucket(Arc::new(bucket))));
        }
        let dir = config.dir.clone().unwrap_or_default();
        fs::read_dir(&dir).map_err(FileError::at(&dir))?;
        Ok(Self(Medium::Dir(dir)))
    }

    /// Returns the names of the repositories, with the highest number last.
    pub fn repositories(&self) -> Result<Vec<String>> {
        let mut names = match &self.0 {
            Medium::Dir(dir) => list_folders(dir).map_err(FileError::at(dir))?,
            Medium::Bucket(bucket) => bucket.request(S3Client::list_folders)?,
        };
        names.retain(|name| number_of(name).is_some());
        names.sort_by_cached_key(|name| (number_of(name), name.clone()));
        Ok(names)
    }

    pub fn has_old_format(&self) -> Result<bool> {
        self.has(OLD_FORMAT_FILE)
    }

    /// Returns whether this is one of the folders in a place, which is easily named by mistake.
    pub fn is_repository(&self) -> Result<bool> {
        Ok(self.has("config")? && !self.list("snapshots")?.is_empty())
    }

    /// Returns the password of a new repository that follows all those that `passphrase` opens, whatever the clock says.
    pub fn next_password(&self, passphrase: &str, now_ms: i64) -> Result<Password> {
        let seconds = u64::try_from(now_ms / 1000).unwrap_or_default();
        for name in self.repositories()?.iter().rev() {
            let password = Password::derive(passphrase, name);
            match Repository::open_read_only(self, name, &password) {
                Ok(_) => return Ok(Password::generate(passphrase, seconds.max(password.number().saturating_add(1)))),
                Err(error @ (RepositoryError::File(_) | RepositoryError::Bucket(_))) => return Err(error),
                Err(_) => {}
            }
        }
        Ok(Password::generate(passphrase, seconds))
    }

    /// Returns the versions of the files in all repositories, also in deleted ones. A local backup has none.
    pub fn versions(&self) -> Result<Vec<ObjectVersion>> {
        let Medium::Bucket(bucket) = &self.0 else { return Ok(Vec::new()) };
        let mut versions = bucket.request(S3Client::list_versions)?;
        versions.retain(|version| version.key.split_once('/').is_some_and(|(folder, _)| number_of(folder).is_some()));
        Ok(versions)
    }

    /// Returns whether the place keeps versions of the files in `repository`.
    pub fn has_versions(&self, repository: &str) -> Result<bool> {
        let Medium::Bucket(bucket) = &self.0 else { return Ok(false) };
        bucket.request(|client| client.has_versions(&format!("{repository}/config")))
    }

    pub fn delete_version(&self, version: &ObjectVersion) -> Result<()> {
        let Medium::Bucket(bucket) = &self.0 else { return Ok(()) };
        bucket.request(|client| client.delete_version(version))
    }

    /// Returns the key and the size of each file below `folder`.
    pub(super) fn list(&self, folder: &str) -> Result<Vec<(String, u64)>> {
        match &self.0 {
            Medium::Dir(dir) => Ok(list_files(dir, folder).map_err(FileError::at(&dir.join(folder)))?),
            Medium::Bucket(bucket) => bucket.request(|client| client.list(&format!("{folder}/"))),
        }
    }

    pub(super) fn has(&self, key: &str) -> Result<bool> {
        match &self.0 {
            Medium::Dir(dir) => Ok(dir.join(key).try_exists().map_err(FileError::at(&dir.join(key)))?),
            Medium::Bucket(bucket) => bucket.request(|client| client.exists(key)),
        }
    }

    /// Returns `None` for a missing file. A file with an unreadable sector reads as empty, and so fails its checksum.
    pub(super) fn read(&self, key: &str) -> Result<Option<Vec<u8>>> {
        match &self.0 {
            Medium::Dir(dir) => match files::read_regular(&dir.join(key), OBJECT_BYTES_MAX) {
                Err(error) if files::is_missing(&error) => Ok(None),
                Err(error) if files::is_bad_sector(&error) => Ok(Some(Vec::new())),
                read => Ok(Some(read.map_err(FileError::at(&dir.join(key)))?)),
            },
            Medium::Bucket(bucket) => bucket.request(|client| client.get(key)),
        }
    }

    /// Returns once the file is durable.
    pub(super) fn write(&self, key: &str, bytes: &[u8]) -> Result<()> {
        match &self.0 {
            Medium::Dir(dir) => Ok(write_file(dir, &dir.join(key), bytes).map_err(FileError::at(dir))?),
            Medium::Bucket(bucket) => bucket.request(|client| client.put_bytes(key, bytes)),
        }
    }

    /// Returns once the deletion is durable, so that a snapshot cannot come back without its data.
    pub(super) fn delete(&self, key: &str) -> Result<()> {
        match &self.0 {
            Medium::Dir(dir) => Ok(delete_file(&dir.join(key)).map_err(FileError::at(&dir.join(key)))?),
            Medium::Bucket(bucket) => bucket.request(|client| client.delete(key)),
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Medium::Dir(dir) => write!(f, "{}", dir.display()),
            Medium::Bucket(bucket) => f.write_str(&bucket.url),
        }
    }
}

impl Bucket {
    /// Repeats the request while the bucket is unavailable. After any other error, it tries once more, because the
    /// credentials may have been renewed.
    fn request<T>(&self, send: impl Fn(&S3Client) -> Result<T, BucketError>) -> Result<T> {
        let patience = if self.has_answered.load(Ordering::Relaxed) { PATIENCE } else { FIRST_PATIENCE };
        let client = self.client.lock().clone();
        let mut result = send(&client);
        let first_ended = Instant::now();
        let mut backoff = Backoff::default();
        if result.is_err() {
            result = self.renew_client().and_then(|client| send(&client));
        }
        // The program that renews a credentials file may be writing it just now.
        while matches!(result, Err(BucketError::Unavailable { .. } | BucketError::CredentialsFile { .. }))
            && first_ended.elapsed() < patience
        {
            std::thread::sleep(backoff.after_failure(random::bits()));
            result = self.renew_client().and_then(|client| send(&client));
        }
        self.has_answered.fetch_or(result.is_ok(), Ordering::Relaxed);
        Ok(result?)
    }

    fn renew_client(&self) -> Result<Arc<S3Client>, BucketError> {
        let client = Arc::new(S3Client::new(&self.url, &self.config.bucket_access())?);
        *self.client.lock() = client.clone();
        Ok(client)
    }
}

fn list_folders(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.path().is_dir() {
            names.extend(entry.file_name().into_string());
        }
    }
    Ok(names)
}

fn list_files(dir: &Path, folder: &str) -> io::Result<Vec<(String, u64)>> {
    let mut found = Vec::new();
    let entries = match fs::read_dir(dir.join(folder)) {
        Err(error) if files::is_missing(&error) => return Ok(found),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let key = format!("{folder}/{}", entry.file_name().display());
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => found.extend(list_files(dir, &key)?),
            Ok(metadata) => found.push((key, metadata.len())),
            Err(error) if files::is_missing(&error) => {}
            Err(error) if files::is_bad_sector(&error) => found.push((key, 0)),
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

fn write_file(place: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    // The place itself is never created.
    fs::metadata(place)?;
    files::create_dir_durable(path.parent().unwrap_or(place))?;
    files::replace(path, bytes).inspect_err(|_| {
        // The part that was written would keep a full disk full.
        let _ = fs::remove_file(files::staged(path));
    })
}

fn delete_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Ok(()) => path.parent().map_or(Ok(()), files::sync_dir),
        Err(error) if files::is_missing(&error) => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use super::*;
    use tidegate_store::sinks::http::testing::server;

    /// Reads an object from a bucket that fails the first three requests with this `status` and `body`.
    fn read_after_failures(status: &'static str, body: &'static str) -> Result<Option<Vec<u8>>> {
        let requests = AtomicU32::new(0);
        let address =
            server(
                move |_| if requests.fetch_add(1, Ordering::Relaxed) < 3 { (status, body) } else { ("200 OK", "1") },
            );
        let secret = tempfile::NamedTempFile::new().unwrap();
        fs::write(secret.path(), "s3cret").unwrap();
        let config = Backup {
            bucket: Some(format!("http://{address}/backup")),
            access_key: Some("key".to_owned()),
            secret_key_file: Some(secret.path().to_owned()),
            ..Backup::default()
        };
        Place::open(&config)?.read("config")
    }

    #[test]
    fn request_to_a_bucket_is_repeated_only_after_temporary_errors() {
        for (status, body) in [
            ("503 Service Unavailable", "<Error><Code>SlowDown</Code></Error>"),
            ("400 Bad Request", "<Error><Code>ExpiredToken</Code></Error>"),
            ("this is no HTTP", ""),
        ] {
            assert_eq!(read_after_failures(status, body).unwrap().unwrap(), b"1", "{status}");
        }
        let error = read_after_failures("403 Forbidden", "<Error><Code>AccessDenied</Code></Error>").unwrap_err();
        assert!(error.to_string().ends_with("check the bucket's URL, region and credentials"), "{error}");
    }
}
