//! Carries out operator requests for models: publishes an upload, and resolves the version to assign.

use std::fmt::Display;

use bytes::Buf;
use futures_util::Stream;
use tokio::sync::OwnedSemaphorePermit;

use super::publish::PublishResult;
use super::upload::{UploadError, UploadReader};
use super::{Models, PublishError};
use crate::fleet::rollouts::operator_requests::RequestError;
use tidegate_fleet::artifact::{Mode, ModelAssignment};
use tidegate_fleet::manifest::ModelName;
use tidegate_fleet::release;

impl Models {
    /// Resolves a requested model version. It must be fully published, and its signing key must not be revoked.
    pub(crate) fn resolve_version(
        &self,
        name: &str,
        version: Option<u64>,
        mode: Mode,
    ) -> Result<ModelAssignment, RequestError> {
        let trust = self.0.control.trust();
        if name == release::FILES || name == release::NAME && mode != Mode::Active {
            return Err(RequestError::Invalid(format!("{name} holds releases; use \"tidegate release rollout\"")));
        }
        let shared = self.lock();
        let none = || {
            RequestError::NotFound(format!(
                "there is no model {name:?}; \"tidegate model list\" shows the available ones"
            ))
        };
        let name = ModelName::parse(name).ok_or_else(none)?;
        let mut versions = shared.catalog.versions(&name).ok_or_else(none)?;
        let found = match version {
            Some(version) => shared.catalog.get(&name, version).ok_or_else(|| {
                RequestError::NotFound(format!(
                    "version {version} of model {name} was never published or is no longer in the catalog"
                ))
            })?,
            // Any version will do for turning a model off.
            None if mode == Mode::Off => versions.next().ok_or_else(none)?,
            None => return Err(RequestError::Invalid("a model version is required unless the mode is off".to_owned())),
        };
        if found.is_revoked(&trust) && mode != Mode::Off {
            let (version, signer) = (found.manifest.version, &found.signer);
            let text = format!(
                "version {version} is signed by the revoked key {signer}, so gateways reject it; sign its file with \
                 a higher version and publish that (no data is transferred twice)"
            );
            return Err(RequestError::Invalid(text));
        }
        let (version, digest) = (found.manifest.version, found.digest);
        Ok(ModelAssignment { name: name.clone(), version, digest, mode })
    }

    /// Returns the permit for one upload, or the limit of concurrent uploads if it is reached.
    pub(crate) fn upload_permit(&self) -> Result<OwnedSemaphorePermit, u32> {
        self.0.upload_permits.clone().try_acquire_owned().map_err(|_| super::UPLOADS_MAX)
    }

    /// Receives a version of the model `name` from `body` and publishes it.
    pub(crate) async fn publish_upload<B: Buf, E: Display>(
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
            self.0.metrics.refused(code);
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
        let (signed, existing) = self.check_manifest(&manifest)?;
        let manifest = signed.manifest();
        if manifest.name.as_str() != name {
            return Err(PublishError::OtherName { manifest: manifest.name.clone(), requested: name.to_owned() }.into());
        }
        if let Some(stored) = existing {
            incoming.drain().await;
            return Ok(stored);
        }
        let file = incoming.file(manifest.size, &self.0.data_dir).await?;
        Ok(self.publish(signed, file, by).await?)
    }
}
