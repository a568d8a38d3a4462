//! Lists and deletes the versions of objects. A bucket with versions only hides an object that is deleted.

use rusty_s3::S3Action as _;
use ureq::http::StatusCode;

use super::{BucketError, PAGES_MAX, S3Client, SIGNATURE_VALIDITY, text_of};
use tidegate_common::event::Timestamp;

/// One entry of a listing (S3 API, ListObjectVersions).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectVersion {
    pub key: String,
    pub id: String,
    /// By the bucket's clock.
    pub written_ms: i64,
    pub is_latest: bool,
    /// A delete marker has no content, and hides the earlier versions.
    pub is_marker: bool,
}

impl S3Client {
    /// Returns the versions of all objects, or none if the server does not know versions.
    pub fn list_versions(&self) -> Result<Vec<ObjectVersion>, BucketError> {
        const NAME: &str = "the list of versions";
        let mut found = Vec::new();
        let mut query = vec![("versions", String::new()), ("prefix", self.prefix.clone())];
        let first_query = query.clone();
        for _ in 0..PAGES_MAX {
            let sent = self.request_page(&query);
            if sent.as_ref().is_ok_and(|answer| answer.status() == StatusCode::NOT_IMPLEMENTED) {
                return Ok(Vec::new());
            }
            // A server that ignores the parameter sends a plain listing, which has neither of these elements.
            let page = self.read_page(NAME, sent)?;
            for tag in ["<Version>", "<DeleteMarker>"] {
                for element in page.split(tag).skip(1) {
                    let version = self.parse_version(element, tag == "<DeleteMarker>");
                    found.push(version.ok_or_else(|| self.invalid_listing(NAME))?);
                }
            }
            if page.contains("</ListBucket") || text_of(&page, "IsTruncated").as_deref() != Some("true") {
                return Ok(found);
            }
            query.clone_from(&first_query);
            query.push(("key-marker", text_of(&page, "NextKeyMarker").ok_or_else(|| self.invalid_listing(NAME))?));
            query.extend(text_of(&page, "NextVersionIdMarker").map(|id| ("version-id-marker", id)));
        }
        Err(self.invalid_listing(NAME))
    }

    /// Returns whether the bucket has versions, going by one object. This needs only the right to read that object.
    pub fn has_versions(&self, key: &str) -> Result<bool, BucketError> {
        Ok(self.head(key)?.is_some_and(|answer| answer.headers().contains_key("x-amz-version-id")))
    }

    pub fn delete_version(&self, version: &ObjectVersion) -> Result<(), BucketError> {
        let name = format!("{}{}", self.prefix, version.key);
        let mut action = self.bucket.delete_object(Some(&self.key), &name);
        action.query_mut().insert("versionId", &version.id);
        self.check_found(&version.key, self.agent.delete(action.sign(SIGNATURE_VALIDITY).as_str()).call()).map(drop)
    }

    fn parse_version(&self, element: &str, is_marker: bool) -> Option<ObjectVersion> {
        Some(ObjectVersion {
            key: text_of(element, "Key")?.strip_prefix(&self.prefix)?.to_owned(),
            id: text_of(element, "VersionId")?,
            written_ms: Timestamp::parse(&text_of(element, "LastModified")?).ok()?.unix_ms(),
            is_latest: text_of(element, "IsLatest")? == "true",
            is_marker,
        })
    }
}
