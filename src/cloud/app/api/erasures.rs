//! Serves `/v1/erasures`: orders an erasure, and lists the erasures with their progress.

use hyper::StatusCode;
use warp::reply::Response;

use super::body::parse_json;
use super::response::{ApiError, json, json_with_summary};
use super::{ApiContext, AuthorizedRequest};
use tidegate_api::erasures::{Erasure, ErasureList, ErasureRequest, ErasureView};
use tidegate_api::routes::Operation;
use tidegate_cloud_config::{CloudConfig, Sink};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_common::sys::random;
use tidegate_store::erasure::{HISTORY, place_of_sink};

pub async fn handle(shared: &ApiContext, request: &AuthorizedRequest<'_>, body: &[u8]) -> Result<Response, ApiError> {
    if request.operation == Operation::ListErasures {
        return Ok(json(StatusCode::OK, &list(shared, request.query.get("id"))?));
    }
    let erasure = new_erasure(parse_json(body)?, request.by, shared.clock.unix_ms())?;
    shared.control.erasures.order(&erasure).await?;
    let Erasure { id, gateway, device, reason, .. } = &erasure;
    let [gateway, device] = [gateway, device].map(|name| name.as_deref().unwrap_or("(all)"));
    let from = erasure.from_ms.map_or_else(|| "the start".to_owned(), |ms| Timestamp::from_unix_ms(ms).to_string());
    let to = Timestamp::from_unix_ms(erasure.to_ms);
    let about = format!("erasure {id} of gateway {gateway}, device {device}, from {from} to {to}: {reason}");
    Ok(json_with_summary(StatusCode::CREATED, &erasure, about))
}

fn new_erasure(request: ErasureRequest, by: &str, now_ms: i64) -> Result<Erasure, ApiError> {
    let ErasureRequest { gateway, device, from, to, reason } = request;
    let parse = |name: &str, text: Option<String>| match text.as_deref().map(Timestamp::parse).transpose() {
        Ok(time) => Ok(time.map(Timestamp::unix_ms)),
        Err(error) => Err(ApiError::bad_request(format!("{name}: {error}"))),
    };
    let from_ms = parse("from", from)?;
    let to_ms = match parse("to", to)? {
        // The operator's clock may be a little ahead. A later end is refused.
        Some(to_ms) if to_ms < now_ms || to_ms > now_ms + SKEW_MS_MAX => to_ms,
        _ => now_ms,
    };
    Ok(Erasure { id: random::hex16(), gateway, device, from_ms, to_ms, reason, by: by.to_owned(), at_ms: now_ms })
}

fn list(shared: &ApiContext, id: Option<&str>) -> Result<ErasureList, ApiError> {
    let config = &shared.config;
    let set = shared.control.erasures.current()?;
    let selected: Vec<_> = set.all().iter().filter(|erasure| id.is_none_or(|id| id == erasure.id)).collect();

    let is_reached = |sink: &&Sink| match sink {
        Sink::Files(_) | Sink::Postgres(_) | Sink::ClickHouse(_) => true,
        Sink::Mqtt(_) => false,
    };
    let mut places: Vec<_> = config.sinks.iter().filter(is_reached).map(|sink| place_of_sink(sink.name())).collect();
    let erasures = &shared.control.erasures.erasures;
    let mut progress: Vec<_> = places.iter().map(|place| erasures.progress(place)).collect();
    if let Some(history) = shared.monitoring.history() {
        let mut in_history = erasures.progress(HISTORY);
        in_history.problem = history.progress().problem.or(in_history.problem);
        places.push(HISTORY.to_owned());
        progress.push(in_history);
    }

    let view = |erasure: &Erasure| {
        let in_places = places.iter().zip(&progress).map(|(place, progress)| progress.of(place, erasure));
        ErasureView { erasure: erasure.clone(), progress: in_places.collect() }
    };
    let items = selected.into_iter().rev().map(view).collect();
    Ok(ErasureList { items, places, out_of_reach: out_of_reach(config) })
}

fn out_of_reach(config: &CloudConfig) -> Vec<String> {
    let hours = config.pulsar.retention.as_secs().div_ceil(3600);
    let mut copies = vec![
        format!(
            "the broker, with its dead letters, until its retention of {hours} h ends; Tidegate neither stores, \
             streams nor replays these events again"
        ),
        "the outboxes and dead letters of gateways; the server drops these events when they arrive".to_owned(),
        "the raw events that gateways keep for summaries, until they expire there; the server drops them if they are \
         fetched, and erases each summary whose window overlaps the range"
            .to_owned(),
    ];
    for sink in &config.sinks {
        let name = sink.name();
        match sink {
            Sink::Files(files) => {
                // They can have the only copy of other events, so only the operator may delete them.
                copies.push(format!("any files LANE/*.damaged in the directory of sink {name}; delete them yourself"));
                if files.bucket.is_some() {
                    copies.push(format!("the bucket of sink {name}; rewrite or delete its objects yourself"));
                }
            }
            Sink::Postgres(_) => {
                copies.push(format!("the write-ahead log and the free space of sink {name}, until they are reused"));
            }
            Sink::ClickHouse(_) => {
                copies.push(format!("the replaced and detached parts of sink {name}, until ClickHouse removes them"));
            }
            Sink::Mqtt(_) => copies.push(format!("the MQTT broker of sink {name} and its subscribers; erase there")),
        }
    }
    copies.extend(
        [
            "backups; a restored sink or history is erased again, unless the whole server is older than the order",
            "exports, copied files, and whatever other programs have read",
            "quarantined files",
            "labels, alerts, notifications and logs that name the device",
        ]
        .map(String::from),
    );
    copies
}
