//! Replay routes of the operator API. `/trigger/consume` is an equivalent for scripts that takes query parameters
//! instead of a body.

use std::time::Duration;

use tokio_stream::wrappers::ReceiverStream;
use warp::http::{HeaderValue, StatusCode, header};
use warp::reply::{Reply as _, Response};

use super::body::parse_json;
use super::response::{ApiError, RequestSummary, json, json_with_summary};
use super::{AuthorizedRequest, no_handler};
use crate::replay::{RUNNING_MAX, ReplayJob, ReplayRequest, Replays, Target};
use tidegate_api::List;
use tidegate_api::routes::Operation;
use tidegate_common::observe::limit::Limit;

/// `Retry-After` value of the response that rejects a replay because too many are running.
const RETRY_AFTER: Duration = Duration::from_secs(10);

pub fn handle(replays: &Replays, request: &AuthorizedRequest<'_>, body: &[u8]) -> Result<Response, ApiError> {
    let by = request.by;
    match (request.operation, request.path_values) {
        (Operation::ListReplays, []) => Ok(json(StatusCode::OK, &List { items: replays.list() })),
        (Operation::GetReplay, [id]) => Ok(json(StatusCode::OK, &require_job(replays, id)?.view())),
        (Operation::CreateReplay, []) => create(replays, &parse_json(body)?, by, StatusCode::CREATED),
        (Operation::StopReplay, [id]) => stop(replays, id),
        (Operation::TriggerReplay, []) => {
            let parameter = |name| request.query.get(name).map(str::to_owned);
            let wrong = |_| ApiError::bad_request("the query parameter `partition` must be a non-negative integer");
            let partition = parameter("partition").map(|text| text.parse()).transpose().map_err(wrong)?;
            let replay = ReplayRequest {
                topic: parameter("topic"),
                partition,
                target: parameter("target"),
                ..ReplayRequest::default()
            };
            create(replays, &replay, by, StatusCode::ACCEPTED)
        }
        (Operation::StopTriggeredReplay, []) => {
            let missing =
                || ApiError::bad_request("the replay ID is missing; add ?id=… with an ID from the GET response");
            stop(replays, request.query.get("id").ok_or_else(missing)?)
        }
        _ => Err(no_handler(request)),
    }
}

fn create(replays: &Replays, replay: &ReplayRequest, by: &str, created: StatusCode) -> Result<Response, ApiError> {
    let plan =
        replays.plan(replay).map_err(|error| ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, error.to_string()))?;
    let full = || {
        let running: Vec<String> =
            replays.jobs().iter().filter(|job| !job.is_finished()).map(|job| job.id.clone()).collect();
        let text = format!(
            "the limit of {RUNNING_MAX} running replays is reached; wait for one to finish, or stop one of {}",
            running.join(", ")
        );
        ApiError::too_many(Limit::Replays, text, RETRY_AFTER)
    };
    let (job, download) = replays.start(plan, by).ok_or_else(full)?;
    let about = summary(&job);
    let mut response = match download {
        Some(pieces) => warp::reply::stream(ReceiverStream::new(pieces)).into_response(),
        None => json(created, &job.view()),
    };
    response.extensions_mut().insert(RequestSummary(about));
    let headers = response.headers_mut();
    if matches!(job.plan.target, Target::Download) {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson"));
    }
    if let Ok(location) = HeaderValue::from_str(&Operation::GetReplay.at(&[&job.id]).target) {
        headers.insert(header::LOCATION, location);
    }
    Ok(response)
}

fn stop(replays: &Replays, id: &str) -> Result<Response, ApiError> {
    let job = require_job(replays, id)?;
    job.stop();
    Ok(json_with_summary(StatusCode::OK, &job.view(), summary(&job)))
}

fn require_job(replays: &Replays, id: &str) -> Result<std::sync::Arc<ReplayJob>, ApiError> {
    replays.find(id).ok_or_else(|| {
        ApiError::not_found(format!("replay {id:?} does not exist; a restart of the server ends all replays"))
    })
}

/// Returns a summary of the replay for the operator log.
fn summary(job: &ReplayJob) -> String {
    format!("replay {} of {}", job.id, job.plan.topic)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::response::Query;
    use tidegate_cloud_config::CloudConfig;
    use tidegate_common::sys::clock::Clock;
    use tidegate_common::sys::tasks::Tasks;

    fn replays() -> Replays {
        let config = CloudConfig::default();
        let senders = tidegate_store::senders::Senders::new(&config, Clock::system()).unwrap();
        Replays::new(&Tasks::new(), &config, senders, Default::default(), &Clock::system()).unwrap()
    }

    fn whole_lane() -> ReplayRequest {
        ReplayRequest { lane: Some("telemetry".to_owned()), ..ReplayRequest::default() }
    }

    #[tokio::test]
    async fn operator_log_names_the_stopped_replay() {
        let replays = replays();
        create(&replays, &whole_lane(), "anna", StatusCode::CREATED).unwrap();
        let id = replays.jobs()[0].id.clone();
        let query = Query::parse(&format!("id={id}")).unwrap();
        let asked = AuthorizedRequest {
            operation: Operation::StopTriggeredReplay,
            path_values: &[],
            query: &query,
            by: "anna",
        };
        let answer = handle(&replays, &asked, b"").unwrap();
        assert!(answer.extensions().get::<RequestSummary>().is_some_and(|about| about.0.contains(&id)));
    }

    /// No replay has run yet when the fifth is requested, so the test needs no broker.
    #[tokio::test]
    async fn at_most_four_replays_run_concurrently() {
        let replays = replays();
        let begin = || create(&replays, &whole_lane(), "anna", StatusCode::CREATED).map(drop);
        (0..4).for_each(|_| begin().unwrap());
        let refusal = begin().unwrap_err().response();
        assert_eq!(refusal.status(), StatusCode::TOO_MANY_REQUESTS);
        assert!(refusal.headers().contains_key(header::RETRY_AFTER));
        let first = replays.jobs()[0].clone();
        stop(&replays, &first.id).unwrap();
        while !first.is_finished() {
            tokio::task::yield_now().await;
        }
        begin().unwrap();
    }
}
