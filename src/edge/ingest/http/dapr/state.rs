//! Handles Dapr's state calls. Keys are scoped to the calling app and the named store.

use std::future::Future;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{ETAG, HeaderName, HeaderValue, IF_MATCH};
use serde::Serialize;
use serde_json::value::RawValue;

use super::{DaprCall, DaprError, is_known, no_content};
use crate::http::body::memory_full;
use crate::http::commit;
use crate::http::events::admit;
use crate::http::problem::{self, FullResponse};
use crate::memory_budget::MemoryReservation;
use tidegate_common::observe::limit::Limit;
use tidegate_decode::dapr::metadata::Metadata;
use tidegate_decode::dapr::requests::{self, KeyScope};
use tidegate_decode::rejection::{Rejection, RejectionKind};
use tidegate_storage::journal::{AppendError, JournalError};
use tidegate_storage::state::core::WriteError;
use tidegate_storage::state::{StateError, StoredValue, Write};

/// Response header that carries a value's expiry time.
const EXPIRES: HeaderName = HeaderName::from_static("metadata.ttlexpiretime");

/// Handles `POST /v1.0/state/{store}`, which saves keys.
pub async fn save(call: &mut DaprCall<'_>, store: String) -> Result<FullResponse, DaprError> {
    write_body(call, store, requests::save, "ERR_STATE_SAVE").await
}

/// Handles `POST /v1.0/state/{store}/transaction`, which applies several writes atomically.
pub async fn transaction(call: &mut DaprCall<'_>, store: String) -> Result<FullResponse, DaprError> {
    write_body(call, store, requests::transaction, "ERR_STATE_TRANSACTION").await
}

type WriteParser = fn(&KeyScope, &Metadata, &[u8]) -> Result<Vec<Write>, Rejection>;

async fn write_body(
    call: &mut DaprCall<'_>,
    store: String,
    read: WriteParser,
    code: &'static str,
) -> Result<FullResponse, DaprError> {
    let scope = key_scope(call, store)?;
    let metadata = Metadata::from_query(call.query());
    let (body, _lease) = call.read_body().await?;
    let writes = call.parse(&body, move |body| read(&scope, &metadata, body)).await.map_err(malformed)?;
    write(call, writes, body.len()).await.map_err(DaprError::with_code(code))?;
    Ok(no_content())
}

/// Handles `DELETE /v1.0/state/{store}/{key}`, conditional on `If-Match` if present.
pub async fn delete(call: &DaprCall<'_>, store: String, key: &str) -> Result<FullResponse, DaprError> {
    let scope = key_scope(call, store)?;
    let etag = call.head.headers.get(IF_MATCH).map(|etag| String::from_utf8_lossy(etag.as_bytes()));
    let delete = scope.delete(key, etag.as_deref()).map_err(malformed)?;
    write(call, vec![delete], 0).await.map_err(DaprError::with_code("ERR_STATE_DELETE"))?;
    Ok(no_content())
}

/// Handles `GET /v1.0/state/{store}/{key}`. Responds with 204 if the key does not exist.
pub async fn read(call: &DaprCall<'_>, store: String, key: &str) -> Result<FullResponse, DaprError> {
    let key = key_scope(call, store)?.key(key).map_err(malformed)?;
    let found = with_commit_timeout(call.shared.gateway.state.read(&[key]))
        .await
        .map_err(DaprError::with_code("ERR_STATE_GET"))?;
    let Some(StoredValue { bytes, revision, expires }) = found.into_iter().next().flatten() else {
        return Ok(no_content());
    };
    let mut response = problem::json_response(StatusCode::OK, bytes);
    response.headers_mut().insert(ETAG, HeaderValue::from(revision));
    if let Some(Ok(at)) = expires.map(|at| HeaderValue::try_from(at.to_string())) {
        response.headers_mut().insert(EXPIRES, at);
    }
    Ok(response)
}

