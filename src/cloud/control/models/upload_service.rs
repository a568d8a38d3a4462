//! Publishes the models that operators upload through the API.

use std::fmt::Display;
use std::sync::Arc;

use bytes::Buf;
use futures_util::Stream;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::PublishError;
use super::publish::{PublishResult, Publisher};
use super::upload::{UploadError, UploadReader};

/// Concurrent model uploads. Each takes disk space for a whole model, and further ones are told to retry.
const UPLOADS_MAX: usize = 4;

pub struct ModelUploads {
    publisher: Arc<Publisher>,
    permits: Semaphore,
}

#[derive(Debug, thiserror::Error)]
#[error("the limit of {UPLOADS_MAX} concurrent model uploads is reached; try again later")]
pub struct TooManyUploadsError;

impl ModelUploads {
    pub(super) fn new(publisher: Arc<Publisher>) -> Self {
        Self { permits: Semaphore::new(UPLOADS_MAX), publisher }
    }

    /// Returns the permit for one upload.
    pub fn permit(&self) -> Result<SemaphorePermit<'_>, TooManyUploadsError> {
        self.permits.try_acquire().map_err(|_| TooManyUploadsError)
    }

    /// Receives a version of the model `name` from `body` and publishes it.
    pub async fn publish<B: Buf, E: Display>(
        &self,
        name: &str,
        by: &str,
        body: impl Stream<Item = Result<B, E>>,
    ) -> Result<PublishResult, UploadError> {
        let mut incoming = UploadReader::new(body);
        let published = self.publish_from(name, by, &mut incoming).await;
        if let Err(error) = &published {
            incoming.drain().await;
            let code = match error {
                UploadError::Publish(e) => e.code(),
                _ => "broken-off",
            };
            self.publisher.metrics.refused(code);
            tracing::warn!(model = name, by, code, reason = %error, "an uploaded model was not published");
        }
        published
    }

    async fn publish_from<S, B, E>(
        &self,
        name: &str,
        by: &str,
        incoming: &mut UploadReader<S>,
    ) -> Result<PublishResult, UploadError>
    where
        S: Stream<Item = Result<B, E>>,
        E: Display,
        B: Buf,
    {
        let manifest = incoming.manifest().await?;
        let (signed, existing) = self.publisher.check_manifest(&manifest)?;
        let manifest = signed.manifest();
        if manifest.name.as_str() != name {
            return Err(PublishError::OtherName { manifest: manifest.name.clone(), requested: name.to_owned() }.into());
        }
        if let Some(stored) = existing {
            incoming.drain().await;
            return Ok(stored);
        }
        let file = incoming.file(manifest.size, &self.publisher.data_dir).await?;
        Ok(self.publisher.publish(signed, file, by).await?)
    }
}
