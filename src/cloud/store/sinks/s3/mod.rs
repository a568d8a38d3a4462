//! A blocking client for one prefix of an S3-compatible bucket.

mod credentials;
mod versions;

use std::io::Read as _;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use rusty_s3::{Bucket, Credentials, S3Action as _, UrlStyle};
use ureq::http::header::ETAG;
use ureq::http::{Response, StatusCode};
use ureq::{Agent, AsSendBody, Body};

pub use self::versions::ObjectVersion;
use super::bucket::BucketError;
use super::http;
use tidegate_cloud_config::FilesSink;

/// Base timeout of an upload. The transfer time at [`SLOWEST_BYTES_PER_SECOND`] is added to it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const SLOWEST_BYTES_PER_SECOND: u64 = 64 << 10;

/// Validity of a presigned URL. It only has to last until the server has read the request headers.
const SIGNATURE_VALIDITY: Duration = Duration::from_secs(15 * 60);

/// Header that makes the server verify the uploaded content (S3 API, PutObject).
const CHECKSUM: &str = "x-amz-checksum-sha256";

/// Maximum number of bytes read from the body of an error response.
const ERROR_BODY_BYTES_MAX: u64 = 64 << 10;

/// Maximum size of an object that is read, in bytes.
const OBJECT_BYTES_MAX: u64 = 1 << 30;

/// Limits of a listing. A page has up to 1,000 keys.
const PAGES_MAX: usize = 20_000;
const PAGE_BYTES_MAX: u64 = 16 << 20;

/// The errors after which the same request can succeed (S3 API, Error responses). 503 is also "SlowDown".
const TEMPORARY_STATUSES: [u16; 6] = [408, 429, 500, 502, 503, 504];
const TEMPORARY_CODES: [&str; 4] = ["RequestTimeout", "OperationAborted", "ExpiredToken", "TokenRefreshRequired"];

/// All keys are relative to the prefix of the URL.
pub struct S3Client {
    agent: Agent,
    bucket: Bucket,
    /// Empty, or ending in `/`.
    prefix: String,
    key: Credentials,
    url: String,
}

impl S3Client {
    /// Reads the credentials. A new client makes renewed ones take effect.
    pub fn new(url: &str, config: &FilesSink) -> Result<Self, BucketError> {
        let refused =
            |reason: String| BucketError::Request { bucket: url.to_owned(), name: "any file".to_owned(), reason };
        // The URL was validated by `config::urls`.
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let (host, path) = rest.split_once('/').unwrap_or_default();
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let server = format!("{scheme}://{host}").parse().map_err(|e| refused(format!("{e}")))?;
        let bucket = Bucket::new(server, UrlStyle::Path, bucket.to_owned(), config.region.clone());
        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        let agent = http::agent(config.ca_file.as_deref(), RESPONSE_TIMEOUT)?;
        let bucket = bucket.map_err(|e| refused(e.to_string()))?;
        let key = credentials::load(config, |name| std::env::var(name).ok())?;
        Ok(Self { agent, bucket, prefix, key, url: url.to_owned() })
    }

    /// Uploads a `body` with this SHA-256 `hash` and length.
    pub fn put<B: AsSendBody>(
        &self,
        key: &str,
        hash: &[u8],
        bytes: u64,
        body: impl Fn() -> Result<B, BucketError>,
    ) -> Result<(), BucketError> {
        let name = format!("{}{key}", self.prefix);
        let sum = STANDARD.encode(hash);
        let send = |sum: Option<&str>| {
            let mut action = self.bucket.put_object(Some(&self.key), &name);
            if let Some(sum) = sum {
                action.headers_mut().insert(CHECKSUM, sum);
            }
            let mut request = self.agent.put(action.sign(SIGNATURE_VALIDITY).as_str());
            if let Some(sum) = sum {
                request = request.header(CHECKSUM, sum);
            }
            let time = RESPONSE_TIMEOUT + Duration::from_secs(bytes / SLOWEST_BYTES_PER_SECOND);
            request.config().timeout_global(Some(time)).build().send(body()?).map_err(|e| self.unavailable(key, e))
        };
        let mut answer = send(Some(&sum))?;
        if answer.status() == StatusCode::NOT_IMPLEMENTED {
            // Some servers reject headers that they do not support.
            answer = send(None)?;
        }
        // S3 returns an ETag for every stored object (S3 API, PutObject). A web console returns 200 for any request.
        if self.check(key, Ok(answer))?.headers().contains_key(ETAG) {
            Ok(())
        } else {
            Err(self.error(key, "the response is not from S3 (is this the URL of the server's web console?)"))
        }
    }

