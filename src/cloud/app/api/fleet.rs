//! Serves the API routes for gateways and their configuration.
//!
//! The response to a change reports its result in the rollout log. 202 means stored but not yet read back, 409 a
//! conflict with the current state, and 422 an invalid request. Changes are idempotent and safe to retry.

use strum::VariantNames as _;
use warp::http::StatusCode;
use warp::reply::Response;

use super::body::parse_json;
use super::confirmation::{self, Proposal};
use super::response::{ApiError, Query, json, json_with_summary, typed};
use super::{ApiContext, AuthorizedRequest, Request, descriptions, names, no_handler};
use crate::monitoring::QueryError;
use tidegate_api::List;
use tidegate_api::directories::StoredDirectories;
use tidegate_api::documents::{DocumentText, StoredDeviceList, StoredDocument};
use tidegate_api::members::SetRequest;
use tidegate_api::requests::{Answer, AnswerText, CommandRequest, GatewayActionRequest, SentCommand};
use tidegate_api::rollouts::{CreatedRollout, RolloutActionRequest, RolloutActionResult, RolloutRequest};
use tidegate_api::routes::Operation;
use tidegate_clusters::KeysCopies;
use tidegate_config::secrets;
use tidegate_control::state::descriptions::ChangeOrigin;
use tidegate_control::state::rollout::GatewayName;
use tidegate_control::views::gateway_filter::{GatewayFilter, GatewayStateFilter};
use tidegate_control::{Control, RequestError, Topic, TopicState};
use tidegate_fleet::artifact::device_list::ListOwner;
use tidegate_fleet::artifact::request::{ANSWER_BYTES_MAX, AnswerPart};
use tidegate_fleet::artifact::{Action, Sha256Digest};

pub async fn handle(shared: &ApiContext, request: &AuthorizedRequest<'_>, body: &[u8]) -> Result<Response, ApiError> {
    match request.operation.route().method {
        "GET" => get(&shared.control, request).await,
        _ => handle_change(shared, request, body).await,
    }
}

async fn get(control: &Control, request: &AuthorizedRequest<'_>) -> Result<Response, ApiError> {
    let query = request.query;
    match (request.operation, request.path_values) {
        (Operation::ListGateways, []) => {
            require_loaded(control, Topic::Reports)?;
            Ok(json(
                StatusCode::OK,
                &control.views.gateways(&gateway_filter(query)?, query.get("after"), query.limit()?),
            ))
        }
        (Operation::GetGateway, [gateway]) => {
            require_loaded(control, Topic::Reports)?;
            let view = control
                .views
                .gateway(gateway)
                .ok_or_else(|| ApiError::not_found(format!("the gateway {gateway} is not in the fleet")))?;
            Ok(json(StatusCode::OK, &view))
        }
        (Operation::GetAnswer, [gateway, id]) => {
            require_loaded(control, Topic::Reports)?;
            let from = query.get("offset").map_or(Ok(0), str::parse);
            let from = from.map_err(|_| ApiError::bad_request("offset must be the index of a part"))?;
            Ok(json(StatusCode::OK, &Answer { parts: control.requests.answer_parts(gateway, id, from) }))
        }
        // Browsers cannot decompress zstd.
        (Operation::GetAnswerText, [gateway, id]) => {
            require_loaded(control, Topic::Reports)?;
            Ok(json(StatusCode::OK, &answer_text(&control.requests.answer_parts(gateway, id, 0))))
        }
        (Operation::GetDeviceList, [owner]) => {
            require_loaded(control, Topic::Documents)?;
            let owner = ListOwner::try_from((*owner).to_owned()).map_err(|e| ApiError::bad_request(e.to_string()))?;
            let missing = || ApiError::not_found(format!("{owner} has no device list"));
            Ok(typed(StatusCode::OK, "application/json", control.device_lists.get(&owner).ok_or_else(missing)?))
        }
        (Operation::ListDocuments, []) => {
            require_loaded(control, Topic::Documents)?;
            let after = query.get("after").map(sha256).transpose()?;
            Ok(json(StatusCode::OK, &control.views.documents(after, query.limit()?)))
        }
        (Operation::GetDocument, [digest]) => {
            let envelope = control.documents.get(sha256(digest)?).await?;
            Ok(typed(StatusCode::OK, "application/json", envelope.encode()))
        }
        (Operation::GetDocumentText, [digest]) => {
            let envelope = control.documents.get(sha256(digest)?).await?;
            let text = secrets::hidden_in(&String::from_utf8_lossy(envelope.unverified_payload()));
            Ok(json(StatusCode::OK, &DocumentText { text }))
        }
        (Operation::GetDirectories, []) => Ok(json(StatusCode::OK, &control.rollouts.directories.current()?)),
        (Operation::ListRollouts, []) => {
            require_loaded(control, Topic::Log)?;
            Ok(json(StatusCode::OK, &List { items: control.views.rollouts() }))
        }
        (Operation::GetRollout, [id]) => {
            require_loaded(control, Topic::Log)?;
            let view = control
                .views
                .rollout(id, usize::MAX)
                .ok_or_else(|| ApiError::not_found(format!("there is no rollout {id:?}")))?;
            Ok(json(StatusCode::OK, &view))
        }
        (Operation::GetRolloutLog, []) => {
            require_loaded(control, Topic::Log)?;
            Ok(json(StatusCode::OK, &control.views.rollout_log(query.get("gateway"), query.limit()?)))
        }
        _ => Err(no_handler(request)),
    }
}

