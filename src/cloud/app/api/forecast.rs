//! Serves the forecast: how long the disks, the broker's retention and history last at the current rate.

use hyper::StatusCode;
use tokio::sync::Semaphore;
use warp::reply::Response;

use super::response::{Problem, json};
use crate::keeper::{Answer, Keeper, Question};
use tidegate_api::List;
use tidegate_store::forecast::history::HistoryGrowth;
use tidegate_store::forecast::{Forecast, broker};

/// Allows one forecast at a time. It lists all stored files, and may wait for a broker that does not answer.
static TURN: Semaphore = Semaphore::const_new(1);

pub async fn handle(keeper: &Keeper) -> Result<Response, Problem> {
    let answer = keeper.ask(Question::Growth).await.ok();
    let history: Option<HistoryGrowth> = answer.and_then(|Answer(json)| serde_json::from_str(&json).ok());
    let turn = TURN.acquire().await;
    let keeper = keeper.clone();
    // The blocking task holds the turn, because it goes on even if the client has left.
    let predicting = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        let now_ms = keeper.clock().unix_ms();
        let partitions = broker::measure(keeper.config(), now_ms);
        Forecast::of(keeper.config(), partitions, history, now_ms).predictions()
    });
    let items = predicting.await.map_err(|error| Problem::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok(json(StatusCode::OK, &List { items }))
}
