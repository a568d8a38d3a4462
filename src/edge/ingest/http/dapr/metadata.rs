//! Serves Dapr's health and metadata calls, which apps make before they start using the sidecar.

use hyper::StatusCode;
use serde::Serialize;

use super::{DaprCall, DaprError, no_content};
use crate::http::problem::{self, FullResponse};
use crate::http::{ServerState, admin};
use tidegate_decode::rejection::{Rejection, RejectionKind};

/// Default component names, taken from Dapr's examples.
const PUBSUB: &str = "pubsub";
const STORE: &str = "statestore";

/// Handles `GET /v1.0/healthz`, which succeeds while the gateway accepts events.
pub fn health(shared: &ServerState) -> Result<FullResponse, DaprError> {
    match admin::not_ready(shared) {
        None => Ok(no_content()),
        Some(reason) => Err(Rejection::new(RejectionKind::NotReady, format!("dapr is not ready: {reason}")).into()),
    }
}

/// Handles `GET /v1.0/healthz/outbound`, which succeeds while both pub/sub and the state store work.
pub fn outbound(shared: &ServerState) -> Result<FullResponse, DaprError> {
    let journal = || {
        shared
            .gateway
            .state
            .failure()
            .map(|_| "the journal of the state store is failing; see /v1/status for the reason".to_owned())
    };
    match admin::not_ready(shared).or_else(journal) {
        None => Ok(no_content()),
        Some(reason) => {
            let refusal = Rejection::new(RejectionKind::NotReady, format!("dapr outbound is not ready: {reason}"));
            Err(DaprError::new("ERR_OUTBOUND_HEALTH_NOT_READY", refusal))
        }
    }
}

/// The release of Dapr whose paths the gateway has: the first with bulk publishing under `/v1.0`. Dapr's SDKs choose
/// paths by `runtimeVersion`, and fail unless it is a semantic version.
const DAPR_VERSION: &str = "1.17.0";

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Document<'a> {
    id: &'a str,
    runtime_version: String,
    components: Vec<Component>,
    extended: Extended<'a>,
}

#[derive(Serialize)]
struct Component {
    name: String,
    r#type: &'static str,
    version: &'static str,
    capabilities: &'static [&'static str],
}

#[derive(Serialize)]
struct Extended<'a> {
    gateway: &'a str,
}

/// Handles `GET /v1.0/metadata`. Lists the configured component names, or Dapr's default names if none are configured.
pub fn metadata(call: &DaprCall<'_>) -> FullResponse {
    let gateway = &call.shared.gateway;
    let names = |known: &[String], usual: &str| if known.is_empty() { vec![usual.to_owned()] } else { known.to_vec() };
    let pubsubs = names(&gateway.http.current().dapr_pubsubs, PUBSUB).into_iter();
    let stores = names(gateway.state.stores(), STORE).into_iter();
    let pubsub = |name| Component { name, r#type: "pubsub.tidegate", version: "v1", capabilities: &[] };
    let store = |name| {
        let capabilities = &["ETAG", "TRANSACTIONAL", "TTL"];
        Component { name, r#type: "state.tidegate", version: "v1", capabilities }
    };
    let document = Document {
        id: call.app(),
        runtime_version: format!("{DAPR_VERSION}+tidegate-{}", env!("CARGO_PKG_VERSION")),
        components: pubsubs.map(pubsub).chain(stores.map(store)).collect(),
        extended: Extended { gateway: &gateway.gateway },
    };
    problem::json_response(StatusCode::OK, problem::to_json(&document))
}