/// Joins the parts of an answer. It has no text until the last part has arrived.
fn answer_text(parts: &[AnswerPart]) -> AnswerText {
    let error = parts.iter().find_map(|part| part.error.clone());
    if !parts.last().is_some_and(|part| part.is_last) {
        return AnswerText { text: None, error };
    }
    let content: Vec<u8> = parts.iter().filter_map(AnswerPart::content).flatten().take(ANSWER_BYTES_MAX).collect();
    AnswerText { text: Some(String::from_utf8_lossy(&content).into_owned()), error }
}

async fn handle_change(
    shared: &ApiContext,
    request: &AuthorizedRequest<'_>,
    body: &[u8],
) -> Result<Response, ApiError> {
    let control = &shared.control;
    let by = request.by;
    match (request.operation, request.path_values) {
        (Operation::StoreDocument, []) => {
            let stored = control.documents.upload(body, by).await?;
            let about = format!("document version {}, {}", stored.version, stored.sha256);
            let answer = StoredDocument { sha256: stored.sha256, version: stored.version, warnings: stored.warnings };
            Ok(json_with_summary(status(!stored.already_stored), &answer, about))
        }
        (Operation::StoreDeviceList, []) => {
            let list = control.device_lists.upload(body, by).await?;
            let about = format!("device list of {}, version {}", list.owner, list.version);
            Ok(json_with_summary(StatusCode::CREATED, &StoredDeviceList { version: list.version }, about))
        }
        (Operation::ReplaceDirectories, []) => {
            let version = control.rollouts.directories.replace(&parse_json(body)?).await?;
            Ok(json_with_summary(StatusCode::OK, &StoredDirectories { version }, format!("version {version}")))
        }
        (Operation::SendRequest, [gateway]) => {
            let asked: GatewayActionRequest = parse_json(body)?;
            let action = asked.action.clone();
            let (id, expires) = Box::pin(control.requests.request(gateway, asked, by)).await?;
            note_removal(shared, gateway, &action).await;
            let answer = SentCommand { id: id.clone(), expires: expires.to_string() };
            Ok(json_with_summary(StatusCode::CREATED, &answer, format!("{}, {id}", action.describe())))
        }
        (Operation::ActOnRollout, [id, action]) => {
            let act: RolloutActionRequest =
                if body.is_empty() { RolloutActionRequest::default() } else { parse_json(body)? };
            control.rollouts.act(id, action, &act, by).await?;
            Ok(json_with_summary(
                StatusCode::OK,
                &RolloutActionResult { rollout: control.views.rollout(id, usize::MAX) },
                act.reason,
            ))
        }
        (Operation::SendCommand, [gateway, device]) => {
            let command: CommandRequest = parse_json(body)?;
            let about = format!("command {}", command.name);
            let (id, expires) = Box::pin(control.requests.command(gateway, device, command, by)).await?;
            let answer = SentCommand { id: id.clone(), expires: expires.to_string() };
            Ok(json_with_summary(StatusCode::CREATED, &answer, format!("{about}, {id}")))
        }
        (_, [gateway]) => {
            let gateway = GatewayName::from(*gateway);
            Box::pin(change_gateway(shared, &gateway, request, body)).await
        }
        _ => Err(no_handler(request)),
    }
}

pub async fn create_rollout(
    shared: &ApiContext,
    request: &Request,
    authorized: &AuthorizedRequest<'_>,
    body: &[u8],
) -> Result<Response, ApiError> {
    let control = &shared.control;
    let rollout: RolloutRequest = descriptions::parse_body(body)?;
    let mut about = vec![format!("rollout {}", rollout.id)];
    if let Some(change) = &rollout.descriptions {
        descriptions::require_role(shared, request, change)?;
        let before = control.descriptions.current()?;
        let mut after = before.clone();
        after.apply(change, ChangeOrigin::default()).map_err(RequestError::from)?;
        about.extend(descriptions::summary(&before, &after, change));
    }
    for (gateway, change) in &rollout.profiles {
        if let Some(name) = &change.name {
            names::check_unused(shared, Some(&gateway.as_str().into()), name)?;
        }
    }
    if !rollout.profiles.is_empty() {
        about.push(format!("changed names, groups or labels: {}", rollout.profiles.len()));
    }
    confirmation::require(shared, authorized.query, Proposal::Rollout(&rollout)).await?;
    let flaws = Box::pin(confirmation::new_flaws(shared, &rollout)).await;
    let (is_new, mut warnings) = Box::pin(control.rollouts.create(&rollout, authorized.by)).await?;
    warnings.extend(flaws);
    let answer = CreatedRollout { rollout: control.views.rollout(&rollout.id, usize::MAX), warnings };
    Ok(json_with_summary(status(is_new), &answer, about.join("; ")))
}

