//! Builds the API's views of documents.

use crate::state::documents::{DocumentInfo, Documents};
use crate::state::rollout::{Stack, TargetDigest};
use crate::state::{ControlState, artifact, time};
use tidegate_api::documents::{DocumentPage, DocumentView, LayerView, NamedDocument};
use tidegate_config::layers::Layer;
use tidegate_fleet::artifact::Sha256Digest;

/// Returns up to `limit` documents that are older than `after`, newest first.
pub fn page(documents: &Documents, after: Option<Sha256Digest>, limit: usize) -> DocumentPage {
    let mut remaining = documents.newest_first();
    if let Some(after) = after {
        // This skips all documents up to that one.
        remaining.find(|document| document.sha256 == after);
    }
    let items: Vec<DocumentView> = remaining.by_ref().take(limit).map(document_view).collect();
    let has_more = remaining.next().is_some();
    let next = if has_more { items.last().map(|last| last.sha256.to_string()) } else { None };
    DocumentPage { items, next, version_max: documents.version_max() }
}

pub fn named_document(state: &ControlState, target: Option<TargetDigest>) -> NamedDocument {
    NamedDocument { sha256: target.map(artifact), version: state.version_of(target), layers: Vec::new() }
}

pub fn named_stack(state: &ControlState, stack: &Stack) -> NamedDocument {
    let layers: Vec<_> =
        stack.layers().iter().map(|(layer, document)| layer_view(state, layer, Some(*document))).collect();
    let version = layers.iter().filter_map(|layer| layer.version).max();
    NamedDocument { sha256: stack.digest().map(artifact), version, layers }
}

pub fn layer_view(state: &ControlState, layer: &Layer, target: Option<TargetDigest>) -> LayerView {
    LayerView { layer: layer.clone(), sha256: target.map(artifact), version: state.version_of(target) }
}

fn document_view(document: &DocumentInfo) -> DocumentView {
    DocumentView {
        sha256: document.sha256,
        version: document.version,
        layer: document.scope.layer.clone(),
        gateways: document.scope.gateways.clone(),
        expires: document.expires.map(|expires| expires.to_string()),
        bytes: document.bytes,
        signer: document.signer.to_string(),
        by: document.by.clone(),
        at: time(document.at_ms),
        sets: document.sets.clone(),
    }
}
