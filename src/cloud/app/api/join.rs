//! Serves `/v1/join` to gateways, and the join tokens and the unknown keys to operators.

use std::net::IpAddr;

use warp::http::StatusCode;
use warp::reply::Response;

use super::body::parse_json;
use super::response::{ApiError, json, json_with_summary};
use super::{ApiContext, AuthorizedRequest, names, no_handler};
use tidegate_api::List;
use tidegate_api::members::{JoinTokenRequest, TokenView};
use tidegate_api::routes::Operation;
use tidegate_clusters::KeysCopies;
use tidegate_common::observe::limit::Limit;
use tidegate_control::joining::JoinError;
use tidegate_fleet::join::{JoinRefusal, JoinReply};

pub async fn handle(
    shared: &ApiContext,
    request: &AuthorizedRequest<'_>,
    from: IpAddr,
    body: &[u8],
) -> Result<Response, ApiError> {
    let control = &shared.control;
    match (request.operation, request.path_values) {
        (Operation::GetGreeting, []) => {
            let known = request.query.get("bundle").unwrap_or_default();
            Ok(json(StatusCode::OK, &control.joining.greet(known)?))
        }
        (Operation::Join, []) => {
            let reply = control.joining.join(body, from).await?;
            let status = match reply {
                JoinReply::Granted(_) | JoinReply::Moved { .. } => StatusCode::OK,
                JoinReply::Pending { .. } => StatusCode::ACCEPTED,
                JoinReply::Refused { reason: JoinRefusal::NameTaken, .. } => StatusCode::CONFLICT,
                JoinReply::Refused { .. } => StatusCode::FORBIDDEN,
            };
            Ok(json(status, &reply))
        }
        (Operation::ListJoinTokens, []) => Ok(json(StatusCode::OK, &List { items: control.tokens.list().await? })),
        (Operation::CreateJoinToken, []) => {
            let wanted: JoinTokenRequest = parse_json(body)?;
            if let Some(name) = &wanted.name {
                names::check_unused(shared, None, name)?;
            }
            let token = control.tokens.create(&wanted, request.by).await?;
            Ok(json_with_summary(StatusCode::CREATED, &token, token_summary(&token)))
        }
        (Operation::RevokeJoinToken, [id]) => {
            let with_gateways = request.query.flag("gateways")?;
            let mut revocation = control.tokens.revoke(id, with_gateways, request.by).await?;
            let KeysCopies { clusters, warnings } = shared.clusters.confirm_keys().await;
            revocation.clusters = clusters;
            revocation.warnings.extend(warnings);
            Ok(json(StatusCode::OK, &revocation))
        }
        (Operation::ListUnknownKeys, []) => Ok(json(StatusCode::OK, &control.approvals.unknown_keys())),
        _ => Err(no_handler(request)),
    }
}

/// Describes a token for the operator log.
fn token_summary(token: &TokenView) -> String {
    let uses = token.uses_max.map_or_else(|| "unlimited".to_owned(), |max| max.to_string());
    format!("join token {}, {uses} uses, groups [{}]", token.id, token.groups.join(", "))
}

impl From<JoinError> for ApiError {
    fn from(error: JoinError) -> Self {
        let text = error.to_string();
        match error {
            JoinError::Off => Self::not_found(text),
            JoinError::Invalid(_) => Self::bad_request(text),
            JoinError::TooMany(wait) => Self::too_many(Limit::JoinRequests, text, wait),
            JoinError::Unavailable(_) => Self::unavailable(text),
        }
    }
}