#[derive(Serialize)]
struct BulkGetItem<'a> {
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
pub async fn read_many(call: &mut DaprCall<'_>, store: String) -> Result<FullResponse, DaprError> {
    const CODE: &str = "ERR_STATE_BULK_GET";
    let scope = key_scope(call, store)?;
    let (body, mut lease) = call.read_body().await?;
    let keys = call.parse(&body, move |body| requests::requested_keys(&scope, body)).await.map_err(malformed)?;
    let values =
        with_commit_timeout(call.shared.gateway.state.read(&keys)).await.map_err(DaprError::with_code(CODE))?;
    let names = keys.iter().map(|key| key.name.len()).sum::<usize>();
    let bytes =
        values.iter().flatten().map(|held| held.bytes.len()).sum::<usize>() + names + keys.len() * ITEM_OVERHEAD_BYTES;
    lease.grow(bytes).map_err(|exhausted| DaprError::new(CODE, memory_full(exhausted)))?;
    let mut found = Vec::with_capacity(keys.len());
    for (key, stored) in keys.iter().zip(&values) {
        let data = stored.as_ref().map(|held| serde_json::from_slice(&held.bytes)).transpose();
        let broken = |e| {
            Rejection::new(
                RejectionKind::Internal,
                format!("the stored value of key {:?} is not valid JSON: {e}", key.name),
            )
        };
        let expires = stored.as_ref().and_then(|held| held.expires);
        found.push(BulkGetItem {
            key: &key.name,
            data: data.map_err(broken)?,
            etag: stored.as_ref().map(|held| held.revision.to_string()),
            metadata: expires.map(|at| Expiry { ttl_expire_time: at.to_string() }),
        });
    }
    let sent = ReservedBody { bytes: problem::to_json(&found), _lease: lease };
    Ok(problem::json_response(StatusCode::OK, Bytes::from_owner(sent)))
}

/// Upper bound on the JSON overhead per key in a bulk response, in bytes, excluding name and value.
const ITEM_OVERHEAD_BYTES: usize = 160;

/// A response body that keeps its memory reservation until it is dropped.
struct ReservedBody {
    bytes: Vec<u8>,
    _lease: MemoryReservation,
}

impl AsRef<[u8]> for ReservedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns the error for Dapr's state query API, which is not supported.
pub fn no_queries() -> DaprError {
    let detail = "state store does not support querying; read keys by their names";
    DaprError::new("ERR_STATE_STORE_NOT_SUPPORTED", Rejection::new(RejectionKind::NotSupported, detail))
}

fn key_scope(call: &DaprCall<'_>, store: String) -> Result<KeyScope, DaprError> {
    if !is_known(call.shared.gateway.state.stores(), &store) {
        let detail = format!("state store {store} is not found; use a name from state.stores");
        return Err(DaprError::new("ERR_STATE_STORE_NOT_FOUND", Rejection::new(RejectionKind::BadRequest, detail)));
    }
    Ok(KeyScope { app: call.app().into(), store: store.into() })
}

/// Applies `writes` to the state store. The call counts as one event against the sender's quota.
async fn write(call: &DaprCall<'_>, writes: Vec<Write>, bytes: usize) -> Result<(), Rejection> {
    admit(call.shared, &call.who, 1, bytes)?;
    with_commit_timeout(call.shared.gateway.state.write(writes)).await
}

async fn with_commit_timeout<T>(work: impl Future<Output = Result<T, StateError>>) -> Result<T, Rejection> {
    commit::with_timeout(work, "read the current value before writing again").await?.map_err(|e| rejection(&e))
}

fn rejection(e: &StateError) -> Rejection {
    let kind = match e {
        StateError::Refused(WriteError::Changed { .. } | WriteError::Exists { .. }) => RejectionKind::EtagMismatch,
        StateError::Refused(WriteError::ValueTooLarge { .. } | WriteError::TooLarge { .. }) => {
            RejectionKind::ValueTooLarge
        }
        StateError::Refused(
            WriteError::TooManyKeys { .. } | WriteError::Full { .. } | WriteError::ShareUsed { .. },
        ) => RejectionKind::StateFull,
        StateError::Unwritten(AppendError::Closed) | StateError::NotDurable(JournalError::Closed) => {
            RejectionKind::ShuttingDown
        }
        StateError::Unwritten(_) | StateError::NotDurable(_) => RejectionKind::DiskFailed,
    };
    let rejection = Rejection::new(kind, e.to_string());
    match e {
        StateError::Refused(WriteError::TooLarge { .. }) => rejection.for_limit(Limit::StateTransaction),
        _ => rejection,
    }
}

fn malformed(refusal: Rejection) -> DaprError {
    DaprError::new("ERR_MALFORMED_REQUEST", refusal)
}
