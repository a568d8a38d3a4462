//! Handles Dapr's state calls. Keys are scoped to the calling app and the named store.

use std::future::Future;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{ETAG, HeaderName, HeaderValue, IF_MATCH};
use hyper::{Response, StatusCode};
use serde::Serialize;
use serde_json::value::RawValue;

use super::{Call, Fault, done, is_known};
use crate::ingest::dapr::metadata::Metadata;
use crate::ingest::dapr::requests::{self, Space};
use crate::ingest::http::body::memory_full;
use crate::ingest::http::budget::Lease;
use crate::ingest::http::events::{COMMIT_TIMEOUT, admit};
use crate::ingest::http::problem;
use crate::ingest::refusal::{Kind, Refusal};
use tidegate_storage::journal::{AppendError, JournalError};
use tidegate_storage::state::core::Refused;
use tidegate_storage::state::{Held, StateError, Write};

/// Response header that carries a value's expiry time.
const EXPIRES: HeaderName = HeaderName::from_static("metadata.ttlexpiretime");

/// Handles `POST /v1.0/state/{store}`, which saves keys.
pub async fn save(call: &mut Call<'_>, store: String) -> Result<Response<Full<Bytes>>, Fault> {
    write_body(call, store, requests::save, "ERR_STATE_SAVE").await
}

/// Handles `POST /v1.0/state/{store}/transaction`, which applies several writes atomically.
pub async fn transaction(call: &mut Call<'_>, store: String) -> Result<Response<Full<Bytes>>, Fault> {
    write_body(call, store, requests::transaction, "ERR_STATE_TRANSACTION").await
}

/// A function that parses a request body into state writes.
type Reading = fn(&Space, &Metadata, &[u8]) -> Result<Vec<Write>, Refusal>;

async fn write_body(
    call: &mut Call<'_>,
    store: String,
    read: Reading,
    code: &'static str,
) -> Result<Response<Full<Bytes>>, Fault> {
    let (space, metadata) = (space(call, store)?, Metadata::of_query(call.query()));
    let (body, _lease) = call.take_body().await?;
    let writes = call.parse(&body, move |body| read(&space, &metadata, body)).await.map_err(malformed)?;
    write(call, writes, body.len()).await.map_err(Fault::coded(code))?;
    Ok(done())
}

/// Handles `DELETE /v1.0/state/{store}/{key}`, conditional on `If-Match` if present.
pub async fn delete(call: &Call<'_>, store: String, key: &str) -> Result<Response<Full<Bytes>>, Fault> {
    let space = space(call, store)?;
    let etag = call.head.headers.get(IF_MATCH).map(|etag| String::from_utf8_lossy(etag.as_bytes()));
    let delete = space.delete(key, etag.as_deref()).map_err(malformed)?;
    write(call, vec![delete], 0).await.map_err(Fault::coded("ERR_STATE_DELETE"))?;
    Ok(done())
}

/// Handles `GET /v1.0/state/{store}/{key}`. Responds with 204 if the key does not exist.
pub async fn read(call: &Call<'_>, store: String, key: &str) -> Result<Response<Full<Bytes>>, Fault> {
    let key = space(call, store)?.key(key).map_err(malformed)?;
    let found = in_time(call.shared.gateway.state.read(&[key])).await.map_err(Fault::coded("ERR_STATE_GET"))?;
    let Some(Held { bytes, revision, expires }) = found.into_iter().next().flatten() else { return Ok(done()) };
    let mut response = problem::whole(StatusCode::OK, "application/json", bytes);
    response.headers_mut().insert(ETAG, HeaderValue::from(revision));
    if let Some(Ok(at)) = expires.map(|at| HeaderValue::try_from(at.to_string())) {
        response.headers_mut().insert(EXPIRES, at);
    }
    Ok(response)
}

#[derive(Serialize)]
struct Found<'a> {
    key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    etag: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata: Option<Expiry>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Expiry {
    ttl_expire_time: String,
}

