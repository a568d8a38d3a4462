//! Serves the record of a month, and the list of episodes that it is made from.

use std::io::{self, Read as _};
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{self, HeaderValue};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use warp::reply::{Reply as _, Response};

use super::history::time_range;
use super::response::{ApiError, Query, json, record_too_large};
use super::{ApiContext, names};
use crate::export::{EARLIEST_MS, LATEST_MS};
use crate::monitoring::{DescribedHistory, QueryError};
use crate::record::{Calendar, DeviceQuery, Limits, Record, RecordError, Scope, Selection, Source, StepReader};
use tidegate_api::alerts::EpisodeList;
use tidegate_api::gateways::Names;
use tidegate_api::history::{Chart, DevicePage, StepLength};
use tidegate_common::event::Timestamp;

const CONTENT_TYPE: &str = "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet";
const STEP: StepLength = StepLength::Millis(3_600_000);
/// Enough for a month of 1,300 series.
const VALUES_MAX: u64 = 3_000_000;
const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which a record waits for earlier ones.
const TURN_TIMEOUT: Duration = Duration::from_secs(180);
/// A slow client keeps no other from its turn, and keeps its file in memory only for this time.
const SEND_TIMEOUT: Duration = Duration::from_secs(300);
const CHUNK_BYTES: usize = 64 << 10;

struct LocalHistory<'h> {
    shared: &'h ApiContext,
    history: &'h DescribedHistory,
    started: Instant,
    /// Canceled when the client leaves or the process stops.
    ended: CancellationToken,
}

pub async fn list_episodes(shared: &ApiContext, query: &Query) -> Result<Response, ApiError> {
    let [from, to] = time_range(query)?;
    let range_ms = from.map_or(EARLIEST_MS, Timestamp::unix_ms)..to.map_or(LATEST_MS, Timestamp::unix_ms);
    let Scope { gateway, group, devices, .. } = scope_of(query);
    let listing =
        move |history: &DescribedHistory| history.episodes(gateway.as_deref(), group.as_deref(), &devices, range_ms);
    let mut list = shared.monitoring.with_history(listing).await?;
    shared.operator_log.add_acknowledgments(&mut list);
    Ok(json(StatusCode::OK, &list))
}

pub async fn download(shared: &ApiContext, query: &Query) -> Result<Response, ApiError> {
    let zone = query.get("time_zone").unwrap_or("UTC");
    let calendar = Calendar::of_zone(zone)
        .ok_or_else(|| ApiError::bad_request(format!("unknown time zone {zone:?}; use one such as Europe/Berlin")))?;
    let month = query.get("month").unwrap_or_default();
    let range_ms = calendar
        .month_ms(month)
        .ok_or_else(|| ApiError::bad_request(format!("invalid month {month:?}; write one such as 2026-12")))?;
    let scope = scope_of(query);

    let turn = timeout(TURN_TIMEOUT, shared.record_turn.clone().lock_owned()).await;
    let turn = turn.map_err(|_| ApiError::unavailable("other records are being made; try again in a few minutes"))?;
    let ended = shared.tasks.stopping().child_token();
    let _client = ended.clone().drop_guard();
    let context = shared.clone();
    let writing = shared.monitoring.with_history(move |history| {
        let _turn = turn;
        let source = LocalHistory { shared: &context, history, started: Instant::now(), ended };
        Ok(source.write(&scope, &calendar, &range_ms))
    });
    Ok(send(shared, writing.await??))
}

fn scope_of(query: &Query) -> Scope {
    let [gateway, group] = ["gateway", "group"].map(|name| query.get(name).map(str::to_owned));
    Scope { gateway, group, devices: query.get("device").unwrap_or("*").to_owned(), series: "*".to_owned(), step: STEP }
}

fn send(shared: &ApiContext, file: Vec<u8>) -> Response {
    let (chunks, body) = mpsc::channel::<io::Result<Bytes>>(1);
    let mut response = warp::reply::stream(ReceiverStream::new(body)).into_response();
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE));
    // The length tells a client that its download was cut off.
    response.headers_mut().insert(header::CONTENT_LENGTH, file.len().into());
    let sending = async move {
        for chunk in file.chunks(CHUNK_BYTES) {
            if chunks.send(Ok(Bytes::copy_from_slice(chunk))).await.is_err() {
                return;
            }
        }
    };
    let stopping = shared.tasks.stopping().clone();
    shared.tasks.spawn_contained("record download", async move {
        let _ = timeout(SEND_TIMEOUT, stopping.run_until_cancelled(sending)).await;
    });
    response
}

impl LocalHistory<'_> {
    fn write(&self, scope: &Scope, calendar: &Calendar, range_ms: &Range<i64>) -> Result<Vec<u8>, ApiError> {
        let behind = || ApiError::unavailable("history is still reading the stored events; try again later");
        if self.history.history.progress().complete_ms.is_none() {
            return Err(behind());
        }
        // Without the fleet's labels, the record would have IDs in the place of names.
        self.shared.control.descriptions.current()?;
        // A container may have no other directory that it can write to.
        let dir = self.shared.config.history_dir().ok_or(QueryError::NoHistory)?;
        let reader = StepReader::new(self, scope, calendar)?;
        let record = Record::read(&reader, range_ms, Limits { dir, values_max: VALUES_MAX, ..Limits::default() })?;
        if record.is_empty() && reader.progress.behind_bytes > 0 {
            return Err(behind());
        }
        if record.is_empty() {
            return Err(ApiError::not_found("there are no readings in this month; choose another one"));
        }
        let (mut file, _) = record.write()?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(RecordError::from)?;
        Ok(bytes)
    }

    fn check_time(&self) -> Result<(), ApiError> {
        if self.ended.is_cancelled() {
            return Err(ApiError::unavailable("the server is stopping; try again"));
        }
        if self.started.elapsed() > READ_TIMEOUT {
            return Err(record_too_large(&format!("takes more than {} s to read", READ_TIMEOUT.as_secs())));
        }
        Ok(())
    }
}

impl Source for LocalHistory<'_> {
    type Error = ApiError;

    fn names(&self) -> Result<Names, ApiError> {
        names::list(self.shared)
    }

    fn devices(&self, query: &DeviceQuery) -> Result<DevicePage, ApiError> {
        self.check_time()?;
        Ok(self.history.devices(query)?)
    }

    fn chart(&self, selection: &Selection) -> Result<Chart, ApiError> {
        self.check_time()?;
        self.history.chart(selection)?.ok_or_else(|| ApiError::unavailable("a device was just erased; try again"))
    }

    fn episodes(&self, scope: &Scope, range_ms: &Range<i64>) -> Result<EpisodeList, ApiError> {
        let Scope { gateway, group, devices, .. } = scope;
        let mut list = self.history.episodes(gateway.as_deref(), group.as_deref(), devices, range_ms.clone())?;
        self.shared.operator_log.add_acknowledgments(&mut list);
        Ok(list)
    }
}
