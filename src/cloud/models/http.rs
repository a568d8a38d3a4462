//! Serves the API routes for models.
//!
//! An upload succeeds once gateways can fetch the version. 202 means stored but not yet read back, and 409 a conflict
//! with a published version. 413 and 422 are permanent failures. After 503, uploading again resumes the publication.
//! Once created, a model rollout is managed under `/v1/rollouts`.

use bytes::Buf;
use futures_util::Stream;
use warp::http::StatusCode;
use warp::reply::Response;

use super::catalog::CatalogRejection;
use super::publish::PublishResult;
use super::upload::{UploadError, UploadReader};
use super::{Models, PublishError};
use crate::api::response::{Problem, json, json_with_summary};
use crate::api::{AuthorizedRequest, no_handler};
use crate::control::http::read;
use crate::control::models::{AssignRequest, ModelRolloutRequest};
use crate::control::operator_requests::RequestError;
use tidegate_common::observe::limit::Limit;
use tidegate_fleet::artifact::{KeyId, Mode, ModelAssignment};
use tidegate_fleet::manifest::ModelName;

/// Maximum number of gateway names listed in the API response after a model is assigned to gateways.
const NODES_SHOWN: usize = 100;

impl Models {
    pub(crate) async fn handle(&self, request: &AuthorizedRequest<'_>, body: &[u8]) -> Result<Response, Problem> {
        self.require_read().map_err(|e| problem(&e))?;
        match (request.method, request.path) {
            ("GET", ["models"]) => {
                Ok(json(StatusCode::OK, &self.list(request.query.get("after"), request.query.limit()?)))
            }
            ("GET", ["models", name]) => {
                let view = ModelName::parse(name).and_then(|name| self.details(&name));
                Ok(json(
                    StatusCode::OK,
                    &view.ok_or_else(|| Problem::not_found(format!("there is no model {name:?}")))?,
                ))
            }
            ("POST", ["models", name, "assign"]) => self.assign(name, &read(body)?, request.by).await,
            ("POST", ["models", name, "rollouts"]) => self.roll_out(name, read(body)?, request.by).await,
            _ => Err(no_handler(request)),
        }
    }

    async fn assign(&self, name: &str, order: &AssignRequest, by: &str) -> Result<Response, Problem> {
        let model = self.resolve_version(name, order.version, order.mode)?;
        let (version, mode) = (model.version, model.mode.text());
        let given = self.0.control.assign_model(model, order, by).await?;
        let nodes: Vec<&str> = given.nodes.iter().take(NODES_SHOWN).map(|node| node.as_str()).collect();
        let answer = serde_json::json!({
            "name": name,
            "version": version,
            "mode": mode,
            "nodes": given.nodes.len(),
            "named": nodes,
            "warnings": given.warnings,
        });
        Ok(json_with_summary(StatusCode::OK, &answer, format!("version {version}, {mode}")))
    }

    async fn roll_out(&self, name: &str, order: ModelRolloutRequest, by: &str) -> Result<Response, Problem> {
        let model = self.resolve_version(name, order.version, order.mode)?;
        let (version, mode, control) = (model.version, model.mode.text(), &self.0.control);
        let order = order.into_request(model);
        let (is_new, warnings) = control.create(&order, by).await?;
        let answer = serde_json::json!({ "rollout": control.rollout(&order.id, usize::MAX), "warnings": warnings });
        let about = format!("rollout {}: version {version}, {mode}", order.id);
        Ok(json_with_summary(if is_new { StatusCode::CREATED } else { StatusCode::OK }, &answer, about))
    }

    /// Resolves a requested model version. It must be fully published, and its signing key must not be revoked.
    fn resolve_version(&self, name: &str, version: Option<u64>, mode: Mode) -> Result<ModelAssignment, RequestError> {
        let trust = self
            .0
            .control
            .trust()
            .map_err(|why| RequestError::Unavailable(format!("the model catalog is unavailable: {why}")))?;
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
        let is_revoked = KeyId::parse(&found.signer).is_ok_and(|id| trust.is_revoked(id));
        if is_revoked && mode != Mode::Off {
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

    /// Receives an uploaded model version and publishes it.
    pub(crate) async fn accept_upload<B: Buf>(
        &self,
        request: &AuthorizedRequest<'_>,
        body: impl Stream<Item = Result<B, warp::Error>>,
    ) -> Result<Response, Problem> {
        let (["models", name, "versions"], by) = (request.path, request.by) else { return Err(no_handler(request)) };
        let full = |_| {
            let max = self.0.config.uploads_max;
            let text =
                format!("the limit of {max} concurrent model uploads is reached (models.uploads_max); try again later");
            Problem::unavailable(text).for_limit(Limit::ModelUploads)
        };
        let _permit = self.0.upload_permits.clone().try_acquire_owned().map_err(full)?;
        let mut incoming = UploadReader::new(body);
        match self.publish_from(name, by, &mut incoming).await {
            Ok(stored) => {
                let status = if stored.already_published { StatusCode::OK } else { StatusCode::CREATED };
                Ok(json_with_summary(
                    status,
                    &self.publish_response(&stored),
                    format!("version {}", stored.version.manifest.version),
                ))
            }
            Err(error) => {
                incoming.drain().await;
                let code = match &error {
                    UploadError::Publish(e) => e.code(),
                    _ => "broken-off",
                };
                self.0.metrics.refused(code);
                tracing::warn!(model = name, by, code, reason = %error, "an uploaded model was not published");
                Err(match error {
                    UploadError::Publish(e) => problem(&e),
                    UploadError::Slow => {
                        Problem::new(StatusCode::REQUEST_TIMEOUT, error.to_string()).for_limit(Limit::ApiBodyTime)
                    }
                    _ => Problem::bad_request(error.to_string()),
                })
            }
        }
    }

    async fn publish_from<S, B>(
        &self,
        name: &str,
        by: &str,
        incoming: &mut UploadReader<S>,
    ) -> Result<PublishResult, UploadError>
    where
        S: Stream<Item = Result<B, warp::Error>>,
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
        let file = incoming.file(manifest.size, &self.0.config.dir).await?;
        Ok(self.publish(signed, file, by).await?)
    }
}

fn problem(error: &PublishError) -> Problem {
    let status = match error {
        PublishError::Rejected(CatalogRejection::NotHigher { .. })
        | PublishError::SignedBefore { .. }
        | PublishError::CannotResume { .. } => StatusCode::CONFLICT,
        PublishError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        PublishError::NotReadBack => StatusCode::ACCEPTED,
        _ if error.is_transient() => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::UNPROCESSABLE_ENTITY,
    };
    let problem = Problem::new(status, format!("{}: {error}", error.code()));
    match error {
        PublishError::TooLarge { .. } => problem.for_limit(Limit::ModelSize),
        PublishError::Rejected(CatalogRejection::TooMany) => problem.for_limit(Limit::Models),
        _ => problem,
    }
}
