//! Serves the API routes for models.
//!
//! An upload succeeds once gateways can fetch the version. 202 means stored but not yet read back, and 409 a conflict
//! with a published version. 413 and 422 are permanent failures. After 503, uploading again resumes the publication.
//! Once created, a model rollout is managed under `/v1/rollouts`.

use bytes::Buf;
use futures_util::Stream;
use warp::http::StatusCode;
use warp::reply::Response;

use super::catalogue::Void;
use super::publish::Stored;
use super::upload::{Incoming, UploadError};
use super::{Class, Models, PublishError};
use crate::api::answer::{Problem, done, json};
use crate::api::{Asked, nothing_there};
use crate::control::http::{self as orders, read, unknown};
use crate::control::models::{AssignOrder, RolloutOrder};
use crate::control::orders::OrderError;
use tidegate_fleet::artefact::{KeyId, Mode, ModelAssigned};
use tidegate_fleet::manifest::Name;

/// Maximum number of gateway names listed in the response to an assignment.
const NODES_SHOWN: usize = 100;

impl Models {
    pub(crate) async fn answer(&self, asked: &Asked<'_>, body: &[u8]) -> Result<Response, Problem> {
        self.expect_read().map_err(|e| problem(&e))?;
        match (asked.method, asked.path) {
            ("GET", ["models"]) => Ok(json(StatusCode::OK, &self.list(asked.query.get("after"), asked.query.limit()?))),
            ("GET", ["models", name]) => {
                let view = Name::parse(name).and_then(|name| self.show(&name));
                Ok(json(StatusCode::OK, &view.ok_or_else(|| unknown(format!("there is no model {name:?}")))?))
            }
            ("POST", ["models", name, "assign"]) => self.assign(name, &read(body)?, asked.by).await,
            ("POST", ["models", name, "rollouts"]) => self.roll_out(name, read(body)?, asked.by).await,
            _ => Err(nothing_there(asked)),
        }
    }

    async fn assign(&self, name: &str, order: &AssignOrder, by: &str) -> Result<Response, Problem> {
        let model = self.assigned(name, order.version, order.mode).map_err(orders::problem)?;
        let (version, mode) = (model.version, model.mode.text());
        let given = self.0.control.assign_model(model, order, by).await.map_err(orders::problem)?;
        let nodes: Vec<&str> = given.nodes.iter().take(NODES_SHOWN).map(|node| node.as_str()).collect();
        let answer = serde_json::json!({
            "name": name,
            "version": version,
            "mode": mode,
            "nodes": given.nodes.len(),
            "named": nodes,
            "warnings": given.warnings,
        });
        Ok(done(StatusCode::OK, &answer, format!("version {version}, {mode}")))
    }

    async fn roll_out(&self, name: &str, order: RolloutOrder, by: &str) -> Result<Response, Problem> {
        let model = self.assigned(name, order.version, order.mode).map_err(orders::problem)?;
        let (version, mode, control) = (model.version, model.mode.text(), &self.0.control);
        let order = order.of(model);
        let (is_new, warnings) = control.create(&order, by).await.map_err(orders::problem)?;
        let answer = serde_json::json!({ "rollout": control.rollout(&order.id, usize::MAX), "warnings": warnings });
        let about = format!("rollout {}: version {version}, {mode}", order.id);
        Ok(done(if is_new { StatusCode::CREATED } else { StatusCode::OK }, &answer, about))
    }

