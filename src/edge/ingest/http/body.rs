//! Reads a request body within the size limit, the memory budget and the timeout.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::poll_immediate;
use http_body_util::BodyExt;
use hyper::body::Body;

use crate::memory_budget::{Exhausted, MemoryReservation};
use tidegate_common::observe::limit::Limit;
use tidegate_decode::rejection::{Rejection, RejectionKind};

#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Maximum body size in bytes, before decompression.
    pub max_bytes: u64,
    /// Maximum time to receive the whole body.
    pub timeout: Duration,
}

/// Reads the whole request body, growing the memory reservation `lease` as data arrives.
///
/// An oversized `Content-Length` is rejected before any byte is read and before "100 Continue" is sent.
pub async fn read_body<B>(body: &mut B, bounds: Bounds, lease: &mut MemoryReservation) -> Result<Bytes, Rejection>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    if body.size_hint().lower() > bounds.max_bytes {
        return Err(too_large(bounds.max_bytes));
    }
    let mut reading = pin!(read(body, bounds.max_bytes, lease));
    // Most bodies arrive together with the head, and need no timer.
    if let Some(result) = poll_immediate(&mut reading).await {
        return result;
    }
    match Box::pin(tokio::time::timeout(bounds.timeout, reading)).await {
        Ok(result) => result,
        Err(_) => Err(Rejection::new(
            RejectionKind::BodyTimeout,
            format!("the body did not arrive within {} s; send smaller requests", bounds.timeout.as_secs_f32()),
        )),
    }
}

async fn read<B>(body: &mut B, max_bytes: u64, lease: &mut MemoryReservation) -> Result<Bytes, Rejection>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let Some(first) = next(body).await? else { return Ok(Bytes::new()) };
    check(first.len() as u64, max_bytes)?;
    lease.grow(first.len()).map_err(memory_full)?;
    // Nearly every body arrives in one frame, which is used directly from hyper's buffer without a copy.
    if body.is_end_stream() {
        return Ok(first);
    }
    let Some(second) = next(body).await? else { return Ok(first) };
    let mut whole = Vec::new();
    append(&mut whole, &first, max_bytes, lease)?;
    append(&mut whole, &second, max_bytes, lease)?;
    while let Some(chunk) = next(body).await? {
        append(&mut whole, &chunk, max_bytes, lease)?;
    }
    Ok(whole.into())
}

fn append(whole: &mut Vec<u8>, chunk: &Bytes, max_bytes: u64, lease: &mut MemoryReservation) -> Result<(), Rejection> {
    check((whole.len() + chunk.len()) as u64, max_bytes)?;
    if whole.capacity() - whole.len() < chunk.len() {
        let add = growth_step(whole.len(), max_bytes).max(chunk.len());
        lease.grow(add).map_err(memory_full)?;
        whole.reserve_exact(add);
    }
    whole.extend_from_slice(chunk);
    Ok(())
}

/// Returns how many bytes to add to a full buffer of `length` bytes.
///
/// Growing by half keeps copying cheap. The step is capped so that it reserves little more of the budget than the body
/// needs, and stops just past `max_bytes`.
pub fn growth_step(length: usize, max_bytes: u64) -> usize {
    let remaining = usize::try_from(max_bytes).unwrap_or(usize::MAX).saturating_sub(length).saturating_add(1);
    (length / 2).clamp(GROWTH_BYTES_MIN, GROWTH_BYTES_MAX).min(remaining)
}

/// Minimum growth of a body buffer, in bytes.
///
/// It is small so that stalled requests reserve little memory. With 16 KiB, 4,000 two-byte requests would exhaust
/// `http.max_memory`.
const GROWTH_BYTES_MIN: usize = 1 << 10;

/// Maximum growth of a body buffer, in bytes: a sixteenth of the largest body allowed by default.
const GROWTH_BYTES_MAX: usize = 4 << 20;

