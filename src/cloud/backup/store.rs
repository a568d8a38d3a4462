//! Reads and writes the objects of a backup in a directory or a bucket. Every method blocks.

use std::path::PathBuf;

use super::BackupError;
use tidegate_cloud_config::Backup;
use tidegate_common::sys::files;
use tidegate_store::sinks::s3::S3Client;
use tidegate_store::stored::FileError;

const LATEST: &str = "latest";
const OBJECTS: &str = "objects";
const OBJECT_BYTES_MAX: u64 = 1 << 30;

pub struct Store {
    /// For messages.
    pub place: String,
    medium: Medium,
}

enum Medium {
    Dir(PathBuf),
    Bucket(Box<S3Client>),
}

impl Store {
    /// Reads a bucket's credentials. It creates no directory, because a missing one is a disk that is not mounted.
    pub fn open(config: &Backup) -> Result<Self, BackupError> {
        let medium = match &config.bucket {
            Some(url) => Medium::Bucket(Box::new(S3Client::new(url, &config.bucket_access())?)),
            None => {
                let dir = config.dir.clone().unwrap_or_default();
                std::fs::read_dir(&dir).map_err(FileError::at(&dir))?;
                Medium::Dir(dir)
            }
        };
        Ok(Self { place: config.place().unwrap_or_default(), medium })
    }

    /// Returns the name of the newest snapshot, or `None` if the place is empty.
    pub fn latest(&self) -> Result<Option<String>, BackupError> {
        Ok(self.read(LATEST)?.map(|name| String::from_utf8_lossy(&name).trim().to_owned()))
    }

    pub fn set_latest(&self, name: &str) -> Result<(), BackupError> {
        self.write(LATEST, format!("{name}\n").as_bytes())
    }

    pub fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupError> {
        self.read(&key_of(name)?)
    }

    pub fn has(&self, name: &str) -> Result<bool, BackupError> {
        let key = key_of(name)?;
        match &self.medium {
            Medium::Dir(dir) => Ok(dir.join(&key).try_exists().map_err(FileError::at(&dir.join(&key)))?),
            Medium::Bucket(client) => Ok(client.exists(&key)?),
        }
    }

    /// Returns once the object is durable.
    pub fn put(&self, name: &str, object: &[u8]) -> Result<(), BackupError> {
        if let Medium::Dir(dir) = &self.medium
            && !dir.join(OBJECTS).is_dir()
        {
            files::create_dir_durable(&dir.join(OBJECTS)).map_err(FileError::at(dir))?;
        }
        self.write(&key_of(name)?, object)
    }

    pub fn delete(&self, name: &str) -> Result<(), BackupError> {
        let key = key_of(name)?;
        match &self.medium {
            Medium::Dir(dir) => Ok(files::remove_if_exists(&dir.join(&key)).map_err(FileError::at(&dir.join(&key)))?),
            Medium::Bucket(client) => Ok(client.delete(&key)?),
        }
    }

    fn read(&self, key: &str) -> Result<Option<Vec<u8>>, BackupError> {
        match &self.medium {
            Medium::Dir(dir) => match files::read_regular(&dir.join(key), OBJECT_BYTES_MAX) {
                Err(error) if files::is_missing(&error) => Ok(None),
                read => Ok(Some(read.map_err(FileError::at(&dir.join(key)))?)),
            },
            Medium::Bucket(client) => Ok(client.get(key)?),
        }
    }

    fn write(&self, key: &str, bytes: &[u8]) -> Result<(), BackupError> {
        match &self.medium {
            Medium::Dir(dir) => Ok(files::replace(&dir.join(key), bytes).map_err(FileError::at(&dir.join(key)))?),
            Medium::Bucket(client) => Ok(client.put_bytes(key, bytes)?),
        }
    }
}

fn key_of(name: &str) -> Result<String, BackupError> {
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
        return Err(BackupError::UnsafeName { name: name.chars().take(64).collect() });
    }
    Ok(format!("{OBJECTS}/{name}"))
}
