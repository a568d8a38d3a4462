//! Reads request bodies, with limits on their size, their read time and their total memory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use futures_util::{Stream, StreamExt as _};
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use warp::http::{HeaderMap, StatusCode, header};

use super::response::ApiError;
use tidegate_common::observe::limit::Limit;

/// Time limit for receiving a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum total size of the request bodies in memory, which fits eight of the largest requests. A body can use twice
/// its size while its buffer grows.
const ALL_BYTES_MAX: usize = 64 << 20;

/// Bytes per semaphore permit. Counting in KiB keeps every permit count within 32 bits.
const BYTES_PER_PERMIT: usize = 1 << 10;

/// Memory budget for request bodies. The default is the one that all operators share. Clones share the same budget.
#[derive(Clone, Debug)]
pub struct BodyBudget(Arc<Semaphore>);

impl Default for BodyBudget {
    fn default() -> Self {
        Self::new(ALL_BYTES_MAX)
    }
}

/// A complete request body, which holds its memory reservation until it is dropped.
#[derive(Debug, Default)]
pub struct Body {
    pub bytes: Vec<u8>,
    reservation: Option<OwnedSemaphorePermit>,
}

impl Body {
    /// Reserves memory for a body of `bytes` in total from the budget that all requests share. Fails with 503 if the
    /// budget is exhausted.
    fn reserve(&mut self, bytes: usize, bodies: &BodyBudget) -> Result<(), ApiError> {
        let has = self.reservation.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let more = u32::try_from(bytes.div_ceil(BYTES_PER_PERMIT).saturating_sub(has)).unwrap_or(u32::MAX);
        if more == 0 {
            return Ok(());
        }
        let full = |_| {
            let text =
                format!("other requests are using all {ALL_BYTES_MAX} bytes of memory for request bodies; try again");
            ApiError::unavailable(text).for_limit(Limit::ApiMemory)
        };
        let permit = bodies.0.clone().try_acquire_many_owned(more).map_err(full)?;
        match &mut self.reservation {
            Some(had) => had.merge(permit),
            None => self.reservation = Some(permit),
        }
        Ok(())
    }
}

impl BodyBudget {
    pub fn new(bytes: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes.div_ceil(BYTES_PER_PERMIT))))
    }

    pub async fn read<B: Buf>(
        &self,
        body: impl Stream<Item = Result<B, warp::Error>>,
        bytes_max: usize,
    ) -> Result<Body, ApiError> {
        let slow = || {
            let text = format!("the request body did not arrive within {} s", BODY_TIMEOUT.as_secs());
            ApiError::new(StatusCode::REQUEST_TIMEOUT, text).for_limit(Limit::ApiBodyTime)
        };
        let whole = self.read_to_end(body, bytes_max);
        tokio::time::timeout(BODY_TIMEOUT, whole).await.unwrap_or_else(|_| Err(slow()))
    }

    async fn read_to_end<B: Buf>(
        &self,
        body: impl Stream<Item = Result<B, warp::Error>>,
        bytes_max: usize,
    ) -> Result<Body, ApiError> {
        let mut body = std::pin::pin!(body);
        let mut whole = Body::default();
        while let Some(chunk) = body.next().await {
            let mut chunk =
                chunk.map_err(|e| ApiError::bad_request(format!("the request body was interrupted: {e}")))?;
            let bytes = whole.bytes.len() + chunk.remaining();
            if bytes > bytes_max {
                return Err(too_large(bytes_max));
            }
            whole.reserve(bytes, self)?;
            while chunk.has_remaining() {
                let part = chunk.chunk();
                whole.bytes.extend_from_slice(part);
                let read = part.len();
                chunk.advance(read);
            }
        }
        Ok(whole)
    }
}

/// Rejects a request whose headers announce a body that is not JSON or is too large.
///
/// The media type check also prevents cross-site requests: another site can make a local browser post a form, but not
/// JSON.
pub fn expect_json(headers: &HeaderMap, bytes_max: usize) -> Result<(), ApiError> {
    let kind = media_type(headers).split(';').next().unwrap_or_default().trim();
    if !kind.eq_ignore_ascii_case("application/json") {
        let text = "the request body must be JSON; send content-type: application/json";
        return Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
    }
    let length = headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<usize>().ok());
    if length.is_some_and(|length| length > bytes_max) { Err(too_large(bytes_max)) } else { Ok(()) }
}

/// Rejects a model upload whose content type is not `application/octet-stream`.
pub fn expect_model(headers: &HeaderMap) -> Result<(), ApiError> {
    const MEDIA_TYPE: &str = "application/octet-stream";
    if media_type(headers).eq_ignore_ascii_case(MEDIA_TYPE) {
        return Ok(());
    }
    let text = format!("a model upload requires content-type: {MEDIA_TYPE}");
    Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text))
}

fn media_type(headers: &HeaderMap) -> &str {
    headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn too_large(bytes_max: usize) -> ApiError {
    ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, format!("the request body exceeds the limit of {bytes_max} bytes"))
        .for_limit(Limit::ApiRequestSize)
}

/// Parses a JSON request body, or fails with 400.
pub fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    tidegate_common::json::from_slice(body).map_err(|e| ApiError::bad_request(format!("invalid request body: {e}")))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::stream;

    use super::*;

    const MIB: usize = 1 << 20;

    fn chunks(n: usize) -> impl Stream<Item = Result<Bytes, warp::Error>> {
        stream::iter((0..n).map(|_| Ok(Bytes::from(vec![b' '; MIB]))))
    }

    fn status(gathered: Result<Body, ApiError>) -> u16 {
        gathered.map_or_else(|problem| problem.response().status().as_u16(), |_| 200)
    }

    #[tokio::test]
    async fn request_bodies_share_a_bounded_memory_budget() {
        let bodies = BodyBudget::default();
        assert_eq!(status(bodies.read(chunks(9), 8 * MIB).await), 413);
        let mut held = Vec::new();
        for _ in 0..8 {
            held.push(bodies.read(chunks(8), 8 * MIB).await.unwrap());
        }
        assert_eq!(status(bodies.read(chunks(1), 8 * MIB).await), 503);
        held.pop();
        assert_eq!(status(bodies.read(chunks(9), 9 * MIB).await), 503, "what did not fit is given back");
        assert_eq!(bodies.read(chunks(8), 8 * MIB).await.unwrap().bytes.len(), 8 * MIB);
        drop(held);
        assert_eq!(bodies.0.available_permits(), ALL_BYTES_MAX / BYTES_PER_PERMIT);
    }
}