/// Handles `POST /v1.0/state/{store}/bulk`. The response counts toward `http.max_memory` until it is sent, because a
/// short request can read a lot of data.
pub async fn read_many(call: &mut Call<'_>, store: String) -> Result<Response<Full<Bytes>>, Fault> {
    const CODE: &str = "ERR_STATE_BULK_GET";
    let space = space(call, store)?;
    let (body, mut lease) = call.take_body().await?;
    let keys = call.parse(&body, move |body| requests::wanted(&space, body)).await.map_err(malformed)?;
    let values = in_time(call.shared.gateway.state.read(&keys)).await.map_err(Fault::coded(CODE))?;
    let names = keys.iter().map(|key| key.name.len()).sum::<usize>();
    let bytes = values.iter().flatten().map(|held| held.bytes.len()).sum::<usize>() + names + keys.len() * FOUND_BYTES;
    lease.grow(bytes).map_err(|exhausted| Fault::new(CODE, memory_full(exhausted)))?;
    let mut found = Vec::with_capacity(keys.len());
    for (key, held) in keys.iter().zip(&values) {
        let data = held.as_ref().map(|held| serde_json::from_slice(&held.bytes)).transpose();
        let broken =
            |e| Refusal::new(Kind::Internal, format!("the stored value of key {:?} is not valid JSON: {e}", key.name));
        let expires = held.as_ref().and_then(|held| held.expires);
        found.push(Found {
            key: &key.name,
            data: data.map_err(broken)?,
            etag: held.as_ref().map(|held| held.revision.to_string()),
            metadata: expires.map(|at| Expiry { ttl_expire_time: at.to_string() }),
        });
    }
    let sent = Leased { bytes: problem::to_json(&found), _lease: lease };
    Ok(problem::whole(StatusCode::OK, "application/json", Bytes::from_owner(sent)))
}

/// Upper bound on the JSON overhead per key in a bulk response, in bytes, excluding name and value.
const FOUND_BYTES: usize = 160;

/// A response body that keeps its memory reservation until it is dropped.
struct Leased {
    bytes: Vec<u8>,
    _lease: Lease,
}

impl AsRef<[u8]> for Leased {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns the error for Dapr's state query API, which is not supported.
pub fn no_queries() -> Fault {
    let detail = "state store does not support querying; read keys by their names";
    Fault::new("ERR_STATE_STORE_NOT_SUPPORTED", Refusal::new(Kind::NotSupported, detail))
}

fn space(call: &Call<'_>, store: String) -> Result<Space, Fault> {
    if !is_known(call.shared.gateway.state.stores(), &store) {
        let detail = format!("state store {store} is not found; use a name from state.stores");
        return Err(Fault::new("ERR_STATE_STORE_NOT_FOUND", Refusal::new(Kind::BadRequest, detail)));
    }
    Ok(Space { app: call.app().into(), store: store.into() })
}

/// Applies `writes` to the state store. The call counts as one event against the sender's quota.
async fn write(call: &Call<'_>, writes: Vec<Write>, bytes: usize) -> Result<(), Refusal> {
    admit(call.shared, &call.who, 1, bytes)?;
    in_time(call.shared.gateway.state.write(writes)).await
}

async fn in_time<T>(work: impl Future<Output = Result<T, StateError>>) -> Result<T, Refusal> {
    match tokio::time::timeout(COMMIT_TIMEOUT, work).await {
        Ok(result) => result.map_err(|e| refusal(&e)),
        Err(_) => Err(Refusal::new(
            Kind::DiskSlow,
            format!("the disk write did not finish within {} s; read the current value before writing again", COMMIT_TIMEOUT.as_secs()),
        )),
    }
}

fn refusal(e: &StateError) -> Refusal {
    let kind = match e {
        StateError::Refused(Refused::Changed { .. } | Refused::Exists { .. }) => Kind::EtagMismatch,
        StateError::Refused(Refused::ValueTooLarge { .. } | Refused::TooLarge { .. }) => Kind::ValueTooLarge,
        StateError::Refused(Refused::TooManyKeys { .. } | Refused::Full { .. } | Refused::ShareUsed { .. }) => {
            Kind::StateFull
        }
        StateError::Unwritten(AppendError::Closed) | StateError::NotDurable(JournalError::Closed) => Kind::ShuttingDown,
        StateError::Unwritten(_) | StateError::NotDurable(_) => Kind::DiskFailed,
    };
    Refusal::new(kind, e.to_string())
}

fn malformed(refusal: Refusal) -> Fault {
    Fault::new("ERR_MALFORMED_REQUEST", refusal)
}