fn status(is_new: bool) -> StatusCode {
    if is_new { StatusCode::CREATED } else { StatusCode::OK }
}

async fn change_gateway(
    shared: &ApiContext,
    gateway: &GatewayName,
    authorized: &AuthorizedRequest<'_>,
    body: &[u8],
) -> Result<Response, ApiError> {
    let control = &shared.control;
    let AuthorizedRequest { operation, query, by, .. } = *authorized;
    let mut changed = match operation {
        Operation::ApproveGateway => control.gateways.approve(gateway, &parse_json(body)?, by).await?,
        Operation::RevokeGateway => {
            Box::pin(confirmation::with_losses(shared, gateway, control.gateways.revoke(gateway, by))).await?
        }
        Operation::ReplaceGateway => {
            let request = parse_json(body)?;
            Box::pin(confirmation::with_losses(shared, gateway, control.gateways.replace(gateway, &request, by)))
                .await?
        }
        Operation::SetGateway => {
            let request: SetRequest = parse_json(body)?;
            if let Some(name) = &request.name {
                names::check_unused(shared, Some(gateway), name)?;
            }
            confirmation::require(shared, query, Proposal::Profile(gateway, &request)).await?;
            control.gateways.set(gateway, request, by).await?
        }
        Operation::RemoveGateway => {
            confirmation::require(shared, query, Proposal::Removal(gateway)).await?;
            control.gateways.remove(gateway, by).await?
        }
        _ => return Err(no_handler(authorized)),
    };
    if matches!(operation, Operation::RemoveGateway | Operation::RevokeGateway | Operation::ReplaceGateway) {
        let KeysCopies { clusters, warnings } = shared.clusters.confirm_keys().await;
        changed.clusters = clusters;
        changed.warnings.extend(warnings);
    }
    // These requests hold only names, and their responses may hold a token.
    let mut given: serde_json::Map<_, _> = serde_json::from_slice(body).unwrap_or_default();
    given.retain(|_, value| !value.is_null());
    let about = if given.is_empty() { String::new() } else { serde_json::Value::from(given).to_string() };
    Ok(json_with_summary(StatusCode::OK, &changed, about))
}

/// Fails with 503 until the given topic has been read to its end, because a partial state would be wrong.
fn require_loaded(control: &Control, topic: Topic) -> Result<(), ApiError> {
    match control.replica.topic_state(topic) {
        TopicState::Read => Ok(()),
        TopicState::Reading => {
            let text = "this process has just started and is still reading its control topics; try again in a moment";
            Err(ApiError::unavailable(text))
        }
        TopicState::Problem(why) => Err(ApiError::unavailable(why)),
    }
}

fn gateway_filter(query: &Query) -> Result<GatewayFilter, ApiError> {
    let parameter = |name| query.get(name).map(str::to_owned);
    let which = |text: &str| {
        text.parse::<GatewayStateFilter>().map_err(|_| {
            let all = GatewayStateFilter::VARIANTS.join(", ");
            ApiError::bad_request(format!("unknown state {text:?}; the states are {all}"))
        })
    };
    let state = query.get("state").map(which).transpose()?;
    Ok(GatewayFilter { group: parameter("group"), name: query.get("name").map(str::to_lowercase), state })
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> Self {
        let status = match &error {
            RequestError::Invalid(_) => StatusCode::UNPROCESSABLE_ENTITY,
            RequestError::NotFound(_) => StatusCode::NOT_FOUND,
            RequestError::Conflict(_) => StatusCode::CONFLICT,
            RequestError::OverLimit(limit, text) => return Self::new(StatusCode::CONFLICT, text).for_limit(*limit),
            RequestError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            RequestError::Pending(_) => StatusCode::ACCEPTED,
        };
        Self::new(status, error.to_string())
    }
}

fn sha256(text: &str) -> Result<Sha256Digest, ApiError> {
    let wrong = || ApiError::bad_request(format!("{text:?} is not a SHA-256 hash; expected 64 hexadecimal digits"));
    Sha256Digest::parse(text).ok_or_else(wrong)
}

/// Tells history if `action` removes a device. A failure of history must not keep the removal from other gateways.
async fn note_removal(shared: &ApiContext, gateway: &str, action: &Action) {
    let Action::ForgetDevice { device } = action else { return };
    let id = gateway.to_owned();
    let name = device.clone();
    let now_ms = shared.clock.unix_ms();
    match shared.monitoring.with_history(move |described| Ok(described.history.note_removal(&id, &name, now_ms)?)).await
    {
        Ok(()) | Err(QueryError::NoHistory) => {}
        Err(error) => tracing::warn!(gateway, %device, %error, "cannot mark the device as removed; remove it again"),
    }
}
