//! Serves the API routes for models.
//!
//! An upload succeeds once gateways can fetch the version. 202 means stored but not yet read back, and 409 a conflict
//! with a published version. 413 and 422 are permanent failures. After 503, uploading again resumes the publication.
//! Once created, a model rollout is managed under `/v1/rollouts`.

use bytes::Buf;
use futures_util::Stream;
use warp::http::StatusCode;
use warp::reply::Response;

use super::body::parse_json;
use super::response::{ApiError, json, json_with_summary};
use super::{AuthorizedRequest, no_handler};
use tidegate_api::models::{AssignRequest, AssignResult, ModelRolloutRequest};
use tidegate_api::rollouts::CreatedRollout;
use tidegate_api::routes::Operation;
use tidegate_common::observe::limit::Limit;
use tidegate_control::Control;
use tidegate_control::models::{CatalogRejection, PublishError, UploadError};
use tidegate_fleet::manifest::ModelName;

/// Maximum number of gateway names listed in the API response after a model is assigned to gateways.
const GATEWAYS_SHOWN: usize = 100;

pub async fn handle(control: &Control, request: &AuthorizedRequest<'_>, body: &[u8]) -> Result<Response, ApiError> {
    control.models.catalog.require_read().map_err(|e| problem(&e))?;
    match (request.operation, request.path_values) {
        (Operation::ListItemsInUse, []) => Ok(json(StatusCode::OK, &control.model_views.in_use().await?)),
        (Operation::ListModels, []) => {
            Ok(json(StatusCode::OK, &control.model_views.list(request.query.get("after"), request.query.limit()?)))
        }
        (Operation::GetModel, [name]) => {
            let view = ModelName::parse(name).and_then(|name| control.model_views.details(&name));
            Ok(json(StatusCode::OK, &view.ok_or_else(|| ApiError::not_found(format!("there is no model {name:?}")))?))
        }
        (Operation::AssignModel, [name]) => assign(control, name, &parse_json(body)?, request.by).await,
        (Operation::CreateModelRollout, [name]) => roll_out(control, name, parse_json(body)?, request.by).await,
        _ => Err(no_handler(request)),
    }
}

async fn assign(control: &Control, name: &str, request: &AssignRequest, by: &str) -> Result<Response, ApiError> {
    let model = control.models.assignments.resolve_version(name, request.version, request.mode)?;
    let version = model.version;
    let mode = model.mode;
    let given = control.models.assignments.assign(model, request, by).await?;
    let answer = AssignResult {
        name: name.to_owned(),
        version,
        mode,
        gateways: given.gateways.len(),
        named: given.gateways.iter().take(GATEWAYS_SHOWN).map(ToString::to_string).collect(),
        warnings: given.warnings,
    };
    Ok(json_with_summary(StatusCode::OK, &answer, format!("version {version}, {}", mode.text())))
}

async fn roll_out(control: &Control, name: &str, request: ModelRolloutRequest, by: &str) -> Result<Response, ApiError> {
    let model = control.models.assignments.resolve_version(name, request.version, request.mode)?;
    let version = model.version;
    let mode = model.mode.text();
    let request = request.into_request(model);
    let (is_new, warnings) = control.rollouts.create(&request, by).await?;
    let answer = CreatedRollout { rollout: control.views.rollout(&request.id, usize::MAX), warnings };
    let about = format!("rollout {}: version {version}, {mode}", request.id);
    Ok(json_with_summary(if is_new { StatusCode::CREATED } else { StatusCode::OK }, &answer, about))
}

/// Receives an uploaded model version and publishes it.
pub async fn accept_upload<B: Buf>(
    control: &Control,
    request: &AuthorizedRequest<'_>,
    body: impl Stream<Item = Result<B, warp::Error>>,
) -> Result<Response, ApiError> {
    let [name] = request.path_values else { return Err(no_handler(request)) };
    let permit = control.models.uploads.permit();
    let _permit = permit.map_err(|e| ApiError::unavailable(e.to_string()).for_limit(Limit::ModelUploads))?;
    let stored = control.models.uploads.publish(name, request.by, body).await.map_err(|error| match error {
        UploadError::Publish(e) => problem(&e),
        UploadError::Slow => {
            ApiError::new(StatusCode::REQUEST_TIMEOUT, error.to_string()).for_limit(Limit::ApiBodyTime)
        }
        _ => ApiError::bad_request(error.to_string()),
    })?;
    let status = if stored.already_published { StatusCode::OK } else { StatusCode::CREATED };
    let about = format!("version {}", stored.version.manifest.version);
    Ok(json_with_summary(status, &control.model_views.version(&stored.version), about))
}

fn problem(error: &PublishError) -> ApiError {
    let status = match error {
        PublishError::Rejected(CatalogRejection::NotHigher { .. })
        | PublishError::SignedBefore { .. }
        | PublishError::CannotResume { .. } => StatusCode::CONFLICT,
        PublishError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        PublishError::NotReadBack => StatusCode::ACCEPTED,
        _ if error.is_transient() => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::UNPROCESSABLE_ENTITY,
    };
    let problem = ApiError::new(status, format!("{}: {error}", error.code()));
    match error {
        PublishError::TooLarge { .. } => problem.for_limit(Limit::ModelSize),
        PublishError::Rejected(CatalogRejection::TooMany) => problem.for_limit(Limit::Models),
        _ => problem,
    }
}