    /// Like [`Self::put`], for bytes in memory.
    pub fn put_bytes(&self, key: &str, bytes: &[u8]) -> Result<(), BucketError> {
        self.put(key, digest(&SHA256, bytes).as_ref(), bytes.len() as u64, || Ok(bytes))
    }

    pub fn get(&self, key: &str) -> Result<Option<Vec<u8>>, BucketError> {
        let url = self.bucket.get_object(Some(&self.key), &format!("{}{key}", self.prefix)).sign(SIGNATURE_VALIDITY);
        let Some(answer) = self.check_found(key, self.agent.get(url.as_str()).call())? else { return Ok(None) };
        let body = answer.into_body().into_with_config().limit(OBJECT_BYTES_MAX).read_to_vec();
        body.map(Some).map_err(|e| self.unavailable(key, e))
    }

    pub fn exists(&self, key: &str) -> Result<bool, BucketError> {
        Ok(self.head(key)?.is_some())
    }

    pub fn delete(&self, key: &str) -> Result<(), BucketError> {
        let url = self.bucket.delete_object(Some(&self.key), &format!("{}{key}", self.prefix)).sign(SIGNATURE_VALIDITY);
        self.check_found(key, self.agent.delete(url.as_str()).call()).map(drop)
    }

    /// Returns the key and the size of each object whose key starts with `start`.
    pub fn list(&self, start: &str) -> Result<Vec<(String, u64)>, BucketError> {
        self.list_pages(start, None, "Contents", |object| {
            let key = text_of(object, "Key")?.strip_prefix(&self.prefix)?.to_owned();
            Some((key, text_of(object, "Size")?.parse().ok()?))
        })
    }

    /// Returns the names of the folders at the top.
    pub fn list_folders(&self) -> Result<Vec<String>, BucketError> {
        self.list_pages("", Some("/"), "CommonPrefixes", |folder| {
            Some(text_of(folder, "Prefix")?.strip_prefix(&self.prefix)?.trim_end_matches('/').to_owned())
        })
    }