    /// Resolves a requested model version. It must be fully published, and its signing key must not be revoked.
    fn assigned(&self, name: &str, version: Option<u64>, mode: Mode) -> Result<ModelAssigned, OrderError> {
        let trust = self.0.control.trust().map_err(|why| OrderError::Unavailable(format!("the model catalog {why}")))?;
        let shared = self.lock();
        let none = || {
            OrderError::Unknown(format!(
                "there is no model {name:?}; \"tidegate model list\" shows the available ones"
            ))
        };
        let name = Name::parse(name).ok_or_else(none)?;
        let mut versions = shared.catalogue.versions(&name).ok_or_else(none)?;
        let found = match version {
            Some(version) => shared.catalogue.get(&name, version).ok_or_else(|| {
                OrderError::Unknown(format!("version {version} of model {name} was never published or is no longer in the catalog"))
            })?,
            // Any version will do for turning a model off.
            None if mode == Mode::Off => versions.next().ok_or_else(none)?,
            None => return Err(OrderError::Refused("a model version is required unless the mode is off".to_owned())),
        };
        let is_revoked = KeyId::parse(&found.signer).is_ok_and(|id| trust.is_revoked(id));
        if is_revoked && mode != Mode::Off {
            let (version, signer) = (found.manifest.version, &found.signer);
            let text = format!(
                "version {version} is signed by the revoked key {signer}, so gateways reject it; sign its file with \
                 a higher version and publish that (no data is transferred twice)"
            );
            return Err(OrderError::Refused(text));
        }
        let (version, digest) = (found.manifest.version, found.digest);
        Ok(ModelAssigned { name: name.clone(), version, digest, mode })
    }

    /// Receives an uploaded model version and publishes it.
    pub(crate) async fn take_in<B: Buf>(
        &self,
        asked: &Asked<'_>,
        body: impl Stream<Item = Result<B, warp::Error>>,
    ) -> Result<Response, Problem> {
        let (["models", name, "versions"], by) = (asked.path, asked.by) else { return Err(nothing_there(asked)) };
        let full = |_| {
            let max = self.0.config.uploads_max;
            let text =
                format!("the limit of {max} concurrent model uploads is reached (models.uploads_max); try again later");
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, text)
        };
        let _place = self.0.places.clone().try_acquire_owned().map_err(full)?;
        let mut incoming = Incoming::new(body);
        match self.publish_from(name, by, &mut incoming).await {
            Ok(stored) => {
                let status = if stored.was_there { StatusCode::OK } else { StatusCode::CREATED };
                Ok(done(status, &self.stored(&stored), format!("version {}", stored.version.manifest.version)))
            }
            Err(error) => {
                incoming.drain().await;
                let code = match &error {
                    UploadError::Publish(e) => e.code(),
                    _ => "broken-off",
                };
                self.0.meters.refused(code);
                tracing::warn!(model = name, by, code, reason = %error, "an uploaded model was not published");
                Err(match error {
                    UploadError::Publish(e) => problem(&e),
                    UploadError::Slow => Problem::new(StatusCode::REQUEST_TIMEOUT, error.to_string()),
                    _ => Problem::new(StatusCode::BAD_REQUEST, error.to_string()),
                })
            }
        }
    }

    async fn publish_from<S, B>(&self, name: &str, by: &str, incoming: &mut Incoming<S>) -> Result<Stored, UploadError>
    where
        S: Stream<Item = Result<B, warp::Error>>,
        B: Buf,
    {
        let manifest = incoming.manifest().await?;
        let (signed, there) = self.judge(&manifest)?;
        let manifest = signed.manifest();
        if manifest.name.as_str() != name {
            return Err(PublishError::OtherName { manifest: manifest.name.clone(), asked: name.to_owned() }.into());
        }
        if let Some(stored) = there {
            incoming.drain().await;
            return Ok(stored);
        }
        let file = incoming.file(manifest.size, &self.0.config.dir).await?;
        Ok(self.publish(signed, file, by).await?)
    }
}

fn problem(error: &PublishError) -> Problem {
    let status = match error {
        PublishError::Void(Void::NotHigher { .. }) | PublishError::SignedBefore { .. } | PublishError::Begun { .. } => {
            StatusCode::CONFLICT
        }
        PublishError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        PublishError::NotReadBack => StatusCode::ACCEPTED,
        _ if error.class() == Class::Later => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::UNPROCESSABLE_ENTITY,
    };
    Problem::new(status, format!("{}: {error}", error.code()))
}
