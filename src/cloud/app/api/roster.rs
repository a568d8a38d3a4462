//! Lists, adds and removes operators.

use hyper::StatusCode;
use warp::reply::Response;

use super::body::parse_json;
use super::operators::{self, Operator, Role};
use super::response::{ApiError, json, json_with_summary};
use super::{ApiContext, AuthorizedRequest, no_handler, sessions};
use tidegate_api::List;
use tidegate_api::operators::{OperatorRemoval, OperatorToken, OperatorView, is_name};
use tidegate_api::routes::Operation;
use tidegate_common::event::Timestamp;
use tidegate_control::Topic;
use tidegate_fleet::artifact::Sha256Digest;

/// An operator of the file or of the fleet's state.
struct Member {
    view: OperatorView,
    credential_ids: Vec<Sha256Digest>,
}

pub async fn handle(shared: &ApiContext, request: &AuthorizedRequest<'_>, body: &[u8]) -> Result<Response, ApiError> {
    shared.control.replica.require_read(Topic::Descriptions)?;
    let members = members(shared)?;
    match (request.operation, request.path_values) {
        (Operation::ListOperators, []) => {
            Ok(json(StatusCode::OK, &List { items: members.into_iter().map(|member| member.view).collect() }))
        }
        (Operation::AddOperator, []) => add(shared, &members, parse_json(body)?, request.by).await,
        (Operation::RemoveOperator, [name]) => remove(shared, &members, name, request.by).await,
        _ => Err(no_handler(request)),
    }
}

/// Returns all operators, ordered by name.
fn members(shared: &ApiContext) -> Result<Vec<Member>, ApiError> {
    let roster = shared.control.operators.roster();
    let mut members = Vec::new();
    if let Some(file) = shared.access.operators_file() {
        let listed = operators::listed(file, &roster).map_err(|error| ApiError::unavailable(error.to_string()))?;
        for (Operator { name, role }, credential_ids) in listed {
            let view = OperatorView { name, role, added_by: None, added_at: None, is_valid: true };
            members.push(Member { view, credential_ids });
        }
    }
    for sealed in &roster.added {
        let operator = &sealed.operator;
        let view = OperatorView {
            name: operator.name.clone(),
            role: operator.role,
            added_by: Some(operator.by.clone()),
            added_at: Some(Timestamp::from_unix_ms(operator.at_ms).to_string()),
            is_valid: shared.control.operators.is_valid(sealed),
        };
        members.push(Member { view, credential_ids: vec![operator.credential_id()] });
    }
    members.sort_by(|a, b| a.view.name.cmp(&b.view.name));
    Ok(members)
}

async fn add(shared: &ApiContext, members: &[Member], operator: Operator, by: &str) -> Result<Response, ApiError> {
    let name = operator.name.as_str();
    if !is_name(name) {
        let text = format!("invalid operator name {name:?}; use 1 to 64 letters, digits and -_.@+");
        return Err(ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, text));
    }
    if members.iter().any(|member| member.view.name == name && member.view.is_valid) {
        let text = format!("the operator {name} already exists; choose another name, or remove that one first");
        return Err(ApiError::new(StatusCode::CONFLICT, text));
    }
    // The new token takes the place of one that has ended.
    end_credentials(shared, members, name, by).await?;
    let summary = format!("added the operator {name} with the role {}", operator.role.text());
    let token = shared.control.operators.add(operator, by).await?;
    // The operator exists now, so the token must reach the client in any case.
    let link = sessions::http::invite(shared, &token).await.ok();
    Ok(json_with_summary(StatusCode::CREATED, &OperatorToken { token, link }, summary))
}

async fn remove(shared: &ApiContext, members: &[Member], name: &str, by: &str) -> Result<Response, ApiError> {
    let views = || members.iter().map(|member| &member.view);
    if views().all(|view| view.name != name) {
        return Err(ApiError::not_found(format!(
            "there is no operator {name:?}; \"tidegate operators list\" lists them"
        )));
    }
    let has_local_token = shared.access.operators_file().is_none();
    if !has_local_token && !views().any(|view| view.name != name && view.role == Role::Admin && view.is_valid) {
        let text = format!("{name} is the last administrator; add another one first");
        return Err(ApiError::new(StatusCode::CONFLICT, text));
    }
    end_credentials(shared, members, name, by).await?;
    let mut warnings = Vec::new();
    if views().any(|view| view.name == name && view.added_by.is_none()) {
        warnings.push(format!(
            "control.operators_file still has the line of {name}, without effect; if admin.token on the server has \
             this token, put another administrator's there"
        ));
    }
    Ok(json_with_summary(StatusCode::OK, &OperatorRemoval { warnings }, format!("removed the operator {name}")))
}

async fn end_credentials(shared: &ApiContext, members: &[Member], name: &str, by: &str) -> Result<(), ApiError> {
    for member in members {
        if member.view.name == name {
            for id in &member.credential_ids {
                shared.control.operators.remove(*id, by).await?;
            }
        }
    }
    Ok(())
}
