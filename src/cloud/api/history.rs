//! Serves `/v1/readings`: the recent values of devices.

use warp::http::StatusCode;
use warp::reply::Response;

use super::response::{Problem, Query, json};
use crate::history::{Readings, Selection};

pub fn handle(readings: &Readings, query: &Query) -> Result<Response, Problem> {
    let (offset, points) = (query.get("offset").unwrap_or("0"), query.get("points").unwrap_or("false"));
    let invalid = |name, text, valid| Problem::bad_request(format!("invalid {name} {text:?}; use {valid}"));
    let selection = Selection {
        name: query.get("name").unwrap_or_default(),
        offset: offset.parse().map_err(|_| invalid("offset", offset, "a number from 0"))?,
        with_points: points.parse().map_err(|_| invalid("points", points, "true or false"))?,
    };
    Ok(json(StatusCode::OK, &readings.view(&selection)))
}
