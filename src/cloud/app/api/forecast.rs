//! Serves the forecast: how long the disks, the broker's retention and history last at the current rate.

use hyper::StatusCode;
use tokio::sync::Semaphore;
use warp::reply::Response;

use super::ApiContext;
use super::response::{ApiError, json};
use tidegate_api::List;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_store::forecast::{Forecast, broker};

/// Allows one forecast at a time. It lists all stored files, and may wait for a broker that does not answer.
static TURN: Semaphore = Semaphore::const_new(1);

pub async fn handle(shared: &ApiContext) -> Result<Response, ApiError> {
    let history = shared.monitoring.with_history(|described| Ok(described.history.growth()?)).await.ok();
    let turn = TURN.acquire().await;
    let config = shared.config.clone();
    let now_ms = shared.clock.unix_ms();
    // The blocking task holds the turn, because it goes on even if the client has left.
    let predicting = spawn_blocking(move || {
        let _turn = turn;
        let partitions = broker::measure(&config, now_ms);
        Forecast::of(&config, partitions, history, now_ms).predictions()
    });
    let items =
        predicting.await.map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok(json(StatusCode::OK, &List { items }))
}
