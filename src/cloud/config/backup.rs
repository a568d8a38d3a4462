//! The `[backup]` section.

use std::path::PathBuf;
use std::time::Duration;

use super::FilesSink;
use crate::names::{ACCESS_KEY, REGION};
use crate::urls::BucketUrl;
use tidegate_config::shared::rules::check_readable;
use tidegate_config::syntax::reader::{ConfigReader, KeyPath};
use tidegate_config::syntax::table::{key, section};
use tidegate_config::syntax::units::{DAY, SECOND};
use tidegate_config::syntax::value_types::{FilePath, Optional, Time};

section! {
    /// `[backup]`: where the running server keeps an encrypted copy of its configuration, its fleet, its events
    /// and its history. `tidegate restore` makes a new server from it. See docs/how-to/disasters.md.
    "backup" => Backup {
        /// Directory on another disk or machine. It must exist. Set either this or `bucket`.
        dir: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/mnt/backup/tidegate\"");
        /// URL of an S3 or S3-compatible bucket, made of the server, the bucket name and an optional key prefix.
        bucket: Option<String> = None,
            key(Optional(BucketUrl)).example("\"https://s3.eu-central-1.amazonaws.com/plant-backup/tidegate\"");
        /// File with the password of this server's repository, from `tidegate init` or `tidegate backup key`. A restore
        /// derives it from the passphrase.
        password_file: Option<PathBuf> = None, key(Optional(FilePath))
            .example("\"/etc/tidegate/cloud/backup.password\"");
        /// How often new events are copied. Changes to the fleet are looked for at least every 20 s.
        interval: Duration = 600 * SECOND, key(Time(SECOND, DAY));
        /// AWS region of the bucket. Most S3-compatible servers accept any value.
        region: String = "us-east-1".into(), key(REGION);
        /// Access key ID for the bucket. If not set, the environment variable AWS_ACCESS_KEY_ID is used.
        access_key: Option<String> = None, key(Optional(ACCESS_KEY)).example("\"AKIAIOSFODNN7EXAMPLE\"");
        /// File that contains the secret access key. If not set, the environment variable AWS_SECRET_ACCESS_KEY is
        /// used.
        secret_key_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/s3\"");
        /// PEM file with the CA certificates used to verify the S3 server. If not set, the system's CAs are trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
    }
}

impl Backup {
    /// Returns the directory or the bucket, or `None` if there is no backup.
    pub fn place(&self) -> Option<String> {
        self.bucket.clone().or_else(|| Some(self.dir.as_ref()?.display().to_string()))
    }

    /// Returns a sink with the same access to a bucket.
    pub fn bucket_access(&self) -> FilesSink {
        let Self { region, access_key, secret_key_file, ca_file, .. } = self.clone();
        FilesSink { region, access_key, secret_key_file, ca_file, ..FilesSink::default() }
    }
}

pub(super) fn check(backup: &Backup, reader: &mut ConfigReader<'_>) {
    if backup.dir.is_some() && backup.bucket.is_some() {
        reader.error(KeyPath::of::<Backup>("bucket"), "is set together with backup.dir; remove one of them");
    }
    if backup.place().is_some() && backup.password_file.is_none() {
        let text = "is not set, so nothing can be encrypted; run \"tidegate backup key\"";
        reader.error(KeyPath::of::<Backup>("password_file"), text);
    }
    check_readable(KeyPath::of::<Backup>("secret_key_file"), backup.secret_key_file.as_deref(), reader);
    check_readable(KeyPath::of::<Backup>("ca_file"), backup.ca_file.as_deref(), reader);
}