    /// Parses each element named `tag` of a listing (S3 API, ListObjectsV2). It never returns only a part.
    fn list_pages<T>(
        &self,
        start: &str,
        delimiter: Option<&str>,
        tag: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Vec<T>, BucketError> {
        let name = format!("{start}*");
        let invalid = || self.invalid_listing(&name);
        let mut found = Vec::new();
        let mut token: Option<String> = None;
        for _ in 0..PAGES_MAX {
            let mut query = vec![("list-type", "2".to_owned()), ("prefix", format!("{}{start}", self.prefix))];
            query.extend(delimiter.map(|delimiter| ("delimiter", delimiter.to_owned())));
            query.extend(token.take().map(|token| ("continuation-token", token)));
            let page = self.read_page(&name, self.request_page(&query))?;
            for element in page.split(&format!("<{tag}>")).skip(1) {
                found.push(parse(element).ok_or_else(invalid)?);
            }
            if text_of(&page, "IsTruncated").as_deref() != Some("true") {
                return Ok(found);
            }
            token = Some(text_of(&page, "NextContinuationToken").ok_or_else(invalid)?);
        }
        Err(invalid())
    }

    /// A listing is a GET of the bucket itself. rusty-s3's own action would add an XML library.
    fn request_page(&self, query: &[(&str, String)]) -> Sent {
        let mut action = self.bucket.get_object(Some(&self.key), "");
        for (name, value) in query {
            action.query_mut().insert(*name, value);
        }
        self.agent.get(action.sign(SIGNATURE_VALIDITY).as_str()).call()
    }

    fn read_page(&self, name: &str, sent: Sent) -> Result<String, BucketError> {
        let page = self.check(name, sent)?.into_body().into_with_config().limit(PAGE_BYTES_MAX).read_to_string();
        let page = page.map_err(|e| self.unavailable(name, e))?;
        let is_whole = page.contains("</ListBucket") || page.contains("</ListVersions");
        if is_whole { Ok(page) } else { Err(self.invalid_listing(name)) }
    }

    fn invalid_listing(&self, name: &str) -> BucketError {
        self.error(name, "the response is no complete list of S3")
    }

    fn head(&self, key: &str) -> Result<Option<Response<Body>>, BucketError> {
        let url = self.bucket.head_object(Some(&self.key), &format!("{}{key}", self.prefix)).sign(SIGNATURE_VALIDITY);
        self.check_found(key, self.agent.head(url.as_str()).call())
    }

    fn check_found(&self, key: &str, sent: Sent) -> Result<Option<Response<Body>>, BucketError> {
        let is_missing = sent.as_ref().is_ok_and(|answer| answer.status() == StatusCode::NOT_FOUND);
        (!is_missing).then(|| self.check(key, sent)).transpose()
    }

    fn check(&self, key: &str, sent: Sent) -> Result<Response<Body>, BucketError> {
        let mut answer = sent.map_err(|e| self.unavailable(key, e))?;
        if answer.status().is_success() {
            return Ok(answer);
        }
        let mut text = String::new();
        let _ = answer.body_mut().as_reader().take(ERROR_BODY_BYTES_MAX).read_to_string(&mut text);
        let reason = format!("{} ({})", parse_s3_error(&text), answer.status());
        let code = text_of(&text, "Code").unwrap_or_default();
        // S3 itself has no quota. The codes of Ceph and MinIO end alike.
        if code.ends_with("QuotaExceeded") || answer.status() == StatusCode::INSUFFICIENT_STORAGE {
            return Err(BucketError::Full { bucket: self.url.clone(), reason });
        }
        if TEMPORARY_STATUSES.contains(&answer.status().as_u16()) || TEMPORARY_CODES.contains(&code.as_str()) {
            return Err(self.unavailable(key, reason));
        }
        Err(self.error(key, reason))
    }

    fn unavailable(&self, key: &str, reason: impl ToString) -> BucketError {
        BucketError::Unavailable { bucket: self.url.clone(), name: key.to_owned(), reason: reason.to_string() }
    }

    fn error(&self, key: &str, reason: impl ToString) -> BucketError {
        BucketError::Request { bucket: self.url.clone(), name: key.to_owned(), reason: reason.to_string() }
    }
}

type Sent = Result<Response<Body>, ureq::Error>;

/// Extracts the code and the message from an S3 XML error response.
fn parse_s3_error(text: &str) -> String {
    let parts: Vec<String> = [text_of(text, "Code"), text_of(text, "Message")].into_iter().flatten().collect();
    if parts.is_empty() { "request rejected".to_owned() } else { parts.join(": ") }
}

/// Returns the text of the first element named `tag`.
fn text_of(xml: &str, tag: &str) -> Option<String> {
    const ENTITIES: [(&str, &str); 7] = [
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&amp;", "&"),
    ];
    let escaped = xml.split_once(&format!("<{tag}>"))?.1.split_once('<')?.0;
    Some(ENTITIES.iter().fold(escaped.to_owned(), |text, (entity, character)| text.replace(entity, character)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s3_error_response_is_parsed_into_code_and_message() {
        let xml = "<?xml version=\"1.0\"?><Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>";
        assert_eq!(parse_s3_error(xml), "AccessDenied: Access Denied");
        assert_eq!(parse_s3_error("<html>"), "request rejected");
    }
}