/// Returns the next non-empty data frame, skipping trailers.
async fn next<B>(body: &mut B) -> Result<Option<Bytes>, Rejection>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|e| {
            Rejection::new(
                RejectionKind::MalformedBody,
                format!("the body is truncated or its framing is invalid: {e}"),
            )
        })?;
        if let Ok(data) = frame.into_data()
            && !data.is_empty()
        {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

fn check(length: u64, max_bytes: u64) -> Result<(), Rejection> {
    if length > max_bytes { Err(too_large(max_bytes)) } else { Ok(()) }
}

fn too_large(max_bytes: u64) -> Rejection {
    Rejection::new(
        RejectionKind::BodyTooLarge,
        format!("the body has more than {max_bytes} bytes; send several requests, or raise http.max_body"),
    )
}

/// Returns the rejection for an exhausted memory budget: temporary if other requests hold the memory, permanent if this
/// one can never fit.
pub fn memory_full(exhausted: Exhausted) -> Rejection {
    match exhausted {
        Exhausted::Temporary => Rejection::new(
            RejectionKind::MemoryFull,
            "the memory for request bodies is exhausted (http.max_memory); nothing was stored, retry shortly",
        ),
        Exhausted::Permanent => Rejection::new(
            RejectionKind::BodyTooLarge,
            "the request alone needs more memory than http.max_memory allows; send several requests, or raise the \
             limit",
        )
        .for_limit(Limit::HttpMemory),
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::memory_budget::MemoryBudget;
    use futures_util::{StreamExt as _, stream};
    use http_body_util::{Full, StreamBody};
    use hyper::body::Frame;
    use prometheus_client::metrics::gauge::Gauge;

    fn bounds(max_bytes: u64) -> Bounds {
        Bounds { max_bytes, timeout: Duration::from_secs(5) }
    }

    fn pieces(parts: Vec<io::Result<&'static [u8]>>) -> impl Body<Data = Bytes, Error = io::Error> + Unpin {
        StreamBody::new(stream::iter(parts.into_iter().map(|p| p.map(|b| Frame::data(Bytes::from_static(b))))))
    }

    #[tokio::test]
    async fn http_request_body_counts_against_the_memory_budget() {
        let budget = MemoryBudget::new(1 << 20, Gauge::default());
        let mut lease = budget.reserve();
        let body = read_body(&mut pieces(vec![Ok(b"ab"), Ok(b""), Ok(b"cd")]), bounds(4), &mut lease).await;
        assert_eq!(body.unwrap(), "abcd");
        assert!(budget.used() >= 4);
    }

    #[tokio::test]
    async fn body_reader_enforces_size_and_memory_limits() {
        let budget = MemoryBudget::new(100_000, Gauge::default());
        let kind = |r: Result<Bytes, Rejection>| r.unwrap_err().kind;
        let over = read_body(&mut pieces(vec![Ok(b"ab"), Ok(b"cd")]), bounds(3), &mut budget.reserve()).await;
        assert_eq!(kind(over), RejectionKind::BodyTooLarge);
        let announced = read_body(&mut Full::new(Bytes::from_static(b"abcd")), bounds(3), &mut budget.reserve()).await;
        assert_eq!(kind(announced), RejectionKind::BodyTooLarge);
        let cut =
            read_body(&mut pieces(vec![Ok(b"ab"), Err(io::Error::other("cut"))]), bounds(9), &mut budget.reserve())
                .await;
        assert_eq!(kind(cut), RejectionKind::MalformedBody);
        let big: &'static [u8] = vec![0; 60_000].leak();
        let whole = || pieces(vec![Ok(big), Ok(big)]);
        assert_eq!(
            kind(read_body(&mut whole(), bounds(1 << 20), &mut budget.reserve()).await),
            RejectionKind::BodyTooLarge
        );
        let mut other = budget.reserve();
        other.grow(50_000).unwrap();
        assert_eq!(
            kind(read_body(&mut whole(), bounds(1 << 20), &mut budget.reserve()).await),
            RejectionKind::MemoryFull
        );
        drop(other);
        assert_eq!(budget.used(), 0, "every lease was given back");
    }

    #[tokio::test(start_paused = true)]
    async fn slowly_arriving_http_body_reserves_little_memory() {
        let budget = MemoryBudget::new(1 << 20, Gauge::default());
        let drops = [&b"a"[..], b"b", b"c"].map(|drop| io::Result::Ok(Frame::data(Bytes::from_static(drop))));
        let mut body = StreamBody::new(stream::iter(drops).chain(stream::pending()));
        let mut lease = budget.reserve();
        let taking = read_body(&mut body, bounds(1 << 20), &mut lease);
        assert!(tokio::time::timeout(Duration::from_secs(1), taking).await.is_err(), "it is waited for");
        assert!((3..4 << 10).contains(&budget.used()), "{}", budget.used());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_request_body_times_out() {
        let budget = MemoryBudget::new(100, Gauge::default());
        let mut stuck = StreamBody::new(stream::pending::<io::Result<Frame<Bytes>>>());
        let result = read_body(&mut stuck, bounds(9), &mut budget.reserve()).await;
        assert_eq!(result.unwrap_err().kind, RejectionKind::BodyTimeout);
    }
}
